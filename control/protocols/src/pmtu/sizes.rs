//! Chooses probe sizes (left open by RFC 8899, 5.3.2): first common MTUs, then sizes spaced evenly
//! over the remaining range, until the MTU is exact. Several sizes are probed at once, because each
//! loss costs a timeout while extra packets are cheap.

/// Common MTUs in bytes: the plateaus of RFC 1191, 7.1, Ethernet with and without jumbo frames,
/// both minus tunnel overheads, and those of cloud providers.
const COMMON_MTUS: [u16; 22] = [
    1280, 1380, 1400, 1420, 1430, 1440, 1450, 1460, 1472, 1476, 1480, 1492, 1500, 2304, 4352, 4470,
    8500, 8896, 8950, 8951, 9000, 9001,
];

const SIZES_PER_TRIAL: usize = 8;

/// The sizes to probe between `low`, which is known to pass, and `high`, which is known to fail, in
/// ascending order. They include `low + 1` and `high - 1`; the list is empty if no size lies in
/// between.
pub(super) fn sizes_between(low: u16, high: u16) -> Vec<u16> {
    let first = low.saturating_add(1);
    let last = high.saturating_sub(1);
    if first > last {
        return Vec::new();
    }
    let mut sizes = common_mtus(first, last, SIZES_PER_TRIAL - 2);
    if sizes.is_empty() {
        sizes = spaced_sizes(first, last);
    }
    sizes.extend([first, last]);
    sizes.sort_unstable();
    sizes.dedup();
    sizes
}

/// Up to `count` common MTUs from `first` to `last`, spread evenly over those in the range.
pub(super) fn common_mtus(first: u16, last: u16, count: usize) -> Vec<u16> {
    let is_in_range = |size: &u16| (first..=last).contains(size);
    let sizes: Vec<u16> = COMMON_MTUS.into_iter().filter(is_in_range).collect();
    let part_count = count.min(sizes.len());
    // Split the candidates into equal parts and take the largest of each, since typical MTUs are
    // near the top of the range.
    (1..=part_count)
        .filter_map(|part| sizes.get((part * sizes.len() / part_count) - 1).copied())
        .collect()
}

fn spaced_sizes(first: u16, last: u16) -> Vec<u16> {
    let span = u32::from(last - first);
    let step_count = u32::try_from(SIZES_PER_TRIAL - 1).unwrap_or(1);
    let size_at = |part| u16::try_from(u32::from(first) + span * part / step_count).ok();
    (1..step_count).filter_map(size_at).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn probe_sizes_prefer_common_mtus_and_cover_small_ranges() {
        assert_eq!(sizes_between(1472, 1481), [1473, 1476, 1480]);
        assert_eq!(sizes_between(1500, 1507), [1501, 1502, 1503, 1504, 1505, 1506]);
        assert_eq!(sizes_between(1500, 1502), [1501]);
        assert!(sizes_between(1500, 1501).is_empty());
        assert!(sizes_between(u16::MAX, u16::MAX).is_empty());
        assert_eq!(common_mtus(1200, 1500, 4), [1400, 1440, 1472, 1500]);
    }

    proptest! {
        #[test]
        fn probe_sizes_are_sorted_and_strictly_between_the_bounds(low in 68..u16::MAX, high in 68..u16::MAX) {
            let sizes = sizes_between(low, high);
            prop_assert!(sizes.len() <= SIZES_PER_TRIAL && sizes.is_sorted());
            prop_assert_eq!(sizes.is_empty(), high <= low.saturating_add(1));
            prop_assert!(sizes.iter().all(|&size| low < size && size < high));
        }
    }
}
