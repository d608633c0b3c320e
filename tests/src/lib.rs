//! The fixture and the tools of heddle's end-to-end tests.
//!
//! A [`Testbed`] builds hosts and containers as network namespaces, and runs heddle in them.
//! [`Client`] calls a running heddle, and [`Namespace`] runs programs and opens sockets in a
//! namespace. Traffic comes from [`echo`], [`Paced`] (UDP that records every loss), [`transfer`]
//! (verified TCP), [`raw`] (Ethernet frames) and [`hostile`] (malformed input). All of them panic
//! if a step fails. Tests import them from [`prelude`].
//!
//! The tests need root and the binary: the one that is built with them, or the one that the
//! environment variable `HEDDLE` names. They run concurrently only in separate processes under
//! `tests/support/isolate` (see [`TestLock`]).
#![forbid(unsafe_code)]

pub mod balancing;
mod cables;
mod client;
mod cnitool;
mod containerd;
pub mod daemon_down;
pub mod echo;
mod engine;
mod firewalld;
pub mod hostile;
mod idle;
pub mod impairment;
mod layout;
mod links;
mod machine;
mod namespace;
mod paced;
pub mod pcap;
mod plan;
pub mod prelude;
mod process;
pub mod raw;
mod resources;
mod runtime;
mod server;
mod session;
mod supervisor;
mod tagger;
mod tcp;
mod testbed;
mod threads;
mod upgrade_scripts;
pub mod virtio;

use std::fmt::Debug;
use std::fs::File;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

pub use cables::Cables;
pub use client::{Args, Client, http};
pub use cnitool::Cnitool;
pub use containerd::Containerd;
pub use engine::Engine;
pub use firewalld::Firewalld;
pub use idle::wait_until_idle;
pub use links::{DeviceCounters, NIC, NIC_PEER, add_addresses, add_bridge, add_port_veth};
pub use machine::Machine;
pub use namespace::Namespace;
pub use paced::{Arrivals, Paced};
pub use perf::lab::plugin_proxy::{Call, KillPoint, PluginProxy};
pub use perf::lab::underlay::Family;
pub use plan::{
    Kind, Plan, container_mac, host_section, host_veth_name, service_toml, tcp_and_udp,
};
pub use process::{
    KillOnDrop, output_with_input, result_of, send_signal, stdout_of, tool_directory,
    while_stopped, write_script,
};
pub use resources::{BpfObjects, Memory, Resources};
pub use runtime::Runtime;
pub use server::{serve_tcp, serve_udp};
pub use session::Session;
pub use supervisor::Supervisor;
pub use tagger::{Tagger, TapAt};
pub use tcp::{Streams, tcp_load, transfer, transfer_both_ways, wait_for_tcp};
pub use testbed::{
    Exit, Lan, Overlay, OverlayPlan, SingleHost, Testbed, TopologyPlan, overlay_hosts,
    overlay_pair, published_service, underlay_modes,
};
pub use threads::{Repeater, concurrently};
pub use upgrade_scripts::{binary_with_takeover_hook, fake_binary};

/// The name of the device in every container.
pub const DEVICE: &str = "eth0";

/// The default timeout of the tests, which is long enough for a heavily loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(15);

/// The time for a leader election, or for a change to reach all hosts of a cluster or a swarm.
pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The IPv4 and IPv6 virtual IPs of a test's service, in the subnets of its first network.
pub const VIPS: [&str; 2] = [VIP, "fd00:200:1::200"];
/// The virtual IP of a test's IPv4-only service.
pub const VIP: &str = "10.200.1.200";
/// The host port at which a test publishes its service.
pub const PUBLISHED_PORT: u16 = 8080;
/// The port of a test's echo server.
pub const ECHO_PORT: u16 = 7001;

/// The path of the binary under test.
pub fn heddle() -> PathBuf {
    let path = std::env::var_os("HEDDLE").map_or_else(|| built_binary("heddle"), PathBuf::from);
    assert!(path.is_file(), "{} is missing: run tests/run build", path.display());
    path
}

/// The path of `heddle-next`, a build with the next version of the cluster protocol.
pub fn next_version_heddle() -> PathBuf {
    let path = built_binary("heddle-next");
    assert!(path.is_file(), "{} is missing: run tests/support/next-version", path.display());
    path
}

fn built_binary(name: &str) -> PathBuf {
    // The test executable is target/PROFILE/build/PACKAGE/HASH/out/TEST.
    let test = std::env::current_exe().expect("the path of the test executable");
    test.ancestors().nth(5).expect("a target directory").join(name)
}

/// The number in an environment variable, or `default` if the variable is not set.
pub fn env_number<T: std::str::FromStr>(name: &str, default: T) -> T {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{name} is not a number"));
    std::env::var(name).map_or(default, parse)
}

/// Returns `full` if `HEDDLE_FULL` is set, as by `tests/run --full`, and otherwise `short`. Tests
/// use it to scale their workload.
pub fn short_or_full<T>(short: T, full: T) -> T {
    if std::env::var_os("HEDDLE_FULL").is_some() { full } else { short }
}

/// Parses an IP address, and ignores a prefix length.
#[track_caller]
pub fn ip(text: &str) -> std::net::IpAddr {
    text.split('/').next().unwrap().parse().expect(text)
}

/// Asserts that a text contains `part`.
#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "`{part}` is not in: {text}");
}

/// Asserts that a text contains each of `parts`.
#[track_caller]
pub fn assert_contains_all(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "one of {parts:?} is not in: {text}");
}

/// Polls until `condition` holds. After [`TIMEOUT`], panics with `what`.
#[track_caller]
pub fn wait_until(what: &str, condition: impl FnMut() -> bool) {
    wait_within(what, TIMEOUT, condition);
}

/// Like [`wait_until`], with another timeout.
#[track_caller]
pub fn wait_within(what: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
    within(what, timeout, || condition().then_some(()));
}

/// Polls until `attempt` returns a value. After [`TIMEOUT`], panics with `what`.
#[track_caller]
pub fn eventually<T>(what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    within(what, TIMEOUT, attempt)
}

/// Like [`eventually`], with another timeout.
#[track_caller]
pub fn within<T>(what: &str, timeout: Duration, mut attempt: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(started.elapsed() < timeout, "{what}: not within {timeout:?}");
        poll_backoff(started);
    }
}

/// Polls until a sample equals `expected`. After [`TIMEOUT`], panics with the last one.
#[track_caller]
pub fn wait_for_eq<T: PartialEq + Debug>(what: &str, expected: &T, mut sample: impl FnMut() -> T) {
    let (started, mut actual) = (Instant::now(), sample());
    while actual != *expected && started.elapsed() < TIMEOUT {
        poll_backoff(started);
        actual = sample();
    }
    assert_eq!(actual, *expected, "{what}");
}

/// Sleeps between polls, with backoff: a poll often starts a process, which takes CPU time from the
/// operation being awaited.
fn poll_backoff(started: Instant) {
    let (shortest, longest) = (Duration::from_millis(2), Duration::from_millis(250));
    thread::sleep((started.elapsed() / 4).clamp(shortest, longest));
}

/// A file lock that serialises tests that share a temporary directory and therefore also `/run`.
/// In `tests/run`, `tests/support/isolate` gives each test its own directories.
#[derive(Debug)]
pub struct TestLock {
    _file: File,
}

impl TestLock {
    /// Blocks until no other test holds the lock.
    pub fn acquire() -> Self {
        let file = File::create(std::env::temp_dir().join("heddle-tests.lock")).unwrap();
        file.lock().expect("a file system with locks");
        Self { _file: file }
    }
}
