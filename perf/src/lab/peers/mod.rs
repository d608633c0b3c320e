//! The systems under test that connect two containers on one host: heddle and its baselines.
//!
//! To add a baseline, implement [`Subject`] in a new file and list it in the relevant tables of
//! [`compare`](crate::compare).

mod bridge;
mod forwarder;
mod heddle;
mod host_nat;
mod nat;
mod ovs;
mod parent;
mod tester;

use std::net::IpAddr;
use std::path::Path;

use netdev::netlink;
use rustix::process::{Pid, Signal, kill_process};

use crate::lab::host::{Container, Lab};
use crate::lab::network::{DEVICE, Kind, Network};
use crate::lab::traffic::Pair;
use crate::lab::{Cancel, Error};
use crate::machine::Worker;

pub use bridge::LinuxBridge;
pub(crate) use bridge::{BareVeth, BigTcpBridge, DockerBridge};
pub use forwarder::BareForwarder;
pub use heddle::Heddle;
pub(crate) use heddle::Variant;
pub(crate) use host_nat::{Direction, HostNat};
pub use nat::VirtualIp;
pub(crate) use nat::{Service, ServiceWithAffinity, dnat_rules};
pub use ovs::{Interface, OpenVSwitch};
pub(crate) use parent::Parent;
pub use tester::AttachedTester;

/// A system under test: something that connects two containers.
pub trait Subject {
    /// The subject's name in reports.
    fn name(&self) -> &'static str;

    /// Describes a missing prerequisite, if one can be detected in advance.
    fn lacks(&self) -> Option<String> {
        None
    }

    /// Connects both containers of a testbed, each by its [`DEVICE`] and with the testbed's addresses.
    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error>;
}

/// A running system under test. Dropping it stops the system.
pub trait Connection: Send {
    /// The forwarding thread, if the system has one.
    fn worker(&self) -> Option<Worker> {
        None
    }

    /// The address that clients connect to, if it is not the second container's own.
    fn address(&self) -> Option<IpAddr> {
        None
    }

    /// Further servers behind that address, besides the second container.
    fn replicas(&self) -> &[Container] {
        &[]
    }

    /// Pauses or resumes the system, so that a busy-polling one takes no CPU time from the others.
    fn rest(&mut self, _is_paused: bool) -> Result<(), Error> {
        Ok(())
    }
}

/// Two containers for a system under test to connect.
pub struct Testbed<'a> {
    /// The lab that owns the namespaces.
    pub lab: &'a Lab,
    /// The heddle binary.
    pub heddle: &'a Path,
    /// The prefix of the testbed's namespace names.
    pub name: String,
    /// The client and the server container.
    pub containers: [Container; 2],
    /// The core for the system's forwarding thread, if it has one.
    pub core: usize,
}

/// The network of every testbed.
pub(crate) const NETWORK: Network = Network { name: "site", number: 7, kinds: [Kind::Tap; 2] };

const MTU: u32 = 1500;

impl<'a> Testbed<'a> {
    /// Creates two unconnected containers.
    pub fn new(lab: &'a Lab, heddle: &'a Path, name: &str, core: usize) -> Result<Self, Error> {
        let containers =
            [lab.container(&format!("{name}-1"))?, lab.container(&format!("{name}-2"))?];
        Ok(Self { lab, heddle, name: name.to_owned(), containers, core })
    }

    /// The first container as client and the second as server.
    pub fn pair(&self, v6: bool) -> Pair<'_> {
        let [client, server] = self.containers.each_ref().map(Container::netns);
        Pair { client, server, address: self.address(1, v6) }
    }

    /// The address of a container.
    pub fn address(&self, member: u8, v6: bool) -> IpAddr {
        NETWORK.member_ips(member)[usize::from(v6)]
    }

    /// Waits until both containers' devices are running.
    pub fn wait(&self) -> Result<(), Error> {
        for container in &self.containers {
            container.wait_until_running(DEVICE, netlink::TIMEOUT, self.cancel())?;
        }
        Ok(())
    }

    fn cancel(&self) -> &Cancel {
        self.lab.cancel()
    }

    fn host(&self) -> Result<Container, Error> {
        self.lab.container(&self.name)
    }
}

/// Stops or continues a process.
pub(crate) fn set_paused(pid: u32, is_paused: bool) {
    let signal = if is_paused { Signal::STOP } else { Signal::CONT };
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // The signal fails only if the process has exited.
        let _ = kill_process(pid, signal);
    }
}
