//! Conntrack entries that expired or were aborted while their connections were open. Their slots
//! count as free, but keep their contents until reuse, so that late packets can be reset.

use std::sync::atomic::AtomicU32;

use dataplane::sync::Ordering;
use dataplane::time::Tick;
use dataplane::wire::protocol;

use super::hash::Kind;
use super::{Connection, IdleTimeout, Lookup, Phase, Slot, State, Table, affinity, probe};
use crate::packet::address::Address;
use crate::tables::maglev::mix;

/// For how many seconds late packets of an ended entry are refused, for UDP or if the sender is no
/// longer a backend. After that, they may belong to a new direct flow.
pub const LINGER: u32 = 60;

/// A hash filter of the backends with recently aborted connections. Each slot holds its expiry
/// time.
pub(super) struct AbortedBackends(Box<[AtomicU32; 1024]>);

impl Default for AbortedBackends {
    fn default() -> Self {
        Self(Box::new([const { AtomicU32::new(0) }; _]))
    }
}

impl AbortedBackends {
    /// Records the backend of an aborted DNAT entry, and ignores other entries. The `backend` of an
    /// SNAT entry is a client, which would lose its service flows.
    pub(super) fn record(&self, connection: &Connection, state: State) {
        if state.is_aborted() && Kind::of_tag(state.tag()) == Kind::Dnat {
            let expiry = state.expiry().after(LINGER);
            self.expiry_slot(connection.backend.address).fetch_max(expiry.0, Ordering::Relaxed);
        }
    }

    #[inline(always)]
    fn expiry_slot(&self, backend: Address) -> &AtomicU32 {
        let [high, low] = backend.to_words();
        &self.0[(mix(high ^ low) >> 54) as usize]
    }
}

/// The TCP connections that have timed out, and the time until the next expiry.
pub struct Expired {
    /// The established TCP connections that have expired since the last call, with their last
    /// phases.
    pub connections: Vec<(Connection, Phase)>,
    /// No other current entry expires within this many seconds.
    pub next_in: u32,
}

impl Table {
    /// Looks up a NAT connection that has expired or been aborted. Returns it with the seconds
    /// since it ended.
    #[inline]
    pub fn find_ended(&self, lookup: &Lookup, now: Tick) -> Option<(Connection, u32)> {
        self.lookup_ended(lookup, now)
            .map(|(connection, _, state)| (connection, state.expiry().age(now)))
    }

    /// Whether a backend at this address may have had an entry aborted within [`LINGER`].
    #[inline(always)]
    pub fn has_aborted(&self, backend: Address, now: Tick) -> bool {
        self.aborted_backends.expiry_slot(backend).load(Ordering::Relaxed) > now.0
    }

    /// Rebuilds the filter for [`Table::has_aborted`] from the entries inherited from a previous
    /// process.
    pub fn rebuild_abort_filter(&self) {
        let aborted_slots = self.slots().filter(|(_, state)| state.is_aborted());
        for (connection, state) in
            aborted_slots.filter_map(|(slot, state)| self.read_if_same(slot, state))
        {
            self.aborted_backends.record(&connection, state);
        }
    }

    /// Removes the expired or aborted entry that matches this lookup.
    pub fn forget_ended(&self, lookup: &Lookup, now: Tick) {
        if let Some((_, slot, state)) =
            self.lookup_ended(lookup, now).filter(|_| !probe::is_probing())
        {
            self.compare_swap(slot, state, state.to_vacant());
        }
    }

    /// Removes the expired and aborted entries of these VIPs, so that connections which have gone on
    /// through another host are not reset here.
    pub fn forget_ended_at(&self, vips: &[Address], now: Tick) {
        let ended = self.slots().filter(|(_, state)| {
            state.is_aborted() || !state.is_alive(now) && state.is_established()
        });
        for (slot, state) in ended {
            if self
                .read_if_same(slot, state)
                .is_some_and(|(it, _)| vips.contains(&it.service.address))
            {
                self.compare_swap(slot, state, state.to_vacant());
            }
        }
    }

    /// Ends the entries that `keep` rejects. Returns the established, translated TCP connections
    /// among them.
    pub fn abort(&self, now: Tick, keep: impl Fn(&Connection) -> bool) -> Vec<(Connection, Phase)> {
        self.abort_rejected(now, &keep)
    }

    /// Not generic, so that the scan is compiled in this crate. The control plane's crates are
    /// optimised for size.
    fn abort_rejected(
        &self,
        now: Tick,
        keep: &dyn Fn(&Connection) -> bool,
    ) -> Vec<(Connection, Phase)> {
        let is_rejected = |connection: &Connection| {
            connection.protocol != affinity::AFFINITY_PROTOCOL && !keep(connection)
        };
        let mut aborted_connections = Vec::new();
        for (slot, mut state) in self.slots() {
            // Retry if a packet changes the state concurrently.
            while let Some(entry) = self.live_entry(slot, state, now, is_rejected) {
                let connection = entry.connection;
                let old = entry.state;
                // A direct connection continues without its entry.
                let needs_abort = !old.phase().is_closed() && !connection.is_direct();
                let new = if needs_abort { old.to_aborted(now) } else { old.to_vacant() };
                self.aborted_backends.record(&connection, new);
                if self.compare_swap(slot, old, new) {
                    // A reset probe from the backend's host looks like a retransmitted SYN-ACK, so
                    // these phases count as established too.
                    let has_seen_reset_probe =
                        matches!(old.phase(), Phase::SynAckRepeated | Phase::FinSynAckRepeated);
                    if needs_abort
                        && (old.is_established() || has_seen_reset_probe)
                        && connection.protocol == protocol::TCP
                    {
                        aborted_connections.push((connection, old.phase()));
                    }
                    break;
                }
                state = self.state(slot);
            }
        }
        aborted_connections
    }

    /// Restarts, at `now`, the timeouts of the entries that were alive at `since` and that
    /// `is_used` accepts, also if they have expired.
    pub(crate) fn refresh(&self, since: Tick, now: Tick, is_used: impl Fn(&Connection) -> bool) {
        for (slot, state) in self.slots().filter(|(_, state)| !state.phase().is_closed()) {
            if let Some(entry) = self.live_entry(slot, state, since, &is_used) {
                // If a packet has changed the state meanwhile, it has refreshed the entry too.
                self.compare_swap(slot, entry.state, entry.state.refreshed(&entry.connection, now));
            }
        }
    }

    /// Marks the established entries that have expired as aborted.
    pub fn take_expired(&self, now: Tick) -> Expired {
        let mut expired = Expired { connections: Vec::new(), next_in: u32::MAX };
        for (slot, state) in self.slots() {
            if state.is_alive(now) {
                // A connection that is not established yet cannot time out as an established one
                // sooner than the shortest idle timeout.
                let min_idle = const { IdleTimeout::at_least(0).seconds() };
                let seconds_left =
                    if state.is_established() { state.seconds_left(now) + 1 } else { min_idle };
                expired.next_in = expired.next_in.min(seconds_left);
            } else if state.is_established()
                && let Some((connection, _)) = self.read_if_same(slot, state)
                && self.compare_swap(slot, state, state.to_aborted(state.expiry()))
                && connection.protocol == protocol::TCP
            {
                expired.connections.push((connection, state.phase()));
            }
        }
        expired
    }

    #[inline(always)]
    fn lookup_ended(&self, lookup: &Lookup, now: Tick) -> Option<(Connection, Slot, State)> {
        let hash = self.key.hash(Kind::Dnat, lookup);
        let visit = |slot| self.read_ended(slot, lookup, now);
        if hash.is_reply() { self.find_indexed(hash, visit) } else { self.find_tagged(hash, visit) }
    }

    #[cold]
    fn read_ended(
        &self,
        slot: Slot,
        lookup: &Lookup,
        now: Tick,
    ) -> Option<(Connection, Slot, State)> {
        let state = self.state(slot);
        // Only established TCP entries count. With direct server return an entry stays half-open,
        // and may expire during a live connection.
        let was_open = match lookup.protocol {
            protocol::TCP => state.is_established(),
            _ => matches!(state.phase(), Phase::Opening | Phase::Open),
        };
        if !(state.is_aborted() || !state.is_alive(now) && was_open) {
            return None;
        }
        let (connection, current) = self.read(slot);
        (current == state && lookup.matches(&connection) && !connection.is_direct())
            .then_some((connection, slot, state))
    }
}
