//! Startup: restores stored objects and address leases, except those that conflict with the
//! configuration file, and removes stale devices.

use std::collections::HashSet;
use std::path::Path;
use std::rc::Rc;

use ::keys::Identity;
use base::clock::since_epoch;
use base::descriptors::FdList;
use config::{Config, OUTSIDE, ObjectValidator};
use dataplane::aead::Backend;
use model::device_location::DeviceLocation;
use model::ipam::{self, Ipam};
use model::store::{State, Store};
use model::{IdTable, Inventory, ListenerKey, Model, PlanError};
use switch::Switch;
use switch::plane::{remove_strays, site};
use switch::sa::handoff::HandoffSa;
use switch::sa::static_keys::StaticSa;

use crate::error::list;
use crate::{Daemon, Error, by_name};

use crate::cluster::{Cluster, swarm_node};
use crate::hot_restart::HandoffState;
use crate::keys::KeyExchange;
use crate::plugin_data::PluginData;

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
    pub(crate) fn begin(
        path: &Path,
        estate: HandoffState,
        associations: &[HandoffSa],
        files: &mut FdList,
    ) -> Result<Self, Error> {
        let (mut config, routings) = Config::load_with_routing(path)?;
        estate.settings.into_iter().for_each(|settings| settings.keep(&mut config.host));
        if config.host.requires_aws_lc {
            Backend::choose_aws_lc();
        }
        tracing::info!(implementation = %Backend::chosen(), "ESP ciphers selected");
        let mut store = Store::open(&config.host.state)?;
        let mut kept = store.load()?;
        let data =
            PluginData { own: store.load_data()?.into_iter().collect(), ..Default::default() };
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
            routings,
            store,
            stored: std::mem::take(&mut kept.objects).into_iter().map(by_name).collect(),
            census: ObjectValidator::default(),
            skipped: Vec::new(),
            switch,
            sites: std::mem::take(&mut kept.sites).into_iter().collect(),
            leaving: Vec::new(),
            keys,
            cluster: Cluster::new(cluster, own),
            data,
            path_probes: Default::default(),
            ending: Rc::default(),
        };
        daemon.cluster.swarm_address = swarm_node::load_address(&daemon.host.state);
        daemon.hear_again(estate.said, estate.services);
        if !daemon.switch.plane.is_heir() {
            daemon.load_record_cache();
        }
        daemon.take_up(kept, estate.register)?;
        daemon.prune_records();
        daemon.switch.forget_vectors();
        daemon.switch.keep_out(&estate.failing).map_err(Error::Switch)?;
        Ok(daemon)
    }

    /// The first plan. What was made at run time, and addresses that others had, never keep the
    /// file's objects from what they name.
    pub(crate) fn take_up(&mut self, kept: State, register: Option<IdTable>) -> Result<(), Error> {
        let State { mut leases, mut published, vnis, drains, .. } = kept;
        let (mut plan, census, skipped) = loop {
            let ipam = Ipam::restore(ipam::QUARANTINE, leases.iter().cloned(), since_epoch());
            let inventory = Inventory::new(ipam).numbered(vnis.iter().cloned());
            let inventory = inventory.publishing(published.iter().cloned());
            let inventory = inventory.draining(drains.iter().cloned());
            self.switch.inventory = match &register {
                Some(register) => inventory.registered(register.clone()),
                None => inventory,
            };
            self.follow_slices();
            let objects = self.stored.values().cloned().collect();
            match self.plan_around(&self.config, objects, |_| true) {
                Err(Error::Plan(errors)) => {
                    let before = (leases.len(), published.len());
                    leases.retain(|lease| !errors.iter().any(|e| is_held(e, lease)));
                    published.retain(|one| !errors.iter().any(|e| is_chosen(e, one)));
                    if (leases.len(), published.len()) == before {
                        return Err(Error::Plan(errors));
                    }
                    tracing::error!(
                        error = list(&errors),
                        "releasing stored addresses or published ports that conflict with the \
                         configuration"
                    );
                }
                planned => {
                    let planned = planned?;
                    // Its host's other heddle may have had another configuration.
                    if !self.leave_out_of_cluster(planned.0.next.model()) {
                        break planned;
                    }
                }
            }
        };
        (self.census, self.skipped) = (census, skipped);
        self.warn_of_skipped();
        plan.next.forget_owners();
        if self.sites.iter().any(|site| self.is_shared_link(site)) {
            self.switch.host_network.inherit(plan.next.model());
        }
        if !self.switch.plane.is_heir() {
            self.clear_stale(plan.next.model());
        }
        self.carry_out(plan, &[])?;
        self.warn_of_mistakes();
        Ok(())
    }

    fn is_shared_link(&self, site: &DeviceLocation) -> bool {
        site.alias.strip_prefix(self.switch.instance()) == Some(OUTSIDE)
    }

    /// Removes devices of endpoints that are no more: they went while heddle was down, or just
    /// before it died.
    pub(crate) fn clear_stale(&mut self, model: &Model) {
        let wanted = model.endpoints.values().filter_map(|e| site(self.switch.instance(), e));
        let wanted: HashSet<DeviceLocation> = wanted.collect();
        for site in self.sites.difference(&wanted) {
            if self.is_shared_link(site) {
                self.switch.host_network.clear(site);
            }
            self.switch.ports.clear(site.clone());
            self.leaving.push(site.clone());
        }
    }
}

/// Whether an address is not to be had because of this lease.
fn is_held(error: &PlanError, lease: &ipam::Record) -> bool {
    let source = match error {
        PlanError::RemoteAddress { network, address, .. } => {
            return (network, address) == (&lease.network, &lease.address);
        }
        PlanError::Address { source, .. } | PlanError::Vip { source, .. } => source,
        _ => return false,
    };
    match source {
        ipam::Error::Taken { network, address, .. }
        | ipam::Error::Resting { network, address, .. } => {
            (network, address) == (&lease.network, &lease.address)
        }
        _ => false,
    }
}

/// Whether a published port is not to be had because it was chosen for this.
fn is_chosen(error: &PlanError, ((name, ..), chosen): &(ListenerKey, u16)) -> bool {
    matches!(error, PlanError::Published { port, owner, .. } if (owner, port) == (name, chosen))
}
