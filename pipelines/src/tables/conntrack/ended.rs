//! Entries that have ended while their connections were open: by idle expiry, or because they were
//! aborted. Their slots are free, but keep the connection until they are used again.

use std::sync::atomic::AtomicU32;

use dataplane::sync::{Ordering, fence};
use dataplane::time::Tick;
use dataplane::wire::protocol;

use super::{Connection, IdleTimeout, LINES, Lookup, Phase, State, Table, affinity, mix, tag};
use crate::packet::address::Address;

/// For how many seconds an ended entry applies to UDP, and to a sender that is no backend any more. Their
/// later packets may be those of a direct flow between the same ports.
pub const LINGER: u32 = 60;

/// By a hash of a backend's address, until when its aborted entries apply.
pub(super) struct Aborts(Box<[AtomicU32; 1024]>);

impl Default for Aborts {
    fn default() -> Self {
        Self(Box::new([const { AtomicU32::new(0) }; _]))
    }
}

impl Aborts {
    #[inline(always)]
    fn of(&self, backend: Address) -> &AtomicU32 {
        let [high, low] = backend.to_words();
        &self.0[(mix(high ^ low) >> 54) as usize]
    }
}

/// The result of [`Table::take_expired`].
pub struct Expired {
    /// The established TCP connections that have expired since the last call, with their last phases.
    pub connections: Vec<(Connection, Phase)>,
    /// No other entry that is in the table now expires within so many seconds.
    pub next_in: u32,
}

impl Table {
    /// The translated connection of a packet that [`Table::find`] does not find, and the seconds since
    /// its entry has ended.
    #[inline]
    pub fn find_ended(&self, lookup: &Lookup, now: Tick) -> Option<(Connection, u32)> {
        self.ended(lookup, now).map(|(connection, _, state)| (connection, state.until().age(now)))
    }

    /// Whether a backend at this address may have had an entry aborted within [`LINGER`].
    #[inline(always)]
    pub fn has_aborted(&self, backend: Address, now: Tick) -> bool {
        self.aborts.of(backend).load(Ordering::Relaxed) > now.0
    }

    /// Removes what [`Table::find_ended`] would return.
    pub fn forget_ended(&self, lookup: &Lookup, now: Tick) {
        if let Some((_, slot, state)) = self.ended(lookup, now) {
            self.exchange(slot, state, state.ended());
        }
    }

    /// Ends the entries that `keep` refuses. Returns the established TCP connections among them.
    pub fn abort(&self, now: Tick, keep: impl Fn(&Connection) -> bool) -> Vec<(Connection, Phase)> {
        let is_refused = |one: &Connection| one.protocol != affinity::PROTOCOL && !keep(one);
        let mut aborted = Vec::new();
        for (slot @ (bucket, way), mut state) in self.slots() {
            // Until no packet changes its state meanwhile.
            while let Some(found) = self.look(bucket, way, state, now, is_refused) {
                let (connection, old) = (found.connection, found.state);
                let new = if old.phase().is_over() { old.ended() } else { old.aborted(now) };
                let until = self.aborts.of(connection.backend.address);
                until.store(now.after(LINGER).0, Ordering::Relaxed);
                if self.exchange(slot, old, new) {
                    // The probe of the backend's host looks like a second SYN-ACK.
                    let is_probed = matches!(old.phase(), Phase::Doubted | Phase::DoneDoubted);
                    if (old.is_established() || is_probed) && connection.protocol == protocol::TCP {
                        aborted.push((connection, old.phase()));
                    }
                    break;
                }
                state = self.state(slot);
            }
        }
        aborted
    }

    /// Marks the established entries that have expired as aborted.
    pub fn take_expired(&self, now: Tick) -> Expired {
        let mut expired = Expired { connections: Vec::new(), next_in: u32::MAX };
        for (slot, state) in self.slots() {
            if state.is_alive(now) {
                // An entry that becomes established lives for the shortest idle timeout at least.
                let shortest = const { IdleTimeout::at_least(0).seconds() };
                let left = if state.is_established() { state.left(now) + 1 } else { shortest };
                expired.next_in = expired.next_in.min(left);
            } else if state.is_established()
                && let Some(connection) = self.read(slot, state)
                && self.exchange(slot, state, state.aborted(state.until()))
                && connection.protocol == protocol::TCP
            {
                expired.connections.push((connection, state.phase()));
            }
        }
        expired
    }

    #[inline(always)]
    fn ended(&self, lookup: &Lookup, now: Tick) -> Option<(Connection, Slot, State)> {
        let hash = self.hash(lookup.segment, lookup.protocol, lookup.client);
        let (first, second) = self.both(hash);
        let candidates = [first, second].map(|bucket| (bucket, self.candidates(bucket, tag(hash))));
        if candidates[0].1 | candidates[1].1 == 0 {
            return None;
        }
        self.ended_among(candidates, lookup, now)
    }

    /// `candidates` are buckets, each with a bit for every slot that has the lookup's tag.
    #[cold]
    fn ended_among(
        &self,
        candidates: [(usize, u32); 2],
        lookup: &Lookup,
        now: Tick,
    ) -> Option<(Connection, Slot, State)> {
        let slots = candidates.into_iter().flat_map(|(bucket, ways)| {
            self.places(bucket).filter(move |((_, way), _)| ways >> way & 1 != 0)
        });
        // The entry of a TCP connection in another phase may expire while the connection lives on, as
        // with direct server return.
        let was_open = |state: State| match lookup.protocol {
            protocol::TCP => state.is_established(),
            _ => matches!(state.phase(), Phase::Opening | Phase::Open),
        };
        let has_ended =
            |state: State| state.is_aborted() || !state.is_alive(now) && was_open(state);
        slots.filter(|(_, state)| has_ended(*state)).find_map(|(slot, state)| {
            let connection = self.read(slot, state)?;
            (lookup.is_about(&connection) && !connection.is_direct())
                .then_some((connection, slot, state))
        })
    }

    fn slots(&self) -> impl Iterator<Item = (Slot, State)> {
        (0..self.buckets).flat_map(|bucket| self.places(bucket))
    }

    fn state(&self, (bucket, way): Slot) -> State {
        State(self.lines[bucket * LINES].0[way].load(Ordering::Acquire))
    }

    /// The connection in a slot, unless its state has changed.
    fn read(&self, slot @ (bucket, way): Slot, state: State) -> Option<Connection> {
        let connection = Connection::read(&self.lines[bucket * LINES + 1 + way]);
        fence(Ordering::Acquire);
        (self.state(slot) == state).then_some(connection)
    }

    /// Returns false if the state has changed.
    fn exchange(&self, (bucket, way): Slot, old: State, new: State) -> bool {
        let word = &self.lines[bucket * LINES].0[way];
        word.compare_exchange(old.0, new.0, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

/// A bucket, and a way in it.
type Slot = (usize, usize);
