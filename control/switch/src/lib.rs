//! The running switch, owned by the daemon on the control thread: holds the desired state and the
//! data plane, and applies planned changes to devices and tables in a safe order.
#![forbid(unsafe_code)]

pub mod adjacency;
mod backends;
pub mod compile;
mod conntrack_usage;
mod cores;
pub mod duplicates;
pub mod egress_nat;
mod health;
mod multicast;
mod next_hops;
mod path_mtu;
pub mod plane;
mod rerouted;
pub mod sa;

pub use health::Health;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use base::descriptors::FdList;
use config::{Config, OUTSIDE, Step};
use dataplane::device::netlink::{self, Netlink};
use dataplane::ids::{Mtu, PortId};
use dataplane::worker::WorkerError;
use keys::{Direction, Sa};
use model::{Change, Desired, Endpoint, Inventory, Link, Model, Plan, PlanError, Service};
use protocols::pmtu::Prober;
use protocols::snooping::Snooper;
use thiserror::Error;

use adjacency::PeerPaths;
use backends::BackendHealth;
use conntrack_usage::ConntrackUsage;
use duplicates::Duplicates;
use next_hops::NextHopTracker;
use path_mtu::PmtuTracker;
use plane::{Device, Plane, PlaneError, PlaneHandoff, Ports, SavedCounters, Settings};
use sa::handoff::HandoffSa;
use sa::static_keys::StaticSa;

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
    /// Who has how many connections.
    loads: ConntrackUsage,
    /// What the host does for packets that go outside.
    way_out: egress_nat::EgressNat,
    /// Whether the underlay was served when it was last looked after.
    is_laid: bool,
    /// Begins the alias of every device that this heddle makes.
    instance: String,
    /// The core of each worker.
    cores: Vec<Option<usize>>,
}

/// Why the switch can't do what is asked.
#[derive(Debug, Error)]
pub enum SwitchError {
    /// The data plane failed.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// A worker failed.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// What is desired can't be had.
    #[error("{}", list(.0))]
    Plan(Vec<PlanError>),
    /// The system gives no random numbers.
    #[error("cannot get random numbers: {0}")]
    Random(rustix::io::Errno),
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
        };
        let tables = compile::compile_all(&Model::default(), &PeerPaths::default(), random()?);
        let plane = Plane::start(&settings, tables, [random()?, random()?], legacy)?;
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
            loads,
            way_out: egress_nat::EgressNat::default(),
            is_laid,
            instance,
            cores,
        })
    }

    /// Goes on with what the heddle before this one has found out of paths, and with the vectors of given keys.
    pub fn remember(&mut self, associations: &[HandoffSa], mtus: &BTreeMap<u16, u16>) {
        mtus.iter().for_each(|(peer, mtu)| self.ways.set_mtu(PortId(*peer), *mtu));
        let is_outbound = |one: &&HandoffSa| one.direction() == Direction::Outbound;
        let given = associations.iter().filter(|one| one.is_given).filter(is_outbound);
        let vectors = given.filter_map(|one| {
            let Sa { spi, material, .. } = one.sa()?;
            Some(((PortId(one.peer), spi), (material, one.first_iv)))
        });
        self.ways.keep_vectors(vectors.collect());
    }

    /// Has keys that are given from now on begin anew.
    pub fn forget_vectors(&mut self) {
        self.ways.forget_vectors();
    }

    /// What all ports have counted so far.
    pub fn counted(&self) -> SavedCounters {
        self.plane.counted(&self.ports)
    }

    /// Counts on from what they had counted under the heddle before this one.
    pub fn count_on(&mut self, counted: &SavedCounters) {
        self.plane.count_on(&mut self.ports, counted);
    }

    /// Takes up what the heddle before this one had for itself, now that it has ended.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn settle_in(&mut self) -> Result<(), SwitchError> {
        self.ports.settle_in(&mut self.plane)?;
        self.ports.open();
        Ok(())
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

    /// Carries a plan out, once its records are stored. What goes is out of the tables before its
    /// device is removed, and removed before what comes is made, which may be of the same name;
    /// what comes is served before the tables name it. Untouched ports lose nothing.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn carry_out(&mut self, plan: Plan) -> Result<(), SwitchError> {
        let Plan { next, changes, retired, .. } = plan;
        let mut services = backends::concerned(&changes, next.model());
        if changes.iter().any(Change::is_of_remote) {
            services.extend(self.examined.services_elsewhere());
        }
        let named = changes.clone();
        let (going, coming): (Vec<_>, Vec<_>) = changes.into_iter().partition(Change::is_removal);
        self.remove(&going, next.model())?;
        self.add(&coming, next.model())?;
        self.inventory = next;
        self.take_in_published()?;
        self.attend_way_out();
        self.plane.names().follow(named, self.inventory.model());
        if let Err(error) = self.inventory.release(&retired) {
            tracing::error!(%error, "an identifier was released twice");
        }
        if !services.is_empty() {
            self.attend_backends(&services)?;
        }
        self.ports.open();
        Ok(())
    }

    fn remove(&mut self, changes: &[Change], model: &Model) -> Result<(), SwitchError> {
        if changes.is_empty() {
            return Ok(());
        }
        let tables = compile::apply(&self.plane.tables(), changes, model, &self.ways);
        let tables = self.follow_listeners(tables, model);
        self.plane.publish(tables)?;
        // Nobody may be sent copies whose port's number is another's next.
        self.ports.aim(&self.plane, model)?;
        for change in changes {
            match change {
                Change::EndpointRemoved(endpoint) => self.ports.detach(&self.plane, endpoint.id)?,
                Change::NetworkRemoved(network) => self.plane.leave(network)?,
                Change::UplinkRemoved(uplink) => self.ports.detach(&self.plane, uplink.id)?,
                Change::PeerRemoved(peer) => {
                    self.plane.fill_in(peer.id)?;
                    self.scout.forget(peer.id);
                    self.sounder.prober().inspect(|prober| prober.remove(peer.id));
                    self.ways.remove(peer.id);
                }
                Change::UnderlayRemoved(underlay) => {
                    self.ports.detach(&self.plane, underlay.id)?;
                    self.sounder.follow(model);
                }
                _ => {}
            }
        }
        self.replug(changes, model)?;
        // What was learned behind removed ports goes before their numbers are given again.
        self.plane.sweep()?;
        // What was heard of them, too.
        while self.listen()? {}
        Ok(())
    }

    fn add(&mut self, changes: &[Change], model: &Model) -> Result<(), SwitchError> {
        if changes.is_empty() {
            return Ok(());
        }
        for change in changes {
            self.prepare(change, model)?;
        }
        self.replug(changes, model)?;
        self.follow(changes, model);
        let rerouted = self.scout.find(&self.ports, model, &mut self.ways);
        let rerouted = rerouted.and(self.ways.secure(model, &self.manual, since_epoch()));
        let tables = compile::apply(&self.plane.tables(), changes, model, &self.ways);
        self.plane.publish(compile::reroute(&tables, &rerouted, model, &self.ways))?;
        // Where remotes are makes no difference to ports: a peer with its first or last one changes too.
        if changes.iter().all(|change| change.is_of_remote() || change.is_of_service()) {
            return Ok(());
        }
        let added: Vec<_> = changes
            .iter()
            .filter_map(|change| match change {
                Change::EndpointAdded(endpoint) => Some(endpoint.id),
                _ => None,
            })
            .collect();
        self.ports.aim(&self.plane, model)?;
        self.ports.raise(&self.plane, &added);
        self.attend_listeners(model)
    }

    /// Has the host do what the way out needs, as long as its device is there.
    fn attend_way_out(&mut self) {
        let model = self.inventory.model();
        let port = model.endpoints.get(OUTSIDE).and_then(|own| self.ports.port(own.id));
        let is_there = port.is_some_and(|port| !matches!(port.device, Device::Waiting { .. }));
        self.way_out.follow(model, is_there);
    }

    /// Has the host do again what it does for the way out.
    pub fn renew_way_out(&mut self) {
        self.way_out.renew();
    }

    /// What is done every second or so.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn tend(&mut self) -> Result<(), SwitchError> {
        self.plane.sweep()?;
        if let Some(plan) = self.inventory.pass(since_epoch()) {
            self.carry_out(plan)?;
        }
        self.weigh();
        self.restrain()?;
        let now = self.plane.now().tick();
        self.duplicates.follow(self.plane.duplicates(), self.inventory.model(), now);
        Ok(())
    }

    /// Addresses that were seen in two places of late.
    pub fn duplicates(&self) -> &Duplicates {
        &self.duplicates
    }

    /// Who finds out what the paths to peers carry; there is nobody without an underlay.
    pub fn prober(&self) -> Option<&Rc<Prober>> {
        self.sounder.prober()
    }

    /// Looks after containers that came and went, and ways to peers that are others now. Answers
    /// whether the underlay's device is another than what there is was planned for; as long as that
    /// is so, with any news of the host's devices.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn look_after(&mut self) -> Result<bool, SwitchError> {
        let heard = self.ports.look_after(&self.plane)?;
        self.ports.open();
        self.attend_way_out();
        self.sound_anew();
        let model = self.inventory.model();
        let device = model.underlay.as_ref().map(|underlay| &*underlay.spec.device);
        let is_another =
            heard && device.is_some_and(|device| look_at(device) != *self.inventory.link());
        let underlay = model.underlay.as_ref().map(|underlay| underlay.id);
        self.find_ways()?;
        self.take_in_published()?;
        self.attend_served(underlay)?;
        Ok(is_another)
    }

    /// Has the underlay be driven as published ports need it, after the tables say by which frames packets leave.
    fn take_in_published(&mut self) -> Result<(), SwitchError> {
        let model = self.inventory.model();
        let Some(underlay) = &model.underlay else { return Ok(()) };
        self.ports.set_detour(underlay.id, self.scout.detour(model));
        if self.ports.take_in_published(&self.plane, underlay.id)? {
            self.find_ways()?;
        }
        Ok(())
    }

    /// Finds out what paths carry from an address that is here by now.
    fn sound_anew(&mut self) {
        let model = self.inventory.model();
        let port = model.underlay.as_ref().and_then(|underlay| self.ports.port(underlay.id));
        let is_laid = port.is_some_and(|port| matches!(port.device, Device::Driven { .. }));
        if is_laid && !self.is_laid && self.sounder.prober().is_none() {
            self.sounder.follow(model);
        }
        self.is_laid = is_laid;
    }

    /// Removes every device, so that nothing of heddle is left behind.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone.
    pub fn remove_devices(&mut self) -> Result<(), SwitchError> {
        let all: Vec<_> = self.ports.iter().map(|(id, _)| *id).collect();
        for port in all {
            self.ports.detach(&self.plane, port)?;
        }
        self.way_out.close();
        self.scout.close();
        if let Err(error) = self.plane.backstage_mut().remove() {
            tracing::warn!(%error, "cannot remove heddle's private namespace");
        }
        Ok(())
    }

    fn prepare(&mut self, change: &Change, model: &Model) -> Result<(), SwitchError> {
        match change {
            Change::EndpointAdded(endpoint) => {
                if let Some(network) = model.networks.get(&endpoint.spec.network) {
                    self.ports.attach(&self.plane, &self.instance, endpoint, network)?;
                    self.warn_of(endpoint.id);
                }
            }
            Change::EndpointChanged { new, .. } => {
                if let Some(network) = model.networks.get(&new.spec.network) {
                    self.ports.change(&self.plane, &self.instance, new, network)?;
                }
            }
            Change::NetworkAdded(network) => self.plane.join(network)?,
            Change::NetworkChanged { new, .. } => {
                self.plane.rejoin(new);
                for endpoint in model.endpoints_of(&new.spec.name) {
                    self.ports.change(&self.plane, &self.instance, endpoint, new)?;
                }
            }
            Change::UplinkAdded(uplink) => {
                self.ports.plug(&self.plane, uplink, model)?;
                self.warn_of(uplink.id);
            }
            Change::UplinkChanged { new, .. } => self.ports.replug(&self.plane, new, model)?,
            Change::UnderlayAdded(underlay) => {
                self.ports.lay(&self.plane, underlay, model)?;
                self.warn_of(underlay.id);
                for peer in model.peers.values() {
                    self.plane.tunnel(peer.id, underlay.id)?;
                }
            }
            Change::UnderlayChanged { new, .. } => self.ports.relay(&self.plane, new, model)?,
            Change::PeerAdded(peer) => {
                if let Some(underlay) = &model.underlay {
                    self.plane.tunnel(peer.id, underlay.id)?;
                }
            }
            Change::EndpointRemoved(_)
            | Change::NetworkRemoved(_)
            | Change::UplinkRemoved(_)
            | Change::UnderlayRemoved(_)
            | Change::PeerRemoved(_)
            | Change::PeerChanged { .. }
            | Change::RemoteAdded(_)
            | Change::RemoteChanged { .. }
            | Change::RemoteRemoved(_)
            | Change::ServiceAdded(_)
            | Change::ServiceChanged { .. }
            | Change::ServiceRemoved(_) => {}
        }
        Ok(())
    }

    /// Tells uplinks which stations are behind them now, and the underlay which networks are.
    fn replug(&mut self, changes: &[Change], model: &Model) -> Result<(), WorkerError> {
        let network = |endpoint: &Endpoint| model.networks.get(&endpoint.spec.network);
        let networks = changes.iter().filter_map(|change| match change {
            Change::EndpointAdded(endpoint)
            | Change::EndpointRemoved(endpoint)
            | Change::EndpointChanged { new: endpoint, .. } => network(endpoint),
            Change::NetworkAdded(network)
            | Change::NetworkRemoved(network)
            | Change::NetworkChanged { new: network, .. } => Some(network),
            // They are told when they are plugged in, or changed.
            Change::UplinkAdded(_) | Change::UplinkRemoved(_) | Change::UplinkChanged { .. } => {
                None
            }
            _ => None,
        });
        let parents = networks.filter_map(|network| network.spec.parent.as_ref());
        let devices: BTreeSet<&str> = parents.map(|parent| &*parent.device).collect();
        for uplink in devices.into_iter().filter_map(|device| model.uplinks.get(device)) {
            self.ports.replug(&self.plane, uplink, model)?;
        }
        if let Some(underlay) = model.underlay.as_ref().filter(|_| ends_change(changes, model)) {
            self.ports.relay(&self.plane, underlay, model)?;
        }
        Ok(())
    }

    /// Has the ways to peers found, in proportion to what changes.
    fn follow(&mut self, changes: &[Change], model: &Model) {
        // There may be sockets for it by now.
        if self.sounder.prober().is_none() {
            self.sounder.follow(model);
        }
        for change in changes {
            match change {
                Change::UnderlayAdded(_) | Change::UnderlayChanged { .. } => {
                    self.scout.look_for(model.peers.values());
                    self.sounder.follow(model);
                }
                Change::PeerAdded(peer) | Change::PeerChanged { new: peer, .. } => {
                    self.scout.look_for([peer]);
                    self.sounder
                        .prober()
                        .inspect(|prober| prober.insert(peer.id, peer.spec.address));
                }
                _ => {}
            }
        }
    }

    fn warn_of(&self, port: PortId) {
        if let Some(port) = self.ports.port(port)
            && let Device::Waiting { reason, .. } = &port.device
        {
            tracing::warn!(port = port.name(), reason, "waiting for its device");
        }
    }
}

/// Whether other networks and services may use the underlay than before.
fn ends_change(changes: &[Change], model: &Model) -> bool {
    let is_local = |service: &Arc<Service>| {
        service.spec.ports.iter().any(|port| port.published.is_some_and(|one| one.is_local))
    };
    let concerns = |change: &Change| match change {
        Change::NetworkAdded(_) | Change::NetworkRemoved(_) | Change::NetworkChanged { .. } => true,
        Change::EndpointAdded(_) | Change::EndpointRemoved(_) | Change::EndpointChanged { .. } => {
            model.services.values().any(is_local)
        }
        change => change.is_of_service(),
    };
    changes.iter().any(concerns)
}

/// What the kernel says of the underlay's device. What is not there, or not answered for, may come:
/// its port waits.
fn look_at(device: &str) -> Link {
    let look = || -> Result<Option<Link>, netlink::Error> {
        let mut netlink = Netlink::open()?;
        let Some(link) = netlink.link(device)? else { return Ok(None) };
        let addresses = netlink.addresses(link.index)?;
        let mtu = u16::try_from(link.mtu).unwrap_or(u16::MAX);
        let addresses = addresses.into_iter().map(|(address, _)| address).filter(is_global);
        let addresses = addresses.chain(Link::unseen().addresses).collect();
        Ok(Some(Link { mtu: Mtu::new(mtu), addresses, mac: link.mac }))
    };
    match look() {
        Ok(link) => link.unwrap_or_else(Link::unseen),
        Err(error) => {
            tracing::warn!(device, %error, "cannot query the underlay device");
            Link::unseen()
        }
    }
}

/// Whether an address is more than one of a link, which peers elsewhere can't reach.
fn is_global(address: &IpAddr) -> bool {
    !matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

fn random() -> Result<u64, SwitchError> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(SwitchError::Random)?;
    Ok(u64::from_ne_bytes(bytes))
}

fn list(errors: &[PlanError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
