//! Records the machine and revision of a run, and decides whether a measurement was disturbed.

use std::fmt;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::{Conditions, MIN_CPU_SHARE, Origin};
use crate::machine::Machine;

static COMMIT: OnceLock<String> = OnceLock::new();

impl Origin {
    /// Names the commit that this program was built from, for all later reports.
    pub fn set_commit(commit: &str) {
        COMMIT.get_or_init(|| commit.to_owned());
    }

    /// Describes this machine and the current time.
    pub fn current() -> Self {
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            machine: Machine::current(),
            processor: processor_name(),
            clocks_per_second: dataplane::cpu::tsc_frequency(),
            commit: git_commit(),
            started: unix_time.map_or(0, |time| time.as_secs()),
        }
    }

    pub(super) fn is_same_machine(&self, other: &Self) -> bool {
        let (left, right) = (&self.machine, &other.machine);
        self.processor == other.processor
            && left.kernel == right.kernel
            && left.cores == right.cores
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { machine, processor, commit, .. } = self;
        let gigahertz = self.clocks_per_second as f64 / 1e9;
        let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(self.started));
        write!(f, "heddle {commit} on {processor}, {machine}; TSC at {gigahertz:.3} GHz, {date}")
    }
}

impl Conditions {
    /// Merges the scheduling conditions of two measurements: takes the lower CPU share and the
    /// longer stall.
    pub(crate) fn worse_of(left: Option<Self>, right: Option<Self>) -> Option<Self> {
        let Some((left, right)) = left.zip(right) else { return left.or(right) };
        Some(Self {
            share: left.share.min(right.share),
            longest_gap_us: left.longest_gap_us.max(right.longest_gap_us),
        })
    }

    /// Whether the thread had its core to itself.
    pub fn undisturbed(self) -> bool {
        self.share >= MIN_CPU_SHARE
    }

    /// A message that states the thread's CPU share, if that was too low for a reliable
    /// measurement.
    pub fn disturbance(self) -> Option<String> {
        (!self.undisturbed()).then(|| disturbance_text(self.share))
    }
}

/// The message for a thread that had less than [`MIN_CPU_SHARE`] of its core.
pub(crate) fn disturbance_text(share: f64) -> String {
    format!("the measured thread had {share:.3} of its core")
}

fn processor_name() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let line = text.lines().find(|line| line.starts_with("model name"));
    let name = line.and_then(|line| line.split_once(": "));
    name.map_or_else(|| "unknown".to_owned(), |(_, name)| name.trim().to_owned())
}

/// `HEDDLE_COMMIT` at build time, or else the commit that the program has named.
fn git_commit() -> String {
    let commit = option_env!("HEDDLE_COMMIT").or(COMMIT.get().map(String::as_str));
    commit.unwrap_or("unknown").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_cpu_share_is_reported_as_a_disturbance() {
        let conditions = |share| Conditions { share, longest_gap_us: 67.0 };
        assert_eq!(conditions(0.98).disturbance(), None);
        assert!(conditions(0.9757).disturbance().unwrap().contains("0.976 of its core"));
    }
}
