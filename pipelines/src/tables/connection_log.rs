//! The queue in which workers report the verdicts of new flows to the control thread. An event that
//! finds no room is counted.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use crossbeam_queue::ArrayQueue;
use dataplane::time::Nanos;

use super::conntrack::Meter;
use super::policy::Direction;
use super::rate_limit::RateLimiter;
use crate::packet::rewrite::Ends;

/// The events of all endpoints.
pub struct EventQueue(ArrayQueue<Event>);

/// One endpoint's access to the queue. It equals only itself.
#[derive(derive_more::Debug)]
#[debug("LogWriter({id})")]
pub struct LogWriter {
    id: u64,
    queue: Arc<EventQueue>,
    /// An untracked flow has an event for each packet, so a flood of those could fill the queue.
    untracked_limit: RateLimiter,
    missed: AtomicU64,
}

/// The evaluation of a flow at one endpoint.
#[derive(Debug, Clone, Copy)]
pub struct Event {
    /// The [`LogWriter::id`].
    pub writer: u64,
    /// The workers' time.
    pub time: Nanos,
    /// The direction of the flow's first packet.
    pub direction: Direction,
    /// The IP protocol.
    pub protocol: u8,
    /// The initiator and the responder.
    pub ends: Ends,
    /// The verdict.
    pub judgement: Judgement,
    /// The flow's byte counters, if it is tracked.
    pub meter: Option<Meter>,
    /// For a new flow: the final counts of the flow that had the meter before.
    pub previous_bytes: Option<[u64; 2]>,
}

/// What the rules say of a flow. The default is that none matches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Judgement {
    /// The index of the rule that decides.
    pub rule: Option<u32>,
    /// Whether that is one of the network's.
    pub is_of_network: bool,
    /// Whether the flow is allowed.
    pub allows: bool,
    /// Whether a rule up to that one depends on a container that is not identified yet.
    pub lacks_identity: bool,
    pub(crate) domain: u16,
}

impl EventQueue {
    /// Takes the events that are queued now, in the order of their times. Those of service flows
    /// are queued later than a worker's.
    pub fn take(&self) -> Vec<Event> {
        let mut events: Vec<_> = (0..self.0.len()).map_while(|_| self.0.pop()).collect();
        events.sort_by_key(|event| event.time);
        events
    }
}

impl Default for EventQueue {
    fn default() -> Self {
        Self(ArrayQueue::new(QUEUE_LEN))
    }
}

impl LogWriter {
    /// Creates a writer whose events have `id`.
    pub fn new(id: u64, queue: Arc<EventQueue>) -> Self {
        Self {
            id,
            queue,
            untracked_limit: RateLimiter::new(UNTRACKED_PER_SECOND),
            missed: AtomicU64::new(0),
        }
    }

    /// Identifies its events.
    pub const fn id(&self) -> u64 {
        self.id
    }

    /// The number of events that it has discarded since the last call.
    pub fn take_missed(&self) -> u64 {
        self.missed.swap(0, Relaxed)
    }

    pub(crate) fn write(&self, event: Event) {
        let is_admitted = event.meter.is_some() || self.untracked_limit.admits(event.time);
        if !is_admitted || self.queue.0.push(event).is_err() {
            self.add_missed(1);
        }
    }

    pub(crate) fn add_missed(&self, count: u64) {
        self.missed.fetch_add(count, Relaxed);
    }
}

impl PartialEq for LogWriter {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for LogWriter {}

const QUEUE_LEN: usize = 32_768;
const UNTRACKED_PER_SECOND: u64 = 1_000;
