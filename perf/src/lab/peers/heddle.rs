//! heddle as a system under test, started with an ordinary configuration.

use super::{Connection, NETWORK, Subject, Testbed, Worker};
use crate::document::HEDDLE;
use crate::lab::Result;
use crate::lab::host::Container;
use crate::lab::network::{self, Kind, Network};
use crate::lab::switch::Switch;

/// A heddle daemon with one worker thread, as a system under test.
#[derive(Clone, Copy, Debug)]
pub struct Heddle {
    /// The kind of the containers' ports.
    pub kind: Kind,
    /// Whether the worker is pinned to the testbed's core. By default the kernel schedules it.
    pub pinned: bool,
}

impl Subject for Heddle {
    fn name(&self) -> &'static str {
        HEDDLE
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>> {
        Ok(Box::new(self.start(testbed, "")?))
    }
}

/// The configurations of heddle that the TCP benchmarks compare.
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

    /// The line that this variant adds to the `[host]` table of the configuration.
    pub(crate) const fn host_setting(self) -> &'static str {
        match self {
            Self::OffloadOff => "offload = \"off\"\n",
            Self::BigTcp => "big_tcp = true\n",
            Self::Default | Self::Taps => "",
        }
    }

    /// Starts heddle with these networks and ports, and waits for the containers' devices.
    pub(super) fn start(
        self,
        testbed: &Testbed<'_>,
        host: Container,
        tables: &str,
    ) -> Result<Instance> {
        let instance =
            Instance::spawn(testbed, host, &[], &(self.host_setting().to_owned() + tables))?;
        testbed.wait().map(|()| instance)
    }

    /// Connects both containers of a testbed, with `extra` appended to the configuration.
    pub(super) fn start_pair(self, testbed: &Testbed<'_>, extra: &str) -> Result<Instance> {
        self.start(testbed, testbed.create_host()?, &(bridge_toml(testbed, self.kind()) + extra))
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

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>> {
        super::nat::restrict_ports(&testbed.containers[1])?;
        Ok(Box::new(self.start_pair(testbed, &network::idle_service_toml(&NETWORK, 1))?))
    }
}

pub(crate) struct Instance {
    pub(crate) host: Container,
    pub(crate) configuration: String,
    pub(crate) switch: Switch,
}

impl Heddle {
    /// Starts heddle for both containers of a testbed, with `extra` appended to the configuration,
    /// and waits for their devices.
    pub(crate) fn start(self, testbed: &Testbed<'_>, extra: &str) -> Result<Instance> {
        let cores = if self.pinned { &[testbed.core][..] } else { &[] };
        let toml = bridge_toml(testbed, self.kind) + extra;
        let instance = Instance::spawn(testbed, testbed.create_host()?, cores, &toml)?;
        testbed.wait().map(|()| instance)
    }
}

fn bridge_toml(testbed: &Testbed<'_>, kind: Kind) -> String {
    Network { kinds: [kind; 2], ..NETWORK }.to_toml(&testbed.containers)
}

impl Instance {
    /// Starts heddle with `text` appended to the `[host]` table of its configuration. Does not wait
    /// for devices.
    pub(crate) fn spawn(
        testbed: &Testbed<'_>,
        host: Container,
        cores: &[usize],
        text: &str,
    ) -> Result<Self> {
        let configuration = network::host_toml(testbed.lab, &host, cores) + text;
        let switch = Switch::start(testbed.lab, &host, testbed.heddle, &configuration)?;
        Ok(Self { host, configuration, switch })
    }
}

impl Connection for Instance {
    fn worker(&self) -> Option<Worker> {
        Some(Worker { pid: self.switch.pid(), thread: "worker-0" })
    }
}
