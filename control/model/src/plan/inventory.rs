//! The inventory (the current model and its allocators), and the plan that transforms it into the
//! next one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base::cow_map::Map;
use dataplane::ids::{PortId, SegmentId, Vni};

use super::planner::Planner;
use super::published::{AllocatedPorts, ListenerKey, PublishedRecord};
use crate::ipam::{self, Ipam};
use crate::objects::{Change, Model};
use crate::service::{DrainRecord, Drains};
use crate::{Desired, IdError, Ids, Link, PlanError, VniRecord};

/// The model, with the allocators of its IDs and addresses.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    pub(crate) model: Model,
    pub(crate) ids: Ids,
    pub(crate) ipam: Ipam,
    pub(crate) vnis: BTreeMap<String, Vni>,
    pub(crate) drains: Drains,
    pub(crate) published_ports: AllocatedPorts,
    /// The number of remotes per peer and segment, without zero entries.
    pub(crate) remote_counts: Map<(PortId, SegmentId), usize>,
    /// Whether any endpoint has a fallback MAC address because its default one is in use. If so,
    /// removals need a full plan, which can reassign MAC addresses.
    pub(crate) has_fallback_mac: bool,
    /// The state of the underlay's device that this inventory was planned for.
    pub(crate) link: Link,
}

/// The transition from one inventory to the next. It takes effect once `records`, `vnis`, `drains`
/// and `published` are stored. Then `next` replaces the inventory, and the `retired` IDs are
/// released when no worker uses them any more.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The resulting inventory.
    pub next: Inventory,
    /// The changes, in an order in which they can be applied.
    pub changes: Vec<Change>,
    /// Lease changes to store.
    pub records: Vec<ipam::Record>,
    /// VNI changes to store.
    pub vnis: Vec<VniRecord>,
    /// The starts and ends of backend drains to store.
    pub drains: Vec<DrainRecord>,
    /// Changes of allocated published ports to store.
    pub published: Vec<PublishedRecord>,
    /// The IDs that are no longer in use.
    pub retired: Retired,
}

/// IDs of removed objects, which can be reused once no worker refers to them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retired {
    /// Segment IDs of networks and VLANs.
    pub segments: Vec<SegmentId>,
    /// Port IDs of endpoints, uplinks, peers, the underlay and gateways.
    pub ports: Vec<PortId>,
}

impl Plan {
    /// The plan that keeps `inventory` as it is.
    pub fn unchanged(inventory: Inventory) -> Self {
        Self { next: inventory, ..Self::default() }
    }
}

impl Inventory {
    /// Creates an empty inventory with restored leases.
    pub fn new(ipam: Ipam) -> Self {
        Self { ipam, ..Self::default() }
    }

    /// Restores the stored VNIs.
    pub fn with_vnis(self, vnis: impl IntoIterator<Item = (String, Vni)>) -> Self {
        Self { vnis: vnis.into_iter().collect(), ..self }
    }

    /// Restores the stored start times of drains.
    pub fn with_drains(
        self,
        drains: impl IntoIterator<Item = ((String, config::service::BackendTarget), Duration)>,
    ) -> Self {
        Self { drains: drains.into_iter().collect(), ..self }
    }

    /// Restores the stored allocations of published ports.
    pub fn with_published_ports(
        self,
        published: impl IntoIterator<Item = (ListenerKey, u16)>,
    ) -> Self {
        Self { published_ports: published.into_iter().collect(), ..self }
    }

    /// The current model.
    pub fn objects(&self) -> &Model {
        &self.model
    }

    /// The state of the underlay's device that this inventory was planned for; the default if there
    /// is no underlay.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// The address leases.
    pub fn ipam(&self) -> &Ipam {
        &self.ipam
    }

    /// Exposes the private fields that have no accessor, so that tests can compare two inventories.
    #[cfg(feature = "testing")]
    pub fn test_snapshot(&self) -> (&Drains, &Map<(PortId, SegmentId), usize>, bool) {
        (&self.drains, &self.remote_counts, self.has_fallback_mac)
    }

    /// Sets this host's address blocks in networks that the cluster manages. Existing leases stay.
    pub fn set_local_blocks(&mut self, blocks: BTreeMap<String, Vec<ipam::AddressBlock>>) {
        self.ipam.set_local_blocks(blocks);
    }

    /// Marks a locally allocated address as belonging to another host. The next full plan gives its
    /// local owner another address.
    pub fn yield_address(&mut self, network: &str, address: IpAddr) {
        self.ipam.yield_address(network, address);
    }

    /// Plans the transition to `desired`, without modifying `self`. An underlay must have an
    /// explicit address, and its device is assumed to have an MTU of 1500.
    ///
    /// # Errors
    ///
    /// Every address, ID or port that can't be allocated, and every conflict.
    pub fn plan_all(&self, desired: &Desired, now: Duration) -> Result<Plan, Vec<PlanError>> {
        self.plan_all_with_link(desired, &Link::default(), now)
    }

    /// Like [`Inventory::plan_all`], with `link` as the state of the underlay's device.
    pub fn plan_all_with_link(
        &self,
        desired: &Desired,
        link: &Link,
        now: Duration,
    ) -> Result<Plan, Vec<PlanError>> {
        // Start with an empty model, and keep only the allocators' state.
        let Self { ids, ipam, vnis, drains, published_ports, .. } = self.clone();
        let avoided_peers = self.model.avoided_peers.clone();
        let lan_state = self.model.lan_state.clone();
        let inherited_health = self.model.inherited_health.clone();
        let model = Model { avoided_peers, lan_state, inherited_health, ..Model::default() };
        let link = link.clone();
        let mut next =
            Self { model, ids, ipam, vnis, drains, published_ports, link, ..Self::default() };
        if desired.keeps_remotes {
            next.copy_remotes(self);
        }
        let mut planner = Planner::new(&self.model, next, now);
        planner.plan_underlay(desired);
        planner.plan_uplinks(desired);
        planner.assign_vnis(desired);
        planner.plan_networks(desired);
        planner.exclude_remote_addresses(desired);
        planner.exclude_standby_addresses(desired);
        planner.plan_leases(desired);
        planner.reject_remote_conflicts(desired);
        planner.plan_peers(desired);
        planner.plan_endpoints(desired);
        planner.plan_guests(desired);
        planner.plan_host_addresses(desired);
        planner.next.model.index_routed_links();
        planner
            .allocate_published_ports(&Vec::from_iter(desired.services()), &desired.occupied_ports);
        planner.plan_services(desired);
        planner.plan.retired = planner.retire_unused_ids();
        planner.plan.changes = Model::diff(&self.model, &planner.next.model);
        planner.finish()
    }

    /// Frees retired IDs, after every worker has seen tables without them.
    ///
    /// # Errors
    ///
    /// [`IdError::NotRetired`] for the first that is not retired.
    pub fn release(&mut self, retired: &Retired) -> Result<(), IdError> {
        retired.segments.iter().try_for_each(|id| self.ids.release_segment(*id))?;
        retired.ports.iter().try_for_each(|id| self.ids.release_port(*id))
    }

    /// Makes a released address's quarantine last at least `until`. The result must be stored.
    pub fn extend_quarantine(
        &mut self,
        network: &str,
        address: IpAddr,
        until: Duration,
    ) -> Option<ipam::Record> {
        self.ipam.extend_quarantine(network, address, until)
    }

    /// Makes a quarantined address free. Its next lease replaces the stored record.
    pub fn end_quarantine(&mut self, network: &str, address: IpAddr) {
        self.ipam.end_quarantine(network, address);
    }

    /// Deletes the leases whose quarantine has ended. The result must be stored.
    pub fn expire(&mut self, now: Duration) -> Vec<ipam::Record> {
        self.ipam.expire(now)
    }
}
