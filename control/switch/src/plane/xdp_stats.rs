//! A port's AF_XDP statistics: the kernel's counters for its sockets.

use std::sync::Arc;

use dataplane::port::af_xdp::Meter;

/// Statistics of a port's AF_XDP sockets, including closed ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct XskStats {
    /// How often the kernel found the fill ring empty.
    pub fill_ring_empty: u64,
    /// Transmit descriptors that the kernel rejected as invalid.
    pub tx_invalid: u64,
    /// Frame addresses that the kernel returned although heddle had not submitted them.
    pub foreign: u64,
    /// Frames that the kernel still held when a socket was closed.
    pub quarantined: u64,
}

impl XskStats {
    pub(super) fn plus_sockets<'m>(self, meters: impl Iterator<Item = &'m Arc<Meter>>) -> Self {
        meters.map(|meter| meter.read()).fold(self, |sum, stats| Self {
            fill_ring_empty: sum.fill_ring_empty + stats.fill_ring_empty,
            tx_invalid: sum.tx_invalid + stats.tx_invalid,
            foreign: sum.foreign + stats.foreign,
            quarantined: sum.quarantined + stats.quarantined,
        })
    }
}
