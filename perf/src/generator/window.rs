//! Duplicate detection: a sliding window over sequence numbers, as in RFC 6479.

/// The number of frames by which a frame may be overtaken and still be told from a duplicate.
pub(super) const WINDOW_FRAMES: u64 = 1_000_000;

/// The bitmap's length. It exceeds the window by more than the word that is being filled.
const WORDS: u64 = 1 << 14;

/// The received sequence numbers of one sender in one trial. The 32-bit numbers of the stamps are
/// extended to positions of 64 bits.
#[derive(Clone, Debug)]
pub(super) struct Window {
    /// The position of the trial's first frame; zero if it is unknown.
    first: u64,
    /// One more than the highest position received; zero until a position is known.
    next: u64,
    bitmap: Box<[u64]>,
}

/// How a sequence number relates to those received before. A position is never zero.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Arrival {
    /// The first arrival of the frame at this position.
    New(u64),
    Duplicate,
    /// Older than the window, so it may be new or a duplicate.
    BeyondWindow,
    /// A frame of an earlier trial.
    Stale,
}

impl Window {
    /// A window for a trial that starts at the sequence number `first`, if that is known.
    pub(super) fn new(first: Option<u32>) -> Self {
        let first = first.map_or(0, first_position);
        Self { first, next: first, bitmap: (0..WORDS).map(|_| 0).collect() }
    }

    #[inline(always)]
    pub(super) fn record(&mut self, sequence: u32) -> Arrival {
        let position = self.position_of(sequence);
        if position >= self.next {
            self.advance_to(position);
        } else if position < self.first {
            return Arrival::Stale;
        } else if self.next - 1 - position > WINDOW_FRAMES {
            return Arrival::BeyondWindow;
        }
        let word = &mut self.bitmap[slot(position / 64)];
        let bit = 1 << (position % 64);
        if *word & bit != 0 {
            return Arrival::Duplicate;
        }
        *word |= bit;
        Arrival::New(position)
    }

    /// The position with these low 32 bits that is nearest to the highest one received.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "the lower bits are what is wanted")]
    fn position_of(&self, sequence: u32) -> u64 {
        if self.next == 0 {
            return first_position(sequence);
        }
        let distance = sequence.wrapping_sub(self.next as u32).cast_signed();
        self.next.wrapping_add_signed(distance.into())
    }

    /// Clears the words that the window moves over.
    #[inline(always)]
    fn advance_to(&mut self, position: u64) {
        let last_word = position / 64;
        let first_word = self.next.div_ceil(64).max(last_word - (WORDS - 1));
        for word in first_word..last_word + 1 {
            self.bitmap[slot(word)] = 0;
        }
        self.next = position + 1;
    }
}

/// Leaves room below the first position, for frames that precede it.
fn first_position(sequence: u32) -> u64 {
    (1 << 32) + u64::from(sequence)
}

#[inline(always)]
fn slot(word: u64) -> usize {
    usize::try_from(word % WORDS).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn window_is_exact_up_to_its_stated_size() {
        let mut window = Window::new(Some(5));
        std::assert_matches!(window.record(1_000_006), Arrival::New(_));
        std::assert_matches!(window.record(6), Arrival::New(_));
        let arrivals = [6, 5, 4].map(|sequence| window.record(sequence));
        assert_eq!(arrivals, [Arrival::Duplicate, Arrival::BeyondWindow, Arrival::Stale]);
    }

    proptest! {
        /// The numbers wrap, and pass through the bitmap many times.
        #[test]
        fn each_sequence_number_is_new_exactly_once(
            first in prop_oneof![Just(u32::MAX - 67), any::<u32>()],
            is_first_known in any::<bool>(),
            steps in proptest::collection::vec((0u32..9, 0u32..67), 0..257),
        ) {
            let mut window = Window::new(is_first_known.then_some(first));
            let mut seen = HashSet::new();
            let mut base = 0;
            for (jump, offset) in steps {
                base += jump.saturating_sub(6) << 18;
                let sequence = first.wrapping_add(base + offset);
                let is_new = matches!(window.record(sequence), Arrival::New(_));
                prop_assert_eq!(is_new, seen.insert(sequence));
            }
        }
    }
}
