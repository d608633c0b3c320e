//! Cross-checks the search against FD.io's MLRsearch on the same simulated devices. That Python
//! package requests its trials on standard output (`testdata/mlrsearch.py`).

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::simulated::SimulatedDevice;
use super::{Device, Goal, Search};

#[test]
fn search_agrees_with_mlrsearch_on_a_device_with_a_hard_rate_limit() {
    let Some(python) = find_python() else { return };
    assert_agreement(&python, &SimulatedDevice::with_hard_limit(1_234_567.0));
}

#[test]
fn matches_mlrsearch_when_loss_rises_gradually_with_load() {
    let Some(python) = find_python() else { return };
    let [no_drop, partial] = assert_agreement(
        &python,
        &SimulatedDevice { knee: 1e6, ..SimulatedDevice::with_hard_limit(8e6) },
    );
    assert!(partial / no_drop > 7.9, "{no_drop} and {partial}");
}

#[test]
fn matches_mlrsearch_on_a_noisy_device() {
    let Some(python) = find_python() else { return };
    let device = SimulatedDevice::with_hard_limit(2_345_678.0);
    assert_agreement(&python, &SimulatedDevice { noise_percent: 20, ..device });
}

/// Asserts that both searches find lower bounds within the goals' width of each other, and returns
/// this crate's.
fn assert_agreement(python: &Path, device: &SimulatedDevice) -> [f64; 2] {
    let goals = [Goal::no_drop(), Goal::partial_drop()];
    let budget = Duration::from_secs(600);
    let search = Search { goals: goals.to_vec(), min_load: 1e4, max_load: 3e7, budget };
    let (mut subject, mut reference) = (device.clone(), device.clone());
    let bounds = search.run(&mut subject).unwrap();
    let bounds = [0, 1].map(|goal| bounds[goal].unwrap().lower_bound);
    let expected = run_mlrsearch(python, &search, &mut reference);
    println!("{bounds:?} in {:?}, {expected:?} in {:?}", subject.total_time, reference.total_time);
    for ((goal, subject), reference) in goals.iter().zip(bounds).zip(&expected) {
        let relative_error = (subject - reference).abs() / subject.max(*reference);
        assert!(relative_error <= goal.width, "{subject} and {reference} for {goal:?}");
    }
    assert_eq!(expected.len(), goals.len());
    bounds
}

/// The lower bounds that the MLRsearch package finds.
fn run_mlrsearch(python: &Path, search: &Search, device: &mut SimulatedDevice) -> Vec<f64> {
    let mut child = Command::new(python)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/search/testdata/mlrsearch.py"))
        .args([search.min_load, search.max_load].map(|load| load.to_string()))
        .args(search.goals.iter().map(|goal| serde_json::to_string(goal).unwrap()))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut bounds = vec![];
    for line in BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap) {
        let words: Vec<&str> = line.split(' ').collect();
        let parse_word = |index: usize| words[index].parse::<f64>().unwrap();
        if words[0] == "trial" {
            let duration = Duration::from_secs_f64(parse_word(2));
            let trial = device.trial(parse_word(1), duration).unwrap();
            writeln!(stdin, "{} {}", trial.sent, trial.lost).unwrap();
        } else {
            bounds.push(parse_word(1));
        }
    }
    assert!(child.wait().unwrap().success());
    bounds
}

/// The interpreter of the package's virtual environment; `None`, with a notice, if it is missing.
fn find_python() -> Option<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let python = root.join("target/tools/mlrsearch/bin/python3");
    if !python.exists() {
        netdev::testing::report_skipped("MLRsearch, which `tests/run slow-unit` installs");
        return None;
    }
    Some(python)
}
