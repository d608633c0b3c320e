//! Reads the kernel's conntrack table, and deletes the entries that a change has outdated.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use netdev::netlink::conntrack::{Conntrack, Entry};

use super::Host;
use crate::{Setup, stale};

impl Host {
    /// Ends the connections of an address that an endpoint of `network` no longer has: soon, and at
    /// the latest when the address is [reused](Host::reuse_address).
    pub fn release_address(&mut self, network: &str, address: IpAddr) {
        // The subnets are disjoint, so only the last one that starts at or before it can have it.
        let route = self.record.routed.range(..=IpNet::from(address)).next_back();
        if route.is_some_and(|(prefix, owner)| prefix.contains(&address) && owner == network) {
            self.stale.released.insert(address);
        }
    }

    /// Records that an endpoint is about to get this address.
    pub fn reuse_address(&mut self, address: IpAddr) {
        self.stale.is_reused |= self.stale.released.contains(&address);
    }

    /// Deletes the conntrack entries of addresses and subnets that are being reassigned. Call it before the new tables
    /// are published, or the new endpoint would receive the replies.
    pub fn begin_handover(&mut self) {
        if self.stale.has_reassignment() {
            self.delete_stale(|_| true);
        }
    }

    /// Repeats the deletion after the publication, for connections that the old endpoint has opened meanwhile.
    pub fn end_handover(&mut self) {
        if self.stale.has_reassignment() {
            self.clean_conntrack();
        }
    }

    /// The ports among `ports` that conntrack entries use as the source port of a connection from this host.
    pub fn ports_in_use(&mut self, ports: &[(u8, RangeInclusive<u16>)]) -> BTreeSet<(u8, u16)> {
        let (mut used_ports, mut is_local) = (BTreeSet::new(), stale::local_addresses());
        let mut collect = |entry: &Entry| {
            let socket = entry.reply[1];
            let is_in_range = |(protocol, ports): &(u8, RangeInclusive<u16>)| {
                *protocol == entry.protocol && ports.contains(&socket.port())
            };
            if ports.iter().any(is_in_range) && is_local(socket.ip()) {
                used_ports.insert((entry.protocol, socket.port()));
            }
            true
        };
        let result = Conntrack::open().and_then(|mut conntrack| conntrack.retain(&mut collect));
        self.report("list conntrack entries", result);
        used_ports
    }

    pub(super) fn clean_conntrack(&mut self) {
        self.delete_stale(|_| true);
        self.stale = stale::Changes::default();
        self.setup.iter().for_each(|setup| self.stale.record_targets(setup));
    }

    pub(super) fn delete_stale(&mut self, is_selected: impl Fn(&Entry) -> bool) {
        let empty_setup = Setup::default();
        let setup = self.setup.as_ref().unwrap_or(&empty_setup);
        let mut filter =
            stale::Filter::new(&self.stale, setup, &self.networks, stale::local_addresses());
        let result = Conntrack::open().and_then(|mut conntrack| {
            conntrack.retain(|entry| !(is_selected(entry) && filter.is_stale(entry)))
        });
        drop(filter);
        self.report("delete outdated conntrack entries", result);
    }
}
