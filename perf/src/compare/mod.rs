//! `heddle perf compare`, `limits` and `deadlines`: run the same topology and traffic through
//! heddle and through each available baseline, with interleaved repeats.

mod apps;
mod changes;
mod deadlines;
mod docker;
mod esp;
mod flood;
mod generators;
mod hosts;
mod limits;
mod packets;
mod pods;
mod rates;
mod shaper;
mod table;
mod tcp;
mod vhost_user;
mod vpp;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use indicatif::ProgressBar;

use crate::document::{Better, Document, Figure, HEDDLE, Key};
use crate::lab::host::Lab;
use crate::lab::peers::lans::Layout;
use crate::lab::peers::{Connection, Subject, Testbed};
use crate::lab::{Cancel, Error, Result, cpu};
use crate::pipeline::{self, measure};
use crate::threads::join;
use table::{Reading, Table};

pub use apps::app_rows;
pub use deadlines::deadline_groups;

/// The options of a comparison run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// The heddle binary.
    pub heddle: PathBuf,
    /// The names of the tables to measure; empty for all but `loss-free` and `shaper`.
    pub tables: Vec<String>,
    /// Use few, short repeats as a smoke test. The figures are then unreliable.
    pub quick: bool,
}

impl Options {
    fn selects_table(&self, name: &str) -> bool {
        let is_default = self.tables.is_empty() && !ON_REQUEST.contains(&name);
        is_default || self.tables.iter().any(|table| table == name)
    }
}

/// Options of `heddle perf compare` that restrict which rows are measured, and how often heddle and
/// its baseline alternate.
#[derive(Clone, Default, Debug)]
pub struct Selection {
    /// The number of short, alternating measurements of heddle and its baseline in the TCP tables
    /// and in `apps`. If it is set, these tables compare only heddle's default configuration with
    /// their main baseline.
    pub pairs: Option<NonZeroUsize>,
    /// Substrings that select [rows](row_names) by name; empty for all.
    pub rows: Vec<String>,
    /// Whether the machine is emulated with one nanosecond per instruction, so that the table `esp`
    /// reports instructions.
    pub clock_counts_instructions: bool,
    /// The seed of the random order in which each table's rows are measured.
    pub seed: u64,
}

impl Selection {
    fn includes(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|text| row.contains(text))
    }
}

/// The rows that [`Selection::rows`] can select: those of the tables `packets`, `vhost-user`, `apps`, `docker`,
/// `mesh`, `firewall`, `pods` and `vpp`.
pub fn row_names() -> impl Iterator<Item = String> {
    let vpp_rows = vpp::WORKLOADS.map(str::to_owned);
    packets::row_names()
        .chain(vhost_user::row_names())
        .chain(app_rows())
        .chain(docker::row_names())
        .chain(docker::firewall::row_names())
        .chain(pods::row_names())
        .chain(vpp_rows)
}

type Measure = fn(&Comparison<'_>, &mut Table<'_>) -> Result<()>;

/// All tables: the name on the command line (consecutive tables may share one), the heading, and
/// the measuring function.
const BENCHMARKS: [(&str, &str, Measure); 24] = [
    ("vhost-user", "small packets through vhost-user, on one core", vhost_user::measure),
    ("packets", "small packets, container to container", packets::measure),
    ("loss-free", "loss-free rates, container to container", packets::measure_loss_free),
    ("generators", "packet generators on one core", generators::measure),
    ("shaper", "the throughput search on a shaper", shaper::measure),
    ("tcp", "TCP and UDP by the kernel, container to container", tcp::measure),
    ("services", "TCP through a virtual IP", tcp::measure_vip),
    ("published", "TCP through a published port", tcp::measure_dnat),
    ("egress", "TCP from a container to the outside", tcp::measure_egress),
    ("parent", "TCP and UDP from a container to the LAN", tcp::measure_lan),
    ("lan", "TCP and UDP between two LAN ports", |context, table| {
        tcp::measure_machines(context, table, Layout::LanPorts)
    }),
    ("trunk", "TCP and UDP from a guest on a trunk to a VLAN", |context, table| {
        tcp::measure_machines(context, table, Layout::Trunk)
    }),
    ("overlay", "TCP and UDP between the LAN ports of two hosts", |context, table| {
        tcp::measure_machines(context, table, Layout::Overlay)
    }),
    ("hosts", "TCP and UDP by the kernel, across hosts", hosts::measure),
    ("encrypted", "TCP and UDP over an encrypted overlay", hosts::measure_esp),
    ("encrypted", "TCP and UDP, encrypted, with the wire's offloads", hosts::measure_esp_tso),
    ("esp", "an encrypted overlay beside the kernel's ESP", esp::measure),
    ("docker", "containers beside Docker's own drivers", docker::measure),
    ("mesh", "the routing mesh beside Docker's", docker::measure_mesh),
    ("firewall", "a Compose project with access rules", docker::firewall::measure),
    ("pods", "Kubernetes pods beside kube-proxy's rules", pods::measure),
    ("apps", "nginx and Redis behind three replicas, against the kernel", apps::measure),
    ("changes", "changes, starts and memory", changes::measure),
    ("vpp", "the pipeline beside VPP", vpp::measure),
];

/// The tables that are measured only if they are named, because their trials take long.
const ON_REQUEST: [&str; 2] = ["loss-free", "shaper"];

/// The names of the benchmarks that [`Options::tables`] can select.
pub fn tables() -> impl Iterator<Item = &'static str> {
    BENCHMARKS
        .chunk_by(|table, next| table.0 == next.0)
        .map(|tables| tables[0].0)
        .chain([PIPELINE_TABLE])
}

/// Measures the tables that the options name, and adds them to `document`.
///
/// # Errors
/// If the lab cannot be built, heddle fails, or `cancel` was set. An unavailable baseline is only
/// noted in the document.
pub fn run(options: &Options, cancel: &Cancel, document: &mut Document) -> Result<()> {
    run_selection(options, Selection::default(), cancel, document)
}

/// Like [`run`], with a [`Selection`] of rows and paired measurements.
pub fn run_selection(
    options: &Options,
    selection: Selection,
    cancel: &Cancel,
    document: &mut Document,
) -> Result<()> {
    let lab = Lab::new(cancel.clone())?;
    let context = Comparison { selection, ..Comparison::new(&lab, options)? };
    for (name, heading, measure) in
        BENCHMARKS.into_iter().filter(|(name, ..)| options.selects_table(name))
    {
        let seed = context.selection.seed;
        let mut table = Table::with_seed(heading, document, seed);
        measure(&context, &mut table)?;
        table.add_note(format!("The rows were measured in a random order: --seed {seed}"));
        cancel.check()?;
        context.show_progress(&format!("{name} is done"));
    }
    if options.selects_table(PIPELINE_TABLE) {
        context.show_progress("in-memory pipeline");
        // Run the pipeline benchmark on a separate thread, because it pins its thread to a core.
        let options = context.budget.pipeline_options(context.cores[1]);
        let report = thread::scope(|scope| join(scope.spawn(|| pipeline::run(&options))))?;
        let Document { figures, notes, .. } = report.document([PIPELINE_TABLE]);
        document.figures.extend(figures);
        document.notes.extend(notes);
    }
    Ok(())
}

/// `heddle perf limits`: measures the TCP rate under an endpoint's limits, and the throughput that
/// a flood from one container costs the others. Adds the figures to `document`, and returns one
/// line for each whose median misses its target. [`Options::tables`] is ignored.
///
/// # Errors
/// If the lab can't be made, heddle fails, or `cancel` was set.
pub fn limits(options: &Options, cancel: &Cancel, document: &mut Document) -> Result<Vec<String>> {
    let lab = Lab::new(cancel.clone())?;
    let context = Comparison::new(&lab, options)?;
    limits::measure(&context, &mut Table::new("TCP under a rate limit", document))?;
    flood::measure(&context, &mut Table::new("TCP during a flood", document))?;
    Ok(document.figures.iter().filter_map(target_miss_text).collect())
}

/// `heddle perf deadlines`: measures the times of restarts, changes and failure detection, for the
/// groups in [`Options::tables`]. Adds the figures to `document`. Returns one line for each
/// measurement that failed and, unless [`Options::quick`] is set, for each median that misses its
/// target.
///
/// # Errors
/// If the lab can't be made, or `cancel` was set.
pub fn deadlines(
    options: &Options,
    cancel: &Cancel,
    document: &mut Document,
) -> Result<Vec<String>> {
    let lab = Lab::new(cancel.clone())?;
    let mut table = Table::new("deadlines", document);
    let mut failures = deadlines::measure(&Comparison::new(&lab, options)?, &mut table)?;
    if !options.quick {
        failures.extend(document.figures.iter().filter_map(target_miss_text));
    }
    Ok(failures)
}

/// Returns a failure message if a measurement's median misses its target.
fn target_miss_text(figure: &Figure) -> Option<String> {
    let (median, target) = (figure.spread()?.median, figure.target?);
    let (is_met, relation) = match figure.better? {
        Better::Lower => (median < target, "below"),
        Better::Higher => (median >= target, "at least"),
    };
    let Figure { key: Key { workload, quantity, .. }, unit, .. } = figure;
    (!is_met).then(|| {
        format!("{workload}: {quantity} is {median:.1} {unit}, expected {relation} {target} {unit}")
    })
}

/// The name of the in-memory pipeline benchmark, which has no baseline.
const PIPELINE_TABLE: &str = "pipeline";

/// The duration of each alternating measurement with [`Selection::pairs`]. It is short, because a
/// VM's speed changes within seconds.
const PAIRED_DURATION: Duration = Duration::from_millis(50);

/// How long idle CPU is measured.
const IDLE_WINDOW: Duration = Duration::from_secs(5);

/// The number of repeats and the duration of each measurement in a benchmark run.
#[derive(Clone, Copy, Debug)]
struct MeasurementBudget {
    repeats: usize,
    /// The duration of one measurement.
    time: Duration,
}

impl MeasurementBudget {
    const FULL: Self = Self { repeats: 5, time: Duration::from_millis(400) };
    const QUICK: Self = Self { repeats: 1, time: Duration::from_millis(50) };

    /// The options of the pipeline benchmark: cycles per packet, cost curves and scaling.
    fn pipeline_options(&self, core: usize) -> pipeline::Options {
        let defaults = pipeline::Options { core, ..pipeline::Options::default() };
        if self.repeats > 1 {
            pipeline::Options { curves: true, scaling: true, ..defaults }
        } else {
            pipeline::Options { batches: vec![256], repeats: 3, ..defaults }
        }
    }
}

/// The lab, options and cores that all benchmarks of a run share.
struct Comparison<'a> {
    lab: &'a Lab,
    options: &'a Options,
    budget: MeasurementBudget,
    selection: Selection,
    cancel: &'a Cancel,
    /// The cores of the packet generator and of the system under test; the same on a single-core
    /// machine.
    cores: [usize; 2],
    progress: ProgressBar,
    testbed_count: AtomicU32,
}

impl<'a> Comparison<'a> {
    fn new(lab: &'a Lab, options: &'a Options) -> Result<Self> {
        Ok(Self {
            lab,
            options,
            budget: if options.quick { MeasurementBudget::QUICK } else { MeasurementBudget::FULL },
            selection: Selection::default(),
            cancel: lab.cancel(),
            cores: measure::default_cores()?,
            progress: crate::progress::spinner("{spinner} {elapsed} {msg}"),
            testbed_count: AtomicU32::new(0),
        })
    }

    /// Whether to measure the system named `subject`. With [`Selection::pairs`], only heddle,
    /// `baseline` and two related variants are.
    fn should_measure(&self, subject: &str, baseline: &str) -> bool {
        let paired_systems = [HEDDLE, baseline, tcp::HEDDLE_SOURCE_ROUTE, hosts::KERNEL_WITH_RULES];
        self.selection.pairs.is_none() || paired_systems.contains(&subject)
    }

    /// The indices of the systems under test, in measurement order. Every second repeat is
    /// reversed, so that a drift of the machine's speed favours no system.
    fn run_order(&self, subjects: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.rounds(self.budget.repeats)).flat_map(move |repeat| {
            (0..subjects)
                .map(move |index| if repeat % 2 == 0 { index } else { subjects - 1 - index })
        })
    }

    /// How often each system is measured.
    fn rounds(&self, default: usize) -> usize {
        let default = if self.options.quick { 1 } else { default };
        self.selection.pairs.map_or(default, NonZeroUsize::get)
    }

    fn tcp_duration(&self) -> Duration {
        self.selection.pairs.map_or(self.budget.time, |_| PAIRED_DURATION)
    }

    /// The highest CPU use of these heddle processes without traffic. It is reported because a
    /// switch can lower its latency by polling.
    fn measure_idle_cpu(&self, pids: &[u32]) -> Result<Reading> {
        let window = if self.options.quick { self.budget.time } else { IDLE_WINDOW };
        // The first window is discarded: in it, the flows of the preceding traffic expire.
        let [_, percents] = [(); 2].map(|()| cpu::percent_of_core(pids, window, self.cancel));
        let max_percent = percents?.into_iter().fold(0.0, f64::max);
        Ok(Reading::new("idle CPU", "% of a core", Better::Lower, max_percent))
    }

    fn unique_name(&self, kind: &str) -> String {
        format!("{kind}-{}", self.testbed_count.fetch_add(1, Ordering::Relaxed))
    }

    fn show_progress(&self, activity: &str) {
        self.progress.set_message(activity.to_owned());
    }

    fn new_testbed(&self, kind: &str) -> Result<Testbed<'_>> {
        Testbed::new(self.lab, &self.options.heddle, &self.unique_name(kind), self.cores[1])
    }

    fn connect(
        &self,
        subject: &dyn Subject,
        kind: &str,
    ) -> Result<(Testbed<'_>, Box<dyn Connection>)> {
        self.show_progress(&format!("building {}", subject.name()));
        if let Some(reason) = subject.lacks() {
            return Err(Error::Unavailable(reason));
        }
        let testbed = self.new_testbed(kind)?;
        let connection = subject.connect(&testbed)?;
        Ok((testbed, connection))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_missed_if_the_median_is_on_the_wrong_side_of_it() {
        let miss_message = |better, target| {
            let key = Key::new("flood", "broadcast", "loss", "heddle");
            target_miss_text(&Figure { target, ..Figure::new(key, "%", better, [67.0, 3.0, 25.0]) })
        };
        let message = "broadcast: loss is 25.0 %, expected below 25 %";
        assert_eq!(miss_message(Better::Lower, Some(25.0)).as_deref(), Some(message));
        assert_eq!(miss_message(Better::Lower, Some(26.0)), None);
        assert_eq!(miss_message(Better::Higher, Some(25.0)), None);
        assert!(miss_message(Better::Higher, Some(26.0)).is_some());
        assert_eq!(miss_message(Better::Higher, None), None);
    }
}
