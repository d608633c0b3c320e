//! Snooping state of one port: startup queries, router port detection and group overflow.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use dataplane::time::Nanos;
use pipelines::tables::rate_limit::RateLimiter;

use super::{ForwardReason, LAST_MEMBER_INTERVAL, PortKind, REPORT_GRACE_PERIOD, ROBUSTNESS};

/// The maximum number of group-specific queries per second and port; the burst size is a tenth of
/// that. Above the limit, a leave takes effect without a query.
const MAX_QUERY_RATE: u64 = 2560;

#[derive(Debug)]
pub(super) struct Port {
    pub(super) kind: PortKind,
    /// The port's open count at the last update, which changes when the port is reopened; `None` if
    /// it was closed.
    pub(super) open_count: Option<u32>,
    startup_phase: Phase,
    pub(super) groups: BTreeSet<IpAddr>,
    pub(super) router_expiry: Option<Duration>,
    /// When the overflow state ends, in which a port that exceeded the group limit receives every
    /// group; `None` without overflow.
    pub(super) overflow_expiry: Option<Duration>,
    pub(super) report_due: Option<Duration>,
    query_limit: RateLimiter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Closed,
    /// Startup queries are in progress: the number sent so far, and the time of the next step.
    Querying(u8, Duration),
    Queried,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct TimerActions {
    pub(super) send_query: bool,
    pub(super) send_report: bool,
}

impl Port {
    pub(super) fn new(kind: PortKind) -> Self {
        Self {
            kind,
            open_count: None,
            startup_phase: Phase::Closed,
            groups: BTreeSet::new(),
            router_expiry: None,
            overflow_expiry: None,
            report_due: None,
            query_limit: RateLimiter::new(MAX_QUERY_RATE),
        }
    }

    /// Why the port receives every group, and until when; `None` if it receives only the groups
    /// that it has joined.
    pub(super) fn flood_reason(&self) -> Option<(ForwardReason, Option<Duration>)> {
        match (self.startup_phase, self.router_expiry, self.overflow_expiry) {
            (Phase::Closed | Phase::Querying(..), ..) => Some((ForwardReason::Unknown, None)),
            (Phase::Queried, Some(until), _) => Some((ForwardReason::Router, Some(until))),
            (Phase::Queried, None, Some(until)) => Some((ForwardReason::TooMany, Some(until))),
            (Phase::Queried, None, None) => None,
        }
    }

    /// Whether the port must receive every group, because it has a multicast router or exceeds the
    /// group limit.
    pub(super) fn needs_all_groups(&self) -> bool {
        self.router_expiry.is_some() || self.overflow_expiry.is_some()
    }

    /// Restarts the startup queries after the port was reopened or closed.
    pub(super) fn reset(&mut self, open_count: Option<u32>, now: Duration) {
        self.open_count = open_count;
        self.startup_phase = open_count.map_or(Phase::Closed, |_| Phase::Querying(0, now));
        self.router_expiry = None;
        self.overflow_expiry = None;
        // Schedule an unsolicited report if the port leads to a peer.
        self.report_due = open_count.filter(|_| self.kind == PortKind::Peer).map(|_| now);
    }

    /// Takes a token for a group-specific query from the rate limiter. Returns false if the port is
    /// over the limit.
    pub(super) fn try_admit_query(&self, now: Duration) -> bool {
        self.query_limit.admits(Nanos::from(now))
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let query_due = match self.startup_phase {
            Phase::Querying(_, due) => Some(due),
            Phase::Closed | Phase::Queried => None,
        };
        let deadlines = [query_due, self.router_expiry, self.overflow_expiry, self.report_due];
        deadlines.into_iter().flatten().min()
    }

    pub(super) fn on_timer(&mut self, now: Duration) -> TimerActions {
        let is_due = |due: &mut Duration| *due <= now;
        self.router_expiry.take_if(is_due);
        self.overflow_expiry.take_if(is_due);
        let send_report = self.report_due.take_if(is_due).is_some();
        let mut send_query = false;
        if let Phase::Querying(sent_count, due) = self.startup_phase
            && due <= now
        {
            let next_query = now + LAST_MEMBER_INTERVAL;
            self.startup_phase = match sent_count + 1 {
                count @ ..ROBUSTNESS => Phase::Querying(count, next_query),
                ROBUSTNESS => Phase::Querying(ROBUSTNESS, next_query + REPORT_GRACE_PERIOD),
                _ => Phase::Queried,
            };
            send_query = sent_count < ROBUSTNESS;
        }
        TimerActions { send_query, send_report }
    }
}
