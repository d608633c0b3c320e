//! Plans and applies another version of the configuration file.

use std::collections::BTreeSet;

use base::clock::since_epoch;
use base::state_files::CLOSED_NETWORKS;
use config::Configuration;
use model::objects::Model;
use model::{Inventory, LostAllocations, Skipped, Stored};
use switch::compile::NextServices;
use switch::sa::static_keys::StaticSa;

use super::apply::FullPlan;
use super::{ClusterHooks, LocalState, ObjectMap};
use crate::Error;

/// A version of the file with its plan. Nothing changes until [`LocalState::apply_file`].
pub(crate) struct FilePlan {
    pub(crate) file: Configuration,
    pub(crate) static_sas: Vec<StaticSa>,
    /// The run-time objects that remain.
    objects: ObjectMap,
    closed_networks: BTreeSet<String>,
    full: FullPlan,
}

impl FilePlan {
    pub(crate) fn inventory(&self) -> &Inventory {
        &self.full.plan.next
    }

    pub(crate) fn model(&self) -> &Model {
        self.inventory().objects()
    }

    pub(crate) fn skipped(&self) -> &[Skipped] {
        &self.full.skipped
    }
}

impl LocalState {
    /// Plans `file` together with the run-time `objects`.
    pub(crate) fn plan_file(
        &self,
        cluster: &impl ClusterHooks,
        file: Configuration,
        objects: ObjectMap,
    ) -> Result<FilePlan, Error> {
        self.plan_file_or_skip(cluster, file, objects, |object| self.is_unallocated(object))
    }

    /// Plans the return to an earlier `file`, whose objects get their `lost` allocations back. As
    /// at a start, the file wins over run-time objects.
    pub(crate) fn plan_earlier_file(
        &mut self,
        cluster: &impl ClusterHooks,
        file: Configuration,
        objects: ObjectMap,
        lost: &LostAllocations,
    ) -> Result<FilePlan, Error> {
        let current = (self.switch.inventory.clone(), self.guest_macs.clone());
        let leases = self.switch.inventory.reinstate_leases(lost, &file, since_epoch());
        let ports = self.switch.inventory.reinstate_ports(lost);
        self.guest_macs.extend(&lost.guest_macs);
        let result = self.plan_file_or_skip(cluster, file, objects, |_| true);
        (self.switch.inventory, self.guest_macs) = current;
        let mut planned = result?;
        planned.full.plan.records.splice(..0, leases);
        planned.full.plan.published.splice(..0, ports);
        Ok(planned)
    }

    /// The services that a plan removes or takes ports from.
    pub(crate) fn services_closed_by(&self, planned: &FilePlan) -> NextServices {
        let closed_specs = self.model().services.keys().filter_map(|name| {
            let spec = planned.model().services.get(name).map(|service| &*service.spec);
            spec.is_none_or(|spec| self.switch.loses_ports(spec))
                .then(|| (name.clone(), spec.cloned()))
        });
        closed_specs.collect()
    }

    /// Stores and applies a plan. No other change may have been made since it was planned.
    pub(crate) fn apply_file(
        &mut self,
        cluster: &mut impl ClusterHooks,
        FilePlan { file, static_sas, objects, closed_networks, full }: FilePlan,
    ) -> Result<(), Error> {
        let old_static_sas = std::mem::replace(&mut self.switch.static_sas, static_sas);
        self.switch.host_network.settings = file.outside.clone();
        if let Err(error) = self.commit(cluster, full.plan, &[]) {
            self.switch.host_network.settings = self.file.outside.clone();
            self.switch.static_sas = old_static_sas;
            return Err(error);
        }
        self.switch.reapply_host_rules();
        let result = self.switch.install_static_sas();
        self.exit_on_error(result)?;
        self.file = file;
        self.objects = objects;
        self.closed_networks = closed_networks;
        self.validator = full.validator;
        self.skipped_objects = full.skipped;
        Ok(())
    }

    fn plan_file_or_skip(
        &self,
        cluster: &impl ClusterHooks,
        file: Configuration,
        objects: ObjectMap,
        may_skip: impl Fn(&Stored) -> bool,
    ) -> Result<FilePlan, Error> {
        let static_sas = StaticSa::load_all(&file, self.switch.cores().len())?;
        let closed_networks = CLOSED_NETWORKS.load(&self.host.state)?.unwrap_or_default();
        let stored = objects.values().cloned().collect();
        let full = self.plan_or_skip(cluster, &file, &closed_networks, stored, may_skip)?;
        Ok(FilePlan { file, static_sas, objects, closed_networks, full })
    }
}
