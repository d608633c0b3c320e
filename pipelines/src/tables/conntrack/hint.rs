//! Conntrack prefetch: guesses the slot of each packet's connection and brings its cache lines in
//! before the lookup.

use dataplane::cpu::prefetch;
use dataplane::ids::SegmentId;
use dataplane::sync::Ordering;
use dataplane::time::Tick;

use super::state::State;
use super::{Found, LINES, Lookup, Table, WAYS, tag};
use crate::packet::address::Socket;

/// Where a connection probably is: what a look ahead has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hint(u32);

impl Hint {
    /// It may be anywhere, or nowhere. No table has so many places.
    pub const NONE: Self = Self(u32::MAX);

    #[inline(always)]
    pub(super) fn of(bucket: usize, way: usize) -> Self {
        u32::try_from(bucket * WAYS + way).map_or(Self::NONE, Self)
    }

    /// The bucket and the way.
    #[inline(always)]
    pub(super) const fn place(self) -> (usize, usize) {
        (self.0 as usize / WAYS, self.0 as usize % WAYS)
    }
}

impl Table {
    /// As [`Table::find`], after a look at where the connection probably is.
    #[inline(always)]
    pub fn find_near(&self, hint: Hint, question: &Lookup, now: Tick) -> Option<Found<'_>> {
        let found = self.find_at(hint, question, now);
        if found.is_some() {
            found
        } else {
            self.find_at(self.locate(question, now)?, question, now)
        }
    }

    #[inline(always)]
    fn find_at(&self, hint: Hint, question: &Lookup, now: Tick) -> Option<Found<'_>> {
        let (bucket, way) = hint.place();
        let states = self.lines.get(bucket * LINES)?;
        let state = State(states.0[way].load(Ordering::Acquire));
        self.look(bucket, way, state, now, |connection| question.is_about(connection))
    }

    /// Where a connection is. On its own and small, so that what is found nearby stays in registers.
    #[inline(never)]
    fn locate(&self, question: &Lookup, now: Tick) -> Option<Hint> {
        self.find(question, now).map(|found| found.hint)
    }

    /// Asks for the states of all that a client's connection may be among. Answers what [`Table::hint`] is to be asked
    /// for, once those are there.
    #[inline(always)]
    pub fn prefetch(&self, segment: SegmentId, protocol: u8, client: Socket) -> u64 {
        let hash = self.hash(segment, protocol, client);
        let (first, second) = self.both(hash);
        for bucket in [first, second] {
            if let Some(states) = self.lines.get(bucket * LINES) {
                prefetch(states);
            }
        }
        hash
    }

    /// Where the states say that the connection probably is. Asks for that line, or for the one that a new connection
    /// would get.
    #[inline(always)]
    pub fn hint(&self, hash: u64, now: Tick) -> Hint {
        let (first, second) = self.both(hash);
        let tag = tag(hash);
        let (mut bucket, mut candidates) = (first, self.candidates(first, tag));
        if candidates == 0 {
            (bucket, candidates) = (second, self.candidates(second, tag));
        }
        if candidates == 0 {
            if let Some((bucket, way)) = self.free(first, second, now) {
                prefetch(&raw const self.lines[bucket * LINES + 1 + way]);
            }
            return Hint::NONE;
        }
        let way = candidates.trailing_zeros() as usize;
        prefetch(&raw const self.lines[bucket * LINES + 1 + way]);
        Hint::of(bucket, way)
    }
}
