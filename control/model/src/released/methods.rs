//! The released names of methods that have been renamed. `tests/released` lists what has to stay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use config::service::BackendTarget;
use config::{Family, ObjectValidator, Outside, Step};
use dataplane::ids::{SegmentId, Vni};
use ipnet::IpNet;

use crate::desired::{Desired, Skipped};
use crate::id_table::IdTable;
use crate::ipam::{AddressBlock, Ipam};
use crate::overlay::{MacKey, Remote};
use crate::plan::published::ListenerKey;
use crate::{
    BackendStatus, Change, Endpoint, EndpointRef, Inventory, Link, Model, Plan, PlanError, Service,
    ipam,
};

#[doc(hidden)]
impl Model {
    #[deprecated = "use `address_owner`"]
    pub fn resident(&self, segment: SegmentId, target: &BackendTarget) -> Option<EndpointRef<'_>> {
        self.address_owner(segment, target)
    }

    #[deprecated = "use `has_egress`"]
    pub fn leads_out(&self) -> bool {
        self.has_egress()
    }

    #[deprecated = "use `endpoints_with_rules_for`"]
    pub fn naming(&self, name: &str) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints_with_rules_for(name)
    }
}

#[doc(hidden)]
impl Skipped {
    #[deprecated = "use `is_overridden`"]
    pub fn is_for_good(&self) -> bool {
        self.is_overridden()
    }
}

#[doc(hidden)]
impl Desired {
    #[deprecated = "use `add_host_links`"]
    pub fn lead_out(&mut self, outside: &Outside, skipped: &mut Vec<Skipped>) {
        self.add_host_links(outside, skipped)
    }

    #[deprecated = "use `assign_vnis`"]
    pub fn number(&mut self, vnis: &BTreeMap<&str, (Vni, &[IpNet])>) {
        self.assign_vnis(vnis)
    }

    #[deprecated = "use `exclude_ports`"]
    pub fn leave_out(&mut self, occupied_ports: BTreeSet<(u8, u16)>) {
        self.exclude_ports(occupied_ports)
    }

    #[deprecated = "use `into_validator`"]
    pub fn into_census(self) -> ObjectValidator {
        self.into_validator()
    }
}

#[doc(hidden)]
impl Change {
    #[deprecated = "use `affects_shared_networks`"]
    pub fn is_of_sharing(&self) -> bool {
        self.affects_shared_networks()
    }

    #[deprecated = "use `concerns_remote`"]
    pub fn is_of_remote(&self) -> bool {
        self.concerns_remote()
    }

    #[deprecated = "use `concerns_service`"]
    pub fn is_of_service(&self) -> bool {
        self.concerns_service()
    }
}

#[doc(hidden)]
impl Endpoint {
    #[deprecated = "use `mac_key`"]
    pub fn station(&self) -> Option<MacKey> {
        self.mac_key()
    }
}

#[doc(hidden)]
impl Ipam {
    #[deprecated = "use `set_local_blocks`"]
    pub fn choose_from(&mut self, address_blocks: BTreeMap<String, Vec<AddressBlock>>) {
        self.set_local_blocks(address_blocks)
    }

    #[deprecated = "use `free_in_local_blocks`"]
    pub fn left_to_choose(&self, network: &str, family: Family, now: Duration) -> usize {
        self.free_in_local_blocks(network, family, now)
    }

    #[deprecated = "use `free_in_block`"]
    pub fn left_in(&self, network: &str, block: AddressBlock, now: Duration) -> usize {
        self.free_in_block(network, block, now)
    }

    #[deprecated = "use `free_by_range`"]
    pub fn left(&self, network: &str) -> impl Iterator<Item = (IpNet, u128)> {
        self.free_by_range(network)
    }

    #[deprecated = "use `set_remote_addresses`"]
    pub fn set_elsewhere(&mut self, network: &str, addresses: impl IntoIterator<Item = IpAddr>) {
        self.set_remote_addresses(network, addresses)
    }

    #[deprecated = "use `mark_remote_address`"]
    pub fn move_elsewhere(&mut self, network: &str, address: IpAddr, is_remote: bool) {
        self.mark_remote_address(network, address, is_remote)
    }

    #[deprecated = "use `conflicting_leases`"]
    pub fn held_elsewhere(&self) -> impl Iterator<Item = (&str, IpAddr, &str)> {
        self.conflicting_leases()
    }

    #[deprecated = "use `end_quarantine`"]
    pub fn wake(&mut self, network: &str, address: IpAddr) {
        self.end_quarantine(network, address)
    }
}

#[doc(hidden)]
impl Remote {
    #[deprecated = "use `mac_key`"]
    pub fn station(&self) -> MacKey {
        self.mac_key()
    }
}

#[doc(hidden)]
impl Inventory {
    #[deprecated = "use `export_ids`"]
    pub fn register(&self) -> IdTable {
        self.export_ids()
    }

    #[deprecated = "use `with_ids`"]
    pub fn registered(self, table: IdTable) -> Self {
        self.with_ids(table)
    }

    #[deprecated = "use `plan_expired_drains`"]
    pub fn pass(&self, now: Duration) -> Option<crate::Plan> {
        self.plan_drain_timeouts(now)
    }

    #[deprecated = "use `free_vips`"]
    pub fn free_for(
        &self,
        service: &config::Service,
        now: Duration,
    ) -> Result<Vec<IpAddr>, PlanError> {
        self.free_vips(service, now)
    }

    #[deprecated = "use `plan_health`"]
    pub fn judge(
        &self,
        services: &BTreeSet<String>,
        is_failing: impl Fn(&str, &BackendTarget) -> Option<bool>,
    ) -> Option<crate::Plan> {
        self.plan_backend_health(services, is_failing)
    }

    #[deprecated = "use `plan_update`"]
    pub fn step(&self, step: &Step, now: Duration) -> Result<Option<crate::Plan>, Vec<PlanError>> {
        self.plan_incremental(step, now)
    }
}

#[doc(hidden)]
impl crate::plan::inventory::Inventory {
    #[deprecated = "use `with_vnis`"]
    pub fn numbered(self, vnis: impl IntoIterator<Item = (String, Vni)>) -> Self {
        self.with_vnis(vnis)
    }

    #[deprecated = "use `with_drains`"]
    pub fn draining(
        self,
        drains: impl IntoIterator<Item = ((String, config::service::BackendTarget), Duration)>,
    ) -> Self {
        self.with_drains(drains)
    }

    #[deprecated = "use `with_published_ports`"]
    pub fn publishing(self, published: impl IntoIterator<Item = (ListenerKey, u16)>) -> Self {
        self.with_published_ports(published)
    }

    #[deprecated = "use `set_local_blocks`"]
    pub fn choose_from(&mut self, blocks: BTreeMap<String, Vec<ipam::AddressBlock>>) {
        self.set_local_blocks(blocks)
    }

    #[deprecated = "use `plan_all_with_link`"]
    pub fn plan_over(
        &self,
        desired: &crate::Desired,
        link: &Link,
        now: Duration,
    ) -> Result<Plan, Vec<PlanError>> {
        self.plan_with_link(desired, link, now)
    }
}

#[doc(hidden)]
impl crate::Plan {
    #[deprecated = "use `merge`"]
    pub fn join(&mut self, later: Self) {
        self.merge(later)
    }
}

#[doc(hidden)]
impl Service {
    #[deprecated = "use `backend_statuses`"]
    pub fn standings(
        old: Option<&Self>,
        spec: &config::Service,
        drain_start: impl Fn(&BackendTarget) -> Option<Duration>,
        now: Duration,
    ) -> Vec<BackendStatus> {
        Self::backend_statuses(old, spec, drain_start, now)
    }
}
