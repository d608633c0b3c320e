//! Compares two reports and lists the changes that exceed the noise (`heddle perf diff`).
//!
//! A figure has changed if all repeats of one run lie above all repeats of the other: a two-sided
//! Mann-Whitney U test at U = 0. With five repeats each, that happens by chance once in 126 times
//! (2 of C(10, 5) orders, 0.8 %); with eleven each, once in 350,000. If the chance exceeds 1 in 20,
//! as with three each, the figure is not compared. Deterministic counts have changed whenever they
//! are unequal.
//!
//! The test assumes independent repeats. Repeats of one run share effects such as memory layout, so
//! confirm a small difference by running both again.
//!
//! The runs may come from different days and machines. Where both interleaved heddle with a
//! baseline, the ratios to that baseline are compared.

use std::fmt;

use dataplane::columns;
use serde::Serialize;

use super::number::format_spread;
use super::{Better, Document, Figure, HEDDLE, Key, Pair};
use crate::spread::{Repeats, Spread};

/// The result of comparing two benchmark reports.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Diff {
    /// The changed figures, regressions first.
    pub changes: Vec<Change>,
    /// How many figures do not differ beyond the noise.
    pub unchanged: usize,
    /// The figures that cannot be compared.
    pub incomparable: Vec<Incomparable>,
    /// Figures of the old document that the new one lacks.
    pub only_old: Vec<Key>,
    /// Figures of the new document that the old one lacks.
    pub only_new: Vec<Key>,
    /// Whether the processor, the core count or the kernel differ, in which case only ratios are
    /// comparable.
    pub other_machine: bool,
}

/// A figure that changed between two reports.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Change {
    /// The figure's key.
    #[serde(flatten)]
    pub key: Key,
    /// The name of the baseline, if the values are ratios to a baseline.
    pub peer: Option<String>,
    /// The unit; `times` for ratios.
    pub unit: String,
    /// The values in the old report.
    pub old: Spread,
    /// The values in the new report.
    pub new: Spread,
    /// Whether the change is an improvement.
    pub verdict: Verdict,
}

/// The direction of a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// A regression.
    Worse,
    /// An improvement.
    Better,
    /// The figure has no preferred direction.
    Other,
}

/// A figure that is in both reports but cannot be compared.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Incomparable {
    /// The figure's key.
    #[serde(flatten)]
    pub key: Key,
    /// The reason why the two measurements cannot be compared.
    pub reason: String,
}

/// The highest accepted probability of reporting a change that is only noise.
const SIGNIFICANCE_LEVEL: f64 = 0.05;

/// Units of deterministic counts, for which one repeat is enough.
const EXACT_COUNT_UNITS: [&str; 3] = ["instructions", "allocations", "bytes"];

impl Diff {
    /// Compares each of heddle's figures that is in both reports.
    pub fn between(old: &Document, new: &Document) -> Self {
        let (mut changes, mut incomparable, mut unchanged) = (Vec::new(), Vec::new(), 0);
        for old_figure in &old.figures {
            let Some(new_figure) = new.figure(&old_figure.key) else { continue };
            for comparison in compare_figure([old, new], [old_figure, new_figure]) {
                match comparison {
                    Ok(Some(change)) => changes.push(change),
                    Ok(None) => unchanged += 1,
                    Err(reason) => {
                        incomparable.push(Incomparable { key: new_figure.key.clone(), reason })
                    }
                }
            }
        }
        changes.sort_by_key(|change| change.verdict);
        let (only_old, only_new) = (keys_only_in(old, new), keys_only_in(new, old));
        let other_machine = !old.origin.is_same_machine(&new.origin);
        Self { changes, unchanged, incomparable, only_old, only_new, other_machine }
    }

    /// Whether any measurement has regressed.
    pub fn is_worse(&self) -> bool {
        self.changes.iter().any(|change| change.verdict == Verdict::Worse)
    }
}

fn keys_only_in(from: &Document, to: &Document) -> Vec<Key> {
    let keys = from.figures.iter().map(|figure| &figure.key);
    keys.filter(|key| to.figure(key).is_none()).cloned().collect()
}

type Comparison = Result<Option<Change>, String>;

/// Compares one of heddle's figures: by its ratio to each baseline that both reports have, or else
/// by value.
fn compare_figure(documents: [&Document; 2], figures: [&Figure; 2]) -> Vec<Comparison> {
    let [old, new] = figures;
    if old.key.subject != HEDDLE {
        return Vec::new();
    }
    if let Some(reason) = old.disturbed.as_ref().or(new.disturbed.as_ref()) {
        return vec![Err(format!("disturbed: {reason}"))];
    }
    let compare_ratio = |baseline: &Figure| {
        let samples = [
            ratio_repeats(old, baseline)?,
            ratio_repeats(new, documents[1].figure(&baseline.key)?)?,
        ];
        Some(detect_change(new, Some(&baseline.key.subject), samples))
    };
    let is_baseline =
        |figure: &&Figure| figure.key.subject != HEDDLE && figure.key.is_beside(&old.key);
    let ratio_changes =
        Vec::from_iter(documents[0].figures.iter().filter(is_baseline).filter_map(compare_ratio));
    if !ratio_changes.is_empty() {
        return ratio_changes;
    }
    let repeats_of = |figure: &Figure| Repeats::of(figure.values.iter().copied());
    match (repeats_of(old), repeats_of(new)) {
        (Some(old_sample), Some(new_sample)) => {
            vec![detect_change(new, None, [old_sample, new_sample])]
        }
        _ => vec![Err("no values".to_owned())],
    }
}

fn ratio_repeats(heddle: &Figure, peer: &Figure) -> Option<Repeats> {
    Repeats::of(Pair { heddle: Some(heddle), peer: Some(peer) }.ratios()?)
}

/// Decides whether a figure differs significantly between the old and the new report.
fn detect_change(figure: &Figure, peer: Option<&str>, [old, new]: [Repeats; 2]) -> Comparison {
    let (old_count, new_count) = (old.values.len(), new.values.len());
    let is_exact = old_count == 1 && new_count == 1 && EXACT_COUNT_UNITS.contains(&&*figure.unit);
    if !is_exact && p_value(old_count, new_count) > SIGNIFICANCE_LEVEL {
        return Err(format!("too few repeats: {old_count} and {new_count}"));
    }
    let (old, new) = (old.spread, new.spread);
    let direction = match (new.low > old.high, new.high < old.low) {
        (true, _) => Better::Higher,
        (_, true) => Better::Lower,
        _ => return Ok(None),
    };
    let verdict = match figure.better {
        Some(better) if better == direction => Verdict::Better,
        Some(_) => Verdict::Worse,
        None => Verdict::Other,
    };
    let unit = if peer.is_some() { "times".to_owned() } else { figure.unit.clone() };
    let (key, peer) = (figure.key.clone(), peer.map(str::to_owned));
    Ok(Some(Change { key, peer, unit, old, new, verdict }))
}

/// The probability that `n` values all lie above or below `m` values of the same distribution: two
/// of the (n + m)! / (n! m!) orders.
fn p_value(n: usize, m: usize) -> f64 {
    2.0 * (1..=n).map(|i| i as f64 / (m + i) as f64).product::<f64>()
}

/// Prints the summary last, where it stays visible in a terminal.
impl fmt::Display for Diff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.only_old.iter().try_for_each(|key| writeln!(f, "only in the old report: {key}"))?;
        self.only_new.iter().try_for_each(|key| writeln!(f, "only in the new report: {key}"))?;
        for Incomparable { key, reason } in &self.incomparable {
            writeln!(f, "not compared: {key}: {reason}")?;
        }
        if !self.changes.is_empty() {
            let headings = ["", "table", "workload", "quantity", "old", "new", "unit", "change"];
            columns::write_compact(f, headings, self.changes.iter().map(Change::cells))?;
        }
        if self.other_machine {
            writeln!(
                f,
                "The reports come from different machines: only ratios to a baseline are \
                 comparable."
            )?;
        }
        let count_of =
            |verdict| self.changes.iter().filter(|change| change.verdict == verdict).count();
        let (worse, better) = (count_of(Verdict::Worse), count_of(Verdict::Better));
        let (unchanged, skipped) = (self.unchanged, self.incomparable.len());
        writeln!(
            f,
            "{worse} worse, {better} better, {unchanged} unchanged within noise, {skipped} not compared"
        )
    }
}

impl Change {
    fn cells(&self) -> [String; 8] {
        let Self { key, peer, unit, old, new, verdict } = self;
        let verdict = match verdict {
            Verdict::Worse => "worse",
            Verdict::Better => "better",
            Verdict::Other => "other",
        };
        let percent = (new.median / old.median - 1.0) * 100.0;
        [
            verdict.to_owned(),
            key.table.clone(),
            key.workload_label(),
            key.quantity.clone(),
            format_spread(old),
            format_spread(new),
            peer.as_ref().map_or_else(|| unit.clone(), |peer| format!("× {peer}")),
            if percent.is_finite() { format!("{percent:+.1} %") } else { String::new() },
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{document, figure};
    use super::*;

    fn diff(old: Vec<Figure>, new: Vec<Figure>) -> Diff {
        let [old, new] = [old, new].map(|figures| Document { figures, ..document() });
        Diff::between(&old, &new)
    }

    fn verdicts(old: Vec<Figure>, new: Vec<Figure>) -> Vec<Verdict> {
        diff(old, new).changes.iter().map(|change| change.verdict).collect()
    }

    const OLD_VALUES: [f64; 5] = [10.0, 10.5, 11.0, 10.2, 10.1];

    #[test]
    fn change_is_reported_only_if_old_and_new_value_ranges_do_not_overlap() {
        let verdicts_for = |values: &[f64]| {
            verdicts(vec![figure(HEDDLE, &OLD_VALUES)], vec![figure(HEDDLE, values)])
        };
        assert_eq!(verdicts_for(&[11.1, 12.0, 11.5, 11.2, 11.3]), [Verdict::Better]);
        assert_eq!(verdicts_for(&[11.0, 12.0, 11.5, 11.2, 11.3]), []);
        assert_eq!(verdicts_for(&[9.0, 9.9, 9.5, 9.6, 9.7]), [Verdict::Worse]);
        // Two repeats are too few: they lie entirely above or below five others by chance in about
        // 1 of 10 cases.
        assert_eq!(verdicts_for(&[1.0, 2.0]), []);
    }

    #[test]
    fn slowdown_shared_with_the_baseline_is_not_a_regression() {
        let slower_values = OLD_VALUES.map(|value| value / 2.0);
        let figures = |values: &[f64]| vec![figure(HEDDLE, values), figure("bridge", values)];
        assert_eq!(verdicts(figures(&OLD_VALUES), figures(&slower_values)), []);
        let mut new = figures(&slower_values);
        new[1] = figure("bridge", &OLD_VALUES);
        let diff = diff(figures(&OLD_VALUES), new);
        assert!(diff.is_worse());
        assert_eq!(diff.changes[0].peer.as_deref(), Some("bridge"));
        let text = diff.to_string();
        assert!(text.contains("× bridge  -50.0 %") && text.contains("1 worse, 0 better"), "{text}");
    }

    #[test]
    fn exact_counts_are_compared_but_single_measurements_are_not() {
        let figures = |unit: &str, value| {
            let figure = figure(HEDDLE, &[value]);
            vec![Figure { unit: unit.to_owned(), better: Some(Better::Lower), ..figure }]
        };
        let compare = |unit, old, new| verdicts(figures(unit, old), figures(unit, new));
        assert_eq!(compare("instructions", 257.0, 257.1), [Verdict::Worse]);
        assert_eq!(compare("instructions", 257.0, 257.0), []);
        assert_eq!(compare("allocations", 1.0, 0.0), [Verdict::Better]);
        let diff = diff(figures("clocks", 67.0), figures("clocks", 257.0));
        assert!(diff.changes.is_empty() && diff.incomparable[0].reason.contains("1 and 1"));
    }

    #[test]
    fn diff_lists_measurements_that_are_missing_or_unreliable() {
        let disturbed = Figure { disturbed: Some("load".to_owned()), ..figure(HEDDLE, &[1.0; 5]) };
        let old = vec![figure(HEDDLE, &OLD_VALUES), figure("bridge", &OLD_VALUES)];
        let diff = diff(old, vec![disturbed, figure("OVS", &OLD_VALUES)]);
        assert_eq!((diff.incomparable.len(), diff.unchanged, diff.is_worse()), (1, 0, false));
        let text = diff.to_string();
        assert!(text.contains("not compared: tcp: one stream, throughput: disturbed: load"));
        assert!(text.contains("only in the old report: tcp: one stream, throughput (bridge)"));
        assert!(text.contains("only in the new report: tcp: one stream, throughput (OVS)"));
    }

    #[test]
    fn p_value_matches_the_mann_whitney_tables() {
        assert!((p_value(5, 5) - 2.0 / 252.0).abs() < 1e-12);
        assert!((p_value(3, 3) - 0.1).abs() < 1e-12);
        assert!((p_value(1, 1) - 1.0).abs() < 1e-12);
    }
}
