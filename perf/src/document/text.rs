//! Renders a report as text for a terminal, and formats the numbers of all tables and axes.

use std::fmt;

use dataplane::columns;

use super::pair::HEADINGS;
use super::{Document, PERCENTILE, Pair, Unavailable};
use crate::spread::Spread;

impl fmt::Display for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { command, origin, seconds, .. } = self;
        writeln!(f, "heddle {}\n{origin}; took {seconds:.0} s", command.join(" "))?;
        for table in self.tables() {
            writeln!(f, "\n== {table} ==")?;
            let pairs = self.pairs(table).into_iter().filter(is_shown);
            columns::write_compact(f, HEADINGS, pairs.map(Pair::cells))?;
            self.notes_of(table).try_for_each(|note| writeln!(f, "{note}"))?;
        }
        if !self.figures.is_empty() {
            writeln!(f, "\n{LEGEND}")?;
        }
        for Unavailable { table, subject, reason } in &self.unavailable {
            writeln!(f, "not available: {subject} ({table}): {reason}")?;
        }
        Ok(())
    }
}

/// The terminal shows only the median and p99 of a latency distribution. The HTML page has the whole curve.
pub(super) fn is_shown(pair: &Pair<'_>) -> bool {
    let percentile = pair.either().and_then(|figure| figure.key.at.as_ref());
    percentile.is_none_or(|at| at.axis != PERCENTILE || SHOWN_PERCENTILES.contains(&at.value))
}

const SHOWN_PERCENTILES: [f64; 2] = [50.0, 99.0];

pub(super) const LEGEND: &str = "\
    Values are median (min-max). Ratios are heddle / baseline, computed per repeat. A reference is \
    a fixed value that was not measured in this run.";

/// Formats a value with at least three significant digits.
pub(super) fn number(value: f64) -> String {
    format!("{value:.*}", digits(value))
}

/// Formats a spread with the precision of its median.
pub(super) fn spread(spread: &Spread) -> String {
    format!("{spread:.*}", digits(spread.median))
}

/// A short label for an axis: `1k`, `2.5M`, `0.05`.
pub(super) fn label(value: f64) -> String {
    let (scaled, suffix) = match value.abs() {
        1e9.. => (value / 1e9, "G"),
        1e6.. => (value / 1e6, "M"),
        1e3.. => (value / 1e3, "k"),
        _ => (value, ""),
    };
    // Rounding hides the floating-point error of the division.
    format!("{}{suffix}", (scaled * 1e6).round() / 1e6)
}

fn digits(value: f64) -> usize {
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
    use super::super::tests::document;
    use super::*;

    #[test]
    fn text_report_lists_figures_and_unavailable_subjects() {
        let text = document().to_string();
        let line = |word: &str| text.lines().find(|line| line.contains(word)).unwrap();
        assert!(text.starts_with("heddle perf compare <script>\nheddle "), "{text}");
        let (heading, bridge) = (line("baseline value"), line("Linux bridge"));
        assert_eq!(heading.find("baseline "), bridge.find("Linux"), "{text}");
        assert!(bridge.contains("15.0 (14.0-16.0)") && bridge.contains("≥ 0.97×"), "{text}");
        assert!(bridge.contains("0.062 / 0.067 per Gbit"), "{text}");
        assert!(text.contains("half load, p99 ") && !text.contains("p99.9"), "{text}");
        assert!(text.ends_with("not available: IPVS (tcp): no module ip_vs\n"), "{text}");
    }

    #[test]
    fn precision_depends_on_the_magnitude() {
        let numbers = [34_812.6, 257.4, 67.25, 1.5, 0.0625, 0.000_67, 0.0].map(number);
        assert_eq!(numbers, ["34813", "257", "67.2", "1.50", "0.062", "0.00067", "0"]);
        let labels = [1e6, 257_000.0, 300.0, 0.05, 99.9].map(label);
        assert_eq!(labels, ["1M", "257k", "300", "0.05", "99.9"]);
    }
}
