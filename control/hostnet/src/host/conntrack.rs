//! Decides when the kernel's stale conntrack entries are deleted. A change waits for that only if
//! it reassigns an address or a subnet that still has some, or if it moves a UDP port.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Instant;

use dataplane::wire::protocol::TCP;
use ipnet::IpNet;
use netdev::netlink::conntrack::{Entry, Selection};

use super::{Host, backoff_after};
use crate::Forward;
use crate::cleanup::{Cleaner, Dumper, SharedRules};
use crate::routes::overlaps;
use crate::stale::{self, Changes};

#[derive(Debug, Default)]
pub(super) struct Cleanup {
    pub(super) rules: SharedRules,
    /// The addresses and subnets that the current change releases. Their old owners can still open
    /// connections.
    releasing: Changes,
    /// Whether the same change assigns one of those again.
    has_reassignment: bool,
    /// Each kind of change has its own passes, so that a reused address does not wait for a dump of
    /// the whole table.
    for_addresses: Cleaner,
    for_subnets: Cleaner,
    pub(super) for_rules: Cleaner,
    /// For dumps on the control thread.
    dumper: Dumper,
}

impl Cleanup {
    pub(super) fn release_subnet(&mut self, subnet: IpNet) {
        self.releasing.removed_subnets.push(subnet);
    }

    pub(super) fn reuse_subnet(&mut self, subnet: IpNet) {
        let has_subnet =
            |changes: &Changes| changes.removed_subnets.iter().any(|old| overlaps(*old, subnet));
        self.has_reassignment |= has_subnet(&self.releasing);
        self.for_subnets.wait_for(&self.rules, has_subnet);
    }

    /// Deletes the entries of published ports that were removed or changed. Their next packets
    /// would be translated to addresses that may have been reassigned.
    pub(super) fn withdraw_forwards(&mut self, forwards: Vec<Forward>) {
        let mut selections = Vec::new();
        for old in forwards.iter().map(|old| &old.publication).filter(|old| old.protocol != TCP) {
            selections
                .extend(old.ports.clone().map(|port| Selection::Ipv4Port(old.protocol, port)));
        }
        let changes = &mut self.for_rules.queued;
        changes.rules |= !forwards.is_empty();
        changes.old_forwards.extend(forwards);
        // The next pass catches the entries of packets that were in flight. TCP entries stay until
        // then, because the resets for their clients need them.
        if !selections.is_empty() {
            selections.push(Selection::Ipv6);
            let is_not_tcp = |entry: &Entry| entry.protocol != TCP;
            self.dumper.delete_stale_among(&selections, is_not_tcp, changes, &self.rules);
        }
    }
}

impl Host {
    /// Schedules the deletion of the conntrack entries of an address that an endpoint of `network`
    /// has released. They are deleted at the latest when the address is
    /// [reused](Host::reuse_address).
    pub fn release_address(&mut self, network: &str, address: IpAddr) {
        // Routed subnets are disjoint, so only the last one that starts at or before the address
        // can contain it.
        let route = self.record.routed.range(..=IpNet::from(address)).next_back();
        if route.is_some_and(|(prefix, owner)| prefix.contains(&address) && owner == network) {
            self.cleanup.releasing.released_ips.insert(address);
        }
    }

    /// Whether [`Host::reuse_address`] would block, because the entries of the address's previous
    /// owner are still being deleted.
    pub fn is_releasing(&mut self, address: IpAddr) -> bool {
        let Cleanup { for_addresses, rules, .. } = &mut self.cleanup;
        for_addresses.poll(rules);
        for_addresses.is_running()
            && for_addresses.is_pending(|changes| changes.released_ips.contains(&address))
    }

    /// Records that an endpoint is about to get this address, so that a previous owner's conntrack
    /// entries are deleted first.
    pub fn reuse_address(&mut self, address: IpAddr) {
        let cleanup = &mut self.cleanup;
        let has_address = |changes: &Changes| changes.released_ips.contains(&address);
        cleanup.has_reassignment |= has_address(&cleanup.releasing);
        cleanup.for_addresses.wait_for(&cleanup.rules, has_address);
    }

    /// Deletes the conntrack entries of addresses and subnets that are being reassigned. Call it
    /// before the new tables are published, or the new endpoint would receive the replies.
    pub fn begin_handover(&mut self) {
        let cleanup = &mut self.cleanup;
        if cleanup.has_reassignment {
            cleanup.dumper.delete_stale(&cleanup.releasing, &cleanup.rules);
        }
    }

    /// Call it after the new tables are published. It deletes the entries of reassigned addresses
    /// again, since the old endpoint may have opened connections meanwhile, or else starts to
    /// delete those of the released ones.
    pub fn end_handover(&mut self) {
        let cleanup = &mut self.cleanup;
        let released = std::mem::take(&mut cleanup.releasing);
        if std::mem::take(&mut cleanup.has_reassignment) {
            return cleanup.dumper.delete_stale(&released, &cleanup.rules);
        }
        cleanup.for_addresses.queued.released_ips.extend(released.released_ips);
        cleanup.for_addresses.poll(&cleanup.rules);
        cleanup.for_subnets.queued.removed_subnets.extend(released.removed_subnets);
        cleanup.for_subnets.poll(&cleanup.rules);
    }

    /// The ports among `ports` that conntrack entries use as the source port of a connection from
    /// this host; all of them if the table cannot be read.
    pub fn ports_in_use(&mut self, ports: &[(u8, RangeInclusive<u16>)]) -> BTreeSet<(u8, u16)> {
        let mut candidates = BTreeSet::new();
        for (protocol, range) in ports {
            candidates.extend(range.clone().map(|port| (*protocol, port)));
        }
        let mut used_ports = BTreeSet::new();
        let mut is_local = stale::local_address_test();
        let result = self.cleanup.dumper.visit_all(|entry| {
            let source = entry.reply[1];
            if candidates.contains(&(entry.protocol, source.port())) && is_local(source.ip()) {
                used_ports.insert((entry.protocol, source.port()));
            }
        });
        self.log_result("list conntrack entries", result).map_or(candidates, |()| used_ports)
    }

    /// Deletes all outdated conntrack entries now. Call it before exiting, because the next process
    /// cannot tell which are outdated.
    pub fn flush_conntrack(&mut self) {
        self.end_handover();
        let Cleanup { for_addresses, for_subnets, for_rules, rules, .. } = &mut self.cleanup;
        for cleaner in [for_rules, for_subnets, for_addresses] {
            cleaner.wait_for(rules, |changes| !changes.is_empty());
        }
        self.record_targets();
    }

    /// Starts the passes that are due.
    pub(super) fn clean_conntrack(&mut self, now: Instant) {
        self.end_handover();
        let Cleanup { for_rules, rules, .. } = &mut self.cleanup;
        if for_rules.is_running() || for_rules.queued.is_empty() {
            return;
        }
        if for_rules
            .last_pass()
            .is_none_or(|(start, took)| now >= start + took + backoff_after(took))
        {
            for_rules.poll(rules);
            self.record_targets();
        }
    }

    /// Lets the next pass recognise the entries that the current rules create.
    pub(super) fn record_targets(&mut self) {
        if let Some(setup) = &self.setup {
            self.cleanup.for_rules.queued.record_targets(setup);
        }
    }
}
