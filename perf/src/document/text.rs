//! Renders a report as text for a terminal.

use std::fmt;

use dataplane::columns;

use super::pair::HEADINGS;
use super::{Document, Figure, HEDDLE, PERCENTILE, Pair, Unavailable};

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
        if self.figures.iter().any(needs_legend) {
            writeln!(f, "\n{LEGEND}")?;
        }
        for Unavailable { table, subject, reason } in &self.unavailable {
            writeln!(f, "not available: {subject} ({table}): {reason}")?;
        }
        Ok(())
    }
}

/// Whether a figure has a range, a ratio or a reference.
fn needs_legend(figure: &Figure) -> bool {
    figure.values.len() > 1 || figure.key.subject != HEDDLE || figure.reference.is_some()
}

/// The terminal shows only the median and p99 of a latency distribution. The HTML page has the
/// whole curve.
pub(super) fn is_shown(pair: &Pair<'_>) -> bool {
    let axis_point = pair.heddle.or(pair.peer).and_then(|figure| figure.key.at.as_ref());
    axis_point.is_none_or(|at| at.axis != PERCENTILE || SHOWN_PERCENTILES.contains(&at.value))
}

const SHOWN_PERCENTILES: [f64; 2] = [50.0, 99.0];

pub(super) const LEGEND: &str = "\
    Values are median (min-max). Ratios are heddle / baseline, computed per repeat. A reference is \
    a fixed value that was not measured in this run.";

#[cfg(test)]
mod tests {
    use super::super::tests::document;

    #[test]
    fn text_report_lists_results_and_unavailable_baselines() {
        let text = document().to_string();
        let line_with = |word: &str| text.lines().find(|line| line.contains(word)).unwrap();
        assert!(text.starts_with("heddle perf compare <script>\nheddle "), "{text}");
        let (heading, bridge) = (line_with("baseline value"), line_with("Linux bridge"));
        assert_eq!(heading.find("baseline "), bridge.find("Linux"), "{text}");
        assert!(bridge.contains("15.0 (14.0-16.0)") && bridge.contains("≥ 0.97×"), "{text}");
        assert!(bridge.contains("0.062 / 0.067 per Gbit"), "{text}");
        assert!(text.contains("half load, p99 ") && !text.contains("p99.9"), "{text}");
        assert!(text.ends_with("not available: IPVS (tcp): no module ip_vs\n"), "{text}");
    }
}
