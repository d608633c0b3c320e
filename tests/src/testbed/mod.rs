//! The fixture of the end-to-end tests.

mod lan;
mod overlay;
mod single_host;

use std::fs;
use std::path::Path;

use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use perf::lab::switch::Switch;
use serde_json::Value;

use crate::layout::Layout;
use crate::plan::host_section;
use crate::{Client, TestLock, heddle};

pub use lan::Lan;
pub use overlay::{
    Overlay, OverlayPlan, overlay_hosts, overlay_pair, published_service, underlay_modes,
};
pub use single_host::SingleHost;

/// The namespaces, processes and files of one test. Dropping it removes them all.
///
/// | topology | contents | created by |
/// |---|---|---|
/// | [`SingleHost`] | one host with heddle, and its containers | [`Testbed::start`] with a [`Plan`](crate::Plan) |
/// | [`Overlay`] | hosts on an underlay, with containers on an overlay | [`Testbed::start`] with a plan such as [`overlay_hosts`] |
/// | [`Lan`] | [`Machine`](crate::Machine)s with their own disks and default paths | [`Testbed::lan`] |
/// | `()` | only the namespaces that the test adds | [`Testbed::empty`] |
#[derive(Debug, derive_more::Deref)]
pub struct Testbed<T = SingleHost> {
    // Fields are dropped in this order.
    #[deref]
    topology: T,
    lab: Lab,
    /// The lock that serialises tests. If a test has several testbeds, only the first holds it.
    _lock: Option<TestLock>,
}

/// The description of a topology.
pub trait TopologyPlan {
    /// The topology that the plan describes.
    type Topology;

    /// Builds the topology in an empty testbed.
    fn build(self, empty: Testbed<()>) -> Testbed<Self::Topology>;
}

/// How a test ends the heddle process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// By SIGKILL, as in a crash.
    Killed,
    /// By SIGTERM.
    Stopped,
}

impl Testbed<()> {
    /// Creates a testbed that has no namespaces yet.
    pub fn empty() -> Self {
        Self::with_lock(Some(TestLock::acquire()))
    }

    /// Another empty testbed in the same test. It does not take the test lock again.
    pub fn another(&self) -> Self {
        Self::with_lock(None)
    }

    /// Starts heddle on `host`. `tables` is its configuration after the `[host]` table.
    pub fn start_heddle(&self, host: &Container, memory: &str, tables: &str) -> Switch {
        let toml = host_section(self.directory(), &host.own_netns(), memory) + tables;
        Switch::start(&self.lab, host, &heddle(), &toml).unwrap()
    }

    /// A client of the heddle from [`Self::start_heddle`].
    pub fn client(&self) -> Client {
        Client::new(self.directory().join("api.sock"))
    }

    fn with_lock(lock: Option<TestLock>) -> Self {
        let mut lab = Lab::new(Cancel::new()).unwrap();
        lab.set_card_queues(Layout::selected().card_queues());
        Self { topology: (), lab, _lock: lock }
    }

    fn with_topology<T>(self, topology: T) -> Testbed<T> {
        Testbed { topology, lab: self.lab, _lock: self._lock }
    }
}

impl<T> Testbed<T> {
    /// Builds a topology, starts heddle, and waits until the device of every container is up.
    pub fn start(plan: impl TopologyPlan<Topology = T>) -> Self {
        plan.build(Testbed::empty())
    }

    /// The [`Lab`] that owns this test's namespaces and files.
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// The directory for the test's files.
    pub fn directory(&self) -> &Path {
        self.lab.directory()
    }

    /// A cancellation flag that is never set.
    pub fn cancel(&self) -> &Cancel {
        self.lab.cancel()
    }

    /// Creates a namespace that is in no network.
    pub fn add_namespace(&self, name: &str) -> Container {
        self.lab.container(name).unwrap()
    }

    /// The whole log of the heddle on a host, across restarts.
    pub fn log_of(&self, host: &Container) -> String {
        fs::read_to_string(self.directory().join(host.name()).with_extension("log")).unwrap()
    }
}

impl Exit {
    fn terminate(self, switch: Option<Switch>) {
        let switch = switch.expect("heddle is running");
        match self {
            Self::Killed => switch.kill().unwrap(),
            Self::Stopped => switch.stop().unwrap(),
        }
    }
}

/// Updates `switch` to track the new process whose PID is in `report`, the output of
/// `heddle upgrade --json`. Returns the parsed report.
fn track_upgrade(lab: &Lab, switch: Option<&mut Switch>, report: &str) -> Value {
    let report: Value = serde_json::from_str(report).unwrap();
    let pid = report["pid"].as_u64().unwrap().try_into().unwrap();
    switch.expect("heddle is running").follow(lab, pid).unwrap();
    report
}
