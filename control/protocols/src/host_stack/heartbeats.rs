//! Frames that the host thread repeats while the control thread is too busy to send them.

use std::time::Duration;

use dataplane::ids::PortId;
use dataplane::time::Nanos;

use crate::snooping::Outgoing;

/// The control thread replaces the frames more often than this.
const INTERVAL: Duration = Duration::from_millis(400);
/// After this time the control thread counts as stuck.
const MAX_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    frames: Vec<Outgoing>,
    due: Duration,
    end: Duration,
}

impl Heartbeats {
    pub(super) fn new(frames: Vec<Outgoing>, now: Nanos) -> Self {
        let now = Duration::from(now);
        Self { frames, due: now + INTERVAL, end: now + MAX_TIME }
    }

    pub(super) fn remove_network(&mut self, port: PortId) {
        self.frames.retain(|frame| frame.host != port);
    }

    pub(super) fn deadline(&self) -> Option<Nanos> {
        (!self.frames.is_empty() && self.due < self.end).then(|| self.due.into())
    }

    /// The frames, if they are due.
    pub(super) fn poll(&mut self, now: Nanos) -> Option<Vec<Outgoing>> {
        self.deadline().filter(|due| now >= *due)?;
        self.due = Duration::from(now) + INTERVAL;
        (Duration::from(now) < self.end).then(|| self.frames.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_repeated_until_the_control_thread_counts_as_stuck() {
        let frame = Outgoing { host: PortId::default(), to: None, frame: [67].into() };
        let mut heartbeats = Heartbeats::new(vec![frame], Nanos::default());
        let is_sent = |ms: &u64| heartbeats.poll(Duration::from_millis(*ms).into()).is_some();
        let times = Vec::from_iter((0..60_000).step_by(100).filter(is_sent));
        assert_eq!(times, Vec::from_iter((400..30_000).step_by(400)));
        assert_eq!(heartbeats.deadline(), None);
    }
}
