//! Conntrack prefetch: guesses the slot of each packet's connection and brings its cache lines in
//! before the lookup.

use dataplane::cpu::prefetch;
use dataplane::sync::Ordering;
use dataplane::time::Tick;

use super::hash::{Hash, Kind};
use super::{BUCKET_LINES, Found, Lookup, Slot, State, Table, WAYS};

/// A prediction of the table slot that holds a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hint(pub(super) u32);

/// A bucket that may have a connection, and the hash tag that it would have there.
#[derive(Clone, Copy)]
pub(crate) struct Candidate {
    bucket: usize,
    tag: u16,
}

impl Hint {
    /// No hint. No table has this many slots.
    pub const NONE: Self = Self(u32::MAX);

    #[inline(always)]
    pub(super) fn of((bucket, way): Slot) -> Self {
        u32::try_from(bucket * WAYS + way).map_or(Self::NONE, Self)
    }

    #[inline(always)]
    pub(super) const fn slot(self) -> Slot {
        (self.0 as usize / WAYS, self.0 as usize % WAYS)
    }
}

impl Table {
    /// As [`Table::find`], but tries the hinted slot first.
    #[inline(always)]
    pub fn find_near(&self, hint: Hint, lookup: &Lookup, now: Tick) -> Option<Found<'_>> {
        let entry = self.find_at(hint, lookup, now);
        if entry.is_some() { entry } else { self.find_at(self.locate(lookup, now)?, lookup, now) }
    }

    /// As [`Table::find`], but reads only the hinted slot.
    #[inline(always)]
    pub(crate) fn find_at(&self, hint: Hint, lookup: &Lookup, now: Tick) -> Option<Found<'_>> {
        let slot @ (bucket, way) = hint.slot();
        let state = State(self.lines.get(bucket * BUCKET_LINES)?.0[way].load(Ordering::Acquire));
        self.live_entry(slot, state, now, |connection| lookup.matches(connection))
    }

    /// Finds a connection's slot by a full lookup. It is out of line to keep the hinted fast path's
    /// values in registers.
    #[inline(never)]
    fn locate(&self, lookup: &Lookup, now: Tick) -> Option<Hint> {
        self.find(lookup, now).map(|entry| entry.hint)
    }

    /// Prefetches the hash tags that a lookup will read. Returns the lookup's hash, to pass to
    /// [`Table::hint`].
    #[inline(always)]
    pub(crate) fn prefetch_tags(&self, lookup: &Lookup) -> u64 {
        let hash = self.key.hash(Kind::Dnat, lookup);
        let tag_lines = if hash.is_reply() {
            self.index_lines(hash).map(|number| self.index_line(number))
        } else {
            self.buckets_of(hash).map(|bucket| self.lines.get(bucket * BUCKET_LINES))
        };
        tag_lines.into_iter().flatten().for_each(|line| prefetch(line));
        hash.0
    }

    /// The two buckets that may have a request's connection, in the order of a lookup.
    #[inline(always)]
    pub(crate) fn candidates(&self, request: &Lookup) -> [Candidate; 2] {
        let hash = self.key.hash(Kind::Dnat, request);
        self.buckets_of(hash).map(|bucket| Candidate { bucket, tag: hash.tag() })
    }

    /// Prefetches the hash tags of one bucket.
    #[inline(always)]
    pub(crate) fn prefetch_bucket(&self, Candidate { bucket, .. }: Candidate) {
        self.lines.get(bucket * BUCKET_LINES).inspect(|line| prefetch(*line));
    }

    /// Prefetches a connection's entry and meter, and returns its likely slot; `None` if the bucket
    /// lacks its hash tag.
    #[inline(always)]
    pub(crate) fn prefetch_entry(&self, Candidate { bucket, tag }: Candidate) -> Option<Hint> {
        let states = &self.lines.get(bucket * BUCKET_LINES)?.0[..WAYS];
        let way =
            states.iter().position(|word| State(word.load(Ordering::Relaxed)).tag() == tag)?;
        let slot = (bucket, way);
        prefetch(self.entry_line(slot));
        self.prefetch_meter(Hint::of(slot).into());
        Some(Hint::of(slot))
    }

    /// Predicts a connection's slot from the hash tags. Prefetches that slot's cache line, or the
    /// one that a new connection would get.
    #[inline(always)]
    pub fn hint(&self, hash: u64, now: Tick) -> Hint {
        let hash = Hash(hash);
        let slot = if hash.is_reply() {
            self.find_indexed(hash, Some).inspect(|slot| prefetch(self.state_word(*slot)))
        } else {
            self.find_tagged(hash, Some)
        };
        let free_slot = || self.find_free_slot(hash, now).map(|(slot, _)| slot);
        if let Some(slot) = slot.or_else(|| (!hash.is_reply()).then(free_slot)?) {
            prefetch(self.entry_line(slot));
        }
        slot.map_or(Hint::NONE, Hint::of)
    }
}
