//! Shares a worker's time between the ports that have frames, so that a flood delays only the port
//! that it comes from.
//!
//! Packets differ in cost by a factor of a thousand: a broadcast is copied to every port. So a turn
//! is limited to the number of packets that took about [`QUANTUM`] before. A port whose turn was
//! long is *heavy*. As with the old flows of FQ-CoDel (RFC 8290), it yields to the others, but only
//! for as long as its turn took, and only while they have packets.

use crate::engine::BATCH;
use crate::ids::PortId;
use crate::time::Nanos;

const QUANTUM: Nanos = Nanos(250_000);
/// The packets in a port's first turn. The number doubles with each turn that uses them all.
const INITIAL_BUDGET: usize = 16;
/// The longest time for which a port yields. A turn also takes long if the worker is preempted.
const MAX_YIELD: Nanos = Nanos(8 * QUANTUM.0);

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// The ports that had frames at their last poll. Those that have just become readable are
    /// first.
    pub(super) hot_ports: Vec<PortId>,
    /// By port number.
    shares: Vec<Share>,
    /// How long a port stays hot after its last packet.
    pub(super) hold_time: Nanos,
}

#[derive(Debug, Clone, Copy)]
struct Share {
    budget: usize,
    /// The time per packet in the last turn.
    packet_ns: u64,
    yields_until: Nanos,
    hot_until: Nanos,
}

impl Share {
    const NEW: Self = Self {
        budget: INITIAL_BUDGET,
        packet_ns: u64::MAX,
        yields_until: Nanos(0),
        hot_until: Nanos(0),
    };
}

impl Schedule {
    pub(super) fn add(&mut self, port: PortId) {
        if self.shares.len() <= port.index() {
            self.shares.resize(port.index() + 1, Share::NEW);
        }
        self.shares[port.index()] = Share::NEW;
    }

    pub(super) fn mark_hot(&mut self, port: PortId) {
        if !self.hot_ports.contains(&port) {
            self.hot_ports.insert(0, port);
        }
    }

    /// The most packets that the port's next turn may take.
    pub(super) fn budget(&self, port: PortId) -> usize {
        self.shares.get(port.index()).map_or(BATCH, |share| share.budget)
    }

    pub(super) fn is_heavy(&self, port: PortId, now: Nanos) -> bool {
        self.shares.get(port.index()).is_some_and(|share| now < share.yields_until)
    }

    /// Whether a port stays hot although it is empty.
    #[inline]
    pub(super) fn is_held(&self, port: PortId, now: Nanos) -> bool {
        self.shares.get(port.index()).is_some_and(|share| now < share.hot_until)
    }

    /// Records a turn with at least one packet.
    pub(super) fn record_turn(&mut self, port: PortId, packets: usize, [start, end]: [Nanos; 2]) {
        let Some(share) = self.shares.get_mut(port.index()) else { return };
        share.hot_until = Nanos(start.0 + self.hold_time.0);
        let duration = end.since(start);
        let packet_ns = duration.0 / packets.max(1) as u64;
        // The faster of two turns counts, so that a preemption does not shrink the batches.
        let cost_ns = std::mem::replace(&mut share.packet_ns, packet_ns).min(packet_ns);
        let affordable = usize::try_from(QUANTUM.0 / cost_ns.max(1)).unwrap_or(BATCH);
        share.budget =
            affordable.min(INITIAL_BUDGET.max(2 * packets).max(share.budget)).clamp(1, BATCH);
        let is_long = 2 * duration.0 >= QUANTUM.0;
        share.yields_until = Nanos(if is_long { end.0 + duration.min(MAX_YIELD).0 } else { 0 });
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    const PORT: PortId = PortId(7);

    /// Runs one full turn for each cost per packet, and returns the budget after each.
    fn budgets<const N: usize>(costs_ns: [u64; N]) -> [usize; N] {
        let mut schedule = Schedule::default();
        schedule.add(PORT);
        costs_ns.map(|cost| {
            let packets = schedule.budget(PORT);
            schedule.record_turn(PORT, packets, [Nanos(0), Nanos(cost * packets as u64)]);
            schedule.budget(PORT)
        })
    }

    #[test]
    fn cheap_packets_get_whole_batches_also_after_a_preemption() {
        assert_eq!(budgets([100, 100, 100, 100, 50_000, 100]), [32, 64, 128, 256, 256, 256]);
    }

    #[test]
    fn expensive_packets_get_one_quantum_and_at_least_one_packet() {
        assert_eq!(budgets([50_000, 900_000, 900_000, 100]), [5, 5, 1, 16]);
    }

    #[test]
    fn an_empty_port_stays_hot_only_for_the_hold_time() {
        let mut schedule = Schedule::default();
        schedule.add(PORT);
        schedule.record_turn(PORT, 1, [Nanos(67), Nanos(99)]);
        assert!(!schedule.is_held(PORT, Nanos(99)));
        schedule.hold_time = Nanos(1000);
        schedule.record_turn(PORT, 1, [Nanos(100), Nanos(167)]);
        assert_eq!([1099, 1100].map(|now| schedule.is_held(PORT, Nanos(now))), [true, false]);
    }

    #[test]
    fn a_port_yields_for_as_long_as_its_long_turn_took() {
        let mut schedule = Schedule::default();
        schedule.add(PORT);
        schedule.record_turn(PORT, 1, [Nanos(0), Nanos(9_000)]);
        assert!(!schedule.is_heavy(PORT, Nanos(9_000)));
        schedule.record_turn(PORT, 1, [Nanos(0), Nanos(700_000)]);
        assert!(schedule.is_heavy(PORT, Nanos(1_399_999)));
        assert!(!schedule.is_heavy(PORT, Nanos(1_400_000)));
    }
}
