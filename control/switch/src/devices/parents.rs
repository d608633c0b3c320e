//! Kernel state for networks that are attached to a host device: Linux bridges, ipvlan MAC address
//! translation, and forwarding to the host's macvlan devices. All of it stays in place while heddle
//! is down.

mod bridge;
mod filters;
mod ipvlan;
pub(super) mod isolated_hosts;
mod learning;
mod macvlan;

use std::path::Path;

use base::hash::fnv1a;
use dataplane::time::Tick;
use model::check::Warning;
use model::objects::Model;
use netdev::netlink::LinkEvents;

use crate::plane::{Plane, Port, Ports};
use bridge::Bridges;
pub(crate) use bridge::bridge_name_conflicts;
use filters::Filters;
use learning::ParentFdb;
use macvlan::Macvlans;

/// The Linux bridges, ipvlan MAC translations and macvlan filters that are installed on the host.
#[derive(Debug)]
pub(crate) struct Parents {
    bridges: Bridges,
    ipvlan_filters: Filters<ipvlan::Translation>,
    macvlans: Macvlans,
    /// When the addresses of the devices above the parents were last listed.
    listed_at: Option<Tick>,
}

impl Parents {
    pub(crate) fn new(instance: &str, state: &Path) -> Self {
        let hash = u32::try_from(fnv1a(instance.bytes()) >> 34).unwrap_or_default();
        let ipvlan_filters = Filters::new(hash << 2 | 2, state.join("ipvlan"));
        let macvlans = Macvlans::new(Filters::new((hash | 1) << 2, state.join("macvlan")));
        Self { bridges: Bridges::new(instance), ipvlan_filters, macvlans, listed_at: None }
    }

    /// Applies a model to the host's devices. With `has_link_events`, it also repairs changes by
    /// other programs.
    pub(crate) fn apply(
        &mut self,
        model: &Model,
        plane: &Plane,
        ports: &Ports,
        has_link_events: bool,
    ) {
        // If a hot restart fails, the old process maintains its bridges and macvlan filters again.
        if !plane.is_taking_over() {
            self.bridges.update(model, has_link_events);
            self.macvlans.update(model, ports);
        }
        ipvlan::update(&mut self.ipvlan_filters, model);
    }

    /// Makes the next [`Self::apply`] attach the filters of these parents again.
    pub(crate) fn forget_filters(&mut self, parents: &LinkEvents) {
        self.ipvlan_filters.forget(|(parent, _)| parents.concern(parent.index));
        self.macvlans.filters.forget(|members| parents.concern(members.parent));
    }

    /// The bridges and filters that could not be set up.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Warning> {
        let filters = self.ipvlan_filters.errors.iter().chain(&self.macvlans.filters.errors);
        let errors = filters.chain(&self.bridges.errors);
        errors.map(|(device, error)| Warning::new("device", device, error, "run `heddle doctor`"))
    }

    /// Exchanges learned MAC addresses between the FDB and the kernel's side of each parent.
    pub(crate) fn share_learned_macs(&mut self, model: &Model, plane: &Plane, ports: &Ports) {
        // Only one process may change the FDB.
        if plane.is_taking_over() {
            return;
        }
        let (tables, now) = (plane.tables(), plane.now().tick());
        // A listing waits for the RTNL lock, and no event announces a device in another namespace.
        let is_listing_due = self.listed_at.replace(now) != Some(now);
        for uplink in model.uplinks.values().filter(|uplink| uplink.has_device()) {
            let fdb = ParentFdb { table: plane.fdb(), tables: &tables, uplink, now };
            // With AF_XDP, the workers receive only the frames for heddle's addresses.
            if is_listing_due && !ports.port(uplink.id).is_some_and(Port::uses_af_xdp) {
                fdb.learn_upper_devices();
            }
            self.macvlans.share_learned_macs(&fdb);
        }
    }
}
