//! The anti-replay window of a security association (RFC 4303, 3.4.3).
//!
//! The bitmap is a ring of blocks (RFC 6479), so the window advances by clearing blocks, never by
//! shifting bits. Only the worker that owns the association writes it; the words are atomic because
//! other threads read its progress.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::drops::Reason;

use crate::drops;

/// Packets that a window spans where nobody says otherwise.
pub const DEFAULT_SIZE: u32 = 1_024;

/// Packets that a window spans at least (RFC 4303, 3.4.3), and at most.
pub const SIZES: std::ops::RangeInclusive<u32> = 32..=65_536;

/// Bits of a block.
const BLOCK: u64 = 64;

/// The sequence numbers that have been authenticated, as far as they are told apart.
#[derive(Debug)]
pub struct Window {
    size: u64,
    /// The highest number so far, zero for none.
    top: AtomicU64,
    /// Two to some power of them, at least one more than the window fills: the first and the last
    /// of its blocks are seldom whole (RFC 6479, 2).
    blocks: Box<[AtomicU64]>,
}

impl Window {
    /// A window over so many packets, as far as [`SIZES`] lets it, none of which has come. One of size
    /// zero lets everything through: for keys that outlive the sender's count (RFC 4303, 3.4.3).
    pub fn new(size: u32) -> Self {
        let size = if size == 0 { 0 } else { size.clamp(*SIZES.start(), *SIZES.end()) };
        let blocks = (u64::from(size).div_ceil(BLOCK) + 1).next_power_of_two();
        let (size, top) = (size.into(), AtomicU64::new(0));
        Self { size, top, blocks: (0..blocks).map(|_| AtomicU64::new(0)).collect() }
    }

    /// The highest sequence number that has been authenticated, zero for none.
    #[inline(always)]
    pub fn top(&self) -> u64 {
        self.top.load(Relaxed)
    }

    /// The highest number and the blocks, for a window that [goes on](Self::take_over) with them.
    pub(super) fn words(&self) -> impl Iterator<Item = u64> {
        std::iter::once(self.top()).chain(self.blocks.iter().map(|block| block.load(Relaxed)))
    }

    /// Goes on where another window has ended. One of another size takes nothing any more that is older than
    /// what the other one has seen.
    pub(super) fn take_over(&self, words: &[u64]) {
        let Some((&top, blocks)) = words.split_first() else { return };
        self.top.store(top, Relaxed);
        if blocks.len() == self.blocks.len() {
            self.blocks.iter().zip(blocks).for_each(|(own, block)| own.store(*block, Relaxed));
        } else {
            self.blocks.iter().for_each(|own| own.store(u64::MAX, Relaxed));
            self.block(top / BLOCK).store(u64::MAX >> (BLOCK - 1 - top % BLOCK), Relaxed);
        }
    }

    /// The extended sequence number whose lower half a packet has: the one that is not older than the
    /// window (RFC 4303, A2.2). If another one was meant the ICV will not hold.
    #[inline(always)]
    pub fn extend(&self, low: u32) -> u64 {
        let bottom = self.top().saturating_sub(self.size.wrapping_sub(1));
        #[expect(clippy::cast_possible_truncation, reason = "of the lower half")]
        let ahead = low.wrapping_sub(bottom as u32);
        bottom.wrapping_add(ahead.into())
    }

    /// Whether a packet with this sequence number may still come. To be asked before its ICV is
    /// computed, which takes longer; it changes nothing.
    ///
    /// # Errors
    ///
    /// [`drops::REPLAYED`] if it has come, [`drops::TOO_OLD`] if nobody knows any more.
    #[inline(always)]
    pub fn check(&self, number: u64) -> Result<(), Reason> {
        let top = self.top();
        if number > top {
            return Ok(());
        }
        // The first packet has number one (RFC 4303, 3.3.3).
        if top - number >= self.size || number == 0 {
            return if self.size == 0 { Ok(()) } else { Err(drops::TOO_OLD) };
        }
        let (block, bit) = self.place(number);
        if block.load(Relaxed) & bit == 0 { Ok(()) } else { Err(drops::REPLAYED) }
    }

    /// Notes that the packet with this sequence number has come and is authentic. Only the owner of
    /// the association may say so.
    ///
    /// # Errors
    ///
    /// As [`check`](Self::check), which is made again: a copy may have come meanwhile.
    #[inline(always)]
    pub fn advance(&self, number: u64) -> Result<(), Reason> {
        self.check(number)?;
        let top = self.top();
        if number > top {
            self.clear(top / BLOCK, number / BLOCK);
            self.top.store(number, Relaxed);
        }
        let (block, bit) = self.place(number);
        block.store(block.load(Relaxed) | bit, Relaxed);
        Ok(())
    }

    /// Forgets what the blocks after `old` up to `new` said of numbers a ring's length before.
    #[inline(always)]
    fn clear(&self, old: u64, new: u64) {
        let blocks = (new - old).min(self.blocks.len() as u64);
        for block in new + 1 - blocks..=new {
            self.block(block).store(0, Relaxed);
        }
    }

    #[inline(always)]
    fn place(&self, number: u64) -> (&AtomicU64, u64) {
        (self.block(number / BLOCK), 1 << (number % BLOCK))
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

    /// What is sent of a number.
    fn low(number: u64) -> u32 {
        u32::try_from(number % (1 << 32)).unwrap()
    }

    /// Everything that has ever come.
    #[derive(Default)]
    struct Model(BTreeSet<u64>);

    impl Model {
        fn top(&self) -> u64 {
            self.0.last().copied().unwrap_or(0)
        }

        fn takes(&mut self, number: u64, size: u64) -> Result<(), Reason> {
            if number == 0 || number.saturating_add(size) <= self.top() {
                return Err(drops::TOO_OLD);
            }
            if self.0.insert(number) { Ok(()) } else { Err(drops::REPLAYED) }
        }
    }

    /// How far from the top the next packet is: near, at the window's edge, or far.
    fn step() -> impl Strategy<Value = i64> {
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
        fn agrees_with_a_set(
            size in prop_oneof![Just(32u32), Just(64), Just(67), Just(257), Just(1_024)],
            steps in prop::collection::vec(step(), 0..700),
        ) {
            let (window, mut model) = (Window::new(size), Model::default());
            for step in steps {
                let number = model.top().saturating_add_signed(step);
                let expected = model.takes(number, size.into());
                prop_assert_eq!(window.check(number), expected, "{} below {}", number, model.top());
                prop_assert_eq!(window.advance(number), expected);
                if expected.is_ok() {
                    prop_assert_eq!(window.check(number), Err(drops::REPLAYED));
                }
                prop_assert_eq!(window.top(), model.top());
            }
        }

        #[test]
        fn the_upper_half_is_found(
            top in prop_oneof![
                0u64..5_000,
                (1u64 << 32) - 2_000..(1 << 32) + 2_000,
                (7u64 << 32) - 2_000..(7 << 32) + 2_000,
            ],
            ahead in prop_oneof![0u64..5_000, (1u64 << 31) - 9..(1 << 31) + 9],
        ) {
            let window = Window::new(1_024);
            if top > 0 {
                window.advance(top).unwrap();
            }
            let number = top.saturating_sub(1_023) + ahead;
            prop_assert_eq!(window.extend(low(number)), number);
        }
    }

    #[test]
    fn another_window_goes_on_where_one_ends() {
        let numbers = [1, 67, 130, 133, 257];
        let old = Window::new(128);
        numbers.into_iter().for_each(|number| old.advance(number).unwrap());
        let words: Vec<u64> = old.words().collect();
        let [same, larger] = [128, 1_024].map(Window::new);
        for window in [&same, &larger] {
            window.take_over(&words);
            assert_eq!(window.top(), 257);
            assert_eq!(window.advance(133), Err(drops::REPLAYED));
            assert_eq!(window.advance(259), Ok(()));
            assert_eq!(window.advance(258), Ok(()));
            assert_eq!(window.advance(257), Err(drops::REPLAYED));
        }
        assert_eq!(same.advance(134), Ok(()), "it had not come");
        assert_eq!(larger.advance(134), Err(drops::REPLAYED), "nobody can tell");
    }

    #[test]
    fn a_number_crosses_two_to_the_32() {
        let window = Window::new(DEFAULT_SIZE);
        for number in (1u64 << 32) - 67..(1 << 32) + 67 {
            assert_eq!(window.extend(low(number)), number);
            assert_eq!(window.advance(number), Ok(()));
        }
        // Late ones of before are still told apart.
        let late = u32::MAX - 257;
        assert_eq!(window.extend(late), late.into());
        assert_eq!(window.advance(late.into()), Ok(()));
        assert_eq!(window.advance(late.into()), Err(drops::REPLAYED));
    }

    #[test]
    fn without_a_window_everything_passes() {
        let window = Window::new(0);
        for number in [1, 7, 7, 1, 1 << 31, 2, 0] {
            assert_eq!(window.check(number), Ok(()));
            assert_eq!(window.advance(number), Ok(()));
        }
        assert_eq!(window.top(), 1 << 31);
    }

    #[test]
    fn a_ring_at_its_end_does_not_overflow() {
        let window = Window::new(67);
        assert_eq!(window.advance(u64::MAX), Ok(()));
        assert_eq!(window.check(u64::MAX), Err(drops::REPLAYED));
        // Beyond the last number there is none: what seems to be one is old.
        assert_eq!(window.check(window.extend(3)), Err(drops::TOO_OLD));
    }
}
