//! A range allocator for addresses, VNIs and ports. Blocks never overlap, and a released block is
//! quarantined before it is reused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Neighbouring numbers: the first and the last one.
pub type Range = (u128, u128);

/// The owners of blocks of numbers. Its size is proportional to the number of allocated and
/// quarantined blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeAllocator<Holder> {
    /// By their first numbers.
    blocks: BTreeMap<u128, Block<Holder>>,
    /// When blocks have rested enough, with their first numbers.
    resting: BTreeSet<(Duration, u128)>,
}

/// A block that somebody has, or had until a moment ago.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Block<Holder> {
    last: u128,
    holder: Holder,
    rests_until: Option<Duration>,
}

impl<Holder> Default for RangeAllocator<Holder> {
    fn default() -> Self {
        Self { blocks: BTreeMap::new(), resting: BTreeSet::new() }
    }
}

impl<Holder: Clone + PartialEq> RangeAllocator<Holder> {
    /// Takes the first free block of `size` numbers, a power of two, which begins at a multiple of it: one within a
    /// range, from a number in it on, and then from the range's beginning. `None` if there is none.
    pub fn take(
        &mut self,
        within: Range,
        from: u128,
        size: u128,
        holder: Holder,
        now: Duration,
    ) -> Option<Range> {
        self.expire(now);
        let after = (from.max(within.0), within.1);
        let first = self.gap(after, size).or_else(|| self.gap(within, size))?;
        let range = (first, first + (size - 1));
        self.blocks.insert(first, Block { last: range.1, holder, rests_until: None });
        Some(range)
    }

    /// Takes these numbers for somebody, who may have had them last, or has them.
    ///
    /// # Errors
    ///
    /// Who else has one of them, or had it a moment ago.
    pub fn claim(&mut self, range: Range, holder: Holder, now: Duration) -> Result<(), Holder> {
        self.expire(now);
        match self.last_within(range) {
            Some((first, block)) if (first, block.last) != range || block.holder != holder => {
                Err(block.holder.clone())
            }
            _ => {
                self.forget(range.0);
                self.blocks.insert(range.0, Block { last: range.1, holder, rests_until: None });
                Ok(())
            }
        }
    }

    /// Takes a block back, which then rests for a while. Answers whether it was this one's.
    pub fn release(&mut self, first: u128, holder: &Holder, until: Duration) -> bool {
        let block = self.blocks.get_mut(&first);
        let held = block.filter(|block| block.holder == *holder && block.rests_until.is_none());
        let Some(block) = held else { return false };
        block.rests_until = Some(until);
        self.resting.insert((until, first));
        true
    }

    /// Who has a number.
    pub fn holder(&self, number: u128) -> Option<&Holder> {
        let (_, block) = self.last_within((number, number))?;
        block.rests_until.is_none().then_some(&block.holder)
    }

    /// The block with a number that this holder gave back a moment ago.
    pub fn resting(&self, number: u128, holder: &Holder) -> Option<Range> {
        let (first, block) = self.last_within((number, number))?;
        let is_own = block.holder == *holder && block.rests_until.is_some();
        is_own.then_some((first, block.last))
    }

    /// All blocks that somebody has.
    pub fn held(&self) -> impl Iterator<Item = (Range, &Holder)> {
        let held = self.blocks.iter().filter(|(_, block)| block.rests_until.is_none());
        held.map(|(&first, block)| ((first, block.last), &block.holder))
    }

    /// How many numbers within a range can't be had: those that somebody has, and those that rest.
    pub fn taken(&self, (first, last): Range) -> u128 {
        let overlap = |(&start, block): (&u128, &Block<Holder>)| {
            let (start, end) = (start.max(first), block.last.min(last));
            end.checked_sub(start).map_or(0, |more| more.saturating_add(1))
        };
        self.blocks.range(..=last).map(overlap).fold(0, u128::saturating_add)
    }

    /// How many blocks somebody has, or has had.
    pub fn count(&self) -> usize {
        self.blocks.len()
    }

    /// Forgets what has rested enough.
    pub fn expire(&mut self, now: Duration) {
        while let Some(&(until, first)) = self.resting.first().filter(|(until, _)| *until <= now) {
            self.resting.remove(&(until, first));
            self.blocks.remove(&first);
        }
    }

    /// Gives a range to a holder, and drops all blocks that overlap it.
    pub(crate) fn seize(&mut self, range: Range, holder: Holder) {
        while let Some((first, _)) = self.last_within(range) {
            self.forget(first);
        }
        self.blocks.insert(range.0, Block { last: range.1, holder, rests_until: None });
    }

    fn forget(&mut self, first: u128) {
        if let Some(Block { rests_until: Some(until), .. }) = self.blocks.remove(&first) {
            self.resting.remove(&(until, first));
        }
    }

    /// Where a free block of this size begins.
    fn gap(&self, (first, last): Range, size: u128) -> Option<u128> {
        let mut first = first.checked_next_multiple_of(size)?;
        loop {
            let end = first.checked_add(size - 1).filter(|end| *end <= last)?;
            match self.last_within((first, end)) {
                None => return Some(first),
                Some((_, block)) => {
                    first = block.last.checked_add(1)?.checked_next_multiple_of(size)?
                }
            }
        }
    }

    /// The last block that has a number of a range.
    fn last_within(&self, (first, last): Range) -> Option<(u128, &Block<Holder>)> {
        let (start, block) = self.blocks.range(..=last).next_back()?;
        (block.last >= first).then_some((*start, block))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const REST: Duration = Duration::from_secs(5);

    #[derive(Debug, Clone)]
    enum Step {
        Take { within: (u8, u8), from: u8, power: u32, holder: u8 },
        Claim { first: u8, more: u8, holder: u8 },
        Release { first: u8, holder: u8 },
        Wait(u8),
    }

    fn step() -> impl Strategy<Value = Step> {
        let holder = 0..3u8;
        prop_oneof![
            (any::<(u8, u8)>(), any::<u8>(), 0..5u32, holder.clone()).prop_map(
                |(within, from, power, holder)| Step::Take { within, from, power, holder }
            ),
            (any::<u8>(), 0..9u8, holder.clone()).prop_map(|(first, more, holder)| Step::Claim {
                first,
                more,
                holder
            }),
            (any::<u8>(), holder).prop_map(|(first, holder)| Step::Release { first, holder }),
            (0..4u8).prop_map(Step::Wait),
        ]
    }

    /// Of each number: its block's first one, who has it, and until when it rests.
    type Model = BTreeMap<u128, (u128, u8, Option<Duration>)>;

    fn blocks(model: &Model) -> Vec<(Range, u8)> {
        let firsts =
            model.iter().filter(|(number, (first, _, rest))| *number == first && rest.is_none());
        let last =
            |first| model.iter().filter(|(_, one)| one.0 == first).map(|(number, _)| *number).max();
        firsts.map(|(first, one)| ((*first, last(*first).unwrap()), one.1)).collect()
    }

    /// The first of `size` numbers that nobody has, or had a moment ago.
    fn free(model: &Model, (first, last): Range, size: u128) -> Option<u128> {
        (first..=last).find(|at| {
            at % size == 0
                && at + size - 1 <= last
                && (*at..at + size).all(|n| !model.contains_key(&n))
        })
    }

    proptest! {
        /// A list of who has each number says the same.
        #[test]
        fn no_number_is_given_twice(steps in prop::collection::vec(step(), 0..200)) {
            let (mut space, mut model) = (RangeAllocator::default(), Model::new());
            let mut now = Duration::ZERO;
            for step in steps {
                model.retain(|_, (_, _, rest)| rest.is_none_or(|until| until > now));
                match step {
                    Step::Take { within: (a, b), from, power, holder } => {
                        let within: Range = (a.min(b).into(), a.max(b).into());
                        let (from, size) = (from.into(), 1 << power);
                        let after = (within.0.max(from), within.1);
                        let first = free(&model, after, size).or_else(|| free(&model, within, size));
                        let taken = space.take(within, from, size, holder, now);
                        prop_assert_eq!(taken.map(|range| range.0), first);
                        let numbers = taken.into_iter().flat_map(|(first, last)| first..=last);
                        model.extend(numbers.map(|number| (number, (first.unwrap(), holder, None))));
                    }
                    Step::Claim { first, more, holder } => {
                        let range = (u128::from(first), u128::from(first) + u128::from(more));
                        let there = model.range(range.0..=range.1).next_back();
                        let whole = |first| model.iter().filter(|(_, one)| one.0 == first).count();
                        let other = there.filter(|(_, (start, own, _))| {
                            *start != range.0 || *own != holder || whole(*start) != usize::from(more) + 1
                        });
                        let expected = other.map_or(Ok(()), |(_, (_, own, _))| Err(*own));
                        prop_assert_eq!(space.claim(range, holder, now), expected);
                        if expected.is_ok() {
                            model.extend((range.0..=range.1).map(|n| (n, (range.0, holder, None))));
                        }
                    }
                    Step::Release { first, holder } => {
                        let first = u128::from(first);
                        let is_own = model.get(&first) == Some(&(first, holder, None));
                        prop_assert_eq!(space.release(first, &holder, now + REST), is_own);
                        let own = model.values_mut().filter(|one| is_own && one.0 == first);
                        own.for_each(|one| one.2 = Some(now + REST));
                    }
                    Step::Wait(seconds) => now += Duration::from_secs(seconds.into()),
                }
                prop_assert!(space.held().map(|(range, holder)| (range, *holder)).eq(blocks(&model)));
                prop_assert!(space.resting.len() <= space.blocks.len());
            }
            let text = serde_json::to_string(&space).unwrap();
            prop_assert_eq!(serde_json::from_str::<RangeAllocator<u8>>(&text).unwrap(), space);
        }
    }

    #[test]
    fn the_last_numbers_of_all_can_be_had() {
        let mut space = RangeAllocator::default();
        let all = (0, u128::MAX);
        let (half, now) = (1 << 127, Duration::ZERO);
        assert_eq!(space.take(all, half, half, 1, now), Some((half, u128::MAX)));
        assert_eq!(space.take(all, half, half, 1, now), Some((0, half - 1)));
        assert_eq!(space.take(all, half, 1, 1, now), None);
        assert_eq!(space.holder(u128::MAX), Some(&1));
    }
}
