//! The systems under test that connect two containers on one host: heddle and its baselines.
//!
//! To add a baseline, write a function that connects a [`Testbed`], and list it in the relevant
//! tables of [`compare`](crate::compare).

pub(crate) mod bridge;
mod forwarder;
mod heddle;
pub(crate) mod host_nat;
pub(crate) mod lans;
pub(crate) mod nat;
pub(crate) mod ovs;
pub(crate) mod parent;
mod tester;

use std::net::IpAddr;
use std::path::Path;

use crate::lab::Result;
use crate::lab::bridge::Member;
use crate::lab::host::{Container, Lab};
use crate::lab::network::{DEVICE, Kind, Network};
use crate::lab::traffic::Pair;
use crate::machine::Worker;

pub use bridge::LinuxBridge;
pub use forwarder::BareForwarder;
pub use heddle::Heddle;
pub(crate) use heddle::{Instance, Variant};
pub use nat::VirtualIp;
pub use ovs::{Interface, OpenVSwitch};
pub use tester::AttachedTester;

/// A system under test: something that connects two containers.
pub trait Subject {
    /// The name of the system under test in reports.
    fn name(&self) -> &'static str;

    /// Describes a missing prerequisite, if one can be detected in advance.
    fn lacks(&self) -> Option<String> {
        None
    }

    /// Connects both containers of a testbed, each by its [`DEVICE`] and with the testbed's
    /// addresses.
    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>>;
}

/// A system under test that is defined by a name and a connect function. The function fails if a
/// prerequisite is missing.
pub(crate) struct Setup(pub(crate) &'static str, pub(crate) fn(&Testbed<'_>) -> ConnectResult);

pub(crate) type ConnectResult = Result<Box<dyn Connection>>;

impl Subject for Setup {
    fn name(&self) -> &'static str {
        self.0
    }

    fn connect(&self, testbed: &Testbed<'_>) -> ConnectResult {
        self.1(testbed)
    }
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

    /// The servers behind [`Connection::address`], other than the second container.
    fn replicas(&self) -> &[Container] {
        &[]
    }

    /// Pauses or resumes the system, so that a busy-polling one takes no CPU time from the others.
    fn rest(&mut self, _is_paused: bool) -> Result<()> {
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
pub(crate) const NETWORK: Network = Network { name: "site", subnet_id: 7, kinds: [Kind::Tap; 2] };

const MTU: u32 = 1500;

impl<'a> Testbed<'a> {
    /// Creates two unconnected containers.
    pub fn new(lab: &'a Lab, heddle: &'a Path, name: &str, core: usize) -> Result<Self> {
        Ok(Self { lab, heddle, name: name.to_owned(), containers: lab.two_containers(name)?, core })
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
    pub fn wait(&self) -> Result<()> {
        self.lab.wait_until_running(DEVICE, &self.containers)
    }

    pub(crate) fn configure_device(&self, member: u8) -> Result<()> {
        let container = &self.containers[usize::from(member)];
        Member { container, device: DEVICE, addresses: &NETWORK.addresses(member) }
            .configure_device(MTU)
    }

    pub(crate) fn create_host(&self) -> Result<Container> {
        self.lab.container(&self.name)
    }
}
