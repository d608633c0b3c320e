//! Median, minimum and maximum of repeated measurements.

use std::fmt;

use serde::Serialize;

/// The median and range of repeated measurements.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Spread {
    /// The median. For an even count, it is the mean of the two middle values.
    pub median: f64,
    /// The minimum.
    pub low: f64,
    /// The maximum.
    pub high: f64,
}

impl Spread {
    /// Computes the spread; `None` if there are no values.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<f64> = values.into_iter().collect();
        sorted.sort_unstable_by(f64::total_cmp);
        let (low, high) = (*sorted.first()?, *sorted.last()?);
        let middle = sorted.len() / 2;
        let lower_middle = if sorted.len().is_multiple_of(2) { middle - 1 } else { middle };
        Some(Self { median: f64::midpoint(sorted[lower_middle], sorted[middle]), low, high })
    }
}

/// Prints the median, and the range in parentheses unless all values are equal. The precision sets
/// the decimals.
impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { median, low, high } = self;
        let digits = f.precision().unwrap_or(1);
        write!(f, "{median:.digits$}")?;
        if low == high { Ok(()) } else { write!(f, " ({low:.digits$}-{high:.digits$})") }
    }
}

/// The 95 % confidence interval of the median of independent values, from their order statistics.
/// It assumes no distribution, and needs at least six values.
pub(crate) fn median_interval(values: impl IntoIterator<Item = f64>) -> Option<(f64, f64)> {
    let mut sorted: Vec<f64> = values.into_iter().collect();
    sorted.sort_unstable_by(f64::total_cmp);
    let count = sorted.len();
    // The number of values below the median is binomial. Logarithms keep 2^-count from
    // underflowing.
    let (mut ln_probability, mut tail) = (count as f64 * 0.5_f64.ln(), 0.0);
    let tail_ranks = (0..count).take_while(|&below| {
        tail += ln_probability.exp();
        ln_probability += ((count - below) as f64 / (below + 1) as f64).ln();
        tail <= 0.025
    });
    let rank = tail_ranks.last()?;
    Some((sorted[rank], sorted[count - 1 - rank]))
}

/// The individual values of a repeated measurement.
#[derive(Clone, PartialEq, Debug)]
pub struct Repeats {
    /// The values in the order of measurement; at least one.
    pub values: Vec<f64>,
    /// The median and range of the values.
    pub spread: Spread,
}

impl Repeats {
    /// Collects the values; `None` if there are none.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let values: Vec<f64> = values.into_iter().collect();
        let spread = Spread::of(values.iter().copied())?;
        Some(Self { values, spread })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_is_computed_for_odd_and_even_counts() {
        assert_eq!(Spread::of([]), None);
        let odd_spread = Spread { median: 2.0, low: 1.0, high: 9.0 };
        assert_eq!(Spread::of([9.0, 1.0, 2.0]), Some(odd_spread));
        let even_spread = Spread { median: 2.0, low: 1.0, high: 3.0 };
        assert_eq!(Spread::of([3.0, 1.0]), Some(even_spread));
    }

    #[test]
    fn median_confidence_interval_matches_the_sign_test_ranks() {
        let interval_of = |count: u16| median_interval((1..=count).rev().map(f64::from));
        assert_eq!(interval_of(0), None);
        assert_eq!(interval_of(5), None);
        assert_eq!(interval_of(6), Some((1.0, 6.0)));
        assert_eq!(interval_of(20), Some((6.0, 15.0)));
        assert_eq!(interval_of(100), Some((40.0, 61.0)));
        assert_eq!(interval_of(10_000), Some((4902.0, 5099.0)));
    }

    #[test]
    fn repeated_measurements_keep_their_original_order() {
        let repeats = Repeats::of([9.0, 1.0, 2.0]).unwrap();
        assert_eq!((repeats.values, repeats.spread.median), (vec![9.0, 1.0, 2.0], 2.0));
        assert_eq!(Repeats::of([]), None);
    }

    #[test]
    fn single_value_is_printed_without_a_range() {
        let format_spread =
            |values: &[f64]| format!("{:.2}", Spread::of(values.iter().copied()).unwrap());
        assert_eq!(format_spread(&[67.257]), "67.26");
        assert_eq!(format_spread(&[3.0, 1.0, 2.5]), "2.50 (1.00-3.00)");
    }
}
