//! Fragment tracking for NAT: the first fragment identifies the connection, and later ones get the
//! same translation (RFC 791, 3.2; RFC 8200, 4.5).
//!
//! All fragments of a packet reach one worker, since they are steered by their addresses alone.

use dataplane::ids::{PortId, SegmentId};
use dataplane::pipeline::Verdict;
use dataplane::time::Nanos;
use dataplane::wire::ethernet;

use crate::packet::fragment::Fragment;
use crate::packet::rewrite::Ends;
use crate::tables::maglev::mix;

/// Packets whose fragments are followed at a time. A newer one takes the place of an older one.
const ROWS: usize = 256;
/// How long fragments are waited for (RFC 1122, 3.3.2).
const LIFETIME: Nanos = Nanos(60 * Nanos::SECOND.0);
/// How long a fragment that arrives before the first one waits for it.
const REORDER_TIMEOUT: Nanos = Nanos::SECOND;
/// The most datagrams that wait for their first fragments, and the most of one port.
const MAX_WAITING: usize = 128;
const MAX_WAITING_PER_PORT: usize = 16;

/// What one worker knows of packets that come in fragments.
pub struct Fragments {
    rows: Box<[Option<Row>]>,
    waiting: Vec<Waiting>,
    /// When the engine is to walk the fragments that it holds.
    due: Nanos,
}

#[derive(Clone, Copy)]
struct Row {
    key: Key,
    since: Nanos,
    way: Translation,
}

/// A datagram without its first fragment.
struct Waiting {
    /// In no segment, since one fragment may be looked up for a service and for egress NAT.
    key: Key,
    port: PortId,
    deadline: Nanos,
}

/// What the fragments of one packet have in common: addresses without ports.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Key {
    segment: SegmentId,
    ends: Ends,
    identification: u32,
    protocol: u8,
}

/// What was done to the first fragment.
#[derive(Clone, Copy)]
pub(crate) struct Translation {
    /// Its addresses.
    pub(crate) ends: Ends,
    /// Its stations.
    pub(crate) l2: ethernet::Header,
    /// Whether it went back to where it came from.
    pub(crate) returned: bool,
    /// Bytes of layer 4 in it: others begin behind them.
    pub(crate) reached: u16,
    /// How it left, if it went outside or came from there.
    pub(crate) leaves: Option<Verdict>,
}

/// What is known of a packet's other fragments.
pub(crate) enum FragmentState {
    /// They go this way.
    Way(Translation),
    /// The first one may still come.
    Waits,
    /// It has not come.
    Lost,
}

impl Default for Fragments {
    fn default() -> Self {
        Self {
            rows: vec![None; ROWS].into(),
            waiting: Vec::with_capacity(MAX_WAITING),
            due: Nanos(0),
        }
    }
}

impl Fragments {
    /// Notes what has become of the first one.
    pub(crate) fn lead(
        &mut self,
        segment: SegmentId,
        first: &Fragment,
        way: Translation,
        now: Nanos,
    ) {
        let (key, way) = (first.key(segment), Translation { reached: first.length, ..way });
        self.rows[key.row()] = Some(Row { key, since: now, way });
        let key = first.key(SegmentId::NONE);
        if let Some(index) = self.waiting.iter().position(|waiting| waiting.key == key) {
            self.waiting.swap_remove(index);
            self.due = Nanos(0);
        }
    }

    /// The translation of a later one. If there is none yet, it `waits` within the quota of that port.
    pub(crate) fn follow(
        &mut self,
        segment: SegmentId,
        piece: &Fragment,
        waits: Option<PortId>,
        now: Nanos,
    ) -> Option<FragmentState> {
        let key = piece.key(segment);
        let row =
            self.rows[key.row()].filter(|row| row.key == key && now.since(row.since) < LIFETIME);
        if let Some(row) = row {
            return Some(FragmentState::Way(row.way));
        }
        let deadline = self.deadline(piece.key(SegmentId::NONE), waits?, now);
        let Some(deadline) = deadline.filter(|deadline| now < *deadline) else {
            return Some(FragmentState::Lost);
        };
        self.due = self.due.min(deadline);
        Some(FragmentState::Waits)
    }

    /// When the held fragments are to be walked again.
    pub(crate) const fn due(&self) -> Nanos {
        self.due
    }

    /// Notes that they are walked now. Those that wait on set the next time.
    pub(crate) fn release(&mut self, now: Nanos) {
        self.due = Nanos(now.0 + REORDER_TIMEOUT.0);
    }

    /// Until when a datagram waits; `None` if there is no room for it.
    fn deadline(&mut self, key: Key, port: PortId, now: Nanos) -> Option<Nanos> {
        // An entry outlasts its deadline, or its fragments would start to wait again.
        self.waiting.retain(|waiting| now.since(waiting.deadline) < REORDER_TIMEOUT);
        if let Some(waiting) = self.waiting.iter().find(|waiting| waiting.key == key) {
            return Some(waiting.deadline);
        }
        let of_port = self.waiting.iter().filter(|waiting| waiting.port == port).count();
        let deadline = Nanos(now.0 + REORDER_TIMEOUT.0);
        (self.waiting.len() < MAX_WAITING && of_port < MAX_WAITING_PER_PORT).then(|| {
            self.waiting.push(Waiting { key, port, deadline });
            deadline
        })
    }
}

impl Translation {
    /// Whether a later piece claims bytes that the first one has.
    pub(crate) const fn overlaps(&self, piece: &Fragment) -> bool {
        piece.offset < self.reached
    }
}

impl Fragment {
    fn key(&self, segment: SegmentId) -> Key {
        let (ends, identification) = (self.ends, self.identification);
        Key { segment, ends, identification, protocol: self.headers.protocol }
    }
}

impl Key {
    fn row(&self) -> usize {
        let words = [self.ends.source, self.ends.destination].map(|end| end.address.to_words());
        let mixed =
            words.iter().flatten().fold(self.identification.into(), |hash, word| mix(hash ^ word));
        usize::try_from(mixed % ROWS as u64).unwrap_or_default()
    }
}
