//! The generator's sink: counts received frames, detects reordering, duplicates and corruption, and
//! records latency.

use dataplane::memory::Packet;
use dataplane::offload::Checksum;
use dataplane::wire::checksum;
use dataplane::wire::layers::Layers;
use hdrhistogram::Histogram;
use serde::Serialize;

use super::stamp::{Instant, Stamp};

/// Upper bound of the latency histogram, in cycles: about 15 seconds.
const MAX_LATENCY_CYCLES: u64 = 1 << 35;

/// What arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Arrivals {
    /// Frames of the stream, each counted once.
    pub received: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Those that a later one of their flow had overtaken (RFC 4737, 3.3).
    pub reordered: u64,
    /// Frames that had come before, or came so late that it can't be told.
    pub duplicates: u64,
    /// Frames with a wrong checksum; they count as not received.
    pub corrupt: u64,
    /// Frames of others.
    pub foreign: u64,
}

/// Judges frames one after the other. Its memory does not grow with them.
#[derive(Debug)]
pub struct Sink {
    /// None if all frames are strangers', and only counted.
    run: Option<u16>,
    flows: Vec<Flow>,
    arrivals: Arrivals,
    latencies: Histogram<u64>,
}

/// What has come of one flow: a sliding window as that of RFC 4303, 3.4.3.
#[derive(Clone, Copy, Default, Debug)]
struct Flow {
    /// The place behind the furthest one that has come.
    next: u32,
    /// Which of the 64 places before that have come; the lowest bit is the furthest.
    seen: u64,
}

/// How a frame stands to those that came before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Arrival {
    InOrder,
    Late,
    Duplicate,
}

impl Sink {
    /// For the frames of a run with so many flows.
    pub fn new(run: u16, flows: u32) -> Self {
        Self::of(Some(run), flows)
    }

    /// For frames that have no stamp: they are counted.
    pub fn of_strangers() -> Self {
        Self::of(None, 0)
    }

    fn of(run: Option<u16>, flows: u32) -> Self {
        // Three digits: to within 0.1 %.
        let latencies = Histogram::new_with_max(MAX_LATENCY_CYCLES, 3);
        Self {
            run,
            flows: vec![Flow::default(); flows as usize],
            arrivals: Arrivals::default(),
            latencies: latencies.unwrap_or_else(|_| unreachable!("the bounds are possible ones")),
        }
    }

    /// Takes a frame that arrived `now`.
    #[inline]
    pub fn take(&mut self, packet: &Packet, now: Instant) {
        let frame = packet.data();
        let Some(run) = self.run else { return self.arrivals.count(frame) };
        let stamp = Stamp::read(frame).filter(|stamp| stamp.run.get() == run);
        let flow = stamp.and_then(|stamp| self.flows.get_mut(stamp.flow.get() as usize));
        let (Some(stamp), Some(flow)) = (stamp, flow) else {
            self.arrivals.foreign += 1;
            return;
        };
        if !(stamp.is_intact(frame) && has_right_checksum(packet)) {
            self.arrivals.corrupt += 1;
            return;
        }
        match flow.note(stamp.sequence.get()) {
            Arrival::Duplicate => return self.arrivals.duplicates += 1,
            Arrival::Late => self.arrivals.reordered += 1,
            Arrival::InOrder => {}
        }
        self.arrivals.count(frame);
        self.latencies.saturating_record(now.since(stamp.time));
    }

    /// What has arrived so far.
    pub fn arrivals(&self) -> Arrivals {
        self.arrivals
    }

    /// From the moment at which each frame was to be sent until it was taken, in clocks. So a generator that was late
    /// makes no latency look better than it was: coordinated omission is corrected at its root.
    pub fn latencies(&self) -> &Histogram<u64> {
        &self.latencies
    }

    /// Begins anew with the counts; flows go on.
    pub fn reset(&mut self) {
        self.arrivals = Arrivals::default();
        self.latencies.reset();
    }
}

impl Arrivals {
    #[inline(always)]
    fn count(&mut self, frame: &[u8]) {
        self.received += 1;
        self.bytes += frame.len() as u64;
    }
}

/// Whether the outermost transport checksum is right. What is not IP, or a fragment, has none; one that is left open on
/// a machine's inside is not wrong.
#[inline(always)]
fn has_right_checksum(packet: &Packet) -> bool {
    let frame = packet.data();
    packet.offload.checksum != Checksum::Unverified
        || Layers::of(frame)
            .is_none_or(|layers| layers.fragment || checksum::verify(frame, &layers))
}

impl Flow {
    #[inline(always)]
    fn note(&mut self, place: u32) -> Arrival {
        let ahead = place.wrapping_sub(self.next);
        if ahead < 1 << 31 {
            self.seen = self.seen.checked_shl(ahead.saturating_add(1)).unwrap_or(0) | 1;
            self.next = place.wrapping_add(1);
            return Arrival::InOrder;
        }
        let back = self.next.wrapping_sub(place).wrapping_sub(1);
        let bit = 1_u64.checked_shl(back).unwrap_or(0);
        // What is behind the window can't be told from a duplicate.
        if bit == 0 || self.seen & bit != 0 {
            return Arrival::Duplicate;
        }
        self.seen |= bit;
        Arrival::Late
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn places_are_in_order_late_or_there_already() {
        use Arrival::{Duplicate, InOrder, Late};
        let mut flow = Flow::default();
        let found = [0, 1, 4, 3, 3, 4, 2, 70, 6, 7, 7, 1].map(|place| flow.note(place));
        let expected = [
            InOrder, InOrder, InOrder, Late, Duplicate, Duplicate, Late, InOrder, Duplicate, Late,
            Duplicate, Duplicate,
        ];
        assert_eq!(found, expected);
        let mut wrapping = Flow { next: u32::MAX, seen: 0 };
        assert_eq!(
            [u32::MAX, 0, u32::MAX].map(|place| wrapping.note(place)),
            [InOrder, InOrder, Duplicate]
        );
    }

    proptest! {
        /// Whatever comes, in a window: what is received is what was sent but for losses.
        #[test]
        fn each_place_counts_once(places in proptest::collection::vec(0u32..60, 0..257)) {
            let mut flow = Flow::default();
            let new = places.iter().filter(|place| flow.note(**place) != Arrival::Duplicate).count();
            let distinct: std::collections::HashSet<_> = places.iter().collect();
            prop_assert_eq!(new, distinct.len());
        }
    }
}
