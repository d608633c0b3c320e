//! Checks of the direct path to a host. SWIM counts a host as alive if any other host reaches it,
//! but overlay traffic is not relayed.
//!
//! Both hosts start a check when a probe between them has to be repeated indirectly, and send
//! ordinary probes until one is acknowledged. A check therefore costs nothing while all paths work,
//! and needs nothing of the other host.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::HostId;

/// The minimum intervals between direct probes: before a path is declared broken, and after. They
/// are minimums because path checks have no timer of their own, and run whenever the failure
/// detector does, at least once per SWIM probe.
const PATH_PROBE_INTERVAL: Duration = Duration::from_millis(150);
const BROKEN_PATH_INTERVAL: Duration = Duration::from_secs(1);
/// A direct path is declared broken after this many consecutive unanswered probes.
const MAX_MISSED_PROBES: u8 = 5;

#[derive(Debug, Default)]
pub(super) struct PathChecks(BTreeMap<HostId, PathCheck>);

#[derive(Debug)]
struct PathCheck {
    probes_sent: u8,
    next_probe_at: Duration,
}

impl PathChecks {
    pub(super) fn start(&mut self, host: HostId, now: Duration) {
        let next_probe_at = now + PATH_PROBE_INTERVAL;
        self.0.entry(host).or_insert(PathCheck { probes_sent: 0, next_probe_at });
    }

    /// Stops checking the path to `host`. Returns whether the path was considered broken.
    pub(super) fn stop(&mut self, host: HostId) -> bool {
        self.0.remove(&host).is_some_and(|check| check.has_failed())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_broken(&self, host: HostId) -> bool {
        self.0.get(&host).is_some_and(PathCheck::has_failed)
    }

    pub(super) fn next_due_host(&mut self, now: Duration) -> Option<HostId> {
        let (host, check) = self.0.iter_mut().find(|(_, check)| check.next_probe_at <= now)?;
        check.probes_sent = check.probes_sent.saturating_add(1);
        check.next_probe_at =
            now + if check.has_failed() { BROKEN_PATH_INTERVAL } else { PATH_PROBE_INTERVAL };
        Some(*host)
    }
}

impl PathCheck {
    /// Whether too many probes went unanswered. The latest probe is not counted, because its reply
    /// may still arrive.
    fn has_failed(&self) -> bool {
        self.probes_sent > MAX_MISSED_PROBES
    }
}
