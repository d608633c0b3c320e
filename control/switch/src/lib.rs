//! The running switch: holds the inventory and the data plane, and applies planned changes to devices
//! and tables in a safe order. The daemon owns the [`Switch`] on the control thread. [`plane`] starts
//! the other threads: the workers, the host stack, DNS and the proxy for published ports.
//!
//! | module | contents |
//! |---|---|
//! | `apply` | applies a plan |
//! | `reconcile`, `underlay_link` | periodic maintenance, and changes of the host's devices |
//! | [`compile`] | compiles the model into forwarding tables |
//! | [`plane`], `cores` | packet memory, workers and their CPUs, devices, XDP attach |
//! | [`adjacency`], `next_hops`, `path_mtu`, [`sa`], `rerouted` | per-peer state outside the model: next hops, path MTUs, ESP SAs |
//! | `backends`, `health`, `conntrack_usage` | health and connection counts of service backends |
//! | `multicast` | IGMP and MLD snooping |
//! | [`host_network`] | routes, NAT and published ports in the host's kernel |
//! | `parents` | Linux bridges, and ipvlan on parents |
//! | [`duplicates`] | duplicate and flapping MAC addresses |
//! | [`spoofing`] | endpoints whose packets anti-spoofing drops |
//! | `handoff` | state kept across a hot restart |
#![forbid(unsafe_code)]

pub mod adjacency;
mod apply;
mod backends;
pub mod compile;
mod conntrack_usage;
mod cores;
pub mod duplicates;
mod error;
mod handoff;
mod health;
pub mod host_network;
mod multicast;
mod next_hops;
mod parents;
mod path_mtu;
pub mod plane;
mod reconcile;
mod rerouted;
pub mod sa;
pub mod spoofing;
pub mod underlay_link;

pub use error::SwitchError;
pub use health::Health;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use base::descriptors::FdList;
use config::{Config, Step};
use model::{Desired, Inventory, Model, Plan, PlanError};
use protocols::pmtu::Prober;
use protocols::snooping::Snooper;

use adjacency::PeerPaths;
use backends::BackendHealth;
use conntrack_usage::ConntrackUsage;
pub use conntrack_usage::recount_backends;
pub use cores::worker_count;
use duplicates::Duplicates;
use host_network::HostNetwork;
use next_hops::NextHopTracker;
use parents::Parents;
use path_mtu::PmtuTracker;
use plane::{Plane, PlaneHandoff, Ports, Settings};
use sa::static_keys::StaticSa;
use spoofing::Spoofing;
use tokio::sync::Notify;
use underlay_link::look_at;

/// The switch as control runs it.
pub struct Switch {
    /// What there is.
    pub inventory: Inventory,
    /// What carries it out.
    pub plane: Plane,
    /// The endpoints' ports.
    pub ports: Ports,
    /// The security associations that the file names, which count from the next change on.
    pub manual: Vec<StaticSa>,
    /// The host's own network stack.
    pub host_network: HostNetwork,
    parents: Parents,
    /// How outer packets get to peers.
    ways: PeerPaths,
    /// What finds that out.
    scout: NextHopTracker,
    /// Finds out what they carry.
    sounder: PmtuTracker,
    /// Knows who listens to multicast.
    snooper: Snooper,
    /// Knows which backends of services work.
    examined: BackendHealth,
    /// Addresses that were seen in two places.
    duplicates: Duplicates,
    /// Endpoints whose packets anti-spoofing drops.
    pub spoofing: Spoofing,
    /// Who has how many connections.
    loads: ConntrackUsage,
    /// Whether the underlay was served when it was last looked after.
    is_laid: bool,
    /// Begins the alias of every device that this heddle makes.
    instance: String,
    /// The core of each worker.
    cores: Vec<Option<usize>>,
    changes: Arc<Notify>,
}

impl Switch {
    /// Starts the data plane for the host's settings, without any network yet: with what the heddle before this one
    /// has left, if there is one.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when memory or threads can't be had.
    pub fn start(
        config: &Config,
        mut legacy: Option<(PlaneHandoff, &mut FdList)>,
    ) -> Result<Self, SwitchError> {
        let ports = legacy.as_mut().map(|(legacy, files)| legacy.ports(files)).unwrap_or_default();
        let kept = legacy.as_ref().map(|(legacy, _)| legacy.cores.clone());
        let cores = kept.unwrap_or_else(|| cores::choose(config));
        let instance = format!("heddle:{}:", config.host.state.display());
        let settings = Settings {
            cores: cores.clone(),
            memory: usize::try_from(config.host.memory.0).unwrap_or(usize::MAX),
            linger: Duration::from_micros(20),
            netns: config.host.netns.clone(),
            offload: config.host.offload,
            big_tcp: config.host.big_tcp,
        };
        let tables = compile::compile_all(&Model::default(), &PeerPaths::default(), random()?);
        let plane =
            Plane::start_instance(&instance, &settings, tables, [random()?, random()?], legacy)?;
        let (ways, scout, sounder, duplicates, loads, is_laid) = Default::default();
        let snooper = Snooper::new(random()?);
        Ok(Self {
            inventory: Inventory::default(),
            plane,
            ports,
            manual: Vec::new(),
            ways,
            scout,
            sounder,
            snooper,
            examined: BackendHealth::default(),
            duplicates,
            spoofing: Spoofing::default(),
            loads,
            host_network: HostNetwork::open(&config.host.state, config.outside.clone()),
            parents: Parents::new(&instance, &config.host.state),
            is_laid,
            instance,
            cores,
            changes: Arc::default(),
        })
    }

    /// The core that each worker is pinned to; `None` leaves the choice to the scheduler.
    pub fn cores(&self) -> &[Option<usize>] {
        &self.cores
    }

    /// Begins the alias of every device that this heddle makes.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// How outer packets get to peers.
    pub fn ways(&self) -> &PeerPaths {
        &self.ways
    }

    /// Plans the way to what is desired; [`Switch::carry_out`] takes it.
    ///
    /// # Errors
    ///
    /// [`SwitchError::Plan`] with everything that can't be had.
    pub fn plan(&self, desired: &Desired) -> Result<Plan, SwitchError> {
        let taken = parents::taken_bridges(&self.instance, desired, self.inventory.model());
        if !taken.is_empty() {
            return Err(SwitchError::Plan(taken));
        }
        let link = desired.underlay().map(|underlay| look_at(&underlay.device)).unwrap_or_default();
        self.inventory.plan_over(desired, &link, since_epoch()).map_err(SwitchError::Plan)
    }

    /// Plans one step, without a look at the underlay's device; `None` if that takes a plan of the
    /// whole.
    ///
    /// # Errors
    ///
    /// Everything that can't be had.
    pub fn step(&self, step: &Step) -> Result<Option<Plan>, Vec<PlanError>> {
        self.inventory.step(step, since_epoch())
    }

    /// Addresses that were seen in two places of late.
    pub fn duplicates(&self) -> &Duplicates {
        &self.duplicates
    }

    /// Who finds out what the paths to peers carry; there is nobody without an underlay.
    pub fn prober(&self) -> Option<&Rc<Prober>> {
        self.sounder.prober()
    }

    /// Removes every device, so that nothing of heddle is left behind.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone.
    pub fn remove_devices(&mut self) -> Result<(), SwitchError> {
        self.host_network.close();
        self.ports.reserved.hold(Vec::new());
        let all: Vec<_> = self.ports.iter().map(|(id, _)| *id).collect();
        for port in all {
            self.ports.detach(&self.plane, port)?;
        }
        self.follow_parents(&Model::default(), false);
        self.scout.close();
        self.plane.discard_conntrack();
        if let Err(error) = self.plane.backstage_mut().remove() {
            tracing::warn!(%error, "cannot remove heddle's private namespace");
        }
        Ok(())
    }
}

fn random() -> Result<u64, SwitchError> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(SwitchError::Random)?;
    Ok(u64::from_ne_bytes(bytes))
}
