//! The test environment of one deadline measurement, and helper functions that all measurements
//! use.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use netdev::netns::Netns;
use serde_json::Value;

use crate::lab::host::Lab;
use crate::lab::switch::Switch;
use crate::lab::traffic::ping::until_answered;
use crate::lab::traffic::{self, Pair};
use crate::lab::{Condition, Error, Result, query};

/// The timeout for waiting on any condition. It is far above all measurement targets.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const STOP_METHODS: [Shutdown; 2] = [Switch::kill, Switch::stop];
pub(super) type Shutdown = fn(Switch) -> Result<()>;

pub(super) struct Rig<'a> {
    pub(super) lab: Lab,
    pub(super) heddle: &'a Path,
    /// The CPU cores for the packet generator and for heddle's worker thread.
    pub(super) cores: [usize; 2],
}

impl Rig<'_> {
    pub(super) fn run_cli(&self, api: &Path, arguments: &str) -> Result<String> {
        query::run(self.heddle, api, arguments)
    }

    pub(super) fn show(&self, api: &Path, topic: &str) -> Result<Value> {
        query::show_json(self.heddle, api, topic)
    }

    /// Polls until `condition` returns true, and returns the elapsed time.
    pub(super) fn wait(&self, event: &str, condition: &mut Condition<'_>) -> Result<Duration> {
        self.lab.cancel().poll(event, Duration::from_millis(2), TIMEOUT, condition)
    }

    /// As [`Self::wait`], with a longer interval and timeout, for a slow step or a costly
    /// condition.
    pub(super) fn wait_long(&self, event: &str, condition: &mut Condition<'_>) -> Result<Duration> {
        self.lab.cancel().poll(event, Duration::from_millis(250), 4 * TIMEOUT, condition)
    }

    /// The time until the text of `heddle show TOPIC --json` contains `text`.
    pub(super) fn wait_until_shown(&self, api: &Path, topic: &str, text: &str) -> Result<Duration> {
        self.wait(text, &mut || Ok(self.show(api, topic)?.to_string().contains(text)))
    }

    pub(super) fn time_to_reach(&self, pair: &Pair<'_>) -> Result<Duration> {
        let time = until_answered(pair.client, pair.address, TIMEOUT, self.lab.cancel())?;
        time.ok_or_else(|| Error::timed_out("an echo reply", TIMEOUT))
    }

    /// Runs `heddle upgrade`, and returns the pause in forwarding that it reports.
    pub(super) fn upgrade(&self, api: &Path, switch: &mut Switch) -> Result<Duration> {
        #[derive(serde::Deserialize)]
        struct Report {
            pid: u32,
            pause_us: u64,
        }
        let json = self.run_cli(api, "upgrade --json")?;
        let report: Report = serde_json::from_str(&json).map_err(|_| Error::Shown(json.clone()))?;
        switch.follow(&self.lab, report.pid)?;
        Ok(Duration::from_micros(report.pause_us))
    }
}

/// Runs `work` in a network namespace. `address` is named in the error if a socket call fails.
pub(super) fn in_netns<T: Send>(
    netns: &Netns,
    address: SocketAddr,
    work: &(dyn Fn() -> io::Result<T> + Sync),
) -> Result<T> {
    let to_error =
        |source| traffic::Error::Socket { operation: "use a socket for", address, source };
    Ok(netns.run(work)?.map_err(to_error)?)
}

pub(super) fn max_time<T>(
    cases: impl IntoIterator<Item = T>,
    mut measure: impl FnMut(T) -> Result<Duration>,
) -> Result<Duration> {
    cases.into_iter().try_fold(Duration::ZERO, |longest, case| Ok(longest.max(measure(case)?)))
}

/// Calls `measure` with each index from 0 to `count - 1`, and returns a percentile of the resulting
/// times.
pub(super) fn percentile(
    percent: usize,
    count: usize,
    measure: &mut dyn FnMut(usize) -> Result<Duration>,
) -> Result<Duration> {
    let mut times = (0..count).map(measure).collect::<Result<Vec<_>, _>>()?;
    times.sort_unstable();
    Ok(times[(count - 1) * percent / 100])
}
