//! The lab: hosts and containers as network namespaces on one machine, with a heddle per host, real
//! kernel traffic, and a Linux bridge as the baseline.
//!
//! [`run`] implements `heddle lab`. `heddle perf compare` and the end-to-end tests use the parts:
//! [`host`] creates and removes containers, [`bridge`] and [`switch`] connect them through the
//! kernel or heddle, [`traffic`] sends traffic, and [`cpu`] measures its cost. [`peers`] puts
//! heddle and its baselines behind one interface.

pub mod balanced_lan;
pub mod bridge;
pub(crate) mod cgroup;
mod checks;
pub(crate) mod cluster;
pub mod cpu;
pub(crate) mod daemon;
pub(crate) mod engine;
pub mod flannel;
pub mod guests;
pub mod host;
pub mod keys;
pub(crate) mod lan;
pub mod machine;
pub(crate) mod network;
pub mod overlay;
pub mod ovs;
pub mod peers;
pub mod plugin_proxy;
pub mod process;
pub(crate) mod query;
pub mod report;
pub mod scenario_bridge;
pub mod scenario_cluster;
pub mod scenario_overlay;
pub mod scenario_ports;
pub mod scenario_secure;
pub mod scenario_services;
pub mod server;
mod small_packets;
pub mod switch;
pub(crate) mod systemd;
pub mod traffic;
pub mod tunnelled;
pub mod underlay;
pub(crate) mod vpp;
pub mod vxlan;
pub(crate) mod wireguard;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::str::FromStr;
use std::time::{Duration, Instant};
use std::{io, thread};

use dataplane::memory::ArenaError;
use dataplane::port::af_packet::socket::SocketError;
use netdev::{ethtool, netlink, netns, xdp};
use thiserror::Error;

pub use crate::cancel::Cancel;
use crate::generator::BenchError;
use crate::generator::stream::StreamSpecError;
use crate::pipeline;

pub use report::Report;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// An error that aborts a lab. A failed check is not an error, but a row of the [`Report`].
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("the lab creates network namespaces and devices: run it as root")]
    NeedsRoot,
    #[error("/proc is not mounted")]
    NoProc,
    #[error("`{0}` is not a scenario: expected one of {names}", names = Scenario::NAMES.join(", "))]
    UnknownScenario(String),
    #[error(transparent)]
    Netns(#[from] netns::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Features(#[from] ethtool::Error),
    #[error(transparent)]
    Traffic(traffic::Error),
    /// The bare forwarder failed.
    #[error(transparent)]
    Forwarder(#[from] dataplane::forwarder::ForwarderError),
    /// An XDP program cannot be loaded or attached.
    #[error(transparent)]
    Program(#[from] xdp::Error),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error(transparent)]
    Memory(#[from] ArenaError),
    /// A thread can't be pinned to its core.
    #[error(transparent)]
    Pin(#[from] pipeline::Error),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("unexpected response from heddle: {0}")]
    Shown(String),
    #[error("cannot {operation} {}: {source}", path.display())]
    File { operation: &'static str, path: PathBuf, source: io::Error },
    /// A baseline is not available on this machine.
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    Generator(#[from] BenchError),
    #[error("throughput search failed: {0}")]
    Search(String),
    /// The stream description is invalid.
    #[error(transparent)]
    Shape(#[from] StreamSpecError),
    #[error("`{command}`: {said}")]
    Command {
        command: String,
        /// The command's standard error, or the reason why it could not be started.
        said: String,
    },
    #[error("device {device} in container {container} is not running after {within:?}")]
    NotRunning { container: String, device: String, within: Duration },
    #[error("host {host} got no reply from {address} within {within:?}")]
    Unreachable { host: String, address: IpAddr, within: Duration },
    #[error("heddle exited with {status}; its log ends with:\n{log}")]
    Ended { status: ExitStatus, log: String },
    #[error("heddle was not ready after {within:?}; its log ends with:\n{log}")]
    NotReady { within: Duration, log: String },
    #[error("cancelled")]
    Cancelled,
}

/// A condition that is polled until it holds.
pub(crate) type Condition<'a> = dyn FnMut() -> Result<bool> + 'a;

impl Cancel {
    /// Checks the cancellation flag between two steps.
    ///
    /// # Errors
    /// [`Error::Cancelled`] once the flag is set.
    pub fn check(&self) -> Result<()> {
        if self.is_cancelled() { Err(Error::Cancelled) } else { Ok(()) }
    }

    /// Tests `condition` every `interval` until it holds. Returns false after `timeout`.
    pub(crate) fn wait_until(
        &self,
        interval: Duration,
        timeout: Duration,
        condition: &mut Condition<'_>,
    ) -> Result<bool> {
        let started = Instant::now();
        while !condition()? {
            self.check()?;
            if started.elapsed() > timeout {
                return Ok(false);
            }
            thread::sleep(interval);
        }
        Ok(true)
    }

    /// As [`Self::wait_until`], and returns the elapsed time. The timeout is an error that names
    /// `event`.
    pub(crate) fn poll(
        &self,
        event: &str,
        interval: Duration,
        timeout: Duration,
        condition: &mut Condition<'_>,
    ) -> Result<Duration> {
        let started = Instant::now();
        let holds = self.wait_until(interval, timeout, condition)?;
        if holds { Ok(started.elapsed()) } else { Err(Error::timed_out(event, timeout)) }
    }
}

impl Error {
    pub(crate) fn timed_out(event: &str, timeout: Duration) -> Self {
        Self::Shown(format!("timed out after {timeout:?} waiting for {event}"))
    }

    pub(crate) fn file_io(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File { operation, path: path.to_owned(), source }
    }
}

pub(crate) fn write_file(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).map_err(|error| Error::file_io("write", path, error))
}

impl From<traffic::Error> for Error {
    fn from(error: traffic::Error) -> Self {
        match error {
            traffic::Error::Cancelled => Self::Cancelled,
            other => Self::Traffic(other),
        }
    }
}

/// A lab scenario: a network topology with its test traffic and checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Scenario {
    /// Containers on two networks of one host.
    #[default]
    Bridge,
    /// Containers attached by each kind of port: TAP, and veth with AF_PACKET or AF_XDP.
    Ports,
    /// Containers on an overlay network of two hosts.
    Overlay,
    /// An encrypted network with an on-path attacker.
    Secure,
    /// A service with backends on three hosts, and clients inside and outside.
    Services,
    /// Five hosts that form a cluster with a join token.
    Cluster,
}

impl Scenario {
    /// The names of all scenarios, as on the command line.
    pub const NAMES: [&str; 6] = ["bridge", "ports", "overlay", "secure", "services", "cluster"];
}

impl FromStr for Scenario {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self> {
        match name {
            "bridge" => Ok(Self::Bridge),
            "ports" => Ok(Self::Ports),
            "overlay" => Ok(Self::Overlay),
            "secure" => Ok(Self::Secure),
            "services" => Ok(Self::Services),
            "cluster" => Ok(Self::Cluster),
            _ => Err(Error::UnknownScenario(name.to_owned())),
        }
    }
}

/// The options of `heddle lab`.
#[derive(Clone, Debug)]
pub struct Options {
    /// The scenario to run.
    pub scenario: Scenario,
    /// The heddle binary to test.
    pub heddle: PathBuf,
    /// Keep the offloads of the underlay's veths, instead of disabling them to resemble hardware.
    pub plain_underlay: bool,
    /// Keep the lab running for inspection until [`Cancel`] is set.
    pub keep: bool,
}

/// Builds the scenario, runs its checks, passes the report to `show`, and removes everything.
/// Progress is shown on standard error, if that is a terminal.
///
/// # Errors
/// If the lab could not be built, heddle exited, or `cancel` was set before the report was
/// complete. The lab is removed in every case.
pub fn run(options: &Options, cancel: &Cancel, show: impl FnMut(&Report)) -> Result<Report> {
    run_with(options, false, cancel, show)
}

/// As [`run`]. With `is_quick` it makes all checks, but measures only once and briefly, so the
/// figures are unreliable.
pub fn run_with(
    options: &Options,
    is_quick: bool,
    cancel: &Cancel,
    mut show: impl FnMut(&Report),
) -> Result<Report> {
    let mut lab = host::Lab::new(cancel.clone())?;
    lab.is_quick = is_quick;
    let (mut report, running) = match options.scenario {
        Scenario::Bridge => scenario_bridge::run(&lab, &options.heddle)?,
        Scenario::Ports => scenario_ports::run(&lab, &options.heddle)?,
        Scenario::Overlay => scenario_overlay::run(&lab, options)?,
        Scenario::Secure => scenario_secure::run(&lab, options)?,
        Scenario::Services => scenario_services::run(&lab, options)?,
        Scenario::Cluster => scenario_cluster::run(&lab, options)?,
    };
    if let Some(switch) = running.switches.first() {
        report.rows.push(describe_data_path(&options.heddle, switch)?);
    }
    if options.keep {
        report.kept.clone_from(&running.containers);
    }
    show(&report);
    while options.keep && !cancel.is_cancelled() {
        thread::sleep(crate::cancel::CANCEL_POLL_INTERVAL);
    }
    running.switches.into_iter().try_for_each(switch::Switch::stop)?;
    Ok(report)
}

/// The row that says whether the kernel could forward flows, which the figures depend on.
fn describe_data_path(heddle: &Path, switch: &switch::Switch) -> Result<report::Row> {
    let flows = query::show_json(heddle, &switch.api, "flows")?;
    let note = match flows["unavailable"].as_str() {
        None if flows["ports"].as_array().is_some_and(Vec::is_empty) => {
            "workers only: flow offload is available, but not for these kinds of port".to_owned()
        }
        None => "flow offload, and workers for other packets".to_owned(),
        Some(reason) => format!("workers only, without flow offload: {reason}"),
    };
    Ok(report::Row::plain("data path", true, note))
}

/// The containers and heddle processes that a scenario leaves running. The namespaces are removed
/// with the lab.
#[derive(Debug)]
pub struct RunningScenario {
    containers: Vec<report::Kept>,
    switches: Vec<switch::Switch>,
}

impl RunningScenario {
    fn new<'a>(
        containers: impl IntoIterator<Item = &'a host::Container>,
        switches: Vec<switch::Switch>,
    ) -> Self {
        let containers = containers.into_iter().map(|container| report::Kept {
            container: container.name().to_owned(),
            netns: container.netns_name().to_owned(),
        });
        Self { containers: containers.collect(), switches }
    }

    fn merge(mut self, other: Self) -> Self {
        self.containers.extend(other.containers);
        self.switches.extend(other.switches);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenario_names_parse_and_an_unknown_one_lists_the_choices() {
        assert!(Scenario::NAMES.iter().all(|name| name.parse::<Scenario>().is_ok()));
        let error = "brigde".parse::<Scenario>().unwrap_err();
        assert_eq!(
            error.to_string(),
            "`brigde` is not a scenario: expected one of bridge, ports, overlay, secure, services, \
             cluster"
        );
    }
}
