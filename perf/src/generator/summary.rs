//! Formats the result of a generator run as text and as report figures.

use std::fmt;

use dataplane::cpu;

use super::tester::Run;
use crate::document::{Better, Figure, HEDDLE, Key, PERCENTILE, Point};

/// The latency percentiles that are reported.
pub const PERCENTILES: [f64; 6] = [50.0, 90.0, 99.0, 99.9, 99.99, 100.0];

impl Run {
    /// The receive rate in frames per second.
    pub fn received_per_second(&self) -> f64 {
        self.arrivals.received as f64 / self.seconds
    }

    /// A latency percentile, in microseconds.
    pub fn latency_us(&self, percentile: f64) -> f64 {
        let cycles = self.latencies.value_at_percentile(percentile);
        cycles as f64 / (cpu::tsc_frequency() as f64 / 1e6)
    }

    /// The run's results as report figures.
    pub fn figures(&self) -> Vec<Figure> {
        let key_for = |quantity| Key::new("generator", "one run", quantity, HEDDLE);
        let new_figure = |quantity, unit, better, value| {
            Figure::new(key_for(quantity), unit, better, [value]).under(self.conditions)
        };
        let count_figure =
            |quantity, count: u64| new_figure(quantity, "frames", Better::Lower, count as f64);
        let mpps = self.received_per_second() / 1e6;
        let mut figures = vec![
            new_figure("received", "Mpps", Better::Higher, mpps),
            count_figure("lost", self.lost()),
            count_figure("reordered", self.arrivals.reordered),
            count_figure("duplicates", self.arrivals.duplicates),
            count_figure("corrupt", self.arrivals.corrupt),
            count_figure("missed by the tester", self.missed),
        ];
        if !self.latencies.is_empty() {
            figures.extend(PERCENTILES.map(|value| {
                let at = Some(Point { axis: PERCENTILE.to_owned(), value });
                let latency =
                    new_figure("latency, one way", "µs", Better::Lower, self.latency_us(value));
                Figure { key: Key { at, ..latency.key }, ..latency }
            }));
        }
        figures
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { intended, sent, seconds, missed, arrivals, conditions, .. } = self;
        let mpps = *sent as f64 / seconds / 1e6;
        writeln!(f, "sent {sent} of {intended} frames in {seconds:.3} s: {mpps:.4} Mpps")?;
        let lost = self.lost();
        let loss_percent = lost as f64 * 100.0 / (*intended).max(1) as f64;
        writeln!(f, "received {}, lost {lost} ({loss_percent:.4} %)", arrivals.received)?;
        let counts = [
            (arrivals.reordered, "reordered"),
            (arrivals.duplicates, "duplicates"),
            (arrivals.corrupt, "corrupt"),
            (arrivals.foreign, "unrelated frames"),
            (*missed, "missed because the tester fell behind"),
        ];
        for (count, label) in counts.into_iter().filter(|(count, _)| *count > 0) {
            writeln!(f, "  {count} {label}")?;
        }
        if !self.latencies.is_empty() {
            let latencies = PERCENTILES.map(|p| format!("p{p} {:.1}", self.latency_us(p)));
            writeln!(f, "latency in µs: {}", latencies.join(", "))?;
        }
        let disturbed_suffix = if conditions.undisturbed() { "" } else { ", DISTURBED" };
        let (share, gap) = (conditions.share, conditions.longest_gap_us);
        writeln!(
            f,
            "the tester had {share:.3} of its core, longest stall {gap:.0} µs{disturbed_suffix}"
        )
    }
}
