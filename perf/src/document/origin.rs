//! Records the machine and revision of a run, and decides whether a measurement was disturbed.

use std::fmt;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{Conditions, MIN_CPU_SHARE, Origin};
use crate::machine::Machine;

impl Origin {
    /// This machine, now.
    pub fn current() -> Self {
        let started = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            machine: Machine::current(),
            processor: processor(),
            clocks_per_second: dataplane::cpu::tsc_frequency(),
            commit: commit(),
            started: started.map_or(0, |time| time.as_secs()),
        }
    }
}

impl Origin {
    /// When it began.
    fn date(&self) -> String {
        httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(self.started))
    }

    /// Whether figures from both can be compared as they are.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let machine = |origin: &Self| {
            let Machine { kernel, cores, .. } = origin.machine.clone();
            (origin.processor.clone(), kernel, cores)
        };
        machine(self) == machine(other)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { machine, processor, commit, .. } = self;
        let gigahertz = self.clocks_per_second as f64 / 1e9;
        write!(
            f,
            "heddle {commit} on {processor}, {machine}; TSC at {gigahertz:.3} GHz, {}",
            self.date()
        )
    }
}

impl Conditions {
    /// The least share and the longest gap of two that may be known.
    pub(crate) fn worse(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        let Some((one, other)) = one.zip(other) else { return one.or(other) };
        Some(Self {
            share: one.share.min(other.share),
            longest_gap_us: one.longest_gap_us.max(other.longest_gap_us),
        })
    }

    /// Whether the thread had its core to itself.
    pub fn undisturbed(self) -> bool {
        self.share >= MIN_CPU_SHARE
    }

    /// What disturbed it, if anything did.
    pub fn disturbance(self) -> Option<String> {
        (!self.undisturbed()).then(|| disturbance(self.share))
    }
}

/// The sentence about a thread that had less than [`MIN_CPU_SHARE`] of its core.
pub(crate) fn disturbance(share: f64) -> String {
    format!("the measured thread had {share:.3} of its core")
}

/// The model name in `/proc/cpuinfo`.
fn processor() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with("model name"));
    let name = line.and_then(|line| line.split_once(": "));
    name.map_or_else(|| "unknown".to_owned(), |(_, name)| name.trim().to_owned())
}

/// The revision that was built, if the build was told, else that of the directory we are in.
fn commit() -> String {
    if let Some(commit) = option_env!("HEDDLE_COMMIT") {
        return commit.to_owned();
    }
    let output = Command::new("git").args(["rev-parse", "--short=12", "HEAD"]).output();
    let text = output.ok().filter(|output| output.status.success());
    let text = text.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    text.unwrap_or_else(|| "unknown".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_without_its_core_is_disturbed() {
        let conditions = |share| Conditions { share, longest_gap_us: 67.0 };
        assert_eq!(conditions(0.98).disturbance(), None);
        assert!(conditions(0.9757).disturbance().unwrap().contains("0.976 of its core"));
    }
}
