//! The snooper's timer queue: at most one deadline per network, port and group membership.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use dataplane::ids::{PortId, SegmentId};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Timer {
    Network(SegmentId),
    Port(SegmentId, PortId),
    /// A port's membership in a group.
    Member(SegmentId, PortId, IpAddr),
}

impl Timer {
    pub(super) fn segment(self) -> SegmentId {
        let (Self::Network(segment) | Self::Port(segment, _) | Self::Member(segment, ..)) = self;
        segment
    }
}

/// Timers, ordered by deadline.
#[derive(Debug, Default)]
pub(super) struct TimerQueue {
    by_time: BTreeSet<(Duration, Timer)>,
    by_timer: HashMap<Timer, Duration>,
}

impl TimerQueue {
    /// Sets or replaces a timer's deadline; `None` cancels it.
    pub(super) fn set(&mut self, timer: Timer, due: Option<Duration>) {
        let old_due = match due {
            Some(due) => self.by_timer.insert(timer, due),
            None => self.by_timer.remove(&timer),
        };
        if let Some(old_due) = old_due {
            self.by_time.remove(&(old_due, timer));
        }
        self.by_time.extend(due.map(|due| (due, timer)));
    }

    pub(super) fn before(&self, time: Duration) -> impl Iterator<Item = Timer> {
        self.by_time.iter().take_while(move |(due, _)| *due < time).map(|(_, timer)| *timer)
    }

    /// Removes the earliest expired timer.
    pub(super) fn next(&mut self, now: Duration) -> Option<Timer> {
        let &(due, timer) = self.by_time.first()?;
        (due <= now).then(|| {
            self.set(timer, None);
            timer
        })
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        assert_eq!(self.by_time.len(), self.by_timer.len());
        self.by_time.len()
    }
}
