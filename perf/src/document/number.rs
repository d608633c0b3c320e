//! Formats numbers for tables and axis labels.

use crate::spread::Spread;

/// Formats a value with at least three significant digits.
pub(super) fn number(value: f64) -> String {
    format!("{value:.*}", decimal_places(value))
}

pub(super) fn format_spread(spread: &Spread) -> String {
    format!("{spread:.*}", decimal_places(spread.median))
}

/// A short label for an axis: `1k`, `2.5M`, `0.05`.
pub(super) fn axis_label(value: f64) -> String {
    let (scaled, suffix) = match value.abs() {
        1e9.. => (value / 1e9, "G"),
        1e6.. => (value / 1e6, "M"),
        // `1518` is shorter than `1.518k`.
        1e3..1e4 if value % 100.0 != 0.0 => (value, ""),
        1e3.. => (value / 1e3, "k"),
        _ => (value, ""),
    };
    // Rounding hides the floating-point error of the division.
    format!("{}{suffix}", (scaled * 1e6).round() / 1e6)
}

fn decimal_places(value: f64) -> usize {
    match value.abs() {
        0.0 | 100.0.. => 0,
        10.0.. => 1,
        1.0.. => 2,
        0.01.. => 3,
        _ => 5,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_numbers_are_printed_with_fewer_decimals() {
        let numbers = [34_812.6, 257.4, 67.25, 1.5, 0.0625, 0.000_67, 0.0].map(number);
        assert_eq!(numbers, ["34813", "257", "67.2", "1.50", "0.062", "0.00067", "0"]);
        let labels = [1e6, 257_000.0, 300.0, 0.05, 99.9].map(axis_label);
        assert_eq!(labels, ["1M", "257k", "300", "0.05", "99.9"]);
    }
}
