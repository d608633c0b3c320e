//! Weighted round robin, with one counter for all workers.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::Backend;

/// Each backend has as many consecutive positions in a cycle as its weight. A stride that is coprime
/// to the cycle's length visits each position once, and interleaves the backends.
#[derive(Debug)]
pub(super) struct RoundRobin {
    /// For each backend, the position after its last one.
    ends: Box<[u64]>,
    stride: u64,
    turns: AtomicU64,
}

impl RoundRobin {
    pub(super) fn new(backends: &[Backend]) -> Self {
        let weights = || backends.iter().map(|backend| u64::from(backend.weight));
        let unit = weights().fold(0, gcd).max(1);
        let mut length = 0;
        let add_positions = |weight| {
            length += weight / unit;
            length
        };
        let ends = weights().map(add_positions).collect();
        // With the golden ratio, consecutive turns are spread most evenly.
        let stride = (length * 382 / 1000..length).find(|stride| gcd(*stride, length) == 1);
        Self { ends, stride: stride.unwrap_or(1), turns: AtomicU64::new(0) }
    }

    /// The index of the backend whose turn it is; `None` if all weights are zero.
    pub(super) fn next(&self) -> Option<usize> {
        let length = *self.ends.last()?;
        let position = self.turns.fetch_add(1, Relaxed).checked_rem(length)? * self.stride % length;
        Some(self.ends.partition_point(|end| *end <= position))
    }
}

const fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use dataplane::ids::MacAddr;
    use proptest::prelude::*;

    use super::*;
    use crate::packet::address::{Address, Socket};

    proptest! {
        #[test]
        fn each_cycle_has_each_backend_as_often_as_its_weight(
            weights in prop::collection::vec(0..12_u16, 1..9),
            skipped in 0..50,
        ) {
            let socket = Socket { address: Address::v4([10, 0, 9, 1]), port: 80 };
            let backend = |&weight| Backend { socket, mac: MacAddr::default(), weight };
            let schedule = RoundRobin::new(&Vec::from_iter(weights.iter().map(backend)));
            (0..skipped).for_each(|_| _ = schedule.next());
            let mut counts = vec![0; weights.len()];
            for _ in 0..weights.iter().sum() {
                counts[schedule.next().unwrap()] += 1;
            }
            prop_assert_eq!(counts, weights);
        }
    }
}
