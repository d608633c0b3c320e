//! heddle as a system under test, started with an ordinary configuration.

use super::{Connection, NETWORK, Subject, Testbed, Worker};
use crate::document::HEDDLE;
use crate::lab::Error;
use crate::lab::host::Container;
use crate::lab::network::{self, Kind, Network};
use crate::lab::switch::Switch;

/// A heddle with one worker.
#[derive(Clone, Copy, Debug)]
pub struct Heddle {
    /// What containers are plugged in by.
    pub kind: Kind,
    /// Whether its worker has a core of its own; otherwise the kernel places it, as is the default.
    pub pinned: bool,
}

impl Subject for Heddle {
    fn name(&self) -> &'static str {
        HEDDLE
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        Ok(Box::new(self.start(site)?))
    }
}

/// The configurations of heddle that the tables of TCP compare.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Variant {
    /// Veths with offload, as container engines get them.
    Default,
    OffloadOff,
    BigTcp,
    /// TAPs, whose flows are never offloaded.
    Taps,
}

impl Variant {
    pub(crate) const fn kind(self) -> Kind {
        match self {
            Self::Default | Self::OffloadOff | Self::BigTcp => Kind::VethByPacketSockets,
            Self::Taps => Kind::Tap,
        }
    }

    /// Its line in `[host]`.
    pub(crate) const fn setting(self) -> &'static str {
        match self {
            Self::OffloadOff => "offload = \"off\"\n",
            Self::BigTcp => "big_tcp = true\n",
            Self::Default | Self::Taps => "",
        }
    }

    /// Starts heddle with these networks and ports.
    pub(super) fn start(
        self,
        site: &Testbed<'_>,
        host: Container,
        tables: &str,
    ) -> Result<Running, Error> {
        let setting = self.setting();
        let configuration = network::heading(site.lab, &host, &[]) + setting + tables;
        let switch = Switch::start(site.lab, &host, site.heddle, &configuration)?;
        Ok(Running { host, configuration, switch })
    }

    /// Connects both containers of a site, with `more` in the configuration.
    pub(super) fn start_bridge(self, site: &Testbed<'_>, more: &str) -> Result<Running, Error> {
        let network = Network { kinds: [self.kind(); 2], ..NETWORK };
        let running = self.start(site, site.host()?, &(network.tables(&site.containers) + more))?;
        site.wait()?;
        Ok(running)
    }
}

impl Subject for Variant {
    fn name(&self) -> &'static str {
        match self {
            Self::Default => HEDDLE,
            Self::OffloadOff => "heddle, offload off",
            Self::BigTcp => "heddle, BIG TCP",
            Self::Taps => "heddle, TAP ports",
        }
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        Ok(Box::new(self.start_bridge(site, "")?))
    }
}

/// A heddle that connects a site.
pub(crate) struct Running {
    pub(crate) host: Container,
    pub(crate) configuration: String,
    pub(crate) switch: Switch,
}

impl Heddle {
    /// As [`Subject::connect`].
    pub(crate) fn start(self, site: &Testbed<'_>) -> Result<Running, Error> {
        self.start_with(site, "")
    }

    /// The same with `more` in the configuration.
    pub(crate) fn start_with(self, site: &Testbed<'_>, more: &str) -> Result<Running, Error> {
        let host = site.host()?;
        let network = Network { kinds: [self.kind; 2], ..NETWORK };
        let cores = if self.pinned { &[site.core][..] } else { &[] };
        let networks = [(network, &site.containers)];
        let configuration = network::configuration(site.lab, &host, cores, &networks) + more;
        let switch = Switch::start(site.lab, &host, site.heddle, &configuration)?;
        site.wait()?;
        Ok(Running { host, configuration, switch })
    }
}

impl Connection for Running {
    fn worker(&self) -> Option<Worker> {
        Some(Worker { pid: self.switch.pid(), thread: "worker-0" })
    }
}
