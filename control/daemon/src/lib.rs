//! The daemon: reconciles the switch with the configuration file and the stored state. API requests
//! and reloads call it on the control thread.
//!
//! Every change takes the same path: build the desired state, plan it, store the plan's records
//! together with the requested change, and only then apply it and respond. A crash therefore loses
//! nothing that was acknowledged, and a rejected request changes nothing.
#![forbid(unsafe_code)]

mod backends;
mod change;
mod cluster;
mod handoff;
pub mod hot_restart;
mod keys;
mod kind;
mod reconcile;
pub mod reload;
mod shutdown;
mod start;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;

use ::keys::{Identity, StartError, identity};
use base::clock::since_epoch;
use base::cow_map::Map;
use base::descriptors::FdList;
use base::host_listeners;
use config::{Config, Host, ObjectValidator, Problem, Report};
use model::check::unresolved_references;
use model::device_location::DeviceLocation;
use model::store::{self, Edit, Store};
use model::{Change, Desired, Origin, Plan, PlanError, Skipped, Stored, ipam};
use serde::{Deserialize, Serialize};
use switch::plane::{remove_strays, site};
use switch::sa::handoff::HandoffSa;
use switch::sa::static_keys::{self, StaticSa};
use switch::{Switch, SwitchError};
pub use thiserror::Error;

use hot_restart::HandoffState;

pub use cluster::allocations::publish;
pub use kind::Kind;
pub use shutdown::{ShutdownMode, ShutdownSignal};

use cluster::Cluster;
use keys::KeyExchange;

/// The running heddle.
pub struct Daemon {
    path: PathBuf,
    config: Config,
    /// The settings that were in force at the start: they last as long as the process.
    host: Host,
    store: Store,
    /// The objects made at run time, as they are stored, by kind and name.
    stored: Map<(Kind, String), Stored>,
    /// All objects in force, as they were checked beside each other.
    census: ObjectValidator,
    /// Those of them that are not in force.
    skipped: Vec<Skipped>,
    switch: Switch,
    /// The devices that the store knows of.
    sites: HashSet<DeviceLocation>,
    /// Those of them that are to be forgotten once they are gone.
    leaving: Vec<DeviceLocation>,
    keys: KeyExchange,
    cluster: Cluster,
    ending: Rc<ShutdownSignal>,
}

/// Why a change was refused. But for [`Error::Switch`], nothing has changed.
#[derive(Debug, Error)]
pub enum Error {
    /// The file is wrong.
    #[error("{0}")]
    Config(#[from] Report),
    /// The object is wrong in itself.
    #[error("invalid {kind}: {}", list(problems))]
    Invalid {
        /// What was to be made or changed.
        kind: Kind,
        /// Everything that is wrong with it.
        problems: Vec<Problem>,
    },
    /// The keys of its `[[sa]]` tables can't be used.
    #[error(transparent)]
    Keys(#[from] static_keys::Error),
    /// This host has no certificate by which others know it.
    #[error(transparent)]
    Identity(#[from] identity::Error),
    /// Nobody can agree on keys with others.
    #[error(transparent)]
    Agreement(#[from] StartError),
    /// What this host knows of its cluster can't be taken up.
    #[error("cluster: {0}")]
    Cluster(#[from] ::cluster::Error),
    /// An object would not fit beside the others.
    #[error("`{name}` conflicts with another object: {problem}")]
    Clash {
        /// The object's name: of what was to be made or changed, or of another one.
        name: String,
        /// The first thing that is wrong.
        problem: Box<Problem>,
    },
    /// There is one of that name.
    #[error("{kind} `{name}` is already defined by the {}", place(*origin))]
    Exists {
        /// What was to be made.
        kind: Kind,
        /// Its name.
        name: String,
        /// Whom the other one belongs to.
        origin: Origin,
    },
    /// A program of this host listens to a port that is to be published.
    #[error("host port {port} is in use by {program}: stop it, or publish another port")]
    Occupied {
        /// The program.
        program: String,
        /// The port.
        port: u16,
    },
    /// There is none of that name.
    #[error("there is no {kind} `{name}`")]
    NotFound {
        /// What was asked for.
        kind: Kind,
        /// Its name.
        name: String,
    },
    /// A service has no such backend.
    #[error("the service `{service}` has no backend `{backend}`")]
    NoBackend {
        /// The service's name.
        service: String,
        /// What was to be changed.
        backend: String,
    },
    /// The file names it, and so it owns it.
    #[error(
        "the {kind} `{name}` belongs to the configuration file: change it there, then `heddle \
         reload`"
    )]
    OwnedByFile {
        /// What was to be changed.
        kind: Kind,
        /// Its name.
        name: String,
    },
    /// A host of the cluster is a peer for as long as it belongs to that.
    #[error("the peer `{0}` belongs to this host's cluster: remove it with `heddle cluster rm`")]
    OwnedByCluster(String),
    /// Another host of the cluster has it.
    #[error("the service `{service}` belongs to host `{host}` of this cluster: change it there")]
    OwnedByHost {
        /// Its name.
        service: String,
        /// That host's name.
        host: String,
    },
    /// All hosts of the cluster have it as it was made.
    #[error(
        "the network `{0}` belongs to this host's cluster, and cluster networks cannot be \
         modified: create another network, or change its endpoints"
    )]
    SharedNetwork(String),
    /// An object keeps its name.
    #[error("the {kind} `{name}` can't be renamed to {found}: create a new one")]
    Renamed {
        /// What was to be changed.
        kind: Kind,
        /// Its name.
        name: String,
        /// What stood for it.
        found: String,
    },
    /// A network or peer has endpoints, or a network services.
    #[error("the {kind} `{name}` is in use ({}): remove them first", users.join(", "))]
    InUse {
        /// What was to be removed.
        kind: Kind,
        /// Its name.
        name: String,
        /// Some of their names.
        users: Vec<String>,
    },
    /// Numbers or addresses can't be had.
    #[error("{}", list(.0))]
    Plan(Vec<PlanError>),
    /// It can't be stored.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The data plane failed.
    #[error(transparent)]
    Switch(SwitchError),
}

/// The result of reloading the configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Reloaded {
    /// Number of networks, endpoints, peers, remotes and services that were added.
    pub added: usize,
    /// Number of objects that were modified in place, keeping their devices or identity.
    pub changed: usize,
    /// Number of objects that were removed.
    pub removed: usize,
    /// One message for each object created at run time that is inactive with the new file.
    pub left_out: Vec<String>,
    /// Keys of `[host]` whose new values take effect after a restart.
    pub needs_restart: Vec<String>,
    /// One message for each device or name that the file refers to and that does not exist yet.
    #[serde(default)]
    pub waiting: Vec<String>,
}

impl Daemon {
    /// Starts the switch with what the file at `path` and the stored state say.
    ///
    /// # Errors
    ///
    /// [`enum@Error`] when the file is wrong, its objects can't be had, the state can't be read, or
    /// the data plane can't be started.
    pub fn start(path: &Path) -> Result<Self, Error> {
        let mut daemon = Self::begin(path, HandoffState::default(), &[], &mut FdList::default())?;
        daemon.follow_again();
        daemon.sweep();
        Ok(daemon)
    }

    /// Begins with what a heddle before has left, if there is any. What the cluster says by now is not followed yet.
    fn begin(
        path: &Path,
        estate: HandoffState,
        associations: &[HandoffSa],
        files: &mut FdList,
    ) -> Result<Self, Error> {
        let mut config = Config::load(path)?;
        estate.settings.into_iter().for_each(|settings| settings.keep(&mut config.host));
        let mut store = Store::open(&config.host.state)?;
        let mut kept = store.load()?;
        let legacy = estate.plane.map(|plane| (plane, files));
        if legacy.is_some() {
            store.hold();
        }
        let mut switch = Switch::start(&config, legacy).map_err(Error::Switch)?;
        let workers = switch.cores().len();
        switch.manual = StaticSa::load(&config, workers)?;
        switch.remember(associations, &estate.mtus);
        let identity = Identity::open(&config.host.state)?;
        let keys = KeyExchange::start(&identity, workers, estate.keys)?;
        let own = identity.fingerprint();
        let (thread, news, known) = ::cluster::Thread::start(identity, config.host.state.clone())?;
        let known = known.map(|known| estate.known.unwrap_or(known)).unwrap_or_default();
        let cluster = (thread, news, known);
        // They have our state directory's mark, and the open store says that it is ours alone.
        if !switch.plane.is_heir()
            && let Err(error) = remove_strays(switch.instance())
        {
            tracing::warn!(%error, "cannot remove stale devices of an earlier run");
        }
        let mut daemon = Self {
            path: path.to_owned(),
            host: config.host.clone(),
            config,
            store,
            stored: std::mem::take(&mut kept.objects).into_iter().map(by_name).collect(),
            census: ObjectValidator::default(),
            skipped: Vec::new(),
            switch,
            sites: std::mem::take(&mut kept.sites).into_iter().collect(),
            leaving: Vec::new(),
            keys,
            cluster: Cluster::new(cluster, own),
            ending: Rc::default(),
        };
        daemon.hear_again(estate.said, estate.services);
        daemon.take_up(kept, estate.register)?;
        daemon.switch.forget_vectors();
        daemon.switch.keep_out(&estate.failing).map_err(Error::Switch)?;
        Ok(daemon)
    }

    /// The switch.
    pub fn switch(&self) -> &Switch {
        &self.switch
    }

    /// The same, for what is done from time to time.
    pub fn switch_mut(&mut self) -> &mut Switch {
        &mut self.switch
    }

    /// The settings in force.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Where the wish to end is told.
    pub fn ending(&self) -> Rc<ShutdownSignal> {
        Rc::clone(&self.ending)
    }

    /// Takes up the changed configuration file.
    ///
    /// # Errors
    ///
    /// [`enum@Error`]; a file that is wrong changes nothing.
    pub fn reload(&mut self) -> Result<Reloaded, Error> {
        let config = Config::load(&self.path)?;
        let manual = StaticSa::load(&config, self.switch.cores().len())?;
        let stored = self.stored_beside(&config);
        let objects = stored.values().cloned().collect();
        let (plan, census, skipped) =
            self.plan_around(&config, objects, |object| self.is_unplaced(object))?;
        let reloaded = Reloaded {
            left_out: skipped.iter().map(ToString::to_string).collect(),
            needs_restart: differences(&self.host, &config.host),
            ..count_changes(&plan.changes)
        };
        let before = std::mem::replace(&mut self.switch.manual, manual);
        if let Err(error) = self.carry_out(plan, &[]) {
            self.switch.manual = before;
            return Err(error);
        }
        self.switch.renew_way_out();
        let done = self.switch.secure();
        self.followed(done)?;
        (self.config, self.census, self.skipped) = (config, census, skipped);
        self.keep_stored(stored);
        self.follow_again();
        self.follow_sharing();
        self.warn_of_skipped();
        for key in &reloaded.needs_restart {
            tracing::warn!(key, "the new value takes effect after a restart");
        }
        let Reloaded { added, changed, removed, .. } = reloaded;
        tracing::info!(added, changed, removed, "reloaded");
        let ports = self.switch.ports.iter().filter_map(|(_, port)| {
            port.reason()
                .map(|reason| format!("{} is waiting for its device: {reason}", port.name()))
        });
        let waiting = ports.chain(unresolved_references(self.switch.inventory.model())).collect();
        Ok(Reloaded { waiting, ..reloaded })
    }

    /// Forgets addresses that have rested enough, and devices that are gone.
    ///
    /// # Errors
    ///
    /// [`Error::Store`]; after a restart they rest again, and are forgotten then.
    pub fn expire(&mut self) -> Result<(), Error> {
        let records = self.switch.inventory.expire(since_epoch());
        self.write(&records, Vec::new())
    }

    /// Plans for what the file and `wished` say, without those objects that can't have what they
    /// need, where `may_go` lets them go.
    fn plan_around(
        &self,
        config: &Config,
        mut wished: Vec<Stored>,
        may_go: impl Fn(&Stored) -> bool,
    ) -> Result<(Plan, ObjectValidator, Vec<Skipped>), Error> {
        let mut unplaced = Vec::new();
        loop {
            let (mut desired, mut skipped) = Desired::new(config, &wished);
            desired.number(&self.numbers());
            desired.lead_out(&config.outside, &mut skipped);
            if desired.chooses_ports() {
                desired.leave_out(host_listeners::ports());
            }
            let errors = match self.plan(&desired) {
                Err(Error::Plan(errors)) => errors,
                planned => {
                    skipped.append(&mut unplaced);
                    return planned.map(|plan| (plan, desired.into_census(), skipped));
                }
            };
            let before = wished.len();
            wished.retain(|object| {
                let error = errors.iter().find(|e| kind::concerns(e, object) && may_go(object));
                unplaced.extend(error.map(|error| Skipped::Unplaced {
                    object: object.clone(),
                    reason: error.to_string(),
                }));
                error.is_none()
            });
            if wished.len() == before {
                return Err(Error::Plan(errors));
            }
        }
    }

    /// Whether an object was left out, as it is, for want of something: it may go on waiting.
    fn is_unplaced(&self, object: &Stored) -> bool {
        let waits = |skipped: &Skipped| matches!(skipped, Skipped::Unplaced { object: o, .. } if o == object);
        self.skipped.iter().any(waits)
    }

    fn plan(&self, desired: &Desired) -> Result<Plan, Error> {
        self.switch.plan(desired).map_err(|error| match error {
            SwitchError::Plan(errors) => Error::Plan(errors),
            other => Error::Switch(other),
        })
    }

    /// Stores what a plan comes to, and then does it. A device is known to the store before it is
    /// made, and until it is gone.
    fn carry_out(&mut self, plan: Plan, edits: &[Edit]) -> Result<(), Error> {
        let (begun, mut coming, mut going) = (Instant::now(), Vec::new(), Vec::new());
        for change in &plan.changes {
            match change {
                Change::EndpointAdded(e) => coming.extend(site(self.switch.instance(), e)),
                Change::EndpointRemoved(e) => going.extend(site(self.switch.instance(), e)),
                _ => {}
            }
        }
        let new = coming.iter().filter(|&site| !self.sites.contains(site)).cloned();
        let edits = edits.iter().cloned().chain(new.map(Edit::Occupy));
        let edits = edits.chain(plan.vnis.iter().cloned().map(Edit::Number));
        let drains = plan.drains.iter().filter(|record| self.is_own_drain(&plan, record));
        let edits = edits.chain(drains.cloned().map(Edit::Drain));
        let edits = edits.chain(plan.published.iter().cloned().map(Edit::Publish)).collect();
        // What comes back in the same place is not to be forgotten, whether it went before or goes now.
        self.leaving.retain(|site| !coming.contains(site));
        self.write(&plan.records, edits)?;
        self.leaving.extend(going.into_iter().filter(|site| !coming.contains(site)));
        self.sites.extend(coming);
        self.enact(plan, begun)
    }

    /// Does what a plan says, with which it has begun then, and of which all is stored that has to be.
    fn enact(&mut self, plan: Plan, begun: Instant) -> Result<(), Error> {
        let concerns_keys = plan.changes.iter().any(Change::is_of_sharing);
        let concerns_others = !plan.changes.iter().all(cluster::is_of_others);
        // Backends that fail here may be those of another host's service.
        let concerns_records = concerns_others || plan.changes.iter().any(Change::is_of_service);
        self.cluster.note(&plan.changes, begun);
        self.cluster.are_own_others |= concerns_others;
        let done = self.switch.carry_out(plan);
        self.followed(done)?;
        if concerns_keys {
            self.follow_sharing();
        }
        if concerns_records {
            self.tell_cluster();
        }
        Ok(())
    }

    /// What it comes to that the switch did not follow: a worker is gone or stuck. What is stored is
    /// right, and a new start does it.
    fn followed(&self, done: Result<(), SwitchError>) -> Result<(), Error> {
        done.map_err(|error| {
            self.ending.wish(ShutdownMode::Failed);
            Error::Switch(error)
        })
    }

    /// Writes, if there is anything to write, and forgets the devices that are gone.
    fn write(&mut self, records: &[ipam::Record], edits: Vec<Edit>) -> Result<(), Error> {
        let ports = &self.switch.ports;
        let gone: Vec<_> =
            self.leaving.iter().filter(|site| !ports.is_orphan(site)).cloned().collect();
        let edits: Vec<_> = gone.iter().cloned().map(Edit::Vacate).chain(edits).collect();
        if records.is_empty() && edits.is_empty() {
            return Ok(());
        }
        self.store.write(records, &edits)?;
        self.leaving.retain(|site| !gone.contains(site));
        gone.iter().for_each(|site| _ = self.sites.remove(site));
        Ok(())
    }

    fn warn_of_skipped(&self) {
        for skipped in &self.skipped {
            tracing::warn!("{skipped}");
        }
    }
}

fn by_name(object: Stored) -> ((Kind, String), Stored) {
    ((Kind::of(&object), object.name().to_owned()), object)
}

fn count_changes(changes: &[Change]) -> Reloaded {
    let mut reloaded = Reloaded::default();
    for change in changes {
        match change {
            Change::NetworkAdded(_)
            | Change::EndpointAdded(_)
            | Change::PeerAdded(_)
            | Change::RemoteAdded(_)
            | Change::ServiceAdded(_) => reloaded.added += 1,
            Change::NetworkRemoved(_)
            | Change::EndpointRemoved(_)
            | Change::PeerRemoved(_)
            | Change::RemoteRemoved(_)
            | Change::ServiceRemoved(_) => reloaded.removed += 1,
            Change::NetworkChanged { .. }
            | Change::EndpointChanged { .. }
            | Change::PeerChanged { .. }
            | Change::RemoteChanged { .. }
            | Change::ServiceChanged { .. } => reloaded.changed += 1,
            Change::UnderlayAdded(_)
            | Change::UnderlayRemoved(_)
            | Change::UnderlayChanged { .. } => {}
            // They come and go with their networks.
            Change::UplinkAdded(_) | Change::UplinkRemoved(_) | Change::UplinkChanged { .. } => {}
        }
    }
    reloaded
}

/// The keys whose values differ.
fn differences(old: &Host, new: &Host) -> Vec<String> {
    let keys = [
        ("host.name", old.name != new.name),
        ("host.workers", old.workers != new.workers),
        ("host.state", old.state != new.state),
        ("host.api", old.api != new.api),
        ("host.viewers", old.viewers != new.viewers),
        ("host.metrics", old.metrics != new.metrics),
        ("host.memory", old.memory != new.memory),
        ("host.netns", old.netns != new.netns),
        ("host.docker", old.docker != new.docker),
        ("host.swarm", old.swarm != new.swarm),
    ];
    keys.iter().filter(|(_, differs)| *differs).map(|(key, _)| (*key).to_owned()).collect()
}

fn list<T: ToString>(errors: &[T]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn place(origin: Origin) -> &'static str {
    match origin {
        Origin::File => "configuration file",
        Origin::Api => "API",
        Origin::Cluster => "cluster",
    }
}

/// Tests count the allocations of a change.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: dataplane::alloc::Counting = dataplane::alloc::Counting;
