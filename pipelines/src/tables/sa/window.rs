//! The anti-replay window of a security association (RFC 4303, 3.4.3).
//!
//! The bitmap is a ring of blocks (RFC 6479), so the window advances by clearing blocks, never by
//! shifting bits. Only the worker that owns the association writes it; the words are atomic because
//! other threads read its progress.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::drops::Reason;

use crate::drops;

/// The default window size, in packets.
pub const DEFAULT_SIZE: u32 = 1_024;

/// The valid window sizes, in packets. RFC 4303, 3.4.3 sets the minimum.
pub const SIZES: std::ops::RangeInclusive<u32> = 32..=65_536;

const BLOCK_BITS: u64 = 64;

/// A sliding window of the sequence numbers that have been authenticated.
#[derive(Debug)]
pub struct Window {
    size: u64,
    /// The highest number so far, zero for none.
    highest_seq: AtomicU64,
    /// The bitmap. The number of blocks is a power of two, and at least one more than the window
    /// needs, since the first and last blocks are usually partial (RFC 6479, 2).
    blocks: Box<[AtomicU64]>,
}

impl Window {
    /// Creates an empty window of `size` packets, clamped to [`SIZES`]. Size zero turns the replay
    /// check off, for keys that outlive the sender's counter (RFC 4303, 3.4.3).
    pub fn new(size: u32) -> Self {
        let size = if size == 0 { 0 } else { size.clamp(*SIZES.start(), *SIZES.end()) };
        let blocks = (u64::from(size).div_ceil(BLOCK_BITS) + 1).next_power_of_two();
        let size = size.into();
        let highest_seq = AtomicU64::new(0);
        Self { size, highest_seq, blocks: (0..blocks).map(|_| AtomicU64::new(0)).collect() }
    }

    /// The highest sequence number that has been authenticated, zero for none.
    #[inline(always)]
    pub fn top(&self) -> u64 {
        self.highest_seq.load(Relaxed)
    }

    /// Exports the highest number and the blocks, for [`Window::import_state`].
    pub(super) fn export_state(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.top()).chain(self.blocks.iter().map(|block| block.load(Relaxed)))
    }

    /// Imports another window's state. If the sizes differ, all numbers up to its highest count as
    /// received.
    pub(super) fn import_state(&self, words: &[u64]) {
        let Some((&top, blocks)) = words.split_first() else { return };
        self.highest_seq.store(top, Relaxed);
        if blocks.len() == self.blocks.len() {
            for (stored, block) in self.blocks.iter().zip(blocks) {
                stored.store(*block, Relaxed);
            }
        } else {
            self.blocks.iter().for_each(|stored| stored.store(u64::MAX, Relaxed));
            self.block(top / BLOCK_BITS)
                .store(u64::MAX >> (BLOCK_BITS - 1 - top % BLOCK_BITS), Relaxed);
        }
    }

    /// Infers the extended sequence number from its low 32 bits: the first match that is not older
    /// than the window (RFC 4303, A2.2). A wrong guess fails the ICV check.
    #[inline(always)]
    pub fn extend(&self, low: u32) -> u64 {
        let window_start = self.top().saturating_sub(self.size.wrapping_sub(1));
        #[expect(clippy::cast_possible_truncation, reason = "of the lower half")]
        let distance = low.wrapping_sub(window_start as u32);
        window_start.wrapping_add(distance.into())
    }

    /// Checks a sequence number without recording it. Call it before the more expensive ICV check.
    ///
    /// # Errors
    ///
    /// [`drops::REPLAYED`] for a duplicate, and [`drops::TOO_OLD`] for a number below the window.
    #[inline(always)]
    pub fn check(&self, number: u64) -> Result<(), Reason> {
        let highest = self.top();
        if number > highest {
            return Ok(());
        }
        // The first packet has number one (RFC 4303, 3.3.3).
        if highest - number >= self.size || number == 0 {
            return if self.size == 0 { Ok(()) } else { Err(drops::TOO_OLD) };
        }
        let (block, bit) = self.block_and_bit(number);
        if block.load(Relaxed) & bit == 0 { Ok(()) } else { Err(drops::REPLAYED) }
    }

    /// Records the sequence number of an authenticated packet. Only the SA's owner may call this.
    ///
    /// # Errors
    ///
    /// As [`check`](Self::check), which is repeated because a duplicate may have arrived meanwhile.
    #[inline(always)]
    pub fn advance(&self, number: u64) -> Result<(), Reason> {
        self.check(number)?;
        let highest = self.top();
        if number > highest {
            self.clear_blocks(highest / BLOCK_BITS, number / BLOCK_BITS);
            self.highest_seq.store(number, Relaxed);
        }
        let (block, bit) = self.block_and_bit(number);
        block.store(block.load(Relaxed) | bit, Relaxed);
        Ok(())
    }

    /// Clears the bitmap blocks after `old` up to `new`, which hold stale bits from before the ring
    /// wrapped around.
    #[inline(always)]
    fn clear_blocks(&self, old: u64, new: u64) {
        let blocks = (new - old).min(self.blocks.len() as u64);
        for block in new + 1 - blocks..=new {
            self.block(block).store(0, Relaxed);
        }
    }

    #[inline(always)]
    fn block_and_bit(&self, number: u64) -> (&AtomicU64, u64) {
        (self.block(number / BLOCK_BITS), 1 << (number % BLOCK_BITS))
    }

    #[inline(always)]
    fn block(&self, block: u64) -> &AtomicU64 {
        #[expect(clippy::cast_possible_truncation, reason = "all but the lowest bits are masked")]
        let index = block as usize & (self.blocks.len() - 1);
        &self.blocks[index]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// The low 32 bits, which are transmitted.
    fn low_bits(number: u64) -> u32 {
        u32::try_from(number % (1 << 32)).unwrap()
    }

    /// The reference model: every number ever accepted.
    #[derive(Default)]
    struct Model(BTreeSet<u64>);

    impl Model {
        fn highest_seq(&self) -> u64 {
            self.0.last().copied().unwrap_or(0)
        }

        fn accept(&mut self, number: u64, size: u64) -> Result<(), Reason> {
            if number == 0 || number.saturating_add(size) <= self.highest_seq() {
                return Err(drops::TOO_OLD);
            }
            if self.0.insert(number) { Ok(()) } else { Err(drops::REPLAYED) }
        }
    }

    /// Generates offsets from the highest sequence number: small ones, ones at the window's edge,
    /// and large ones.
    fn sequence_delta() -> impl Strategy<Value = i64> {
        prop_oneof![
            20 => -70i64..70,
            4 => -1_100i64..1_100,
            1 => (-70i64..70).prop_map(|near| near + (1 << 31)),
            1 => (-70i64..70).prop_map(|near| near + (1 << 32)),
            1 => (-70i64..70).prop_map(|near| near - (1 << 31)),
        ]
    }

    proptest! {
        #[test]
        fn replay_window_agrees_with_a_reference_model(
            size in prop_oneof![Just(32u32), Just(64), Just(67), Just(257), Just(1_024)],
            steps in prop::collection::vec(sequence_delta(), 0..700),
        ) {
            let (window, mut model) = (Window::new(size), Model::default());
            for step in steps {
                let number = model.highest_seq().saturating_add_signed(step);
                let expected = model.accept(number, size.into());
                prop_assert_eq!(window.check(number), expected, "{} below {}", number, model.highest_seq());
                prop_assert_eq!(window.advance(number), expected);
                if expected.is_ok() {
                    prop_assert_eq!(window.check(number), Err(drops::REPLAYED));
                }
                prop_assert_eq!(window.top(), model.highest_seq());
            }
        }

        #[test]
        fn esn_high_bits_are_inferred(
            top in prop_oneof![
                0u64..5_000,
                (1u64 << 32) - 2_000..(1 << 32) + 2_000,
                (7u64 << 32) - 2_000..(7 << 32) + 2_000,
            ],
            distance in prop_oneof![0u64..5_000, (1u64 << 31) - 9..(1 << 31) + 9],
        ) {
            let window = Window::new(1_024);
            if top > 0 {
                window.advance(top).unwrap();
            }
            let number = top.saturating_sub(1_023) + distance;
            prop_assert_eq!(window.extend(low_bits(number)), number);
        }
    }

    #[test]
    fn imported_window_rejects_replays_of_earlier_packets() {
        let numbers = [1, 67, 130, 133, 257];
        let old = Window::new(128);
        numbers.into_iter().for_each(|number| old.advance(number).unwrap());
        let words: Vec<u64> = old.export_state().collect();
        let [same, larger] = [128, 1_024].map(Window::new);
        for window in [&same, &larger] {
            window.import_state(&words);
            assert_eq!(window.top(), 257);
            assert_eq!(window.advance(133), Err(drops::REPLAYED));
            assert_eq!(window.advance(259), Ok(()));
            assert_eq!(window.advance(258), Ok(()));
            assert_eq!(window.advance(257), Err(drops::REPLAYED));
        }
        assert_eq!(same.advance(134), Ok(()), "it was never received");
        // A resized window treats older numbers as received.
        assert_eq!(larger.advance(134), Err(drops::REPLAYED));
    }

    #[test]
    fn zero_size_disables_the_replay_check() {
        let window = Window::new(0);
        for number in [1, 7, 7, 1, 1 << 31, 2, 0] {
            assert_eq!(window.check(number), Ok(()));
            assert_eq!(window.advance(number), Ok(()));
        }
        assert_eq!(window.top(), 1 << 31);
    }

    #[test]
    fn maximum_sequence_number_does_not_overflow() {
        let window = Window::new(67);
        assert_eq!(window.advance(u64::MAX), Ok(()));
        assert_eq!(window.check(u64::MAX), Err(drops::REPLAYED));
        // Numbers beyond the maximum wrap around and count as too old.
        assert_eq!(window.check(window.extend(3)), Err(drops::TOO_OLD));
    }
}
