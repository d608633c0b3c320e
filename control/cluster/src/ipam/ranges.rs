//! A range allocator for addresses, VNIs and ports. Blocks never overlap, and a released block is
//! quarantined before it is reused.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// An inclusive range of numbers.
pub type Range = (u128, u128);

/// Allocates blocks of numbers and records the holder of each. Memory use is proportional to the
/// number of blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeAllocator<Holder> {
    /// The allocated and quarantined blocks, keyed by their first number.
    blocks: BTreeMap<u128, Block<Holder>>,
    /// The quarantined blocks, each as the end of its quarantine and its first number.
    #[serde(rename = "resting")]
    quarantined: BTreeSet<(Duration, u128)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Block<Holder> {
    last: u128,
    holder: Holder,
    #[serde(rename = "rests_until")]
    quarantined_until: Option<Duration>,
}

impl<Holder> Default for RangeAllocator<Holder> {
    fn default() -> Self {
        Self { blocks: BTreeMap::new(), quarantined: BTreeSet::new() }
    }
}

impl<Holder: Clone + PartialEq> RangeAllocator<Holder> {
    /// Allocates the first free, aligned block of `size` numbers, a power of two. The search starts
    /// at `from` and wraps around in `within`. `None` if no block is free.
    pub fn take(
        &mut self,
        within: Range,
        from: u128,
        size: u128,
        holder: Holder,
        now: Duration,
    ) -> Option<Range> {
        self.expire(now);
        let search_ranges = [(from.max(within.0), within.1), within];
        let first =
            search_ranges.into_iter().find_map(|range| self.find_free_block(range, size))?;
        let range = (first, first + (size - 1));
        self.blocks.insert(first, Block { last: range.1, holder, quarantined_until: None });
        Some(range)
    }

    /// Allocates a specific range to `holder`, which also succeeds if `holder` has, or last had,
    /// exactly that range. On a conflict, the error is the holder of the overlapping block, which
    /// may be in quarantine.
    pub fn claim(&mut self, range: Range, holder: Holder, now: Duration) -> Result<(), Holder> {
        self.expire(now);
        if let Some((first, block)) = self.last_overlapping(range)
            && ((first, block.last) != range || block.holder != holder)
        {
            return Err(block.holder.clone());
        }
        self.reassign(range, holder);
        Ok(())
    }

    /// Releases a block into quarantine. Returns whether `holder` held it.
    pub fn release(&mut self, first: u128, holder: &Holder, until: Duration) -> bool {
        let block = self.blocks.get_mut(&first);
        let held_block =
            block.filter(|block| block.holder == *holder && block.quarantined_until.is_none());
        let Some(block) = held_block else { return false };
        block.quarantined_until = Some(until);
        self.quarantined.insert((until, first));
        true
    }

    /// The holder of the allocated block that contains `number`, if any.
    pub fn holder(&self, number: u128) -> Option<&Holder> {
        let (_, block) = self.last_overlapping((number, number))?;
        block.quarantined_until.is_none().then_some(&block.holder)
    }

    /// The quarantined block that contains a number, if `holder` released it.
    pub fn resting(&self, number: u128, holder: &Holder) -> Option<Range> {
        let (first, block) = self.last_overlapping((number, number))?;
        let is_reclaimable = block.holder == *holder && block.quarantined_until.is_some();
        is_reclaimable.then_some((first, block.last))
    }

    /// All allocated blocks, with their holders.
    pub fn held(&self) -> impl Iterator<Item = (Range, &Holder)> {
        let blocks = self.blocks.iter().filter(|(_, block)| block.quarantined_until.is_none());
        blocks.map(|(&first, block)| ((first, block.last), &block.holder))
    }

    /// The count of allocated and quarantined numbers in a range.
    pub fn taken(&self, (first, last): Range) -> u128 {
        let overlap_size = |(&start, block): (&u128, &Block<Holder>)| {
            let start = start.max(first);
            let end = block.last.min(last);
            end.checked_sub(start).map_or(0, |span| span.saturating_add(1))
        };
        self.blocks.range(..=last).map(overlap_size).fold(0, u128::saturating_add)
    }

    /// The count of allocated and quarantined blocks.
    pub fn count(&self) -> usize {
        self.blocks.len()
    }

    /// Frees the blocks whose quarantine has ended.
    pub fn expire(&mut self, now: Duration) {
        while let Some(&(_, first)) = self.quarantined.first().filter(|(end, _)| *end <= now) {
            self.quarantined.pop_first();
            self.blocks.remove(&first);
        }
    }

    /// The holders of the allocated blocks that overlap a range.
    pub(crate) fn holders_in(&self, (first, last): Range) -> impl Iterator<Item = &Holder> {
        let blocks = self.blocks.range(..=last).rev().map(|(_, block)| block);
        let overlapping = blocks.take_while(move |block| block.last >= first);
        overlapping.filter(|block| block.quarantined_until.is_none()).map(|block| &block.holder)
    }

    /// Whether a number is a block of its own.
    pub(crate) fn is_single(&self, number: u128) -> bool {
        self.blocks.get(&number).is_some_and(|block| block.last == number)
    }

    /// Allocates `range` to `holder` unconditionally, and deletes all blocks that overlap it.
    pub(crate) fn reassign(&mut self, range: Range, holder: Holder) {
        while let Some((first, _)) = self.last_overlapping(range) {
            if let Some(Block { quarantined_until: Some(until), .. }) = self.blocks.remove(&first) {
                self.quarantined.remove(&(until, first));
            }
        }
        self.blocks.insert(range.0, Block { last: range.1, holder, quarantined_until: None });
    }

    /// Releases all blocks of the matching holders into quarantine.
    pub(crate) fn release_all(&mut self, matches: impl Fn(&Holder) -> bool, until: Duration) {
        for (&first, block) in self.blocks.iter_mut().filter(|(_, block)| matches(&block.holder)) {
            self.quarantined.insert((*block.quarantined_until.get_or_insert(until), first));
        }
    }

    /// The start of the first free, aligned block of this size.
    fn find_free_block(&self, (first, last): Range, size: u128) -> Option<u128> {
        let mut first = first.checked_next_multiple_of(size)?;
        loop {
            let end = first.checked_add(size - 1).filter(|end| *end <= last)?;
            let Some((_, block)) = self.last_overlapping((first, end)) else { return Some(first) };
            first = block.last.checked_add(1)?.checked_next_multiple_of(size)?;
        }
    }

    fn last_overlapping(&self, (first, last): Range) -> Option<(u128, &Block<Holder>)> {
        let (start, block) = self.blocks.range(..=last).next_back()?;
        (block.last >= first).then_some((*start, block))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const QUARANTINE: Duration = Duration::from_secs(5);

    /// The reference model. It maps each allocated number to the start of its block, its holder,
    /// and the end of its quarantine.
    type Model = BTreeMap<u128, (u128, u8, Option<Duration>)>;

    fn held_blocks(model: &Model) -> Vec<(Range, u8)> {
        let block_starts =
            model.iter().filter(|(number, (first, _, until))| *number == first && until.is_none());
        let block_end = |first| {
            model.iter().filter(|(_, entry)| entry.0 == first).map(|(number, _)| *number).max()
        };
        block_starts.map(|(first, entry)| ((*first, block_end(*first).unwrap()), entry.1)).collect()
    }

    fn first_free(model: &Model, (first, last): Range, size: u128) -> Option<u128> {
        (first..=last).find(|start| {
            start % size == 0
                && start + size - 1 <= last
                && (*start..start + size).all(|n| !model.contains_key(&n))
        })
    }

    proptest! {
        /// Compares the allocator with a model that tracks each number. Each step allocates,
        /// claims, releases or advances the clock.
        #[test]
        fn range_allocator_matches_a_reference_model_under_random_operations(
            steps in prop::collection::vec((0..4u8, 0..3u8, any::<[u8; 4]>()), 0..200),
        ) {
            let (mut allocator, mut model) = (RangeAllocator::default(), Model::new());
            let mut now = Duration::ZERO;
            for (kind, holder, [a, b, c, d]) in steps {
                model.retain(|_, (_, _, end)| end.is_none_or(|until| until > now));
                match kind {
                    0 => {
                        let bounds: Range = (a.min(b).into(), a.max(b).into());
                        let (from, size) = (c.into(), 1 << (d % 5));
                        let search_range = (bounds.0.max(from), bounds.1);
                        let first = first_free(&model, search_range, size).or_else(|| first_free(&model, bounds, size));
                        let block = allocator.take(bounds, from, size, holder, now);
                        prop_assert_eq!(block.map(|range| range.0), first);
                        let numbers = block.into_iter().flat_map(|(first, last)| first..=last);
                        model.extend(numbers.map(|number| (number, (first.unwrap(), holder, None))));
                    }
                    1 => {
                        let max_offset = b % 9;
                        let range = (u128::from(a), u128::from(a) + u128::from(max_offset));
                        let overlapping = model.range(range.0..=range.1).next_back();
                        let block_len = |first| model.iter().filter(|(_, entry)| entry.0 == first).count();
                        let conflict = overlapping.filter(|(_, (start, owner, _))| {
                            *start != range.0 || *owner != holder || block_len(*start) != usize::from(max_offset) + 1
                        });
                        let expected = conflict.map_or(Ok(()), |(_, (_, owner, _))| Err(*owner));
                        prop_assert_eq!(allocator.claim(range, holder, now), expected);
                        if expected.is_ok() {
                            model.extend((range.0..=range.1).map(|n| (n, (range.0, holder, None))));
                        }
                    }
                    2 => {
                        let first = u128::from(a);
                        let is_held = model.get(&first) == Some(&(first, holder, None));
                        prop_assert_eq!(allocator.release(first, &holder, now + QUARANTINE), is_held);
                        let entries = model.values_mut().filter(|entry| is_held && entry.0 == first);
                        entries.for_each(|entry| entry.2 = Some(now + QUARANTINE));
                    }
                    _ => now += Duration::from_secs((a % 4).into()),
                }
                prop_assert!(allocator.held().map(|(range, holder)| (range, *holder)).eq(held_blocks(&model)));
                prop_assert!(allocator.quarantined.len() <= allocator.blocks.len());
            }
            let text = serde_json::to_string(&allocator).unwrap();
            prop_assert_eq!(serde_json::from_str::<RangeAllocator<u8>>(&text).unwrap(), allocator);
        }
    }

    #[test]
    fn blocks_at_the_end_of_the_u128_range_can_be_allocated() {
        let mut allocator = RangeAllocator::default();
        let full_range = (0, u128::MAX);
        let (half, now) = (1 << 127, Duration::ZERO);
        assert_eq!(allocator.take(full_range, half, half, 1, now), Some((half, u128::MAX)));
        assert_eq!(allocator.take(full_range, half, half, 1, now), Some((0, half - 1)));
        assert_eq!(allocator.take(full_range, half, 1, 1, now), None);
        assert_eq!(allocator.holder(u128::MAX), Some(&1));
    }
}
