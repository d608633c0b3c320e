//! The current model with its allocators, and the plan that leads to the next one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use base::cow_map::Map;
use dataplane::ids::{PortId, SegmentId, Vni};

use super::planner::Planner;
use super::published::{AllocatedPorts, ListenerKey, PublishedRecord};
use crate::ipam::{self, Ipam};
use crate::service::{DrainRecord, Drains};
use crate::{Change, Desired, IdError, Ids, Link, Model, PlanError, VniRecord};

/// The model with the numbers and addresses that it uses.
#[derive(Debug, Clone, Default)]
pub struct Inventory {
    pub(crate) model: Model,
    pub(crate) ids: Ids,
    pub(crate) ipam: Ipam,
    /// The number of each overlay network, by its name.
    pub(crate) vnis: BTreeMap<String, Vni>,
    /// Since when backends of services drain.
    pub(crate) drains: Drains,
    /// The published ports that heddle has chosen.
    pub(crate) published: AllocatedPorts,
    /// How many remotes each peer has in each segment where it has any.
    pub(crate) crowds: Map<(PortId, SegmentId), usize>,
    /// Whether an endpoint has another MAC address than its default, which others have: only a
    /// plan of the whole can tell who has it next.
    pub(crate) is_evaded: bool,
    /// The underlay's device, as it was planned for.
    pub(crate) link: Link,
}

/// The way from one inventory to the next. It counts once `records`, `vnis`, `drains` and `published` are stored; then
/// `next` replaces the inventory, and `retired` are given back when the workers have let go of them.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// The inventory after it.
    pub next: Inventory,
    /// What changes, in an order in which it can be done.
    pub changes: Vec<Change>,
    /// What must be stored.
    pub records: Vec<ipam::Record>,
    /// The same, of overlay networks' numbers.
    pub vnis: Vec<VniRecord>,
    /// The same, of backends that drain.
    pub drains: Vec<DrainRecord>,
    /// The same, of published ports that heddle chooses.
    pub published: Vec<PublishedRecord>,
    /// The numbers that are given up.
    pub retired: Retired,
}

/// Numbers that wait for a grace period.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retired {
    /// Of networks and VLANs.
    pub segments: Vec<SegmentId>,
    /// Of endpoints, uplinks and peers, of the underlay, and of the host stack in networks.
    pub ports: Vec<PortId>,
}

impl Inventory {
    /// Nothing yet, with the addresses that `ipam` was restored with.
    pub fn new(ipam: Ipam) -> Self {
        Self { ipam, ..Self::default() }
    }

    /// The same with the numbers that overlay networks had, as they were stored.
    pub fn numbered(self, vnis: impl IntoIterator<Item = (String, Vni)>) -> Self {
        Self { vnis: vnis.into_iter().collect(), ..self }
    }

    /// The same with backends that drain since then, as it was stored.
    pub fn draining(
        self,
        drains: impl IntoIterator<Item = ((String, config::service::BackendTarget), Duration)>,
    ) -> Self {
        Self { drains: drains.into_iter().collect(), ..self }
    }

    /// The same with the published ports that were chosen, as they were stored.
    pub fn publishing(self, published: impl IntoIterator<Item = (ListenerKey, u16)>) -> Self {
        Self { published: published.into_iter().collect(), ..self }
    }

    /// What there is.
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// The underlay's device as this was planned for: the default without an underlay.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// The addresses.
    pub fn ipam(&self) -> &Ipam {
        &self.ipam
    }

    /// The state that has no accessor, so that tests can compare two inventories.
    #[cfg(feature = "testing")]
    pub fn bookkeeping(&self) -> (&Drains, &Map<(PortId, SegmentId), usize>, bool) {
        (&self.drains, &self.crowds, self.is_evaded)
    }

    /// Says which addresses are this host's to choose in networks that a cluster hands out. What is given stays given.
    pub fn choose_from(&mut self, slices: BTreeMap<String, Vec<ipam::AddressBlock>>) {
        self.ipam.choose_from(slices);
    }

    /// Notes that another host has an address that was chosen here: the next plan of the whole chooses another one.
    pub fn yield_address(&mut self, network: &str, address: IpAddr) {
        self.ipam.yield_address(network, address);
    }

    /// Plans the way to what is desired, and changes nothing itself. If that has an underlay, it
    /// says itself what its address is, and its device is an Ethernet.
    ///
    /// # Errors
    ///
    /// Everything that can't be had.
    pub fn plan(&self, desired: &Desired, now: Duration) -> Result<Plan, Vec<PlanError>> {
        self.plan_over(desired, &Link::default(), now)
    }

    /// The same over an underlay whose device is `link`.
    ///
    /// # Errors
    ///
    /// Everything that can't be had.
    pub fn plan_over(
        &self,
        desired: &Desired,
        link: &Link,
        now: Duration,
    ) -> Result<Plan, Vec<PlanError>> {
        let mut planner = Planner::new(self);
        planner.next.link = link.clone();
        planner.place_underlay(desired, link);
        planner.place_uplinks(desired);
        planner.number_overlays(desired);
        planner.place_networks(desired);
        planner.leave_out_remotes(desired);
        planner.release_unwanted(desired, now);
        planner.claim_fixed(desired, now);
        planner.allocate_missing(desired, now);
        planner.refuse_held(desired);
        planner.place_peers(desired);
        planner.place_endpoints(desired);
        planner.choose_published(desired);
        planner.place_services(desired, now);
        if !planner.errors.is_empty() {
            return Err(planner.errors);
        }
        let retired = planner.retire_gone();
        let Planner { next, records, vnis, drains, published, .. } = planner;
        let changes = Model::diff(&self.model, &next.model);
        Ok(Plan { next, changes, records, vnis, drains, published, retired })
    }

    /// Makes numbers free again, after every worker has seen tables without them.
    ///
    /// # Errors
    ///
    /// [`IdError::NotRetired`] for the first that is not retired.
    pub fn release(&mut self, retired: &Retired) -> Result<(), IdError> {
        retired.segments.iter().try_for_each(|id| self.ids.release_segment(*id))?;
        retired.ports.iter().try_for_each(|id| self.ids.release_port(*id))
    }

    /// Forgets the addresses that have rested enough; the result must be stored.
    pub fn expire(&mut self, now: Duration) -> Vec<ipam::Record> {
        self.ipam.expire(now)
    }
}
