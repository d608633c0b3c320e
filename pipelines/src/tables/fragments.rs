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

/// The number of fragmented packets that are tracked at a time. On a collision the newer one wins.
const MAX_DATAGRAMS: usize = 256;
/// The reassembly timeout (RFC 1122, 3.3.2).
const REASSEMBLY_TIMEOUT: Nanos = Nanos(60 * Nanos::SECOND.0);
/// How long a fragment that arrives before the first one waits for it.
const REORDER_TIMEOUT: Nanos = Nanos::SECOND;
/// The maximum number of datagrams that wait for their first fragments, in total and per port.
const MAX_WAITING: usize = 128;
const MAX_WAITING_PER_PORT: usize = 16;

/// One worker's table of fragmented packets and their NAT translations.
pub struct Fragments {
    datagrams: Box<[Option<Row>]>,
    waiting: Vec<WaitingDatagram>,
    /// When the engine must retry the fragments that wait for a first fragment.
    retry_at: Nanos,
}

#[derive(Clone, Copy)]
struct Row {
    key: Key,
    recorded_at: Nanos,
    translation: Translation,
}

struct WaitingDatagram {
    /// The datagram's key with the segment cleared, so that the DNAT and the SNAT lookup of a
    /// fragment share one entry.
    key: Key,
    port: PortId,
    deadline: Nanos,
}

/// The fields that identify the fragments of one packet. The ports in `addrs` are zero.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Key {
    segment: SegmentId,
    addrs: Ends,
    identification: u32,
    protocol: u8,
}

#[derive(Clone, Copy)]
pub(crate) struct Translation {
    /// The translated IP addresses.
    pub(crate) addrs: Ends,
    /// The rewritten Ethernet header.
    pub(crate) l2: ethernet::Header,
    /// Whether the fragment was sent back out of its ingress port.
    pub(crate) is_hairpin: bool,
    /// The payload length of the first fragment. Later fragments must start at or beyond it.
    pub(crate) first_payload_len: u16,
    /// The final verdict, for a packet to or from an external host.
    pub(crate) verdict: Option<Verdict>,
}

pub(crate) enum FragmentState {
    /// The first fragment had this translation.
    Translated(Translation),
    /// The first fragment may still arrive.
    Waiting,
    /// The first fragment did not arrive in time.
    Lost,
}

impl Default for Fragments {
    fn default() -> Self {
        Self {
            datagrams: vec![None; MAX_DATAGRAMS].into(),
            waiting: Vec::with_capacity(MAX_WAITING),
            retry_at: Nanos(0),
        }
    }
}

impl Fragments {
    pub(crate) fn record_first(
        &mut self,
        segment: SegmentId,
        first: &Fragment,
        translation: Translation,
        now: Nanos,
    ) {
        let key = first.key(segment);
        let translation = Translation { first_payload_len: first.length, ..translation };
        self.datagrams[key.table_index()] = Some(Row { key, recorded_at: now, translation });
        let key = first.key(SegmentId::NONE);
        if let Some(index) = self.waiting.iter().position(|waiting| waiting.key == key) {
            self.waiting.swap_remove(index);
            self.retry_at = Nanos(0);
        }
    }

    /// Looks up the translation for a non-first fragment. If there is none yet, the fragment may
    /// wait, charged to the quota of `quota_port`.
    pub(crate) fn find(
        &mut self,
        segment: SegmentId,
        fragment: &Fragment,
        quota_port: Option<PortId>,
        now: Nanos,
    ) -> Option<FragmentState> {
        let key = fragment.key(segment);
        let row = self.datagrams[key.table_index()]
            .filter(|row| row.key == key && now.since(row.recorded_at) < REASSEMBLY_TIMEOUT);
        if let Some(row) = row {
            return Some(FragmentState::Translated(row.translation));
        }
        let deadline = self.wait_deadline(fragment.key(SegmentId::NONE), quota_port?, now);
        let Some(deadline) = deadline.filter(|deadline| now < *deadline) else {
            return Some(FragmentState::Lost);
        };
        self.retry_at = self.retry_at.min(deadline);
        Some(FragmentState::Waiting)
    }

    pub(crate) const fn retry_at(&self) -> Nanos {
        self.retry_at
    }

    /// Makes the worker process its deferred packets at once.
    pub(crate) const fn retry_now(&mut self) {
        self.retry_at = Nanos(0);
    }

    /// Postpones the next retry by a full timeout before held fragments are retried. Fragments that
    /// must keep waiting bring it forward.
    pub(crate) fn begin_retry(&mut self, now: Nanos) {
        self.retry_at = Nanos(now.0 + REORDER_TIMEOUT.0);
    }

    /// The time until which a datagram's fragments wait for the first one; `None` if too many
    /// datagrams are waiting.
    fn wait_deadline(&mut self, key: Key, port: PortId, now: Nanos) -> Option<Nanos> {
        // Keep entries past their deadline, or a retried fragment would start a new wait instead of
        // timing out.
        self.waiting.retain(|waiting| now.since(waiting.deadline) < REORDER_TIMEOUT);
        if let Some(waiting) = self.waiting.iter().find(|waiting| waiting.key == key) {
            return Some(waiting.deadline);
        }
        let port_waiters = self.waiting.iter().filter(|waiting| waiting.port == port).count();
        let deadline = Nanos(now.0 + REORDER_TIMEOUT.0);
        (self.waiting.len() < MAX_WAITING && port_waiters < MAX_WAITING_PER_PORT).then(|| {
            self.waiting.push(WaitingDatagram { key, port, deadline });
            deadline
        })
    }
}

impl Translation {
    pub(crate) const fn overlaps_first(&self, fragment: &Fragment) -> bool {
        fragment.offset < self.first_payload_len
    }
}

impl Fragment {
    fn key(&self, segment: SegmentId) -> Key {
        let addrs = self.addrs;
        let identification = self.identification;
        Key { segment, addrs, identification, protocol: self.headers.protocol }
    }
}

impl Key {
    fn table_index(&self) -> usize {
        let words = [self.addrs.source, self.addrs.destination].map(|end| end.address.to_words());
        let key_hash =
            words.iter().flatten().fold(self.identification.into(), |hash, word| mix(hash ^ word));
        // A datagram can have a row for DNAT and one for SNAT. Their segment numbers are
        // complementary, so they never evict each other.
        let key_hash = key_hash ^ u64::from(self.segment.0);
        usize::try_from(key_hash % MAX_DATAGRAMS as u64).unwrap_or_default()
    }
}
