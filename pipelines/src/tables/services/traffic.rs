//! The counters of a backend, for the connections to a VIP that have an end on a LAN.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::ids::WorkerId;

/// Workers with different stripes do not contend for a cache line.
const STRIPES: usize = 4;

/// What a backend has served. The control plane keeps it through changes of the tables.
#[derive(Debug, Default)]
pub struct Traffic([Stripe; STRIPES]);

#[derive(Debug, Default)]
#[repr(align(64))]
struct Stripe {
    connections: AtomicU64,
    /// By [`Direction`].
    bytes: [AtomicU64; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Request,
    Reply,
}

impl Traffic {
    /// The connections that clients have begun.
    pub fn connections(&self) -> u64 {
        self.0.iter().map(|stripe| stripe.connections.load(Relaxed)).sum()
    }

    /// The bytes of the frames to the backend, and of those from it.
    pub fn bytes(&self) -> [u64; 2] {
        [0, 1].map(|index| self.0.iter().map(|stripe| stripe.bytes[index].load(Relaxed)).sum())
    }

    pub(crate) fn add_connections(&self, worker: WorkerId, count: u64) {
        self.stripe(worker).connections.fetch_add(count, Relaxed);
    }

    #[inline(always)]
    pub(crate) fn add_bytes(&self, worker: WorkerId, direction: Direction, bytes: u64) {
        self.stripe(worker).bytes[direction as usize].fetch_add(bytes, Relaxed);
    }

    #[inline(always)]
    fn stripe(&self, worker: WorkerId) -> &Stripe {
        &self.0[usize::from(worker.0) % STRIPES]
    }
}

/// Counters are equal only to themselves.
impl PartialEq for Traffic {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Traffic {}
