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

/// heddle with TAP ports, whose flows are never offloaded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeddleOnTaps;

impl Subject for HeddleOnTaps {
    fn name(&self) -> &'static str {
        "heddle, TAP ports"
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        Heddle { kind: Kind::Tap, pinned: false }.connect(site)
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
