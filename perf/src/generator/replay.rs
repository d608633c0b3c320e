//! Replays a packet capture as the generator's source.

use std::io::{self, Read};
use std::ops::Range;
use std::time::Duration;

use dataplane::cpu;
use dataplane::ids::MacAddr;
use dataplane::port::pcap::{CaptureError, Reader};
use dataplane::wire::ethernet;
use pcap_file::pcap::{PcapPacket, PcapWriter};
use thiserror::Error;
use zerocopy::FromBytes;

use super::fingerprint::Fingerprints;
use super::pace::MIN_FRAME_LEN;
use super::stamp::Instant;
#[doc(hidden)]
pub use crate::released::generator::replay::*;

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
    #[error("frame {number} has {length} bytes: the maximum is 65,535")]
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
}

impl Replay {
    /// Loads a whole capture. A `speed` of 2 halves the time between frames.
    pub fn read(source: impl Read, speed: f64) -> Result<Self, BadCapture> {
        let mut reader = Reader::new(source)?;
        let cycles_per_ns = cpu::tsc_frequency() as f64 / 1e9 / speed;
        let (mut bytes, mut frames, mut first_time) = (Vec::new(), Vec::new(), None);
        while let Some(record) = reader.record()? {
            let length = record.bytes.len();
            if length > usize::from(u16::MAX) {
                return Err(BadCapture::Frame { number: frames.len() + 1, length });
            }
            // Empty records are charged too, so that their number is bounded.
            if bytes.len().max(frames.len() * ethernet::HEADER_LEN) + length > MAX_CAPTURE_BYTES {
                return Err(BadCapture::TooLarge);
            }
            // A frame with an earlier timestamp than its predecessor is due at once.
            let offset_ns = record.time.0.saturating_sub(*first_time.get_or_insert(record.time.0));
            let due_cycles = super::pace::truncate(offset_ns as f64 * cycles_per_ns);
            let start = bytes.len();
            bytes.extend_from_slice(&record.bytes);
            frames.push((due_cycles, start..bytes.len()));
        }
        if frames.is_empty() {
            return Err(BadCapture::Empty);
        }
        // The mean gap between two frames separates the loops.
        let duration = frames.iter().map(|(due, _)| *due).max().unwrap_or(0);
        let period = duration.saturating_add(duration / (frames.len() as u64 - 1).max(1));
        Ok(Self { bytes, frames, loops: 1, next: (0, 0), start: None, period })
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
        self.bytes.len() as f64 / self.frames.len() as f64
    }

    /// The mean length in bytes on an Ethernet link, which pads short frames. The FCS is excluded.
    pub fn mean_padded_len(&self) -> f64 {
        let total: usize = self.frames().map(|frame| frame.len().max(MIN_FRAME_LEN)).sum();
        total as f64 / self.frames.len() as f64
    }

    pub(super) fn fingerprints(&self) -> Fingerprints {
        Fingerprints::of(self.frames())
    }

    /// Whether any frame is addressed to `mac`.
    pub(super) fn has_destination(&self, mac: MacAddr) -> bool {
        self.frames().any(|frame| frame.starts_with(&mac.0))
    }

    /// The next frame, whatever its time.
    #[inline(always)]
    pub(super) fn frame(&self) -> Option<&[u8]> {
        let range = self.frames[self.next.0].1.clone();
        (!self.is_finished()).then(|| &self.bytes[range])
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
    }

    pub(super) fn rewind(&mut self) {
        (self.next, self.start) = ((0, 0), None);
    }

    pub(super) fn is_finished(&self) -> bool {
        self.next.1 >= self.loops
    }

    fn frames(&self) -> impl Iterator<Item = &[u8]> {
        self.frames.iter().map(|(_, range)| &self.bytes[range.clone()])
    }
}

pub(crate) fn encode_pcap(
    frames: impl Iterator<Item = (Duration, impl AsRef<[u8]>)>,
) -> io::Result<Vec<u8>> {
    let mut writer = PcapWriter::new(Vec::new()).map_err(io::Error::other)?;
    for (time, frame) in frames {
        let length = u32::try_from(frame.as_ref().len()).map_err(io::Error::other)?;
        let record = PcapPacket::new(time, length, frame.as_ref());
        writer.write_packet(&record).map_err(io::Error::other)?;
    }
    Ok(writer.into_writer())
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
    fn empty_and_malformed_captures_are_rejected() {
        assert!(matches!(Replay::read(&*pcap_with_times(&[]), 1.0), Err(BadCapture::Empty)));
        assert!(matches!(Replay::read(&[1, 2, 3][..], 1.0), Err(BadCapture::Capture(_))));
    }
}
