//! Per-port, per-worker counters: written by that worker, summed by the reader.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::drops::Reason;

/// A single-writer counter with relaxed ordering: readers see the exact value once the writer is
/// idle.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increments the counter with a load and a store, without a locked instruction. Only its
    /// single writer may call this.
    #[inline(always)]
    pub fn add(&self, amount: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(amount), Ordering::Relaxed);
    }

    /// Sets the value. The caller must be the only writer.
    #[inline(always)]
    pub fn set(&self, number: u64) {
        self.0.store(number, Ordering::Relaxed);
    }

    /// The current value.
    #[inline(always)]
    pub fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// One worker's counters for one port. Once no frame is in flight, the sums over all ports and
/// workers balance: received (including frames from heddle's host stack) + copies + segments =
/// transmitted + punted + drops.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct PortCounters {
    /// Frames received on the port.
    pub rx_packets: Counter,
    /// Bytes received, with the Ethernet header and without the FCS.
    pub rx_bytes: Counter,
    /// Frames handed to the port's device.
    pub tx_packets: Counter,
    /// Bytes transmitted.
    pub tx_bytes: Counter,
    /// Extra copies made when flooding frames received here.
    pub copies: Counter,
    /// Extra frames made by segmenting GSO packets received here.
    pub segments: Counter,
    /// Frames received here and punted to heddle's host stack.
    pub punted: Counter,
    /// Dropped frames by [`Reason::index`], counted at their ingress port.
    pub drops: Drops,
}

impl PortCounters {
    /// Adds another set of counters to these. Only the single writer may call this.
    pub fn absorb(&self, source: &Self) {
        self.all_counters()
            .zip(source.all_counters())
            .for_each(|(counter, other)| counter.add(other.read()));
    }

    /// Counts frames that were received but dropped before the pipeline.
    #[inline(always)]
    pub fn count_rx_drops(&self, reason: Reason, frames: u64) {
        self.rx_packets.add(frames);
        self.drops.of(reason).add(frames);
    }

    fn all_counters(&self) -> impl Iterator<Item = &Counter> {
        let Self { rx_packets, rx_bytes, tx_packets, tx_bytes, copies, segments, punted, drops } =
            self;
        let traffic_counters =
            [rx_packets, rx_bytes, tx_packets, tx_bytes, copies, segments, punted];
        traffic_counters.into_iter().chain(&drops.0)
    }
}

/// One counter per reason.
#[derive(Debug)]
pub struct Drops([Counter; Reason::COUNT]);

impl Default for Drops {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Counter::default()))
    }
}

impl Drops {
    /// The counter of `reason`.
    #[inline(always)]
    pub fn of(&self, reason: Reason) -> &Counter {
        &self.0[reason.index()]
    }

    /// The sum over all reasons.
    pub fn total(&self) -> u64 {
        self.0.iter().map(Counter::read).sum()
    }
}
