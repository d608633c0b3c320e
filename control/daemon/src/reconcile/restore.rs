//! Restores stored objects and address leases, except those that conflict with the configuration
//! file, and removes stale devices.

use std::collections::HashSet;
use std::rc::Rc;

use base::clock::since_epoch;
use base::join_errors;
use base::state_files::{CLOSED_NETWORKS, GUEST_MACS, GUESTS};
use config::{Configuration, OUTSIDE, ObjectValidator};
use model::device_location::DeviceLocation;
use model::ipam::{self, Ipam};
use model::objects::Model;
use model::store::{State, Store};
use model::{IdTable, Inventory, ListenerKey, Origin, PlanError, Stored};
use switch::Switch;
use switch::plane::{locate_device, remove_forgotten};

use super::apply::FullPlan;
use super::records::PluginData;
use super::{ClusterHooks, LocalState, ObjectMap};
use crate::data_path::SwarmAddresses;
use crate::keys::KeyExchange;
use crate::{Error, Kind, kind};

impl LocalState {
    /// Creates the state from the stored objects. Nothing is applied to the switch until
    /// [`restore`](Self::restore).
    pub(crate) fn new(
        file: Configuration,
        store: Store,
        stored: &mut State,
        switch: Switch,
        keys: KeyExchange,
    ) -> Result<Self, Error> {
        let records = store.load_data()?.into_iter().collect();
        let with_key =
            |object: Stored| ((Kind::of_object(&object), object.name().to_owned()), object);
        Ok(Self {
            host: file.host.clone(),
            swarm_addresses: SwarmAddresses::load(&file.host),
            guest_states: GUESTS.load(&file.host.state)?.unwrap_or_default(),
            guest_macs: GUEST_MACS.load(&file.host.state)?.unwrap_or_default(),
            backend_states: crate::stored::load_backend_states(&file.host.state)?
                .unwrap_or_default(),
            closed_networks: CLOSED_NETWORKS.load(&file.host.state)?.unwrap_or_default(),
            has_unstored_guest_states: false,
            file,
            store,
            objects: stored.objects.drain(..).map(with_key).collect(),
            validator: ObjectValidator::default(),
            skipped_objects: Vec::new(),
            switch,
            stored_devices: stored.sites.drain(..).collect(),
            departing_devices: Vec::new(),
            closed: Vec::new(),
            keys,
            peer_names: Default::default(),
            plugin_data: PluginData { records, ..PluginData::default() },
            shutdown: Rc::default(),
        })
    }

    /// Replaces the run-time objects before the first plan.
    pub(crate) fn preload_objects(&mut self, objects: ObjectMap) {
        self.objects = objects;
    }

    /// Plans and applies the initial configuration. In a conflict, the configuration file wins over
    /// run-time objects and stored leases.
    pub(crate) fn restore(
        &mut self,
        cluster: &mut impl ClusterHooks,
        stored: State,
        ids: Option<IdTable>,
    ) -> Result<(), Error> {
        let State { mut leases, mut published, vnis, drains, .. } = stored;
        let FullPlan { mut plan, validator, skipped } = loop {
            let ipam = Ipam::restore(ipam::QUARANTINE, leases.iter().cloned(), since_epoch());
            let inventory = Inventory::new(ipam).with_vnis(vnis.iter().cloned());
            let inventory = inventory.with_published_ports(published.iter().cloned());
            let inventory = inventory.with_drains(drains.iter().cloned());
            self.switch.inventory = match &ids {
                Some(ids) => inventory.with_ids(ids.clone()),
                None => inventory,
            };
            self.switch.restore_lan_state(&self.file.host.state);
            cluster.assign_address_blocks(&mut self.switch.inventory);
            let objects = self.objects.values().cloned().collect();
            match self.plan_or_skip(cluster, &self.file, &self.closed_networks, objects, |_| true) {
                Err(Error::Plan(errors)) => {
                    let old_counts = (leases.len(), published.len());
                    leases.retain(|lease| !errors.iter().any(|e| is_lease_conflict(e, lease)));
                    published.retain(|port| !errors.iter().any(|e| is_port_conflict(e, port)));
                    if (leases.len(), published.len()) == old_counts {
                        return Err(Error::Plan(errors));
                    }
                    tracing::error!(
                        error = join_errors(&errors),
                        "releasing stored addresses or published ports that conflict with the \
                         configuration"
                    );
                }
                full => {
                    let full_plan = full?;
                    // Inherited cluster objects may not fit the plan, because the previous process
                    // may have had a different configuration.
                    if !self.drop_unplanned_cluster_objects(full_plan.plan.next.objects()) {
                        break full_plan;
                    }
                }
            }
        };
        self.validator = validator;
        self.skipped_objects = skipped;
        self.log_skipped_objects();
        plan.next.forget_owners();
        // Keys are negotiated while the devices are opened.
        self.keys.update(&self.file, plan.next.objects(), &self.switch);
        if !self.switch.plane.is_taking_over() {
            self.remove_stale_devices(plan.next.objects());
        }
        self.commit(cluster, plan, &[])?;
        self.log_config_warnings();
        self.prune_records();
        Ok(())
    }

    /// Closes the store, so that the new process of a hot restart can open it.
    pub(crate) fn close_store(&mut self) {
        self.store.close();
    }

    /// Acquires the store and the devices after the old process has exited. The outer error is the
    /// data plane's, and the inner one the store's.
    pub(crate) fn finish_takeover(&mut self) -> Result<Result<(), Error>, Error> {
        let store_result = self.store.release();
        let switch_result = self.switch.complete_hot_restart();
        self.remove_stale_devices(&self.model().clone());
        self.clean_private_namespaces();
        self.exit_on_error(switch_result)?;
        Ok(store_result.map_err(Error::Store))
    }

    /// Removes unused devices that earlier runs of the daemon left behind in heddle's private
    /// namespaces.
    pub(crate) fn clean_private_namespaces(&mut self) {
        let is_endpoint = |name: &str| self.model().endpoints.contains_key(name);
        if let Err(error) = remove_forgotten(self.switch.instance(), is_endpoint) {
            tracing::warn!(%error, "cannot remove stale devices of an earlier run");
        }
        if let Err(error) = self.switch.plane.port_resources_mut().sweep() {
            tracing::warn!(%error, "cannot clean up heddle's private network namespace");
        }
    }

    /// Drops the cluster's remotes and services that `model` lacks; the cluster retries them later.
    /// Returns whether there were any.
    fn drop_unplanned_cluster_objects(&mut self, model: &Model) -> bool {
        let is_planned = |object: &Stored| match object {
            Stored::Service(_) => {
                let service = model.services.get(object.name());
                service.is_some_and(|service| service.origin == Origin::Cluster)
            }
            Stored::Remote(body) => {
                kind::find_remote(model, body).is_some_and(|remote| remote.origin != Origin::File)
            }
            _ => true,
        };
        let count = self.objects.len();
        let objects = self.objects.iter();
        let kept_objects =
            objects.filter(|((_, key), object)| !kind::is_cluster_key(key) || is_planned(object));
        self.objects = kept_objects.map(|(key, object)| (key.clone(), object.clone())).collect();
        self.objects.len() < count
    }

    /// Removes the devices of endpoints that were removed while heddle was down, or just before a
    /// crash.
    fn remove_stale_devices(&mut self, model: &Model) {
        let used_devices = model
            .endpoints
            .values()
            .filter_map(|e| locate_device(self.switch.instance(), model, e));
        let used_devices: HashSet<DeviceLocation> = used_devices.collect();
        for device in self.stored_devices.difference(&used_devices) {
            if self.is_shared_link(device) {
                self.switch.host_network.clear(device);
            }
            self.switch.ports.clear(device.clone());
            self.departing_devices.push(device.clone());
        }
    }

    fn is_shared_link(&self, device: &DeviceLocation) -> bool {
        device.alias.strip_prefix(self.switch.instance()) == Some(OUTSIDE)
    }
}

fn is_lease_conflict(error: &PlanError, lease: &ipam::Record) -> bool {
    let (network, address) = match error {
        PlanError::RemoteAddress { network, address, .. } => (network, address),
        PlanError::Address { source, .. } | PlanError::Vip { source, .. } => match source {
            ipam::Error::Taken { network, address, .. }
            | ipam::Error::Resting { network, address, .. } => (network, address),
            _ => return false,
        },
        _ => return false,
    };
    (network, address) == (&lease.network, &lease.address)
}

/// Whether an error is caused by a stored, automatically chosen port.
fn is_port_conflict(error: &PlanError, ((name, ..), chosen): &(ListenerKey, u16)) -> bool {
    matches!(error, PlanError::Published { port, owner, .. } if (owner, port) == (name, chosen))
}
