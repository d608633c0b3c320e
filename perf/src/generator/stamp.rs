//! The 18-byte trailer of a generated frame: run, flow, sequence number and send time.
//!
//! It is at the end so that adding, removing or rewriting headers does not move it. It exactly
//! fills the payload of a minimum-size UDP/IPv4 Ethernet frame, so no frame is padded.

use dataplane::cpu;
use dataplane::wire::checksum::Sum;
use zerocopy::network_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Bytes of a stamp.
pub const STAMP_LEN: usize = size_of::<Stamp>();

/// The end of a generated frame, in network byte order.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Stamp {
    /// The run that the frame belongs to: others on the same wire are not ours.
    pub run: U16,
    /// Makes the one's-complement sum of the payload right (RFC 1071), stamp included. So the checksum
    /// of a UDP datagram depends on its headers only.
    pub check: U16,
    /// Bytes of the payload, this stamp included.
    pub payload: U16,
    /// The flow, counted from zero.
    pub flow: U32,
    /// Its place in its flow, counted from zero.
    pub sequence: U32,
    /// When it was to be sent, as [`Instant::to_stamp`] says it.
    pub time: U32,
}

/// A moment of the time-stamp counter, which all cores share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Instant(pub u64);

/// Clocks of a unit of [`Stamp::time`], as a power of two: some 12 ns, so that it wraps after a minute.
const TIME_SHIFT: u32 = 5;

impl Instant {
    /// Now.
    #[inline(always)]
    pub fn now() -> Self {
        Self(cpu::tsc())
    }

    /// Its lower bits, for a stamp.
    #[inline(always)]
    pub fn to_stamp(self) -> U32 {
        U32::new(self.in_units())
    }

    /// Clocks that have passed since the time of a stamp, to within 32: right for latencies below 50
    /// seconds. Zero for what is a moment ahead, which two clocks may seem to be.
    #[inline(always)]
    pub fn since(self, stamp: U32) -> u64 {
        let units = self.in_units().wrapping_sub(stamp.get());
        if units > u32::MAX / 8 * 7 { 0 } else { u64::from(units) << TIME_SHIFT }
    }

    #[expect(clippy::cast_possible_truncation, reason = "the lower bits are what is wanted")]
    #[inline(always)]
    fn in_units(self) -> u32 {
        (self.0 >> TIME_SHIFT) as u32
    }
}

impl Stamp {
    /// Writes a stamp to the end of `payload`, whose other bytes sum up to `body`.
    #[inline(always)]
    pub fn write(mut self, payload: &mut [u8], body: Sum) {
        let offset = payload.len() - STAMP_LEN;
        self.check = U16::ZERO;
        let sum = body.combine(Sum::of(self.as_bytes()).at(offset));
        self.check = sum.at(offset).checksum();
        payload[offset..].copy_from_slice(self.as_bytes());
    }

    /// The stamp of a frame, if it has room for one.
    #[inline(always)]
    pub fn read(frame: &[u8]) -> Option<Self> {
        Self::read_from_suffix(frame).ok().map(|(_, stamp)| stamp)
    }

    /// Whether no byte of the payload was changed that sums can tell.
    #[inline(always)]
    pub fn is_intact(&self, frame: &[u8]) -> bool {
        let start = frame.len().checked_sub(self.payload.get().into());
        start
            .and_then(|start| frame.get(start..))
            .is_some_and(|payload| Sum::of(payload).is_right())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn stamp(payload: usize) -> Stamp {
        Stamp {
            run: 67.into(),
            check: U16::ZERO,
            payload: U16::new(payload.try_into().unwrap()),
            flow: 257.into(),
            sequence: 3.into(),
            time: 0.into(),
        }
    }

    proptest! {
        #[test]
        fn every_payload_sums_up_and_no_changed_one(
            body in proptest::collection::vec(any::<u8>(), 0..1500),
            at in any::<proptest::sample::Index>(),
            bits in 1..=255u8,
        ) {
            let length = body.len() + STAMP_LEN;
            let mut frame = [&[1, 2, 3][..], &body, &[0; STAMP_LEN]].concat();
            stamp(length).write(&mut frame[3..], Sum::of(&body));
            let read = Stamp::read(&frame).unwrap();
            prop_assert_eq!((read.flow.get(), read.sequence.get()), (257, 3));
            prop_assert!(read.is_intact(&frame));
            frame[3 + at.index(length)] ^= bits;
            prop_assert!(!Stamp::read(&frame).unwrap().is_intact(&frame));
        }
    }

    #[test]
    fn times_pass_through_a_stamp() {
        let then = Instant((1 << 37) - 64);
        let later = Instant(then.0 + 6400);
        assert_eq!(later.since(then.to_stamp()), 6400);
        assert_eq!(then.since(later.to_stamp()), 0);
    }
}
