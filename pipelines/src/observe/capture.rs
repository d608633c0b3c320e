//! Packet capture: a worker copies frames into bounded rings, which the control plane drains.
//!
//! | shared state | writer | reader |
//! |---|---|---|
//! | records, and the bytes of their frames | the worker | control |
//! | records that were missed, by port | the worker | control |
//!
//! A frame's bytes are pushed before its record and popped after it, so a reader that sees the
//! record finds the bytes. Frames that do not fit are counted and skipped; the worker never waits.

use std::sync::Arc;

use dataplane::counters::Counter;
use dataplane::drops::Reason;
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::offload::Offload;
use dataplane::pipeline::Verdict;
use dataplane::time::Nanos;
use rtrb::{Consumer, Producer, RingBuffer};

use crate::observe::filter::Filter;

/// The event that a capture record describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The frame was received.
    Received,
    /// The frame was received, and the pipeline dropped it.
    Dropped(Reason),
    /// The frame, or a copy or segment of it, was dropped on egress. It also has a `Received`
    /// record.
    Lost(Reason),
    /// The frame was transmitted.
    Sent,
}

/// The metadata of a captured frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record {
    /// The time of the frame's batch.
    pub at: Nanos,
    /// The ingress or egress port.
    pub port: PortId,
    /// What happened to the frame.
    pub event: Event,
    /// The frame's pending offloads.
    pub offload: Offload,
    /// The frame's length in bytes; for a GSO packet, the whole length.
    pub len: u32,
    /// The number of bytes captured.
    pub captured: u32,
}

/// Which frames are captured, and how many bytes of each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaptureSpec {
    /// The ingress or egress port; `None` for any.
    pub port: Option<PortId>,
    /// The filter that frames must also match.
    pub filter: Filter,
    /// The maximum number of bytes per frame.
    pub snaplen: usize,
}

/// One worker's writing end of a capture.
#[derive(Debug)]
pub struct Recorder {
    spec: CaptureSpec,
    records: Producer<Record>,
    bytes: Producer<u8>,
    missed_by_port: Arc<[Counter]>,
    /// The record of the frame being processed, until its verdict is known. Its bytes are already
    /// in the ring, since the pipeline may modify them.
    current: Option<Record>,
    /// Whether the frame was just decrypted, and will enter the pipeline again.
    is_decrypted: bool,
}

/// The reading end of a [`Recorder`].
#[derive(Debug)]
pub struct Recording {
    records: Consumer<Record>,
    bytes: Consumer<u8>,
    missed_by_port: Arc<[Counter]>,
}

/// The ring has one record per this many bytes, which is about the size of a small frame.
const BYTES_PER_RECORD: usize = 128;
/// The number of possible port IDs. Each gets a counter, since ports may be added during a capture.
const PORT_COUNT: usize = 1 << 16;

impl CaptureSpec {
    /// Creates a recorder and its reading end. The rings hold `bytes` bytes of frames, and a record
    /// for every 128 of them.
    pub fn recorder(self, bytes: usize) -> (Recorder, Recording) {
        let records = ring(bytes / BYTES_PER_RECORD, BLANK_RECORD);
        let bytes = ring(bytes, 0);
        let missed_by_port: Arc<[Counter]> = (0..PORT_COUNT).map(|_| Counter::default()).collect();
        let recording = Recording {
            records: records.1,
            bytes: bytes.1,
            missed_by_port: Arc::clone(&missed_by_port),
        };
        let records = records.0;
        let bytes = bytes.0;
        let current = None;
        (
            Recorder { spec: self, records, bytes, missed_by_port, current, is_decrypted: false },
            recording,
        )
    }
}

impl Recorder {
    pub(crate) const fn spec(&self) -> &CaptureSpec {
        &self.spec
    }

    /// Records a packet as it enters the pipeline.
    pub fn enter(&mut self, packet: &Packet, at: Nanos) {
        // Do not capture the decrypted VXLAN packet, which never appeared on the wire in this form.
        if !std::mem::take(&mut self.is_decrypted) {
            self.current = self.copy(packet, packet.in_port, Event::Received, at);
        }
    }

    /// Notes that the packet was decrypted. The capture shows the ESP packet, and then the inner
    /// frame.
    pub fn opened(&mut self) {
        self.is_decrypted = true;
    }

    /// Completes the record of a tunnel's outer packet, and starts that of the inner frame.
    pub fn unwrapped(&mut self, packet: &Packet, at: Nanos) {
        if let Some(outer) = self.current.take() {
            self.push(outer);
        }
        self.enter(packet, at);
    }

    /// Completes the current record with the pipeline's verdict.
    pub fn decided(&mut self, verdict: Verdict) {
        if let Some(mut record) = self.current.take() {
            if let Verdict::Drop(reason) = verdict {
                record.event = Event::Dropped(reason);
            }
            self.push(record);
        }
    }

    /// Records a transmitted packet, copy or segment.
    pub fn sent(&mut self, port: PortId, packet: &Packet, at: Nanos) {
        if let Some(record) = self.copy(packet, port, Event::Sent, at) {
            self.push(record);
        }
    }

    /// Records a packet, copy or segment that is dropped on egress.
    pub fn lost(&mut self, reason: Reason, packet: &Packet, at: Nanos) {
        if let Some(record) = self.copy(packet, packet.in_port, Event::Lost(reason), at) {
            self.push(record);
        }
    }

    /// Copies a frame's bytes, if it matches and both rings have room.
    fn copy(&mut self, packet: &Packet, port: PortId, event: Event, at: Nanos) -> Option<Record> {
        let CaptureSpec { port: selected_port, filter, snaplen } = &self.spec;
        if selected_port.is_some_and(|selected_port| selected_port != port)
            || !filter.matches(packet, packet.in_port)
        {
            return None;
        }
        let captured_len = packet.len().min(*snaplen);
        if self.records.is_full()
            || self.bytes.push_entire_slice(&packet.data()[..captured_len]).is_err()
        {
            self.missed_by_port[port.index()].add(1);
            return None;
        }
        let saturate_u32 = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
        let len = saturate_u32(packet.len());
        let captured = saturate_u32(captured_len);
        Some(Record { at, port, event, offload: packet.offload, len, captured })
    }

    /// Appends a record. This cannot fail, because free space was checked when the frame's bytes
    /// were copied.
    fn push(&mut self, record: Record) {
        let result = self.records.push(record);
        debug_assert!(result.is_ok(), "bytes without a record");
    }
}

impl Recording {
    /// The time of the next record, if there is one.
    pub fn next_at(&self) -> Option<Nanos> {
        self.records.peek().ok().map(|record| record.at)
    }

    /// Takes the next record, and replaces the contents of `frame` with its bytes.
    pub fn take(&mut self, frame: &mut Vec<u8>) -> Option<Record> {
        let record = self.records.pop().ok()?;
        frame.clear();
        if let Ok(chunk) = self.bytes.read_chunk(usize::try_from(record.captured).ok()?) {
            let (first, second) = chunk.as_slices();
            frame.extend_from_slice(first);
            frame.extend_from_slice(second);
            chunk.commit_all();
        }
        Some(record)
    }

    /// The number of a port's frames that were missed because the rings were full.
    pub fn missed(&self, port: PortId) -> u64 {
        self.missed_by_port[port.index()].read()
    }
}

/// Creates a ring and touches all its pages, so that the worker takes no page faults.
fn ring<T: Copy>(capacity: usize, blank: T) -> (Producer<T>, Consumer<T>) {
    let capacity = capacity.max(1);
    let (mut producer, mut consumer) = RingBuffer::new(capacity);
    let result = producer.push_entire_slice(&vec![blank; capacity]);
    debug_assert!(result.is_ok(), "it was empty");
    if let Ok(chunk) = consumer.read_chunk(capacity) {
        chunk.commit_all();
    }
    (producer, consumer)
}

const BLANK_RECORD: Record = Record {
    at: Nanos(0),
    port: PortId(0),
    event: Event::Received,
    offload: Offload::PLAIN,
    len: 0,
    captured: 0,
};

#[cfg(all(test, not(loom)))]
mod tests {
    use dataplane::ids::SegmentId;
    use dataplane::memory::{Arena, Geometry, Pool};
    use dataplane::pipeline::Egress;

    use super::*;
    use crate::drops;

    const CAPTURE_ALL: CaptureSpec = CaptureSpec { port: None, filter: Filter::ANY, snaplen: 257 };
    const EGRESS: Egress = Egress { port: PortId(2), segment: SegmentId(1) };

    fn pool() -> Pool {
        Arena::create(Geometry { owners: 1, small: 8, runs: 1 }).unwrap().remove(0)
    }

    /// Takes the time, port, event, length and bytes of every record.
    fn drain(recording: &mut Recording) -> Vec<(u64, u16, Event, u32, Vec<u8>)> {
        let mut frame = Vec::new();
        let mut next_record = || {
            let record = recording.take(&mut frame)?;
            assert_eq!(record.captured as usize, frame.len());
            Some((record.at.0, record.port.0, record.event, record.len, frame.clone()))
        };
        std::iter::from_fn(&mut next_record).collect()
    }

    #[test]
    fn capture_keeps_the_bytes_from_before_the_pipeline_changed_them() {
        let mut pool = pool();
        let (mut recorder, mut recording) = CAPTURE_ALL.recorder(4096);
        let mut packet = Packet::holding(&mut pool, PortId(1), &[7; 67]).unwrap();
        recorder.enter(&packet, Nanos(5));
        assert_eq!(recording.next_at(), None, "the record waits for the verdict");
        packet.data_mut().fill(9);
        recorder.decided(Verdict::Forward(EGRESS));
        recorder.sent(EGRESS.port, &packet, Nanos(5));
        recorder.enter(&packet, Nanos(6));
        recorder.decided(Verdict::Drop(drops::SPOOFED_IP));
        recorder.lost(drops::TOO_BIG, &packet, Nanos(7));
        // A second verdict without a new packet must add no record.
        recorder.decided(Verdict::Forward(EGRESS));
        assert_eq!(recording.next_at(), Some(Nanos(5)));
        let expected = [
            (5, 1, Event::Received, 67, vec![7; 67]),
            (5, 2, Event::Sent, 67, vec![9; 67]),
            (6, 1, Event::Dropped(drops::SPOOFED_IP), 67, vec![9; 67]),
            (7, 1, Event::Lost(drops::TOO_BIG), 67, vec![9; 67]),
        ];
        assert_eq!(drain(&mut recording), expected);
        pool.give(packet.into_frame());
    }

    #[test]
    fn only_the_selected_port_is_captured_up_to_the_snaplen() {
        let mut pool = pool();
        let spec = CaptureSpec { port: Some(PortId(2)), snaplen: 14, ..CAPTURE_ALL };
        let (mut recorder, mut recording) = spec.recorder(4096);
        let packet = Packet::holding(&mut pool, PortId(1), &[7; 67]).unwrap();
        recorder.enter(&packet, Nanos(5));
        recorder.decided(Verdict::Drop(drops::SPOOFED_IP));
        recorder.sent(PortId(3), &packet, Nanos(5));
        recorder.sent(EGRESS.port, &packet, Nanos(5));
        assert_eq!(drain(&mut recording), [(5, 2, Event::Sent, 67, vec![7; 14])]);
        assert_eq!(recording.missed(PortId(1)), 0, "unselected frames are not counted as missed");
        pool.give(packet.into_frame());
    }

    #[test]
    fn frames_that_do_not_fit_the_capture_buffer_are_counted_as_missed() {
        let mut pool = pool();
        // Room for 4 records, and for 7 frames of 67 bytes.
        let (mut recorder, mut recording) = CAPTURE_ALL.recorder(4 * BYTES_PER_RECORD);
        let small = Packet::holding(&mut pool, PortId(1), &[7; 67]).unwrap();
        let large = Packet::holding(&mut pool, PortId(1), &[8; 257]).unwrap();
        // Enough rounds that frames wrap around the end of the ring.
        for round in 0..67 {
            for _ in 0..5 {
                recorder.enter(&small, Nanos(round));
                recorder.decided(Verdict::Forward(EGRESS));
            }
            let frame = (round, 1, Event::Received, 67, vec![7; 67]);
            assert_eq!(drain(&mut recording), vec![frame; 4], "bound by the number");
            for _ in 0..3 {
                recorder.sent(EGRESS.port, &large, Nanos(round));
            }
            let frame = (round, 2, Event::Sent, 257, vec![8; 257]);
            assert_eq!(drain(&mut recording), [frame], "bound by the bytes");
        }
        assert_eq!((recording.missed(PortId(1)), recording.missed(PortId(2))), (67, 2 * 67));
        pool.give(small.into_frame());
        pool.give(large.into_frame());
    }
}
