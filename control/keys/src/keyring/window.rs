//! Limits the key exchanges that run at once. On overloaded hosts they would otherwise all time out
//! together, and start again.
//!
//! The limit works like a congestion window: it grows with each quick exchange while others wait,
//! and is halved by a slow one.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use super::{ConnectionId, PeerId};

const MIN_SIZE: usize = 1;
pub(super) const INITIAL_SIZE: usize = 16;
const MAX_SIZE: usize = 256;
/// An exchange that takes longer shows overload, well before its timeout.
const SLOW_EXCHANGE: Duration = Duration::from_secs(2);
/// An exchange without a connection counts only for this long, so that unreachable peers do not
/// hold up the others.
const CONNECT_TIME: Duration = Duration::from_millis(30);
/// The same under overload, where handshakes with reachable peers are slow too.
const OVERLOADED_CONNECT_TIME: Duration = Duration::from_secs(1);

pub(super) struct Window {
    size: usize,
    connect_time: Duration,
    running: HashMap<ConnectionId, Running>,
    /// The peers whose exchange is due.
    pub(super) waiting: VecDeque<PeerId>,
}

struct Running {
    started_at: Duration,
    is_connected: bool,
}

impl Window {
    pub(super) fn new() -> Self {
        Self {
            size: INITIAL_SIZE,
            connect_time: CONNECT_TIME,
            running: HashMap::new(),
            waiting: VecDeque::new(),
        }
    }

    pub(super) fn on_connecting(&mut self, conn: ConnectionId, now: Duration) {
        self.running.insert(conn, Running { started_at: now, is_connected: false });
    }

    /// Exchanges that peers start count too, but are never refused.
    pub(super) fn on_connected(&mut self, conn: ConnectionId, now: Duration) {
        let started_at = self.running.get(&conn).map_or(now, |running| running.started_at);
        self.running.insert(conn, Running { started_at, is_connected: true });
    }

    pub(super) fn on_closed(&mut self, conn: ConnectionId, now: Duration) {
        let Some(Running { started_at, is_connected: true }) = self.running.remove(&conn) else {
            return;
        };
        if now > started_at + SLOW_EXCHANGE {
            self.size = (self.size / 2).max(MIN_SIZE);
            self.connect_time = OVERLOADED_CONNECT_TIME;
        } else if !self.waiting.is_empty() || self.size < INITIAL_SIZE {
            self.size = (self.size + 1).min(MAX_SIZE);
        } else {
            self.connect_time = CONNECT_TIME;
        }
    }

    /// When the first waiting peer's exchange may start; `None` if none waits, or if another
    /// exchange must end first.
    pub(super) fn next_start(&self) -> Option<Duration> {
        self.waiting.front()?;
        let Some(excess) = self.running.len().checked_sub(self.size) else {
            return Some(Duration::ZERO);
        };
        let connecting = self.running.values().filter(|running| !running.is_connected);
        let mut starts: Vec<_> = connecting.map(|running| running.started_at).collect();
        starts.sort_unstable();
        Some(*starts.get(excess)? + self.connect_time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyring::EXCHANGE_TIMEOUT;
    use crate::testing::PEER;

    fn with_waiting_peers(count: usize) -> Window {
        Window { waiting: vec![PEER; count].into(), ..Window::new() }
    }

    fn start_due(window: &mut Window, now: Duration) -> Vec<ConnectionId> {
        let mut started = Vec::new();
        while window.next_start().is_some_and(|time| time <= now) {
            window.waiting.pop_front();
            let conn = ConnectionId(window.waiting.len() as u64);
            window.on_connecting(conn, now);
            started.push(conn);
        }
        started
    }

    #[test]
    fn exchanges_that_share_a_slow_cpu_stop_timing_out() {
        // Each takes a second of CPU time, so all 99 at once would take ten times their timeout.
        let mut window = with_waiting_peers(99);
        let mut now = Duration::ZERO;
        let mut rounds = Vec::new();
        while !window.waiting.is_empty() {
            let started = start_due(&mut window, now);
            started.iter().for_each(|conn| window.on_connected(*conn, now));
            let took = Duration::from_secs(started.len() as u64);
            now += took.min(EXCHANGE_TIMEOUT);
            started.iter().for_each(|conn| window.on_closed(*conn, now));
            rounds.push(took);
        }
        assert!(rounds[1..].iter().all(|took| *took < EXCHANGE_TIMEOUT / 2), "{rounds:?}");
    }

    #[test]
    fn handshakes_count_for_longer_after_a_slow_exchange() {
        let mut window = with_waiting_peers(INITIAL_SIZE);
        window.on_connected(ConnectionId(99), Duration::ZERO);
        window.on_closed(ConnectionId(99), EXCHANGE_TIMEOUT);
        assert_eq!(start_due(&mut window, EXCHANGE_TIMEOUT).len(), INITIAL_SIZE / 2);
        assert_eq!(window.next_start(), Some(EXCHANGE_TIMEOUT + OVERLOADED_CONNECT_TIME));
    }

    #[test]
    fn unreachable_peers_delay_the_others_only_briefly() {
        let mut window = with_waiting_peers(INITIAL_SIZE + 3);
        assert_eq!(start_due(&mut window, Duration::ZERO).len(), INITIAL_SIZE);
        assert_eq!(window.next_start(), Some(CONNECT_TIME));
        assert_eq!(start_due(&mut window, CONNECT_TIME).len(), 3);
    }
}
