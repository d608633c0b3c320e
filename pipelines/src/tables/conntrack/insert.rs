//! Adds connections: chooses a port that makes both tuples unique, and a slot.

use std::cmp::Reverse;

use dataplane::sync::{Ordering, fence};
use dataplane::time::Tick;
use dataplane::wire::protocol;

use super::hash::{Hash, Kind};
use super::layout::{SIDE_INDEX_POSITION, SIDE_SOURCE_PORT};
use super::snat::FIRST_EPHEMERAL_PORT;
use super::state::Evictable;
use super::{Connection, Found, Lookup, Slot, State, Table, probe};

/// The lowest port that needs no privilege (`net.ipv4.ip_unprivileged_port_start`).
pub(super) const MIN_UNPRIV_PORT: u16 = 1024;
/// The maximum number of ports that are tried for one connection.
pub(super) const PORT_ATTEMPTS: usize = 64;
/// The SNAT ports that are tried before an entry is evicted. Each costs several cache misses, which
/// a flood would cause for every packet.
const ATTEMPTS_WITHOUT_EVICTION: usize = 2;
/// A service's client takes the SNAT port of a half-open connection once it has met this many.
const MAX_HALF_OPEN_HOLDERS: usize = 8;

/// Tells whether an established connection of a service would go on without its entry.
pub(crate) type IsDispensable<'a> = &'a dyn Fn(&Connection) -> bool;

/// The result of inserting a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use = "only what is in the table is translated on its way back"]
pub enum Inserted {
    /// The connection was inserted, possibly with a remapped source port.
    New(Connection),
    /// Another worker has inserted the same connection first, with this translation.
    Known(Connection),
    /// No source port makes the connection unique at its backend.
    Clash,
    /// Both buckets are full of established connections.
    Full,
    /// Another worker is changing one of the buckets.
    Busy,
}

enum InsertError<'t> {
    /// The candidate port is in use by this other connection.
    Taken(Found<'t>),
    NoRoom,
}

impl Table {
    /// Adds a connection. A closed or half-open one is evicted if there is no other room, but never
    /// an established one.
    pub fn insert(&self, connection: &Connection, now: Tick) -> Inserted {
        self.insert_evicting(connection, None, now)
    }

    /// Like [`Table::insert`], but as the last resort also evicts a dispensable entry.
    #[inline(always)]
    pub(crate) fn insert_evicting(
        &self,
        connection: &Connection,
        is_dispensable: Option<IsDispensable<'_>>,
        now: Tick,
    ) -> Inserted {
        let client_port = connection.client.port;
        // SCTP's checksum covers its ports, and cannot be updated incrementally.
        let attempts = if connection.protocol == protocol::SCTP { 1 } else { PORT_ATTEMPTS };
        let alternate_ports = (1..4).map(|high| client_port ^ high << 14).filter(|port| *port != 0);
        let random_ports = |first| {
            let hash = std::iter::once_with(|| self.key.hash(Kind::Dnat, &connection.request()));
            hash.flat_map(move |hash| hash.random_ports(first, u16::MAX))
        };
        // SNAT and return paths map the same address to ports below the ephemeral range, so a client
        // in that range stays there while it finds room.
        let ephemeral_ports =
            alternate_ports.clone().take(1).chain(random_ports(FIRST_EPHEMERAL_PORT));
        let ephemeral_count =
            if client_port >= FIRST_EPHEMERAL_PORT { PORT_ATTEMPTS / 4 } else { 0 };
        let other_ports = ephemeral_ports
            .take(ephemeral_count)
            .chain(alternate_ports)
            .chain(random_ports(MIN_UNPRIV_PORT));
        let source_ports = [client_port].into_iter().chain(other_ports).take(attempts);
        self.insert_first_free(
            Kind::Dnat,
            source_ports.map(|source| Connection { source, ..*connection }),
            is_dispensable,
            now,
        )
    }

    /// Inserts a connection that is already established, unless it is known or there is no room.
    pub(crate) fn insert_established(&self, connection: &Connection, now: Tick) {
        let Inserted::New(_) = self.insert(connection, now) else { return };
        for event in [super::Event::ServerData, super::Event::ClientData] {
            if let Some(entry) = self.find(&connection.request(), now) {
                entry.update(event, now);
            }
        }
    }

    /// Inserts a connection with the first candidate port that is free. If none is, it reuses the
    /// port of the closed connection that expires first, since that one is least likely to be in
    /// TIME-WAIT. With `is_dispensable` the connection is a service's, whose clients may flood it:
    /// then the SNAT port of a half-open connection is reused too.
    #[inline(always)]
    pub(super) fn insert_first_free(
        &self,
        kind: Kind,
        variants: impl Iterator<Item = Connection>,
        is_dispensable: Option<IsDispensable<'_>>,
        now: Tick,
    ) -> Inserted {
        if probe::is_probing() {
            return Inserted::Full;
        }
        let takes_half_open_ports = kind == Kind::Snat && is_dispensable.is_some();
        let mut has_no_room = false;
        let mut half_open_holders = 0;
        let mut reusable = None::<(Connection, Found<'_>)>;
        for (attempt, variant) in variants.enumerate() {
            // Each candidate SNAT port hashes to different buckets, so another port may need no
            // eviction.
            let may_evict = kind == Kind::Dnat || attempt >= ATTEMPTS_WITHOUT_EVICTION;
            match self.try_insert(kind, &variant, may_evict.then_some(is_dispensable), now) {
                Ok(inserted) => return inserted,
                Err(InsertError::NoRoom) if kind == Kind::Dnat => return Inserted::Full,
                Err(InsertError::NoRoom) => has_no_room = true,
                Err(InsertError::Taken(holder)) => {
                    let order = |entry: &Found<'_>| entry.state.eviction_order(now);
                    let is_half_open = takes_half_open_ports && order(&holder).is_some();
                    let is_closed = holder.phase().is_closed();
                    if (is_closed || is_half_open)
                        && reusable.as_ref().is_none_or(|(_, other)| order(&holder) < order(other))
                    {
                        reusable = Some((variant, holder));
                    }
                    half_open_holders += usize::from(is_half_open && !is_closed);
                    if half_open_holders == MAX_HALF_OPEN_HOLDERS {
                        break;
                    }
                }
            }
        }
        let freed_variant = reusable.filter(|(_, holder)| holder.end()).map(|(variant, _)| variant);
        match freed_variant.map(|it| self.try_insert(kind, &it, Some(is_dispensable), now)) {
            Some(Ok(inserted)) => inserted,
            Some(Err(InsertError::NoRoom)) => Inserted::Full,
            None if has_no_room => Inserted::Full,
            Some(Err(InsertError::Taken(_))) | None => Inserted::Clash,
        }
    }

    /// Without `eviction`, it takes only a free slot.
    fn try_insert(
        &self,
        kind: Kind,
        connection: &Connection,
        eviction: Option<Option<IsDispensable<'_>>>,
        now: Tick,
    ) -> Result<Inserted, InsertError<'_>> {
        let [forward, reverse] = self.key.hash_both_ways(kind, connection);
        let [first, second] = self.buckets_of(forward);
        let [third, fourth] = self.index_lines(reverse);
        // Always lock in this order, so that one of two competing workers gets all the locks.
        let Some(_buckets) = self.locks().try_both(first, second) else {
            return Ok(Inserted::Busy);
        };
        let Some(_index) = self.locks().try_both(self.buckets + third, self.buckets + fourth)
        else {
            return Ok(Inserted::Busy);
        };
        let request = connection.request();
        let reply = connection.reply_key();
        let find_forward = || {
            let segment_of = |other: &Connection| {
                if kind == Kind::Snat { other.segment } else { request.segment }
            };
            self.search(forward, now, |other| {
                Lookup { segment: segment_of(other), ..request }.matches(other)
            })
        };
        let find_reverse = || self.search_index(reverse, now, |other| reply.matches(other));
        // A match on the initiator's tuple is the same connection; a match on the translated tuple
        // is a port conflict.
        let (existing, conflicting) = match kind {
            Kind::Dnat => (find_forward(), find_reverse()),
            Kind::Snat => (find_reverse(), find_forward()),
        };
        if let Some(existing) = existing {
            return Ok(Inserted::Known(existing.connection));
        }
        if let Some(conflicting) = conflicting {
            return Err(InsertError::Taken(conflicting));
        }
        let free_slot =
            self.find_free_slot(forward, now).or_else(|| self.find_victim(forward, eviction?, now));
        let (slot, old) = free_slot.ok_or(InsertError::NoRoom)?;
        let make_state = |filling: State| filling.for_new_entry(forward.tag(), connection, now);
        Ok(self.write_slot(slot, old, reverse, connection, make_state, now))
    }

    /// A free slot in the emptier of the hash's two buckets, and its state. Always filling the
    /// first bucket would make seven times as many insertions fail.
    #[inline(always)]
    pub(super) fn find_free_slot(&self, hash: Hash, now: Tick) -> Option<(Slot, State)> {
        let [first, second] = self.buckets_of(hash);
        let is_free = |state: State| !state.is_alive(now);
        let mut bucket = first;
        let mut ways = self.match_mask(first, is_free);
        let second_free = self.match_mask(second, is_free);
        if second_free.count_ones() > ways.count_ones() {
            bucket = second;
            ways = second_free;
        }
        let slot = (ways != 0).then(|| (bucket, ways.trailing_zeros() as usize))?;
        Some((slot, self.state(slot))).filter(|(_, state)| is_free(*state))
    }

    /// A closed entry, or else one of the kind that has most slots in the two buckets, so that a
    /// flood evicts its own entries. Of those it is the oldest, so that a handshake has time to
    /// complete in a SYN flood.
    #[cold]
    fn find_victim(
        &self,
        hash: Hash,
        is_dispensable: Option<IsDispensable<'_>>,
        now: Tick,
    ) -> Option<(Slot, State)> {
        let slots = || self.buckets_of(hash).into_iter().flat_map(|bucket| self.slots_of(bucket));
        let mut counts = [0_u8; Evictable::COUNT];
        for kind in slots().filter_map(|(_, state)| state.evictable()) {
            counts[kind as usize] += 1;
        }
        // Among entries of the same second, the tags make the choice random.
        let ranked_slots = slots().filter_map(|slot @ (_, state)| {
            let (is_open, seconds_left) = state.eviction_order(now)?;
            let count = Reverse(counts[state.evictable()? as usize]);
            Some(((is_open, count, seconds_left, state.tag() ^ hash.tag()), slot))
        });
        ranked_slots.min_by_key(|(order, _)| *order).map(|(_, slot)| slot).or_else(|| {
            let is_dispensable = is_dispensable?;
            slots()
                .find(|&(slot, state)| self.live_entry(slot, state, now, is_dispensable).is_some())
        })
    }

    /// Writes a connection into a slot whose state was `old`. The caller holds the locks of its
    /// buckets and index lines.
    ///
    /// The order of stores is crash-safe: the slot counts as free until the last one, and the
    /// reverse index position is saved before the index entry is written, so that the slot's next
    /// use can clear it.
    pub(super) fn write_slot(
        &self,
        slot: Slot,
        old: State,
        reverse: Hash,
        connection: &Connection,
        new: impl FnOnce(State) -> State,
        now: Tick,
    ) -> Inserted {
        self.usage().mark(slot.0);
        let busy_state = old.to_filling();
        if !self.compare_swap(slot, old, busy_state) {
            // A packet has just refreshed the entry that was to be replaced.
            return Inserted::Busy;
        }
        fence(Ordering::Release);
        let side_word = self.metadata_word(slot);
        self.remove_from_index(
            SIDE_INDEX_POSITION.read_usize(side_word.load(Ordering::Relaxed)),
            slot,
        );
        let Some(position) = self.free_index_position(reverse, now) else { return Inserted::Full };
        let side = SIDE_INDEX_POSITION.place(position as u64)
            | SIDE_SOURCE_PORT.place(connection.source.into());
        side_word.store(side, Ordering::Relaxed);
        connection.write(self.entry_line(slot));
        self.tracked_addresses.record_port(Kind::of_tag(reverse.tag()), connection);
        self.add_to_index(position, reverse, slot);
        self.state_word(slot).store(new(busy_state).0, Ordering::Release);
        Inserted::New(*connection)
    }
}
