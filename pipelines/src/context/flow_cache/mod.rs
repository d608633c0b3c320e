//! Storage and hit-rate tracking of a worker's flow cache. [`cache`](crate::cache) decides which
//! flows are cached.

mod compiled;
mod table;

use std::cell::Cell;

use dataplane::flows::Decision;
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::Verdict;
use dataplane::publish::Generation;
use dataplane::time::Tick;

use crate::tables::conntrack::Reads;
use compiled::{V4_WORDS, V6_WORDS};
use table::{CAPACITY, Table};
pub(crate) use table::{Context, Extras, Outcome};

/// The number of lookups over which the miss rate is measured. The cache is bypassed for a while if
/// a third of them miss: a miss costs up to as much as a hit saves, and loses the conntrack
/// prefetch.
const WINDOW_LOOKUPS: u32 = 4 * CAPACITY;
/// For how many packets the cache is bypassed after too many misses. At most 0.5 % of all packets
/// then pay for a miss.
const BYPASS_PACKETS: u32 = 64 * WINDOW_LOOKUPS;

/// The clock second and the generations of shared state for which the entries are valid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Epoch {
    pub(crate) tick: Tick,
    pub(crate) tables: Generation,
    pub(crate) uncacheable_state: u64,
    pub(crate) macs: u64,
}

/// One worker's cache of per-flow forwarding decisions.
#[derive(Default)]
pub struct FlowCache {
    v4: Table<V4_WORDS>,
    v6: Table<V6_WORDS>,
    epoch: Option<Epoch>,
    /// The lookups of SNAT entries for the current packet.
    pub(crate) snat_reads: Cell<Reads>,
    lookups: u32,
    misses: u32,
    /// The remaining number of packets for which the cache is bypassed.
    bypass_remaining: u32,
    /// Cache hits before the current measurement window.
    hits: u64,
}

impl FlowCache {
    /// The number of cache hits.
    pub fn hits(&self) -> u64 {
        self.hits + u64::from(self.lookups - self.misses)
    }

    #[inline(always)]
    pub(crate) fn set_epoch(&mut self, epoch: Epoch) {
        if self.epoch != Some(epoch) {
            self.epoch = Some(epoch);
            self.clear();
        }
    }

    #[inline]
    pub(crate) fn count_miss(&mut self) {
        self.misses += 1;
    }

    #[inline(always)]
    pub(crate) fn clear(&mut self) {
        self.v4.clear();
        self.v6.clear();
    }

    /// Whether to use the cache for the next packets: not while it is paused.
    #[inline(always)]
    pub(crate) fn should_use(&mut self, packets: usize) -> bool {
        if self.lookups >= WINDOW_LOOKUPS || self.misses > WINDOW_LOOKUPS / 3 {
            self.end_window();
        }
        if self.is_paused() {
            self.count_bypassed(packets);
            return false;
        }
        self.lookups += packet_count(packets);
        true
    }

    #[inline(always)]
    pub(crate) const fn is_paused(&self) -> bool {
        self.bypass_remaining > 0
    }

    /// Shortens the pause by packets that would have used the cache.
    #[inline(always)]
    pub(crate) fn count_bypassed(&mut self, packets: usize) {
        self.bypass_remaining = self.bypass_remaining.saturating_sub(packet_count(packets));
    }

    #[cold]
    fn end_window(&mut self) {
        self.bypass_remaining = if self.misses > WINDOW_LOOKUPS / 3 { BYPASS_PACKETS } else { 0 };
        self.hits = self.hits();
        self.lookups = 0;
        self.misses = 0;
    }

    /// Applies the cached decision to a packet, if there is one and `is_valid` confirms it.
    #[inline(always)]
    pub(crate) fn replay(
        &self,
        context: Context,
        packet: &mut Packet,
        is_valid: impl FnOnce(&Outcome) -> bool,
    ) -> Option<Verdict> {
        match packet.layers.kind {
            Kind::Ipv4 => self.v4.apply_cached(context, packet, is_valid),
            Kind::Ipv6 => self.v6.apply_cached(context, packet, is_valid),
            _ => None,
        }
    }

    pub(crate) fn insert(&mut self, context: Context, decision: &Decision, outcome: Outcome) {
        if decision.matched.sockets()[0].is_ipv4() {
            self.v4.insert(context, decision, outcome);
        } else {
            self.v6.insert(context, decision, outcome);
        }
    }
}

#[inline(always)]
fn packet_count(packets: usize) -> u32 {
    u32::try_from(packets).unwrap_or(WINDOW_LOOKUPS)
}
