//! Instructions (counted by callgrind) and allocations per packet. Both are deterministic, so they
//! show small regressions in CI, where cycle counts are too noisy.
//!
//! The binary runs itself under callgrind once per workload. Callgrind counts only the function
//! that the cycle measurement also times.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use dataplane::alloc;
use serde::{Deserialize, Serialize};

use super::Error;
use super::harness::Harness;
use super::workload::{Frames, Network, Variant, Workload};

/// The options of instruction counting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Instructions {
    /// The file of committed counts.
    pub baseline: PathBuf,
    /// Whether the new counts replace the committed ones.
    pub bless: bool,
}

/// The arguments with which the binary runs itself, followed by the workload's name. It must then call
/// [`under_callgrind`].
pub const ARGUMENTS: [&str; 3] = ["perf", "pipeline", "--under-callgrind"];

/// The relative increase over the committed count above which a result is a regression.
pub const TOLERANCE: f64 = 0.03;

/// The file of committed counts.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
struct Baseline {
    /// Instructions per packet, by workload.
    instructions_per_packet: BTreeMap<String, f64>,
    /// Memory allocations per packet, by workload.
    #[serde(default)]
    allocations_per_packet: BTreeMap<String, f64>,
}

/// The instruction and allocation counts of one workload.
#[derive(Clone, PartialEq, Debug)]
pub struct Counted {
    /// The workload's name.
    pub workload: &'static str,
    /// Instructions per packet at a batch of 256.
    pub instructions: f64,
    /// The committed count; `None` for a new workload.
    pub committed: Option<f64>,
    /// Memory allocations per packet, after warm-up.
    pub allocations: f64,
    /// The committed allocations per packet.
    pub committed_allocations: f64,
    /// Whether the committed counts were replaced.
    pub blessed: bool,
}

impl Counted {
    pub(super) const HEADINGS: [&'static str; 5] =
        ["workload", "instructions", "committed", "change", "allocations"];

    /// Describes the regression, if there is one.
    pub(super) fn failure(&self) -> Option<String> {
        let Self { workload, allocations, committed_allocations, .. } = self;
        if allocations > committed_allocations && !self.blessed {
            return Some(format!(
                "{workload} allocates {allocations} times per packet, the committed count is \
                 {committed_allocations}"
            ));
        }
        let committed = self.committed.filter(|_| !self.blessed)?;
        let Self { workload, instructions, .. } = self;
        (*instructions > committed * (1.0 + TOLERANCE)).then(|| {
            format!(
                "{workload} takes {instructions:.1} instructions per packet, the committed count \
                 is {committed:.1}"
            )
        })
    }

    pub(super) fn cells(&self) -> [String; 5] {
        let committed = self.committed.map_or("none".to_owned(), |count| format!("{count:.1}"));
        let change = self.committed.map(|count| (self.instructions / count - 1.0) * 100.0);
        [
            self.workload.to_owned(),
            format!("{:.1}", self.instructions),
            committed,
            change.map_or(String::new(), |change| format!("{change:+.1} %")),
            self.allocations.to_string(),
        ]
    }
}

/// Counts the instructions of some workloads, and compares them with the committed counts or
/// replaces those.
///
/// # Errors
///
/// [`Error::Callgrind`] when it can't be run, [`Error::File`] and [`Error::Counts`] for the
/// committed counts.
pub fn count(
    workloads: &[&'static Workload],
    instructions: &Instructions,
) -> Result<Vec<Counted>, Error> {
    let Instructions { baseline: path, bless } = instructions;
    let mut baseline = read(path, *bless)?;
    let mut counts = Vec::new();
    for workload in workloads {
        let instructions = per_packet(workload, run(workload)?);
        let allocations = per_packet(workload, allocations(workload)?);
        let name = workload.name;
        let committed = |counts: &BTreeMap<String, f64>| counts.get(name).copied();
        counts.push(Counted {
            workload: name,
            instructions,
            committed: committed(&baseline.instructions_per_packet),
            allocations,
            committed_allocations: committed(&baseline.allocations_per_packet).unwrap_or(0.0),
            blessed: *bless,
        });
        baseline.instructions_per_packet.insert(name.to_owned(), instructions);
        baseline.allocations_per_packet.insert(name.to_owned(), allocations);
    }
    if *bless {
        write(path, &baseline)?;
    }
    Ok(counts)
}

/// Divides a count by the workload's packets, rounded to a tenth.
fn per_packet(workload: &Workload, count: u64) -> f64 {
    (count as f64 / packets(workload) as f64 * 10.0).round() / 10.0
}

/// Runs a fixed number of a workload's packets, for the callgrind that runs this process.
pub fn under_callgrind(name: &str) -> Result<(), Error> {
    let workload = Workload::named(name)?;
    let mut harness = Harness::new(workload)?;
    if matches!(workload.network, Network::Clients(_) | Network::Ruled(_))
        || workload.variant() == Variant::Mixed
    {
        harness.warm_up(WARM_UP_BATCHES, BATCH);
    }
    process_packets(&mut harness, workload);
    Ok(())
}

/// Processes the workload's packets, and returns the number of allocations in the measured function.
fn process_packets(harness: &mut Harness, workload: &Workload) -> u64 {
    let mut allocations = 0;
    for _ in 0..packets(workload) / BATCH {
        let port = harness.load(BATCH);
        let before = alloc::allocations();
        harness.process(port);
        allocations += alloc::allocations() - before;
        harness.settle();
    }
    allocations
}

/// The allocations of a second pass, after the first has grown all arrays.
fn allocations(workload: &'static Workload) -> Result<u64, Error> {
    if !alloc::is_counting() {
        return Err(Error::NotCounting);
    }
    let mut harness = Harness::new(workload)?;
    process_packets(&mut harness, workload);
    let allocations = process_packets(&mut harness, workload);
    // Drops would invalidate the count, because a dropped packet takes fewer instructions.
    match harness.totals().dropped {
        0 => Ok(allocations),
        dropped => Err(Error::Lossy { workload: workload.name, dropped }),
    }
}

const BATCH: usize = 256;
/// Enough batches for the flow cache to fill, or to pause.
const WARM_UP_BATCHES: usize = 96;

fn packets(workload: &Workload) -> usize {
    if workload.frames == Frames::Super { BATCH } else { 8 * BATCH }
}

/// Runs a workload under callgrind, and returns the instructions in the measured function.
fn run(workload: &'static Workload) -> Result<u64, Error> {
    let to_error = |log: String| Error::Callgrind { workload: workload.name, log };
    let binary = env::current_exe().map_err(|error| to_error(error.to_string()))?;
    let output_path = env::temp_dir().join(format!("heddle-callgrind-{}", std::process::id()));
    let output = Command::new("valgrind")
        .arg("--tool=callgrind")
        .arg("--toggle-collect=*heddle_measured_batch*")
        .arg(format!("--callgrind-out-file={}", output_path.display()))
        .arg(binary)
        .args(ARGUMENTS)
        .arg(workload.name)
        .output()
        .map_err(|error| to_error(format!("valgrind: {error}")))?;
    let counts = fs::read_to_string(&output_path);
    let _ = fs::remove_file(&output_path);
    let log = String::from_utf8_lossy(&output.stderr);
    let total = counts.ok().filter(|_| output.status.success()).and_then(|text| total(&text));
    total.filter(|&total| total > 0).ok_or_else(|| to_error(last_lines(&log)))
}

/// Parses the line `totals:` or `summary:` of callgrind's output.
fn total(text: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix("totals: "));
    let line = line.or_else(|| text.lines().find_map(|line| line.strip_prefix("summary: ")));
    line?.split_whitespace().next()?.parse().ok()
}

fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(10)..].join("\n")
}

/// Reads the committed counts. With `bless`, a missing file counts as empty.
fn read(path: &Path, bless: bool) -> Result<Baseline, Error> {
    match fs::read_to_string(path) {
        Ok(text) => serde_json::from_str(&text)
            .map_err(|source| Error::Counts { path: path.to_owned(), source }),
        Err(_) if bless => Ok(Baseline::default()),
        Err(source) => Err(Error::File { path: path.to_owned(), source }),
    }
}

fn write(path: &Path, baseline: &Baseline) -> Result<(), Error> {
    let to_error = |source| Error::Counts { path: path.to_owned(), source };
    let text = serde_json::to_string_pretty(baseline).map_err(to_error)? + "\n";
    fs::write(path, text).map_err(|source| Error::File { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callgrind_total_is_parsed() {
        assert_eq!(total("events: Ir\nsummary: 7\n\ntotals: 67257\n"), Some(67257));
        assert_eq!(total("events: Ir\nsummary: 257 1\n"), Some(257));
        assert_eq!(total("events: Ir\n"), None);
    }

    #[test]
    fn increase_above_three_percent_is_a_regression_unless_blessed() {
        let counted = |instructions, blessed| Counted {
            workload: "flood-8-ports",
            instructions,
            committed: Some(100.0),
            allocations: 0.0,
            committed_allocations: 0.0,
            blessed,
        };
        assert_eq!(counted(102.9, false).failure(), None);
        assert!(counted(103.1, false).failure().unwrap().contains("flood-8-ports takes 103.1"));
        assert_eq!(counted(110.0, true).failure(), None);
        assert_eq!(Counted { committed: None, ..counted(110.0, false) }.failure(), None);
        let allocating = Counted { allocations: 0.1, ..counted(100.0, false) };
        assert!(allocating.failure().unwrap().contains("allocates 0.1 times per packet"));
    }

    #[test]
    fn committed_counts_round_trip_and_bad_files_are_errors() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut baseline = Baseline::default();
        baseline.instructions_per_packet.insert("gateway-arp".to_owned(), 67.5);
        write(file.path(), &baseline).unwrap();
        assert_eq!(read(file.path(), false).unwrap(), baseline);
        fs::write(file.path(), "{").unwrap();
        assert!(matches!(read(file.path(), true), Err(Error::Counts { .. })));
        let missing = Path::new("/nonexistent/instructions.json");
        assert!(matches!(read(missing, false), Err(Error::File { .. })));
        assert_eq!(read(missing, true).unwrap(), Baseline::default());
    }
}
