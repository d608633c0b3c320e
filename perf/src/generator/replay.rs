//! Replays a packet capture as the generator's source.

mod records;
mod sides;

use std::io::{self, Read};
use std::ops::Range;
use std::time::Duration;

use dataplane::cpu;
use dataplane::ids::MacAddr;
use dataplane::port::pcap::CaptureError;
use dataplane::wire::ethernet;
use dataplane::wire::vlan::Tag;
use foldhash::HashSet;
use pcap_file::pcap::{PcapPacket, PcapWriter};
use thiserror::Error;
use zerocopy::FromBytes;

pub use self::records::Skipped;
use self::sides::Turn;
use super::discovery::tags_of;
use super::fingerprint::Fingerprints;
use super::pace::MIN_FRAME_LEN;
use super::stamp::Instant;
use crate::headers::ethertype_and_offset;

/// Maximum total size of the frames. They are loaded into memory so that sending does no file I/O.
pub const MAX_CAPTURE_BYTES: usize = 1 << 30;

/// Why a capture can't be replayed.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum BadCapture {
    #[error(transparent)]
    Capture(#[from] CaptureError),
    #[error("the capture exceeds {} MiB: split it (`editcap -c`)", MAX_CAPTURE_BYTES >> 20)]
    TooLarge,
    #[error("frame {number} has {length} bytes, outside the range of 14 to 65,535")]
    Frame { number: usize, length: usize },
    #[error("the capture has no frames")]
    Empty,
}

/// A packet capture loaded into memory, whose frames are sent with their original timing unless
/// the plan has a rate.
#[derive(Debug)]
pub struct Replay {
    bytes: Vec<u8>,
    /// Each frame's send time, in cycles after the first frame, and its range in `bytes`.
    frames: Vec<(u64, Range<usize>)>,
    loops: u64,
    /// The index of the next frame, and the number of completed loops.
    next: (usize, u64),
    /// When the current loop started.
    start: Option<Instant>,
    /// The cycles from the start of one loop to the start of the next.
    period: u64,
    skipped: Skipped,
    /// `None` unless this is one side of a conversation.
    turn: Option<Turn>,
}

/// The two sides of a capture's conversations.
#[derive(Debug)]
pub struct Sides {
    /// The frames of the first sender, and of the hosts on its side.
    pub first: Replay,
    /// `None` if no other side sends.
    pub second: Option<Replay>,
    /// The frames between two hosts of one side, which a switch does not forward.
    pub within_side: u64,
}

impl Replay {
    /// Reads a capture without keeping its frames, to find the errors of [`Replay::read`] before
    /// they have taken memory.
    pub fn check(source: impl Read) -> Result<(), BadCapture> {
        records::read(source, drop).map(drop)
    }

    /// Loads a whole capture, except for the records that are [skipped](Replay::skipped). A `speed`
    /// of 2 halves the time between frames.
    pub fn read(source: impl Read, speed: f64) -> Result<Self, BadCapture> {
        let cycles_per_ns = cpu::tsc_frequency() as f64 / 1e9 / speed;
        let (mut bytes, mut frames, mut first_time) = (Vec::new(), Vec::new(), None);
        let skipped = records::read(source, |record| {
            // A frame with an earlier timestamp than its predecessor is due at once.
            let offset_ns = record.time.0.saturating_sub(*first_time.get_or_insert(record.time.0));
            let due_cycles = super::pace::truncate(offset_ns as f64 * cycles_per_ns);
            let start = bytes.len();
            bytes.extend_from_slice(&record.bytes);
            frames.push((due_cycles, start..bytes.len()));
        })?;
        // The mean gap between two frames separates the loops.
        let duration = frames.iter().map(|(due, _)| *due).max().unwrap_or(0);
        let period = duration.saturating_add(duration / (frames.len() as u64 - 1).max(1));
        Ok(Self { bytes, frames, loops: 1, next: (0, 0), start: None, period, skipped, turn: None })
    }

    /// The records that cannot be sent.
    pub fn skipped(&self) -> &Skipped {
        &self.skipped
    }

    /// The number of frames whose destination MAC address is also a source. A switch learns such an
    /// address on the sending port, and does not forward them.
    pub fn frames_to_sources(&self) -> usize {
        let sources = HashSet::from_iter(self.frames().map(|frame| &frame[6..12]));
        self.frames().filter(|frame| sources.contains(&frame[..6])).count()
    }

    /// Divides the frames by their senders. Both parts must be sent in one trial.
    pub fn split(mut self) -> Sides {
        let (is_second, within_side) = sides::assign(self.frames());
        if !is_second.contains(&true) {
            return Sides { first: self, second: None, within_side };
        }
        let [first_turn, second_turn] = Turn::pair(&is_second);
        let (bytes, frames, skipped) = (Vec::new(), Vec::new(), Skipped::default());
        let mut second = Self { bytes, frames, skipped, turn: Some(second_turn), ..self };
        let mut is_second = is_second.into_iter();
        for (due, range) in self.frames.extract_if(.., |_| is_second.next() == Some(true)) {
            let start = second.bytes.len();
            second.bytes.extend_from_slice(&self.bytes[range]);
            second.frames.push((due, start..second.bytes.len()));
        }
        Sides { first: Self { turn: Some(first_turn), ..self }, second: Some(second), within_side }
    }

    /// Sets how often the capture is sent. The default is once.
    pub fn set_loops(&mut self, loops: u64) {
        self.loops = loops;
    }

    /// Lets `rewrite` change the source and the destination MAC address of each frame. A capture
    /// without Ethernet headers has zero in place of the addresses that it lacks.
    pub fn rewrite_macs(&mut self, mut rewrite: impl FnMut([MacAddr; 2]) -> [MacAddr; 2]) {
        for (_, range) in &self.frames {
            if let Ok((header, _)) =
                ethernet::Header::mut_from_prefix(&mut self.bytes[range.clone()])
            {
                [header.source, header.destination] = rewrite([header.source, header.destination]);
            }
        }
    }

    /// The number of frames in all loops. It saturates.
    pub fn frame_count(&self) -> u64 {
        self.loops.saturating_mul(self.frames.len() as u64)
    }

    /// The mean frame length in bytes.
    pub fn mean_len(&self) -> f64 {
        self.frames().map(<[u8]>::len).sum::<usize>() as f64 / self.frames.len() as f64
    }

    /// The mean length in bytes on an Ethernet link, which pads short frames. The FCS is excluded.
    pub fn mean_padded_len(&self) -> f64 {
        let total: usize = self.frames().map(|frame| frame.len().max(MIN_FRAME_LEN)).sum();
        total as f64 / self.frames.len() as f64
    }

    /// How many of the capture's first `count` frames this replay sends.
    pub(super) fn frames_among(&self, count: u64) -> u64 {
        self.turn.as_ref().map_or(count, |turn| turn.frames_among(count)).min(self.frame_count())
    }

    /// The next frame's position among those of both sides; `None` unless this is one side.
    #[inline]
    pub(super) fn position(&self) -> Option<u64> {
        self.turn.as_ref().map(Turn::position)
    }

    pub(super) fn fingerprints(&self) -> Fingerprints {
        Fingerprints::of(self.frames())
    }

    /// The VLAN tags of the first frame.
    pub fn first_tags(&self) -> Vec<Tag> {
        self.frames().next().map(tags_of).unwrap_or_default()
    }

    /// Each unicast source address, once for each of its VLANs.
    pub(super) fn sources(&self) -> impl Iterator<Item = (MacAddr, Vec<Tag>)> {
        let mut seen = HashSet::default();
        self.frames().filter_map(move |frame| {
            let source = MacAddr(*frame[6..].first_chunk()?);
            let is_new = seen.insert(frame.get(6..ethertype_and_offset(frame).1 - 2)?);
            (is_new && !source.is_group() && !source.is_zero()).then(|| (source, tags_of(frame)))
        })
    }

    /// Whether any frame is addressed to `mac`.
    pub(super) fn has_destination(&self, mac: MacAddr) -> bool {
        self.frames().any(|frame| frame.starts_with(&mac.0))
    }

    /// The next frame, whatever its time.
    #[inline(always)]
    pub(super) fn frame(&self) -> Option<&[u8]> {
        let range = self.frames[self.next.0].1.clone();
        let has_turn = self.turn.as_ref().is_none_or(Turn::is_due);
        (has_turn && !self.is_finished()).then(|| &self.bytes[range])
    }

    /// The next frame, if it is due. The first call starts the replay's clock.
    #[inline(always)]
    pub(super) fn due_frame(&mut self, now: Instant) -> Option<&[u8]> {
        let start = *self.start.get_or_insert(now);
        let due = start.0.saturating_add(self.frames[self.next.0].0);
        self.frame().filter(|_| due <= now.0)
    }

    #[inline(always)]
    pub(super) fn advance(&mut self) {
        self.next.0 += 1;
        if self.next.0 == self.frames.len() {
            self.next = (0, self.next.1 + 1);
            self.start = self.start.map(|start| Instant(start.0.saturating_add(self.period)));
        }
        self.turn.iter().for_each(|turn| turn.set_next(self.next));
    }

    /// Lets the other side of a conversation continue without this one.
    pub(super) fn yield_turn(&self) {
        self.turn.iter().for_each(Turn::end);
    }

    pub(super) fn rewind(&mut self) {
        (self.next, self.start) = ((0, 0), None);
        self.turn.iter().for_each(|turn| turn.set_next(self.next));
    }

    pub(super) fn is_finished(&self) -> bool {
        self.next.1 >= self.loops
    }

    fn frames(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.frames.iter().map(|(_, range)| &self.bytes[range.clone()])
    }
}

pub(crate) fn encode_pcap(
    frames: impl Iterator<Item = (Duration, impl AsRef<[u8]>)>,
) -> io::Result<Vec<u8>> {
    let mut writer = PcapWriter::new(Vec::new()).map_err(io::Error::other)?;
    for (time, frame) in frames {
        let length = u32::try_from(frame.as_ref().len()).map_err(io::Error::other)?;
        let record = PcapPacket::new(time, length, frame.as_ref()).map_err(io::Error::other)?;
        writer.write_packet(&record).map_err(io::Error::other)?;
    }
    Ok(writer.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A capture of 67-byte frames with these timestamps, in microseconds.
    fn pcap_with_times(times: &[u64]) -> Vec<u8> {
        let record_at = |(mark, &time)| (Duration::from_micros(time), [mark; 67]);
        encode_pcap((0..).zip(times).map(record_at)).unwrap()
    }

    #[test]
    fn frames_are_replayed_at_their_timestamps_scaled_by_speed() {
        let to_cycles = |us: u64| us * cpu::tsc_frequency() / 1_000_000;
        for (speed, due_us) in [(1.0, 40), (4.0, 10)] {
            let mut replay = Replay::read(&*pcap_with_times(&[7, 7, 47]), speed).unwrap();
            let start = Instant(1 << 40);
            let mut due = |us| {
                let now = Instant(start.0 + to_cycles(us));
                let next_frame = || {
                    let first_byte = replay.due_frame(now)?[0];
                    replay.advance();
                    Some(first_byte)
                };
                std::iter::from_fn(next_frame).collect::<Vec<_>>()
            };
            assert_eq!([due(0), due(due_us - 1), due(due_us + 1)], [vec![0, 1], vec![], vec![2]]);
            assert!(replay.is_finished());
            replay.rewind();
            assert!(!replay.is_finished() && replay.due_frame(start).is_some());
        }
    }

    #[test]
    fn loops_are_one_mean_gap_apart() {
        let mut replay = Replay::read(&*pcap_with_times(&[0, 100]), 1.0).unwrap();
        replay.set_loops(2);
        let mut is_sent_at = |us: u64| {
            let is_due = replay.due_frame(Instant(us * cpu::tsc_frequency() / 1_000_000)).is_some();
            is_due.then(|| replay.advance()).is_some()
        };
        let sent = [0, 101, 199, 201, 299, 301, 999].map(&mut is_sent_at);
        assert_eq!(sent, [true, true, false, true, false, true, false]);
    }

    #[test]
    fn records_that_cannot_be_sent_are_skipped_and_counted() {
        let mut file =
            encode_pcap([67, 5, 67, 67].map(|len| (Duration::ZERO, vec![2; len])).into_iter())
                .unwrap();
        file.truncate(file.len() - 30);
        let replay = Replay::read(&*file, 1.0).unwrap();
        assert_eq!((replay.frame_count(), replay.skipped().count), (2, 2));
        assert!(replay.skipped().first.as_ref().unwrap().starts_with("frame 2 has 5 bytes"));
    }

    #[test]
    fn the_sides_of_a_conversation_send_in_the_order_of_the_capture() {
        // The first frame is a broadcast of a host that is later opposite the first sender.
        let pairs = [(4, 255), (2, 4), (2, 4), (4, 2), (6, 2), (4, 6)];
        let frame =
            |(number, (from, to))| (Duration::ZERO, [[to; 6], [from; 6], [number; 6]].concat());
        let file = encode_pcap((0..).zip(pairs).map(frame)).unwrap();
        let replay = Replay::read(&*file, 1.0).unwrap();
        assert_eq!(replay.frames_to_sources(), 5);
        let Sides { first, second, within_side } = replay.split();
        let mut sides = [first, second.unwrap()];
        sides.iter_mut().for_each(Replay::rewind);
        assert_eq!(sides.each_ref().map(|side| side.frames_among(2)), [1, 1]);
        let mut sent = Vec::new();
        for side in (0..2).cycle().take(20) {
            if let Some(frame) = sides[side].frame() {
                sent.push((frame[12], side));
                sides[side].advance();
            }
        }
        assert_eq!((sent, within_side), (vec![(0, 1), (1, 0), (2, 0), (3, 1), (4, 1), (5, 1)], 1));
    }

    #[test]
    fn empty_and_malformed_captures_are_rejected() {
        std::assert_matches!(Replay::read(&*pcap_with_times(&[]), 1.0), Err(BadCapture::Empty));
        std::assert_matches!(Replay::read(&[1, 2, 3][..], 1.0), Err(BadCapture::Capture(_)));
    }
}
