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

/// The counters of received frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Arrivals {
    /// Frames of the stream, each counted once.
    pub received: u64,
    /// The total length of the received frames, in bytes.
    pub bytes: u64,
    /// Frames that a later frame of their flow had overtaken (RFC 4737, 3.3).
    pub reordered: u64,
    /// Duplicate frames, and frames that arrived too late for duplicates to be detected.
    pub duplicates: u64,
    /// Frames with a wrong checksum; they count as not received.
    pub corrupt: u64,
    /// Frames that do not belong to the stream.
    pub foreign: u64,
}

/// Verifies received frames, in constant memory.
#[derive(Debug)]
pub struct Sink {
    /// The run identifier that frames must have in their trailer. `None` if frames have no trailer
    /// and are only counted.
    run_id: Option<u16>,
    windows: Vec<ReplayWindow>,
    arrivals: Arrivals,
    latencies: Histogram<u64>,
}

/// The sequence numbers received on one flow: a sliding window as in RFC 4303, 3.4.3.
#[derive(Clone, Copy, Default, Debug)]
struct ReplayWindow {
    /// One more than the highest sequence number received.
    next_sequence: u32,
    /// Which of the last 64 sequence numbers have been received. Bit 0 stands for
    /// `next_sequence - 1`.
    bitmap: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Arrival {
    InOrder,
    Late,
    Duplicate,
}

impl Sink {
    /// Creates a sink that verifies the trailers of the frames of a run with `flows` flows.
    pub fn new(run: u16, flows: u32) -> Self {
        Self::with_run_id(Some(run), flows)
    }

    /// Creates a sink that only counts frames, for traffic that lacks the generator's trailer.
    pub fn of_strangers() -> Self {
        Self::with_run_id(None, 0)
    }

    fn with_run_id(run_id: Option<u16>, flows: u32) -> Self {
        // Three significant digits give a precision of 0.1 %.
        let latencies = Histogram::new_with_max(MAX_LATENCY_CYCLES, 3);
        Self {
            run_id,
            windows: vec![ReplayWindow::default(); flows as usize],
            arrivals: Arrivals::default(),
            latencies: latencies.unwrap_or_else(|_| unreachable!("the bounds are possible ones")),
        }
    }

    /// Verifies and counts a frame that arrived at `now`.
    #[inline]
    pub fn take(&mut self, packet: &Packet, now: Instant) {
        let frame = packet.data();
        let Some(run) = self.run_id else { return self.arrivals.count_frame(frame) };
        let stamp = Stamp::read(frame).filter(|stamp| stamp.run.get() == run);
        let flow = stamp.and_then(|stamp| self.windows.get_mut(stamp.flow.get() as usize));
        let (Some(stamp), Some(flow)) = (stamp, flow) else {
            self.arrivals.foreign += 1;
            return;
        };
        if !(stamp.is_intact(frame) && has_valid_checksum(packet)) {
            self.arrivals.corrupt += 1;
            return;
        }
        match flow.record(stamp.sequence.get()) {
            Arrival::Duplicate => return self.arrivals.duplicates += 1,
            Arrival::Late => self.arrivals.reordered += 1,
            Arrival::InOrder => {}
        }
        self.arrivals.count_frame(frame);
        self.latencies.saturating_record(now.since(stamp.time));
    }

    /// The receive counters since the last reset.
    pub fn arrivals(&self) -> Arrivals {
        self.arrivals
    }

    /// Latency in cycles, from each frame's scheduled send time to its reception. Using the
    /// scheduled time avoids coordinated omission when the generator falls behind.
    pub fn latencies(&self) -> &Histogram<u64> {
        &self.latencies
    }

    /// Clears the counters and the latency histogram, but keeps each flow's sequence number state.
    pub fn reset(&mut self) {
        self.arrivals = Arrivals::default();
        self.latencies.reset();
    }
}

impl Arrivals {
    #[inline(always)]
    fn count_frame(&mut self, frame: &[u8]) {
        self.received += 1;
        self.bytes += frame.len() as u64;
    }
}

/// Whether the outermost transport checksum is valid. Non-IP frames, fragments and partial
/// checksums count as valid.
#[inline(always)]
fn has_valid_checksum(packet: &Packet) -> bool {
    let frame = packet.data();
    packet.offload.checksum != Checksum::Unverified
        || Layers::of(frame)
            .is_none_or(|layers| layers.fragment || checksum::verify(frame, &layers))
}

impl ReplayWindow {
    #[inline(always)]
    fn record(&mut self, sequence: u32) -> Arrival {
        let gap = sequence.wrapping_sub(self.next_sequence);
        if gap < 1 << 31 {
            self.bitmap = self.bitmap.checked_shl(gap.saturating_add(1)).unwrap_or(0) | 1;
            self.next_sequence = sequence.wrapping_add(1);
            return Arrival::InOrder;
        }
        let age = self.next_sequence.wrapping_sub(sequence).wrapping_sub(1);
        let bit = 1_u64.checked_shl(age).unwrap_or(0);
        // A frame older than the window cannot be distinguished from a duplicate.
        if bit == 0 || self.bitmap & bit != 0 {
            return Arrival::Duplicate;
        }
        self.bitmap |= bit;
        Arrival::Late
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sequence_numbers_are_classified_as_in_order_late_or_duplicate() {
        use Arrival::{Duplicate, InOrder, Late};
        let mut window = ReplayWindow::default();
        let arrivals =
            [0, 1, 4, 3, 3, 4, 2, 70, 6, 7, 7, 1].map(|sequence| window.record(sequence));
        let expected = [
            InOrder, InOrder, InOrder, Late, Duplicate, Duplicate, Late, InOrder, Duplicate, Late,
            Duplicate, Duplicate,
        ];
        assert_eq!(arrivals, expected);
        let mut wrapping_flow = ReplayWindow { next_sequence: u32::MAX, bitmap: 0 };
        let arrivals = [u32::MAX, 0, u32::MAX].map(|sequence| wrapping_flow.record(sequence));
        assert_eq!(arrivals, [InOrder, InOrder, Duplicate]);
    }

    proptest! {
        #[test]
        fn each_sequence_number_is_counted_once(sequences in proptest::collection::vec(0u32..60, 0..257)) {
            let mut window = ReplayWindow::default();
            let accepted_count = sequences.iter().filter(|sequence| window.record(**sequence) != Arrival::Duplicate).count();
            let distinct_numbers: std::collections::HashSet<_> = sequences.iter().collect();
            prop_assert_eq!(accepted_count, distinct_numbers.len());
        }
    }
}
