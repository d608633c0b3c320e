//! Reads the kernel's conntrack table, and deletes the entries that a change has outdated.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use ipnet::IpNet;
use netdev::netlink;
use netdev::netlink::conntrack::{Conntrack, Entry};

use super::{Host, backoff_after};
use crate::{Networks, Setup, stale};

/// Dumps the conntrack table. The kernel visits every bucket, which takes over 10 ms even if the table is empty.
#[derive(Debug, Default)]
pub(super) struct Dumper {
    /// The conntrack netlink socket. It stays open, because closing it after an nftables change blocks for an RCU grace period.
    socket: Option<Conntrack>,
    /// The thread that uses the socket during a background dump, and the released addresses whose entries it deletes.
    pass: Option<(DumpThread, BTreeSet<IpAddr>)>,
    next_dump: Option<Instant>,
}

type DumpResult = Result<usize, netlink::Error>;
type DumpThread = JoinHandle<(Dumper, DumpResult)>;

const DELETION_STEP: &str = "delete outdated conntrack entries";

impl Dumper {
    fn retain_entries(&mut self, keep: impl FnMut(&Entry) -> bool) -> DumpResult {
        let mut socket = self.socket.take().map_or_else(Conntrack::open, Ok)?;
        // Keep the socket only on success: an unfinished dump would block further requests on it.
        socket.retain(keep).inspect(|_| self.socket = Some(socket))
    }

    fn delete_stale(
        &mut self,
        changes: &stale::Changes,
        setup: Option<&Setup>,
        networks: &Networks,
        is_selected: impl Fn(&Entry) -> bool,
    ) -> DumpResult {
        let empty_setup = Setup::default();
        let setup = setup.unwrap_or(&empty_setup);
        let mut filter = stale::Filter::new(changes, setup, networks, stale::local_address_test());
        self.retain_entries(|entry| !(is_selected(entry) && filter.is_stale(entry)))
    }
}

impl Host {
    /// Schedules the deletion of the conntrack entries of an address that an endpoint of `network` has
    /// released. They are deleted at the latest when the address is [reused](Host::reuse_address).
    pub fn release_address(&mut self, network: &str, address: IpAddr) {
        // Routed subnets are disjoint, so only the last one that starts at or before the address can contain it.
        let route = self.record.routed.range(..=IpNet::from(address)).next_back();
        if route.is_some_and(|(prefix, owner)| prefix.contains(&address) && owner == network) {
            self.stale.released_ips.insert(address);
        }
    }

    /// Records that an endpoint is about to get this address, so that a previous owner's conntrack entries are deleted first.
    pub fn reuse_address(&mut self, address: IpAddr) {
        if self.conntrack.pass.as_ref().is_some_and(|(_, released)| released.contains(&address)) {
            self.finish_background_pass();
        }
        self.stale.has_reused_ip |= self.stale.released_ips.contains(&address);
    }

    /// Deletes the conntrack entries of addresses and subnets that are being reassigned. Call it before the new tables
    /// are published, or the new endpoint would receive the replies.
    pub fn begin_handover(&mut self) {
        if self.stale.has_reassignment() {
            self.delete_stale(|_| true);
        }
    }

    /// Deletes the conntrack entries of reassigned addresses again after the new tables are
    /// published, since the old endpoint may have opened connections meanwhile.
    pub fn end_handover(&mut self) {
        if self.stale.has_reassignment() {
            self.delete_stale(|_| true);
            self.take_changes();
        }
    }

    /// The ports among `ports` that conntrack entries use as the source port of a connection from this host.
    pub fn ports_in_use(&mut self, ports: &[(u8, RangeInclusive<u16>)]) -> BTreeSet<(u8, u16)> {
        let (mut used_ports, mut is_local) = (BTreeSet::new(), stale::local_address_test());
        let mut collect_port = |entry: &Entry| {
            let reply_dest = entry.reply[1];
            let is_in_range = |(protocol, ports): &(u8, RangeInclusive<u16>)| {
                *protocol == entry.protocol && ports.contains(&reply_dest.port())
            };
            if ports.iter().any(is_in_range) && is_local(reply_dest.ip()) {
                used_ports.insert((entry.protocol, reply_dest.port()));
            }
            true
        };
        self.finish_background_pass();
        let result = self.conntrack.retain_entries(&mut collect_port);
        self.log_result("list conntrack entries", result);
        used_ports
    }

    /// Deletes all outdated conntrack entries now. Call it before exiting, because the next process cannot tell which are outdated.
    pub fn flush_conntrack(&mut self) {
        self.finish_background_pass();
        if !self.stale.is_empty() {
            self.delete_stale(|_| true);
            self.take_changes();
        }
    }

    /// Starts a thread that deletes outdated conntrack entries, unless nothing has changed or the previous thread is still running.
    pub(super) fn clean_conntrack(&mut self, now: Instant) {
        self.end_handover();
        if self.conntrack.pass.as_ref().is_some_and(|(thread, _)| !thread.is_finished()) {
            return;
        }
        self.finish_background_pass();
        if self.stale.is_empty() || self.conntrack.next_dump.is_some_and(|next| now < next) {
            return;
        }
        let (changes, mut dumper) = (self.stale.clone(), std::mem::take(&mut self.conntrack));
        let (setup, networks) = (self.setup.clone(), self.networks.clone());
        let thread = thread::Builder::new().name("conntrack".to_owned()).spawn(move || {
            let result = dumper.delete_stale(&changes, setup.as_ref(), &networks, |_| true);
            dumper.next_dump = Some(Instant::now() + backoff_after(now.elapsed()));
            (dumper, result)
        });
        if let Some(thread) = self.log_result("start a thread for conntrack", thread) {
            self.conntrack.pass = Some((thread, self.take_changes().released_ips));
        }
    }

    /// Joins the conntrack clean-up thread. Call it before adding anything to the setup, since the thread has an older copy and would
    /// delete the new entries as stale.
    pub(super) fn finish_background_pass(&mut self) {
        if let Some(Ok((dumper, result))) = self.conntrack.pass.take().map(|pass| pass.0.join()) {
            self.conntrack = dumper;
            self.log_result(DELETION_STEP, result);
        }
    }

    pub(super) fn delete_stale(&mut self, is_selected: impl Fn(&Entry) -> bool) {
        self.finish_background_pass();
        let setup = self.setup.as_ref();
        let result = self.conntrack.delete_stale(&self.stale, setup, &self.networks, is_selected);
        self.log_result(DELETION_STEP, result);
    }

    fn take_changes(&mut self) -> stale::Changes {
        let changes = std::mem::take(&mut self.stale);
        self.setup.iter().for_each(|setup| self.stale.record_targets(setup));
        changes
    }
}
