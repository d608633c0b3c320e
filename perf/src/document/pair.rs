//! Pairs each of heddle's figures with a baseline's, and formats the pair as a table row.

use std::fmt;

use super::number::{axis_label, format_spread, number};
use super::{Better, Conditions, Document, Figure, HEDDLE, Key};
use crate::spread::{Spread, median_interval};

/// heddle's figure and a baseline's for the same workload. At least one is present.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Pair<'a> {
    /// heddle's measurement.
    pub heddle: Option<&'a Figure>,
    /// The baseline's measurement.
    pub peer: Option<&'a Figure>,
}

impl Document {
    /// Pairs each of heddle's figures in a table with each baseline's. A figure without a
    /// counterpart stands alone.
    pub fn pairs(&self, table: &str) -> Vec<Pair<'_>> {
        let (heddle_figures, baselines): (Vec<_>, Vec<_>) =
            self.figures_of(table).partition(|figure| figure.key.subject == HEDDLE);
        let mut pairs = Vec::new();
        for figure in self.figures_of(table) {
            let is_counterpart = |other: &&Figure| other.key.is_beside(&figure.key);
            if figure.key.subject == HEDDLE {
                let mut peers = baselines.iter().copied().filter(is_counterpart);
                pairs.push(Pair { heddle: Some(figure), peer: peers.next() });
                pairs.extend(peers.map(|peer| Pair { heddle: Some(figure), peer: Some(peer) }));
            } else if !heddle_figures.iter().any(is_counterpart) {
                pairs.push(Pair { heddle: None, peer: Some(figure) });
            }
        }
        pairs
    }
}

impl<'a> Pair<'a> {
    /// The ratio of heddle to the baseline, per repeat. `None` if a figure is missing or disturbed,
    /// or if the repeats were not interleaved.
    pub fn ratio(self) -> Option<Spread> {
        Spread::of(self.ratios()?)
    }

    pub(super) fn ratios(self) -> Option<Vec<f64>> {
        let (heddle, peer) = (self.heddle?, self.peer?);
        let is_interleaved = heddle.values.len() == peer.values.len();
        if !is_interleaved || heddle.disturbed.is_some() || peer.disturbed.is_some() {
            return None;
        }
        let ratios =
            heddle.values.iter().zip(&peer.values).map(|(heddle, baseline)| heddle / baseline);
        ratios.map(|ratio| ratio.is_finite().then_some(ratio)).collect()
    }

    /// The pair's table row, in the order of [`HEADINGS`].
    pub(super) fn cells(self) -> [String; HEADINGS.len()] {
        let Some(figure) = self.heddle.or(self.peer) else { return Default::default() };
        let format_value = |figure: Option<&Figure>| Some(figure?.format_with(format_spread));
        let interval = self.ratios().and_then(median_interval);
        let reference =
            figure.reference.as_ref().map(|other| format!("{} {}", other.subject, other.value));
        [
            figure.key.workload_label(),
            figure.key.quantity.clone(),
            format_value(self.heddle).unwrap_or_default(),
            figure.unit.clone(),
            self.peer.map_or(String::new(), |peer| peer.key.subject.clone()),
            format_value(self.peer).unwrap_or_default(),
            self.ratio().map_or(String::new(), |ratio| format!("{ratio:.2}")),
            interval.map_or(String::new(), |(low, high)| format!("{low:.3}-{high:.3}")),
            self.target_cell(),
            reference.unwrap_or_default(),
            self.cpu_cell(),
            self.conditions_cell(),
            self.note_cell(),
        ]
    }

    fn target_cell(self) -> String {
        let format_target = |(figure, suffix): (Option<&Figure>, &str)| {
            Some(format!("{}{}{suffix}", bound_symbol(figure?.better), figure?.target?))
        };
        let targets = [(self.heddle, ""), (self.peer, "×")].into_iter().filter_map(format_target);
        targets.collect::<Vec<_>>().join(", ")
    }

    fn cpu_cell(self) -> String {
        let cost_of = |figure: Option<&'a Figure>| figure.and_then(|figure| figure.cpu.as_ref());
        let (heddle, peer) = (cost_of(self.heddle), cost_of(self.peer));
        let Some(first_cost) = heddle.or(peer) else { return String::new() };
        let cost_texts =
            [heddle, peer].map(|cost| cost.map_or("-".to_owned(), |cost| number(cost.seconds)));
        let seconds =
            if self.peer.is_some() { cost_texts.join(" / ") } else { number(first_cost.seconds) };
        format!("{seconds} per {}", first_cost.per)
    }

    fn conditions_cell(self) -> String {
        let format_one = |figure: Option<&Figure>| {
            let conditions = figure.and_then(|figure| figure.conditions);
            conditions.map_or("-".to_owned(), |Conditions { share, longest_gap_us }| {
                format!("{share:.3}, {:.1} ms", longest_gap_us / 1e3)
            })
        };
        let figures = [self.heddle, self.peer];
        if figures.iter().flatten().all(|figure| figure.conditions.is_none()) {
            return String::new();
        }
        figures.into_iter().filter(Option::is_some).map(format_one).collect::<Vec<_>>().join(" / ")
    }

    /// The table cell that explains why either measurement is unreliable, if one is.
    fn note_cell(self) -> String {
        let notes = [self.heddle, self.peer].into_iter().flatten().filter_map(|figure| {
            figure.disturbed.as_ref().map(|reason| format!("{}: {reason}", figure.key.subject))
        });
        notes.collect::<Vec<_>>().join("; ")
    }
}

pub(super) const HEADINGS: [&str; 13] = [
    "workload",
    "quantity",
    "heddle",
    "unit",
    "baseline",
    "baseline value",
    "ratio",
    "95 % CI",
    "target",
    "reference",
    "CPU seconds",
    "CPU share, longest stall",
    "note",
];

fn bound_symbol(better: Option<Better>) -> &'static str {
    match better {
        Some(Better::Lower) => "≤ ",
        Some(Better::Higher) => "≥ ",
        None => "",
    }
}

impl Figure {
    /// The name of the measured quantity, followed by its unit unless the name already includes it.
    pub(super) fn caption(&self) -> String {
        let (quantity, unit) = (&self.key.quantity, &self.unit);
        if quantity.contains(unit) { quantity.clone() } else { format!("{quantity}, {unit}") }
    }

    /// The values as text, or "disturbed" if they are unreliable.
    pub(super) fn format_with(&self, format: fn(&Spread) -> String) -> String {
        match self.disturbed {
            Some(_) => "disturbed".to_owned(),
            None => self.spread().as_ref().map(format).unwrap_or_default(),
        }
    }
}

/// Formats the key on one line. The system under test is included only if it is a baseline.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}, {}", self.table, self.workload_label(), self.quantity)?;
        if self.subject == HEDDLE { Ok(()) } else { write!(f, " ({})", self.subject) }
    }
}

impl Key {
    /// The workload's name, followed by the figure's position on the horizontal axis if it is a
    /// point of a curve.
    pub(super) fn workload_label(&self) -> String {
        match &self.at {
            None => self.workload.clone(),
            Some(at) if at.axis == super::PERCENTILE => format!("{}, p{}", self.workload, at.value),
            Some(at) => format!("{}, {} {}", self.workload, axis_label(at.value), at.axis),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{document, figure};
    use super::*;

    #[test]
    fn each_baseline_is_paired_with_heddle_once() {
        let document = document();
        let subjects_of = |pair: &Pair<'_>| {
            let subject_of =
                |figure: Option<&Figure>| figure.map(|figure| figure.key.subject.clone());
            (subject_of(pair.heddle), subject_of(pair.peer))
        };
        let pairs: Vec<_> = document.pairs("tcp").iter().map(subjects_of).collect();
        let some_name = |name: &str| Some(name.to_owned());
        assert_eq!(pairs[0], (some_name(HEDDLE), some_name("Linux bridge")));
        assert_eq!(pairs[1], (some_name(HEDDLE), some_name("<b>OVS</b>")));
        assert_eq!(pairs[2], (None, some_name("bare forwarder")));
        assert_eq!(pairs.len(), 3);
    }

    #[test]
    fn ratio_is_computed_per_repeat() {
        let (heddle, peer) = (figure(HEDDLE, &[2.0, 9.0, 4.0]), figure("peer", &[1.0, 3.0, 4.0]));
        let ratio = |heddle: &Figure, peer: &Figure| {
            Pair { heddle: Some(heddle), peer: Some(peer) }.ratio()
        };
        assert_eq!(ratio(&heddle, &peer), Some(Spread { median: 2.0, low: 1.0, high: 3.0 }));
        assert_eq!(ratio(&heddle, &figure("peer", &[1.0, 3.0])), None);
        assert_eq!(ratio(&heddle, &figure("peer", &[1.0, 0.0, 4.0])), None);
        let disturbed = Figure { disturbed: Some("load".to_owned()), ..peer };
        assert_eq!(ratio(&heddle, &disturbed), None);
        let cells = Pair { heddle: Some(&heddle), peer: Some(&disturbed) }.cells();
        assert_eq!((&*cells[5], &*cells[12]), ("disturbed", "peer: load"));
    }
}
