//! Instructions (counted by callgrind) and allocations per packet. Both are deterministic, so they
//! show small regressions in CI, where cycle counts are too noisy.
//!
//! The binary runs itself under callgrind, once for all workloads, because valgrind takes seconds
//! to start. It builds each workload's tables with instrumentation off, and counts only the
//! function that the cycle measurement also times.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{self, Command, Stdio};
use std::time::Duration;
use std::{env, fs, io, thread};

use dataplane::alloc;
use serde::{Deserialize, Serialize};

use super::Error;
use super::harness::Harness;
use super::workload::{Frames, Network, Variant, Workload};

/// The options of instruction counting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Instructions {
    /// The path of the file with the baseline instruction counts, which is committed to the
    /// repository.
    pub baseline: PathBuf,
    /// Whether to overwrite the baseline file with the new counts.
    pub bless: bool,
}

/// The arguments with which this binary re-executes itself under callgrind, followed by the
/// comma-separated workload names. The child must then call [`under_callgrind`].
pub const ARGUMENTS: [&str; 3] = ["perf", "pipeline", "--under-callgrind"];

/// The relative increase over the committed count above which a result is a regression.
pub const TOLERANCE: f64 = 0.03;

/// The file of committed counts.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
struct Baseline {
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
    /// The baseline instruction count from the committed file; `None` for a new workload.
    pub committed: Option<f64>,
    /// Memory allocations per packet, after warm-up.
    pub allocations: f64,
    /// The baseline allocations per packet from the committed file.
    pub committed_allocations: f64,
    /// Whether the baseline file was overwritten with these counts.
    pub blessed: bool,
}

impl Counted {
    pub(super) const HEADINGS: [&'static str; 5] =
        ["workload", "instructions", "committed", "change", "allocations"];

    pub(super) fn regression(&self) -> Option<String> {
        let Self { workload, instructions, allocations, committed_allocations, .. } = self;
        if allocations > committed_allocations && !self.blessed {
            return Some(format!(
                "{workload} allocates {allocations} times per packet, the committed count is \
                 {committed_allocations}"
            ));
        }
        let committed = self.committed.filter(|_| !self.blessed)?;
        (*instructions > committed * (1.0 + TOLERANCE)).then(|| {
            format!(
                "{workload} takes {instructions:.1} instructions per packet, the committed count \
                 is {committed:.1}"
            )
        })
    }

    pub(super) fn cells(&self) -> [String; 5] {
        let committed = self.committed.map_or("none".to_owned(), |count| format!("{count:.1}"));
        let change_percent = self.committed.map(|count| (self.instructions / count - 1.0) * 100.0);
        [
            self.workload.to_owned(),
            format!("{:.1}", self.instructions),
            committed,
            change_percent.map_or(String::new(), |change| format!("{change:+.1} %")),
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
    let mut baseline = read_baseline(path, *bless)?;
    let mut counts = Vec::new();
    for (workload, total) in workloads.iter().zip(run_callgrind(workloads)?) {
        let instructions = per_packet(workload, total);
        let allocations = per_packet(workload, count_allocations(workload)?);
        let name = workload.name;
        let baseline_in = |counts: &BTreeMap<String, f64>| counts.get(name).copied();
        counts.push(Counted {
            workload: name,
            instructions,
            committed: baseline_in(&baseline.instructions_per_packet),
            allocations,
            committed_allocations: baseline_in(&baseline.allocations_per_packet).unwrap_or(0.0),
            blessed: *bless,
        });
        baseline.instructions_per_packet.insert(name.to_owned(), instructions);
        baseline.allocations_per_packet.insert(name.to_owned(), allocations);
    }
    if *bless {
        write_baseline(path, &baseline)?;
    }
    Ok(counts)
}

/// Divides a count by the workload's packets, rounded to a tenth.
fn per_packet(workload: &Workload, count: u64) -> f64 {
    (count as f64 / packet_count(workload) as f64 * 10.0).round() / 10.0
}

/// The entry point of the child process under callgrind: processes a fixed number of packets for
/// each workload in the comma-separated `names`, and makes callgrind dump its counts after each.
pub fn under_callgrind(names: &str) -> Result<(), Error> {
    for group in Vec::from_iter(names.split(',')).chunks(GROUP_SIZE) {
        let mut prepared: Vec<_> =
            group.iter().map(|name| prepare(name)).collect::<Result<_, _>>()?;
        control_callgrind(&["instrumentation on"])?;
        for (workload, harness) in &mut prepared {
            process_packets(harness, workload);
            control_callgrind(&["dump"])?;
        }
        control_callgrind(&["instrumentation off"])?;
    }
    Ok(())
}

fn prepare(name: &str) -> Result<(&'static Workload, Harness), Error> {
    let workload = Workload::named(name)?;
    let mut harness = Harness::new(workload)?;
    if matches!(workload.network, Network::Clients(_) | Network::Ruled(_))
        || workload.variant() == Variant::Mixed
    {
        harness.warm_up(WARM_UP_BATCHES, BATCH_SIZE);
    }
    Ok((workload, harness))
}

/// Sends monitor commands to callgrind. Does nothing unless this process was started under
/// callgrind by the instruction benchmark.
fn control_callgrind(commands: &[&str]) -> Result<(), Error> {
    if env::var_os(MONITOR_VARIABLE).is_none() {
        return Ok(());
    }
    let mut vgdb = Command::new("vgdb");
    // Disable ptrace, which a child may not use on its parent. valgrind then reads commands only
    // while this process is running.
    vgdb.args([&format!("--pid={}", process::id()), "--max-invoke-ms=0"]).stderr(Stdio::null());
    vgdb.args(commands.iter().flat_map(|command| ["-c", command]));
    let result = vgdb.spawn().and_then(|mut child| {
        while child.try_wait()?.is_none() {
            thread::sleep(Duration::from_micros(200));
        }
        let status = child.wait()?;
        if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
    });
    result.map_err(|source| Error::System { call: "vgdb", source })
}

/// Processes the workload's packets, and returns the number of allocations in the measured
/// function.
fn process_packets(harness: &mut Harness, workload: &Workload) -> u64 {
    let mut allocations = 0;
    for _ in 0..packet_count(workload) / BATCH_SIZE {
        let port = harness.load(BATCH_SIZE);
        let count_before = alloc::allocations();
        harness.process(port);
        allocations += alloc::allocations() - count_before;
        harness.settle();
    }
    allocations
}

/// Counts the memory allocations in a second pass over the workload, after a first pass has grown
/// all buffers to their final size.
fn count_allocations(workload: &'static Workload) -> Result<u64, Error> {
    if !alloc::is_counting() {
        return Err(Error::NotCounting);
    }
    let mut harness = Harness::new(workload)?;
    process_packets(&mut harness, workload);
    let allocations = process_packets(&mut harness, workload);
    Error::check_drops(workload.name, harness.totals().dropped).map(|()| allocations)
}

/// The environment variable that tells the child process that it runs under callgrind and may send
/// monitor commands.
const MONITOR_VARIABLE: &str = "HEDDLE_CALLGRIND_MONITOR";

/// The number of workloads whose tables are built together. Whenever instrumentation is switched,
/// valgrind translates all code again, which takes longer than most workloads.
const GROUP_SIZE: usize = 12;

const BATCH_SIZE: usize = 256;
/// The number of warm-up batches: enough for the flow cache to fill, or to disable itself.
const WARM_UP_BATCHES: usize = 96;

fn packet_count(workload: &Workload) -> usize {
    if workload.frames == Frames::Super { BATCH_SIZE } else { 8 * BATCH_SIZE }
}

/// Runs the workloads under callgrind, and returns the instructions of each in the measured
/// function.
fn run_callgrind(workloads: &[&'static Workload]) -> Result<Vec<u64>, Error> {
    let binary = env::current_exe().map_err(|source| Error::System { call: "readlink", source })?;
    let prefix = env::temp_dir().join(format!("heddle-callgrind-{}", process::id()));
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--instr-atstart=no"])
        .arg("--toggle-collect=*heddle_measured_batch*")
        .arg(format!("--callgrind-out-file={}", prefix.display()))
        .arg(binary)
        .args(ARGUMENTS)
        .arg(Vec::from_iter(workloads.iter().map(|workload| workload.name)).join(","))
        .env(MONITOR_VARIABLE, "1")
        .output();
    let log = match output {
        Ok(output) => last_lines(&String::from_utf8_lossy(&output.stderr)),
        Err(error) => format!("valgrind: {error}"),
    };
    let _ = fs::remove_file(&prefix);
    let take_dump = |(workload, number): (&&'static Workload, usize)| {
        let path = prefix.with_extension(number.to_string());
        let total = fs::read_to_string(&path).ok().and_then(|text| parse_total(&text));
        let _ = fs::remove_file(&path);
        let to_error = || Error::Callgrind { workload: workload.name, log: log.clone() };
        total.filter(|&total| total > 0).ok_or_else(to_error)
    };
    workloads.iter().zip(1..).map(take_dump).collect()
}

/// Parses the line `totals:` or `summary:` of callgrind's output.
fn parse_total(text: &str) -> Option<u64> {
    let find = |prefix| text.lines().find_map(|line| line.strip_prefix(prefix));
    find("totals: ").or_else(|| find("summary: "))?.split_whitespace().next()?.parse().ok()
}

fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(10)..].join("\n")
}

/// Reads the committed counts. With `bless`, a missing file counts as empty.
fn read_baseline(path: &Path, bless: bool) -> Result<Baseline, Error> {
    match fs::read_to_string(path) {
        Ok(text) => serde_json::from_str(&text)
            .map_err(|source| Error::Counts { path: path.to_owned(), source }),
        Err(_) if bless => Ok(Baseline::default()),
        Err(source) => Err(Error::File { path: path.to_owned(), source }),
    }
}

fn write_baseline(path: &Path, baseline: &Baseline) -> Result<(), Error> {
    let to_error = |source| Error::Counts { path: path.to_owned(), source };
    let text = serde_json::to_string_pretty(baseline).map_err(to_error)? + "\n";
    fs::write(path, text).map_err(|source| Error::File { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callgrind_total_is_parsed() {
        assert_eq!(parse_total("events: Ir\nsummary: 7\n\ntotals: 67257\n"), Some(67257));
        assert_eq!(parse_total("events: Ir\nsummary: 257 1\n"), Some(257));
        assert_eq!(parse_total("events: Ir\n"), None);
    }

    #[test]
    fn instruction_increase_above_three_percent_fails_unless_the_baseline_is_updated() {
        let counted = |instructions, blessed| Counted {
            workload: "flood-8-ports",
            instructions,
            committed: Some(100.0),
            allocations: 0.0,
            committed_allocations: 0.0,
            blessed,
        };
        assert_eq!(counted(102.9, false).regression(), None);
        assert!(counted(103.1, false).regression().unwrap().contains("flood-8-ports takes 103.1"));
        assert_eq!(counted(110.0, true).regression(), None);
        assert_eq!(Counted { committed: None, ..counted(110.0, false) }.regression(), None);
        let with_allocation = Counted { allocations: 0.1, ..counted(100.0, false) };
        assert!(with_allocation.regression().unwrap().contains("allocates 0.1 times per packet"));
    }

    #[test]
    fn instruction_baseline_file_round_trips_and_invalid_files_are_errors() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut baseline = Baseline::default();
        baseline.instructions_per_packet.insert("gateway-arp".to_owned(), 67.5);
        write_baseline(file.path(), &baseline).unwrap();
        assert_eq!(read_baseline(file.path(), false).unwrap(), baseline);
        fs::write(file.path(), "{").unwrap();
        std::assert_matches!(read_baseline(file.path(), true), Err(Error::Counts { .. }));
        let missing = Path::new("/nonexistent/instructions.json");
        std::assert_matches!(read_baseline(missing, false), Err(Error::File { .. }));
        assert_eq!(read_baseline(missing, true).unwrap(), Baseline::default());
    }
}
