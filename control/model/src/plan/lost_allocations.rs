//! The allocations that plans have taken from their owners, so that a rollback can return them.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use config::Configuration;
use serde::{Deserialize, Serialize};

use super::inventory::Inventory;
use super::published::{ListenerKey, PublishedRecord};
use super::service::service_of_owner;
use crate::{GuestMacs, Origin, ipam};

/// Addresses, automatic published ports and guests' MAC addresses, as they were before some plans.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostAllocations {
    /// All leases of each owner that has lost one.
    leases: BTreeSet<HeldLease>,
    published_ports: Vec<(ListenerKey, u16)>,
    /// The default MAC addresses of guests.
    pub guest_macs: GuestMacs,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct HeldLease {
    owner: String,
    network: String,
    address: IpAddr,
}

impl LostAllocations {
    /// Adds what the plan from `old` to `next` takes. What an owner lost first takes precedence.
    pub fn record(&mut self, old: &Inventory, next: &Inventory) {
        let leases = Vec::from_iter(old.held_leases());
        let lost = leases.iter().filter(|it| next.holder(it) != Some(&it.owner));
        let mut owners = HashSet::<_>::from_iter(lost.map(|lease| &lease.owner));
        for lease in &self.leases {
            owners.remove(&lease.owner);
        }
        self.leases.extend(leases.iter().filter(|it| owners.contains(&it.owner)).cloned());
        for (key, port) in old.published_ports.iter() {
            if next.published_ports.get(key) != Some(port)
                && self.published_ports.iter().all(|(known, _)| known != key)
            {
                self.published_ports.push((key.clone(), *port));
            }
        }
        let mut guest_macs = GuestMacs::of(&old.model).lost_in(&GuestMacs::of(&next.model));
        guest_macs.extend(&self.guest_macs);
        self.guest_macs = guest_macs;
    }
}

impl Inventory {
    /// Returns the `lost` addresses to their owners, ahead of a full plan of `file`. A run-time
    /// object keeps one that it has got since, unless `file` names it. The result must be stored.
    pub fn reinstate_leases(
        &mut self,
        lost: &LostAllocations,
        file: &Configuration,
        now: Duration,
    ) -> Vec<ipam::Record> {
        let owners = HashSet::<_>::from_iter(lost.leases.iter().map(|lease| &lease.owner));
        let is_newer = |it: &HeldLease| owners.contains(&it.owner) && !lost.leases.contains(it);
        let mut records = Vec::new();
        for lease in Vec::from_iter(self.held_leases().filter(is_newer)) {
            records.extend(self.ipam.release(&lease.network, lease.address, &lease.owner, now));
        }
        let of_ports = file.ports.iter().flat_map(|port| port.addresses.iter().map(|it| it.ip));
        let vips = file.services.iter().flat_map(|service| service.vips.iter().copied());
        let named = HashSet::<_>::from_iter(of_ports.chain(vips));
        for lease in &lost.leases {
            let is_taken = self.holder(lease).is_some_and(|owner| self.is_run_time_owner(owner));
            if !is_taken || named.contains(&lease.address) {
                records.push(self.ipam.reinstate(&lease.network, lease.address, &lease.owner));
            }
        }
        records
    }

    /// Like [`Self::reinstate_leases`], for the automatic published ports that no listener has.
    pub fn reinstate_ports(&mut self, lost: &LostAllocations) -> Vec<PublishedRecord> {
        let ports = self.published_ports.iter();
        let used =
            HashSet::<_>::from_iter(ports.map(|((_, protocol, _), port)| (*protocol, *port)));
        let free =
            lost.published_ports.iter().filter(|(key, port)| !used.contains(&(key.1, *port)));
        let reinstate = |(listener, port): (ListenerKey, u16)| {
            self.published_ports.insert(listener.clone(), port);
            PublishedRecord { listener, port: Some(port) }
        };
        free.cloned().map(reinstate).collect()
    }

    fn held_leases(&self) -> impl Iterator<Item = HeldLease> {
        let held = self.ipam.leases().filter(|(.., lease)| lease.rests_until.is_none());
        held.map(|(network, address, lease)| HeldLease {
            owner: lease.owner.clone(),
            network: network.to_owned(),
            address,
        })
    }

    /// The current owner of the address of `lease`.
    fn holder(&self, lease: &HeldLease) -> Option<&String> {
        let current = self.ipam.lease(&lease.network, lease.address)?;
        current.rests_until.is_none().then_some(&current.owner)
    }

    fn is_run_time_owner(&self, owner: &str) -> bool {
        let origin = match service_of_owner(owner) {
            Some(name) => self.model.services.get(name).map(|service| service.origin),
            None => self.model.endpoints.get(owner).map(|endpoint| endpoint.origin),
        };
        origin.is_some_and(|origin| origin != Origin::File)
    }
}
