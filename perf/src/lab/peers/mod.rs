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

use dataplane::device::netlink;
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
pub(crate) use nat::{Service, ServiceWithAffinity};
pub use ovs::{Interface, OpenVSwitch};
pub(crate) use parent::Parent;
pub use tester::AttachedTester;

/// A system under test: something that connects two containers.
pub trait Subject {
    /// What figures call it.
    fn name(&self) -> &'static str;

    /// What it needs and this machine lacks, if that is known before it is tried.
    fn lacks(&self) -> Option<String> {
        None
    }

    /// Connects both containers of a site, each by its [`DEVICE`], with the site's addresses.
    ///
    /// # Errors
    /// That of the step that failed.
    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error>;
}

/// What a peer has made. Dropping it ends the peer.
pub trait Connection: Send {
    /// Who works for it, if it has a thread of its own.
    fn worker(&self) -> Option<Worker> {
        None
    }

    /// Where clients reach the second container, if not at its own address.
    fn address(&self) -> Option<IpAddr> {
        None
    }

    /// Lets it work, or has it stand still, so that one that never sleeps takes nothing from the others.
    ///
    /// # Errors
    /// That of the step that failed.
    fn rest(&mut self, _rests: bool) -> Result<(), Error> {
        Ok(())
    }
}

/// Two containers for a system under test to connect.
pub struct Testbed<'a> {
    /// Where everything is made.
    pub lab: &'a Lab,
    /// The heddle binary.
    pub heddle: &'a Path,
    /// Where the names of everything begin that is made.
    pub name: String,
    /// Who is to be connected.
    pub containers: [Container; 2],
    /// The core for who connects them, if that has threads of its own.
    pub core: usize,
}

/// The same addresses at every site.
pub(crate) const NETWORK: Network = Network { name: "site", number: 7, kinds: [Kind::Tap; 2] };

/// As the network's.
const MTU: u32 = 1500;

impl<'a> Testbed<'a> {
    /// Two containers that nothing connects yet.
    ///
    /// # Errors
    /// [`Error::Netns`].
    pub fn new(lab: &'a Lab, heddle: &'a Path, name: &str, core: usize) -> Result<Self, Error> {
        let containers =
            [lab.container(&format!("{name}-1"))?, lab.container(&format!("{name}-2"))?];
        Ok(Self { lab, heddle, name: name.to_owned(), containers, core })
    }

    /// One container's kernel that talks to the other's.
    pub fn pair(&self, v6: bool) -> Pair<'_> {
        let [client, server] = self.containers.each_ref().map(Container::netns);
        Pair { client, server, address: self.address(1, v6) }
    }

    /// The address of a container.
    pub fn address(&self, member: u8, v6: bool) -> IpAddr {
        NETWORK.hosts_of(member)[usize::from(v6)]
    }

    /// Waits until both containers' devices let packets through.
    ///
    /// # Errors
    /// [`Error::NotRunning`], [`Error::Cancelled`].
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
pub(crate) fn set_paused(pid: u32, still: bool) {
    let signal = if still { Signal::STOP } else { Signal::CONT };
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        // Whoever has ended needs no signal.
        let _ = kill_process(pid, signal);
    }
}
