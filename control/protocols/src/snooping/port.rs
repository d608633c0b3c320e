//! Snooping state of one port: startup queries, router port detection and group overflow.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use dataplane::time::Nanos;
use pipelines::tables::rate_limit::RateLimiter;

use super::{ForwardReason, LAST_MEMBER, PortKind, ROBUSTNESS, TRANSIT};

/// Group-specific queries per second and port, with a burst of a tenth. Leaves beyond that rate are
/// accepted without a query.
const MAX_QUERY_RATE: u64 = 2560;

/// A port, and the groups that listeners behind it have.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) behind: PortKind,
    /// How often it has been served, when it was last looked at; `None` if it was not.
    pub(super) served: Option<u32>,
    phase: Phase,
    pub(super) groups: BTreeSet<IpAddr>,
    /// Until when somebody behind it is known to ask.
    pub(super) router: Option<Duration>,
    /// Until when more groups are wanted there than are kept.
    pub(super) full: Option<Duration>,
    /// When somebody behind it, who has asked, is to be told who listens elsewhere.
    pub(super) answer: Option<Duration>,
    /// The limit of questions for single groups.
    questions: RateLimiter,
}

/// Whether it is known what a port wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// It can't be asked yet.
    Unserved,
    /// It has been asked so often, and something is due.
    Asking(u8, Duration),
    Known,
}

/// What is to be done for a port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Due {
    /// It is to be asked.
    pub(super) ask: bool,
    /// It is to be answered.
    pub(super) answer: bool,
}

impl Port {
    pub(super) fn new(behind: PortKind) -> Self {
        Self {
            behind,
            served: None,
            phase: Phase::Unserved,
            groups: BTreeSet::new(),
            router: None,
            full: None,
            answer: None,
            questions: RateLimiter::new(MAX_QUERY_RATE),
        }
    }

    /// Why it gets every group, and until when; `None` if it gets what it wants.
    pub(super) fn open(&self) -> Option<(ForwardReason, Option<Duration>)> {
        match (self.phase, self.router, self.full) {
            (Phase::Unserved | Phase::Asking(..), ..) => Some((ForwardReason::Unknown, None)),
            (Phase::Known, Some(until), _) => Some((ForwardReason::Router, Some(until))),
            (Phase::Known, None, Some(until)) => Some((ForwardReason::TooMany, Some(until))),
            (Phase::Known, None, None) => None,
        }
    }

    /// Whether somebody behind it wants every group, as far as is known.
    pub(super) fn wants_all(&self) -> bool {
        self.router.is_some() || self.full.is_some()
    }

    /// It is served anew, or no longer: nothing is known of who is behind it.
    pub(super) fn begin(&mut self, served: Option<u32>, now: Duration) {
        self.served = served;
        self.phase = served.map_or(Phase::Unserved, |_| Phase::Asking(0, now));
        (self.router, self.full) = (None, None);
        // Another host is told what is wanted here without being asked.
        self.answer = served.filter(|_| self.behind == PortKind::Peer).map(|_| now);
    }

    /// Whether it may be asked for one more group; that is counted.
    pub(super) fn may_be_asked(&self, now: Duration) -> bool {
        self.questions.admits(Nanos::from(now))
    }

    /// When something is to be done.
    pub(super) fn due(&self) -> Option<Duration> {
        let asking = match self.phase {
            Phase::Asking(_, due) => Some(due),
            Phase::Unserved | Phase::Known => None,
        };
        [asking, self.router, self.full, self.answer].into_iter().flatten().min()
    }

    /// Goes on to what is to be done now.
    pub(super) fn tend(&mut self, now: Duration) -> Due {
        let is_due = |due: &Duration| *due <= now;
        self.router.take_if(|due| is_due(due));
        self.full.take_if(|due| is_due(due));
        let answer = self.answer.take_if(|due| is_due(due)).is_some();
        let ask = match self.phase {
            Phase::Asking(asked, due) if is_due(&due) => {
                let last = asked + 1 == ROBUSTNESS;
                self.phase = match asked {
                    ROBUSTNESS.. => Phase::Known,
                    _ if last => Phase::Asking(asked + 1, now + LAST_MEMBER + TRANSIT),
                    _ => Phase::Asking(asked + 1, now + LAST_MEMBER),
                };
                asked < ROBUSTNESS
            }
            _ => false,
        };
        Due { ask, answer }
    }
}
