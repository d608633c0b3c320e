//! The steps that every change goes through: plan it, store its records, then apply it to the
//! switch.

use std::collections::BTreeSet;
use std::time::Instant;

use base::clock::since_epoch;
use base::host_listeners;
use config::{Configuration, ObjectValidator};
use model::objects::{Change, Plan};
use model::store::Edit;
use model::{Desired, DrainRecord, Origin, Skipped, Stored, ipam};
use switch::SwitchError;
use switch::plane::locate_device;

use super::{ClusterHooks, LocalState};
use crate::Error;
use crate::kind::{is_caused_by, is_remote_change};
use crate::port_conflicts::is_port_unused;

/// A plan for the whole model, with the validator's index of its objects and the objects that had
/// to be skipped.
pub(super) struct FullPlan {
    pub(super) plan: Plan,
    pub(super) validator: ObjectValidator,
    pub(super) skipped: Vec<Skipped>,
}

impl LocalState {
    pub(crate) fn expire_leases(&mut self) -> Result<(), Error> {
        let records = self.switch.inventory.expire(since_epoch());
        self.write_store(&records, Vec::new())
    }

    /// Plans a configuration file together with the run-time `objects`. It fails if an object that
    /// is currently applied would have to be skipped for lack of resources.
    pub(super) fn plan_all<'o>(
        &self,
        cluster: &impl ClusterHooks,
        file: &Configuration,
        objects: impl Iterator<Item = &'o Stored>,
    ) -> Result<FullPlan, Error> {
        let may_skip = |object: &Stored| self.is_unallocated(object);
        self.plan_or_skip(
            cluster,
            file,
            &self.closed_networks,
            objects.cloned().collect(),
            may_skip,
        )
    }

    /// Whether an object is currently skipped for lack of resources.
    pub(super) fn is_unallocated(&self, object: &Stored) -> bool {
        let mut skipped = self.skipped_objects.iter();
        skipped.any(|it| matches!(it, Skipped::Unallocated { object: old, .. } if old == object))
    }

    /// Plans a configuration file together with `objects`. If an object cannot get its resources,
    /// it is skipped when `may_skip` allows that; otherwise the plan fails.
    pub(super) fn plan_or_skip(
        &self,
        cluster: &impl ClusterHooks,
        file: &Configuration,
        closed_networks: &BTreeSet<String>,
        mut objects: Vec<Stored>,
        may_skip: impl Fn(&Stored) -> bool,
    ) -> Result<FullPlan, Error> {
        let file = &*self.with_underlay(file);
        let mut unplaced_objects = Vec::new();
        loop {
            let (mut desired, mut skipped) =
                Desired::build(file, &objects, &self.guest_states, None);
            desired.close_networks(closed_networks.clone());
            let errors = match self.plan(cluster, file, &mut desired, &mut skipped) {
                Ok(plan) => {
                    skipped.append(&mut unplaced_objects);
                    return Ok(FullPlan { plan, validator: desired.into_validator(), skipped });
                }
                Err(SwitchError::Plan(errors)) => errors,
                Err(error) => return Err(Error::Switch(error)),
            };
            let len_before = objects.len();
            objects.retain(|object| {
                let error = errors.iter().find(|e| is_caused_by(e, object) && may_skip(object));
                if let Some(error) = error {
                    unplaced_objects.push(Skipped::Unallocated {
                        object: object.clone(),
                        reason: error.to_string(),
                    });
                }
                error.is_none()
            });
            if objects.len() == len_before {
                return Err(Error::Plan(errors));
            }
        }
    }

    /// Plans `objects`, which have no remotes, together with the current remotes. The time does not
    /// depend on their number. `None` if the plan affects a remote or has any problem, which
    /// [`Self::plan_all`] then reports.
    pub(super) fn plan_keeping_remotes(
        &self,
        cluster: &impl ClusterHooks,
        objects: &[Stored],
    ) -> Option<FullPlan> {
        let file = &*self.with_underlay(&self.file);
        let (mut desired, mut skipped) =
            Desired::build(file, objects, &self.guest_states, Some(&self.validator));
        desired.close_networks(self.closed_networks.clone());
        let plan = self.plan(cluster, file, &mut desired, &mut skipped).ok()?;
        let is_complete = skipped.iter().chain(&self.skipped_objects).all(Skipped::is_overridden);
        if !is_complete || self.switch.inventory.invalidates_remotes(&plan) {
            return None;
        }
        Some(FullPlan { plan, validator: desired.into_validator(), skipped })
    }

    /// Completes `desired` with the host's and the cluster's settings, and plans it.
    fn plan(
        &self,
        cluster: &impl ClusterHooks,
        file: &Configuration,
        desired: &mut Desired,
        skipped: &mut Vec<Skipped>,
    ) -> Result<Plan, SwitchError> {
        desired.assign_vnis(&cluster.assigned_vnis());
        desired.set_resolved_names(self.peer_names.resolved.clone());
        self.backend_states.apply(file, desired);
        desired.keep_guest_macs(self.guest_macs.clone());
        desired.add_host_links(&file.outside, skipped);
        let plan = self.switch.plan_all(desired)?;
        if !allocates_used_port(&plan) {
            return Ok(plan);
        }
        desired.exclude_ports(host_listeners::ports());
        self.switch.plan_all(desired)
    }

    /// Stores a plan's records and `edits`, then applies the plan. A device's record is written
    /// before the device is created, and deleted after it is removed.
    pub(super) fn commit(
        &mut self,
        cluster: &mut impl ClusterHooks,
        plan: Plan,
        edits: &[Edit],
    ) -> Result<(), Error> {
        let started = Instant::now();
        let mut added = Vec::new();
        let mut removed = Vec::new();
        let instance = self.switch.instance();
        for change in &plan.changes {
            match change {
                Change::EndpointAdded(e) => {
                    added.extend(locate_device(instance, plan.next.objects(), e))
                }
                Change::EndpointRemoved(e) => {
                    removed.extend(locate_device(instance, self.model(), e))
                }
                _ => {}
            }
        }
        let new_devices =
            added.iter().filter(|&device| !self.stored_devices.contains(device)).cloned();
        let drains = plan.drains.iter().filter(|record| self.is_local_drain(&plan, record));
        let mut edits = edits.to_vec();
        edits.extend(new_devices.map(Edit::AddDevice));
        edits.extend(plan.vnis.iter().cloned().map(Edit::Number));
        edits.extend(drains.cloned().map(Edit::Drain));
        edits.extend(plan.published.iter().cloned().map(Edit::Publish));
        // A device that is recreated at the same location keeps its record.
        self.departing_devices.retain(|device| !added.contains(device));
        self.write_store(&plan.records, edits)?;
        self.departing_devices.extend(removed.into_iter().filter(|device| !added.contains(device)));
        self.stored_devices.extend(added);
        self.apply(cluster, plan, started)
    }

    /// Applies a plan whose records are already stored, and whose processing began at `started`.
    pub(super) fn apply(
        &mut self,
        cluster: &mut impl ClusterHooks,
        plan: Plan,
        started: Instant,
    ) -> Result<(), Error> {
        let affects_keys = plan.changes.iter().any(|change| {
            let is_endpoint =
                matches!(change, Change::EndpointAdded(_) | Change::EndpointRemoved(_));
            change.affects_shared_networks() || change.concerns_service() || is_endpoint
        });
        // A change to another host's service can affect this host's records too, because they list
        // its failing local backends.
        let affects_records = plan
            .changes
            .iter()
            .any(|change| !is_remote_change(change) || change.concerns_service());
        let removes_network =
            plan.changes.iter().any(|change| matches!(change, Change::NetworkRemoved(_)));
        let removes_endpoint = plan
            .changes
            .iter()
            .any(|change| matches!(change, Change::EndpointRemoved(_) | Change::RemoteRemoved(_)));
        let changes_endpoints = plan.changes.iter().any(|change| {
            matches!(
                change,
                Change::EndpointAdded(_)
                    | Change::EndpointRemoved(_)
                    | Change::EndpointChanged { .. }
            )
        });
        cluster.on_changes(&plan.changes, started);
        // Publish the records first, so that they replicate while the device is created: other
        // hosts drop a new endpoint's packets until they have its record.
        let changes = plan.changes.iter().filter(|change| !change.concerns_service());
        if let [Change::EndpointAdded(_)] = Vec::from_iter(changes)[..] {
            cluster.publish_records_of(self, plan.next.objects());
        }
        // A change that was requested on this host does not wait for other hosts' records.
        let is_requested =
            !self.model().networks.is_empty() && plan.changes.iter().any(is_local_object);
        crate::names::update_log_names(self.model(), plan.next.objects());
        let result = self.switch.execute_plan(plan);
        self.exit_on_error(result)?;
        if is_requested {
            self.switch.replace_host_rules();
        }
        if removes_network {
            self.prune_records();
        }
        if removes_endpoint {
            self.forget_removed_guests();
        }
        if changes_endpoints {
            self.store_guest_macs();
        }
        if affects_keys {
            self.update_key_peers();
        }
        if affects_records {
            cluster.publish_records(self);
        }
        Ok(())
    }

    /// Stores IPAM records and object edits, and deletes the stored records of devices whose
    /// removal has finished.
    pub(crate) fn write_store(
        &mut self,
        records: &[ipam::Record],
        edits: Vec<Edit>,
    ) -> Result<(), Error> {
        let departing = self.departing_devices.iter();
        let removed: Vec<_> =
            departing.filter(|device| !self.switch.ports.is_orphan(device)).cloned().collect();
        let edits: Vec<_> = removed.iter().cloned().map(Edit::RemoveDevice).chain(edits).collect();
        if records.is_empty() && edits.is_empty() {
            return Ok(());
        }
        self.store.write(records, &edits)?;
        self.departing_devices.retain(|device| !removed.contains(device));
        for device in removed.iter() {
            self.stored_devices.remove(device);
        }
        Ok(())
    }

    /// Whether a drain record belongs to one of this host's own services. Only those records are
    /// stored.
    fn is_local_drain(&self, plan: &Plan, record: &DrainRecord) -> bool {
        let [current, next] =
            [self.model(), plan.next.objects()].map(|model| model.services.get(&record.service));
        next.or(current).is_none_or(|service| service.origin != Origin::Cluster)
    }
}

fn is_local_object(change: &Change) -> bool {
    let is_of_peer = matches!(
        change,
        Change::PeerAdded(_) | Change::PeerChanged { .. } | Change::PeerRemoved(_)
    );
    !is_of_peer && !is_remote_change(change)
}

/// Whether a socket of another process on this host may be using one of the published ports that
/// `plan` allocates.
pub(super) fn allocates_used_port(plan: &Plan) -> bool {
    let mut ports =
        plan.published.iter().filter_map(|record| Some((record.listener.1, record.port?)));
    ports.any(|(protocol, port)| !is_port_unused(protocol, port))
}
