//! Converts the pipeline report to a [`Document`], with every repeat.

use super::curves::{Curves, changes, macs, ports, vteps};
use super::instructions::Counted;
use super::report::{Report, Row};
use super::scaling::Scaling;
use crate::document::{
    Better, Document, Figure, HEDDLE, Key, MIN_CPU_SHARE, Note, Point, Reference, SCHEMA,
    disturbance_text,
};
use crate::spread::Repeats;

const PIPELINE_TITLE: &str = "pipeline";
const INSTRUCTIONS_TITLE: &str = "instructions";
const SCALING_TITLE: &str = "two workers";

impl Report {
    /// Converts all results to a [`Document`]. `command` is the program's arguments.
    pub fn document<T: Into<String>>(&self, command: impl IntoIterator<Item = T>) -> Document {
        let mut figures: Vec<Figure> = self.rows.iter().flat_map(Row::figures).collect();
        figures.extend(self.instructions.iter().map(Counted::figure));
        figures.extend(self.curves.iter().flat_map(Curves::figures));
        figures.extend(self.scaling.iter().flat_map(Scaling::figures));
        Document {
            schema: SCHEMA.to_owned(),
            command: command.into_iter().map(Into::into).collect(),
            origin: self.origin.clone(),
            seconds: self.seconds,
            figures,
            unavailable: Vec::new(),
            notes: self.notes(),
        }
    }

    fn notes(&self) -> Vec<Note> {
        let mut notes = Vec::new();
        if !self.rows.is_empty() {
            notes.push(note(PIPELINE_TITLE, format!("Cold: {}.", self.cold())));
            notes.extend(self.trace_lines().map(|steps| note(PIPELINE_TITLE, steps)));
        }
        if self.curves.is_some() {
            notes.push(note(ports::TITLE, ports::DESCRIPTION));
            notes.push(note(macs::TITLE, macs::DESCRIPTION));
            notes.push(note(changes::TITLE, changes::DESCRIPTION));
            notes.push(note(vteps::TITLE, vteps::DESCRIPTION));
        }
        if !self.scaling.is_empty() {
            notes.push(note(SCALING_TITLE, "Generator and sink are on the workers' own cores."));
        }
        notes
    }
}

impl Row {
    fn figures(&self) -> Vec<Figure> {
        let Self { workload, cache, batch, .. } = self;
        let workload = format!("{workload}, {cache}, batch {batch}");
        let key = |quantity| Key::new(PIPELINE_TITLE, &workload, quantity, HEDDLE);
        let cycles_figure = |quantity, clocks: &Repeats| {
            cost_figure(key(quantity), "clocks", clocks).under(self.conditions)
        };
        let mut figures = vec![cycles_figure("clocks per packet", &self.clocks)];
        let io_cycles = self.clocks_with_ends.iter();
        figures
            .extend(io_cycles.map(|repeats| cycles_figure("clocks per packet with ends", repeats)));
        figures.push(count_figure(key("allocations per packet"), "allocations", self.allocations));
        figures
    }
}

impl Counted {
    fn figure(&self) -> Figure {
        let key = Key::new(INSTRUCTIONS_TITLE, self.workload, "instructions per packet", HEDDLE);
        let reference =
            self.committed.map(|value| Reference { subject: "committed".into(), value });
        Figure { reference, ..count_figure(key, "instructions", self.instructions) }
    }
}

impl Scaling {
    fn figures(&self) -> [Figure; 3] {
        let new_figure = |workers: &str, quantity, unit, repeats: &Repeats| {
            let workload = format!("{}, {workers}", self.workload);
            let key = Key::new(SCALING_TITLE, &workload, quantity, HEDDLE);
            let figure = Figure::new(key, unit, Better::Higher, repeats.values.iter().copied());
            with_cpu_share(figure, &self.share)
        };
        let ratio = new_figure("2 workers against 1", "speed-up", "times", &self.ratio);
        [
            new_figure("1 worker", "throughput", "Mpps", &self.one_mpps),
            new_figure("2 workers", "throughput", "Mpps", &self.two_mpps),
            Figure { target: Some(1.9), ..ratio },
        ]
    }
}

impl Curves {
    fn figures(&self) -> Vec<Figure> {
        let mut figures = Vec::new();
        for point in &self.ports {
            let key = curve_key(ports::TITLE, "one busy port", "ports", point.ports.into());
            let figure = cost_figure(key("clocks per packet"), "clocks", &point.clocks);
            figures.push(with_cpu_share(figure, &point.share));
        }
        for point in &self.macs {
            // Plot the nominal size, because the number of learned addresses may differ slightly.
            let key = curve_key(macs::TITLE, "learned FDB", "MACs", point.size);
            figures.push(count_figure(key("memory per MAC"), "bytes", point.bytes_each));
            figures.push(cost_figure(key("lookup"), "ns", &point.lookup_ns));
            figures.push(cost_figure(key("learning again"), "ns", &point.learn_ns));
            figures.push(cost_figure(key("sweep"), "ms", &point.sweep_ms));
        }
        for point in &self.changes {
            let key = curve_key(changes::TITLE, "one endpoint more", "endpoints", point.endpoints);
            figures.push(cost_figure(key("making the tables"), "µs", &point.change_us));
            figures.push(cost_figure(key("until in force"), "µs", &point.in_force_us));
        }
        for point in &self.vteps {
            let key = curve_key(vteps::TITLE, "50 remotes each", "VTEPs", point.peers.into());
            figures.push(count_figure(key("memory"), "bytes", point.bytes as f64));
            figures.push(cost_figure(key("lookup"), "ns", &point.lookup_ns));
            figures.push(cost_figure(key("moving one remote"), "µs", &point.move_us));
        }
        figures
    }
}

/// Returns a function that builds the report key of a quantity at one position of a cost curve.
fn curve_key(table: &str, workload: &str, axis: &str, position: u32) -> impl Fn(&str) -> Key {
    let at = Some(Point { axis: axis.to_owned(), value: position.into() });
    move |quantity| Key { at: at.clone(), ..Key::new(table, workload, quantity, HEDDLE) }
}

fn cost_figure(key: Key, unit: &str, repeats: &Repeats) -> Figure {
    Figure::new(key, unit, Better::Lower, repeats.values.iter().copied())
}

fn count_figure(key: Key, unit: &str, count: f64) -> Figure {
    Figure::new(key, unit, Better::Lower, [count])
}

/// Marks a figure as disturbed if the median CPU share of its thread was too low.
fn with_cpu_share(figure: Figure, share: &Repeats) -> Figure {
    let share = share.spread.median;
    Figure { disturbed: (share < MIN_CPU_SHARE).then(|| disturbance_text(share)), ..figure }
}

fn note(table: &str, text: impl Into<String>) -> Note {
    Note { table: table.to_owned(), text: text.into() }
}

#[cfg(test)]
mod tests {
    use super::super::report::Cache;
    use super::*;
    use crate::document::{Conditions, Origin};

    fn row(cache: Cache, batch: usize, share: f64) -> Row {
        Row {
            workload: "bridge-learned-64",
            steps: vec!["learn".to_owned(), "forward".to_owned()],
            cache,
            batch,
            packets: 257,
            clocks: Repeats::of([67.0, 65.5, 70.0]).unwrap(),
            clocks_with_ends: Repeats::of([99.0, 98.0, 97.0]).filter(|_| cache == Cache::Hot),
            allocations: 0.0,
            conditions: Conditions { share, longest_gap_us: 5.0 },
        }
    }

    #[test]
    fn report_document_keeps_all_measured_values_warnings_and_notes() {
        let rows = vec![row(Cache::Hot, 256, 1.0), row(Cache::Cold, 67, 0.9)];
        let (origin, sweep_bytes, seconds) = (Origin::current(), 64 << 20, 1.5);
        let (instructions, curves, scaling) = (Vec::new(), None, Vec::new());
        let report = Report { origin, sweep_bytes, seconds, rows, instructions, curves, scaling };
        let document = report.document(["perf", "pipeline"]);
        let find_figure = |workload: &str, quantity: &str| {
            let workload = format!("bridge-learned-64, {workload}");
            document.figure(&Key::new(PIPELINE_TITLE, &workload, quantity, HEDDLE)).unwrap()
        };
        let hot_figure = find_figure("hot, batch 256", "clocks per packet");
        assert_eq!(hot_figure.values, [67.0, 65.5, 70.0]);
        assert!(hot_figure.reference.is_none());
        let with_io = find_figure("hot, batch 256", "clocks per packet with ends");
        assert_eq!(with_io.values, [99.0, 98.0, 97.0]);
        assert!(with_io.reference.is_none());
        let cold = find_figure("cold, batch 67", "clocks per packet");
        assert!(
            cold.reference.is_none() && cold.disturbed.is_some() && hot_figure.disturbed.is_none()
        );
        assert_eq!(find_figure("cold, batch 67", "allocations per packet").values, [0.0]);
        let notes: Vec<&str> = document.notes.iter().map(|note| &*note.text).collect();
        assert!(notes[0].starts_with("Cold: 64 MiB"));
        assert_eq!(notes[1..], ["bridge-learned-64: learn, forward"]);
    }
}
