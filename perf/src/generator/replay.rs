//! Replays a packet capture as the generator's source, with its original timing.

use std::io::{self, Read};
use std::ops::Range;
use std::time::Duration;

use dataplane::cpu;
use dataplane::port::pcap::{CaptureError, Reader};
use pcap_file::pcap::{PcapPacket, PcapWriter};
use thiserror::Error;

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

/// A packet capture loaded into memory, whose frames are sent with their original timing.
#[derive(Debug)]
pub struct Replay {
    bytes: Vec<u8>,
    /// Each frame's send time, in cycles after the first frame, and its range in `bytes`.
    frames: Vec<(u64, Range<usize>)>,
    next: usize,
    start: Option<Instant>,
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
            if bytes.len() + length > MAX_CAPTURE_BYTES {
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
        Ok(Self { bytes, frames, next: 0, start: None })
    }

    /// The mean frame length in bytes.
    pub fn mean_len(&self) -> f64 {
        self.bytes.len() as f64 / self.frames.len() as f64
    }

    /// The next frame, if it is due. The first call starts the replay's clock.
    #[inline(always)]
    pub(super) fn due_frame(&mut self, now: Instant) -> Option<&[u8]> {
        let start = *self.start.get_or_insert(now);
        let (due, range) = self.frames.get(self.next)?;
        if now.0 - start.0 < *due { None } else { self.bytes.get(range.clone()) }
    }

    #[inline(always)]
    pub(super) fn advance(&mut self) {
        self.next += 1;
    }

    pub(super) fn rewind(&mut self) {
        (self.next, self.start) = (0, None);
    }

    pub(super) fn is_finished(&self) -> bool {
        self.next == self.frames.len()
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
    fn empty_and_malformed_captures_are_rejected() {
        assert!(matches!(Replay::read(&*pcap_with_times(&[]), 1.0), Err(BadCapture::Empty)));
        assert!(matches!(Replay::read(&[1, 2, 3][..], 1.0), Err(BadCapture::Capture(_))));
    }
}
