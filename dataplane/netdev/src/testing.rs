//! Fixtures for the tests of this and other crates. Most need root: see [`crate::require_root!`].

use std::cell::Cell;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv6Addr};
use std::process::{self, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::mount::{UnmountFlags, unmount};
use rustix::process::geteuid;
use rustix::thread::{CapabilitySet, capabilities};

use crate::netlink::Netlink;
use crate::netns::Netns;
use crate::xdp::Pins;

/// The time allowed for anything that must happen.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// Ends the calling test with a notice unless the process has root's privileges. The argument is
/// the test's result in that case.
#[macro_export]
macro_rules! require_root {
    ($($result:expr)?) => {
        if !$crate::testing::has_root() {
            $crate::testing::report_skipped("root");
            return $($result)?;
        }
    };
}

/// Whether the process is root, and may configure namespaces and devices.
pub fn has_root() -> bool {
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN;
    geteuid().is_root() && capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}

/// Says, once, that the current test is skipped for lack of a `requirement`. It writes to standard
/// error itself, because libtest hides what a passing test prints.
pub fn report_skipped(requirement: &str) {
    thread_local!(static IS_REPORTED: Cell<bool> = const { Cell::new(false) });
    if !IS_REPORTED.replace(true) {
        let test = thread::current();
        let line = format!("\nskipped: {} needs {requirement}\n", test.name().unwrap_or("a test"));
        io::stderr().write_all(line.as_bytes()).unwrap();
    }
}

/// A named network namespace with `lo` up, which is removed on drop.
#[derive(Debug)]
pub struct TempNetns {
    /// The open namespace.
    pub netns: Netns,
    /// Its name for `ip netns`.
    pub name: String,
}

impl TempNetns {
    /// Creates a namespace with a unique name.
    pub fn create() -> Self {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let name = format!("hdltest-{}-{}", process::id(), NEXT_ID.fetch_add(1, Ordering::Relaxed));
        Self { netns: Netns::create(&name).unwrap(), name }
    }

    /// Runs `work` on a thread in the namespace.
    pub fn run<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.netns.run(work).unwrap()
    }

    /// Opens a netlink socket in the namespace.
    pub fn netlink(&self) -> Netlink {
        self.run(Netlink::open).unwrap()
    }

    /// Like [`TempNetns::run`], with a netlink socket.
    pub fn with_netlink<R: Send>(&self, work: impl FnOnce(&mut Netlink) -> R + Send) -> R {
        self.run(|| work(&mut Netlink::open().unwrap()))
    }

    /// Runs semicolon-separated `ip` commands in the namespace, and returns the output of the last
    /// one.
    pub fn ip(&self, commands: &str) -> String {
        commands.split(';').fold(String::new(), |_, args| {
            let mut ip = Command::new("ip");
            let output =
                ip.args(["-n", &self.name]).args(args.split_whitespace()).output().unwrap();
            assert!(output.status.success(), "ip {args}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        })
    }

    /// Writes a file below `/proc/sys/net`.
    pub fn sysctl(&self, file: &str, value: &str) {
        self.run(|| std::fs::write(format!("/proc/sys/net/{file}"), value).unwrap());
    }

    /// Adds a veth pair: `name` here, and `eth0` in `peer`. Returns their indices.
    pub fn add_veth(&self, name: &str, peer: &Self) -> [u32; 2] {
        self.netlink().add_veth(name, "eth0", 1, Some(&peer.netns)).unwrap();
        [(self, name), (peer, "eth0")].map(|(end, name)| end.netlink().index_of(name).unwrap())
    }

    /// Brings a device up, and assigns it the [`addresses`] of host number `host`.
    pub fn bring_up(&self, index: u32, host: u8) {
        let mut netlink = self.netlink();
        netlink.set_up(index).unwrap();
        for prefix in addresses(host).into_iter().zip([24, 64]) {
            netlink.add_address(index, prefix).unwrap();
        }
    }

    /// Waits until the kernel has activated a device. Until then it drops what is sent.
    pub fn wait_until_running(&self, index: u32) {
        wait_until("the device runs", || self.netlink().link_at(index).unwrap().unwrap().running);
    }
}

impl Drop for TempNetns {
    fn drop(&mut self) {
        let _ = Netns::remove(&self.name);
    }
}

/// Moves the calling thread into a new namespace, where no concurrent test can bind a port.
pub fn enter_new_netns() {
    TempNetns::create().netns.enter().unwrap();
}

/// A private BPF file system, which is unmounted on drop.
#[derive(Debug)]
pub struct Bpffs {
    /// The pins of the instance `67`.
    pub pins: Pins,
    pub(crate) mount_point: tempfile::TempDir,
}

impl Bpffs {
    /// Mounts it on a temporary directory.
    pub fn mount() -> Self {
        let mount_point = tempfile::tempdir().unwrap();
        Self { pins: Pins::open(&mount_point, "67").unwrap(), mount_point }
    }
}

impl Drop for Bpffs {
    fn drop(&mut self) {
        let _ = unmount(self.mount_point.path(), UnmountFlags::DETACH);
    }
}

#[cfg(test)]
impl Netlink {
    pub(crate) fn expect_link(&mut self, name: &str) -> crate::netlink::Link {
        self.link(name).unwrap().unwrap()
    }

    /// Adds the veth pair `a0` and `b0`. Returns the index of `a0`.
    pub(crate) fn add_veth_pair(&mut self) -> u32 {
        self.add_veth("a0", "b0", 1, None).unwrap();
        self.expect_link("a0").index
    }

    pub(crate) fn add_running_pair(&mut self) -> u32 {
        let [near, far] = [self.add_veth_pair(), self.expect_link("b0").index];
        self.set_up(near).unwrap();
        self.set_up(far).unwrap();
        near
    }
}

/// A namespace with a veth pair, whose end `a0` is on `192.0.2.0/24` and `2001:db8::/64`.
#[cfg(test)]
pub(crate) fn host_with_veth() -> (TempNetns, u32) {
    let namespace = TempNetns::create();
    let index = namespace.with_netlink(Netlink::add_running_pair);
    namespace.ip("address add 192.0.2.1/24 dev a0");
    namespace.ip("address add 2001:db8::1/64 dev a0 nodad");
    // Even with `nodad`, the kernel adds an IPv6 address's local route later, from a work queue.
    namespace.with_netlink(|nl| {
        wait_until("the IPv6 address is local", || {
            nl.route(parse_ip("2001:db8::1"), None).unwrap()
                == Err(crate::netlink::route::NoRoute::Local)
        });
    });
    (namespace, index)
}

/// A test host's IPv4 and IPv6 address.
pub fn addresses(host: u8) -> [IpAddr; 2] {
    [[10, 67, 0, host].into(), Ipv6Addr::new(0xfd00, 0, 0, 0x67, 0, 0, 0, host.into()).into()]
}

/// Parses an address.
pub fn parse_ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Polls until `condition` holds. After [`TIMEOUT`], panics with `what`.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(1));
    }
}
