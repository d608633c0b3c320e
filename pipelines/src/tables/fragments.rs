//! Fragment tracking for NAT: the first fragment identifies the connection, and later ones get the
//! same translation (RFC 791, 3.2; RFC 8200, 4.5).
//!
//! All fragments of a packet reach one worker, since they are steered by their addresses alone.

use dataplane::ids::SegmentId;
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
const REORDER_TIMEOUT: Nanos = Nanos(5_000_000);

/// What one worker knows of packets that come in fragments.
pub struct Fragments(Box<[Option<Row>]>);

#[derive(Clone, Copy)]
struct Row {
    key: Key,
    since: Nanos,
    /// `None` until the first has come.
    way: Option<Translation>,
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
        Self(vec![None; ROWS].into())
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
        let (key, way) = (first.key(segment), Some(Translation { reached: first.length, ..way }));
        self.0[key.row()] = Some(Row { key, since: now, way });
    }

    /// The way of a later one. If nothing is known yet, it `waits` or is none that was translated.
    pub(crate) fn follow(
        &mut self,
        segment: SegmentId,
        piece: &Fragment,
        waits: bool,
        now: Nanos,
    ) -> Option<FragmentState> {
        let key = piece.key(segment);
        let row = &mut self.0[key.row()];
        let is_new = |since| now.since(since) < REORDER_TIMEOUT;
        match row.filter(|row| now.since(row.since) < LIFETIME) {
            Some(Row { key: same, way: Some(way), .. }) if same == key => {
                Some(FragmentState::Way(way))
            }
            Some(Row { key: same, since, .. }) if same == key => {
                Some(if is_new(since) { FragmentState::Waits } else { FragmentState::Lost })
            }
            _ if !waits => None,
            // Two that took each other's place would wait for ever.
            Some(Row { since, .. }) if is_new(since) => Some(FragmentState::Lost),
            _ => {
                *row = Some(Row { key, since: now, way: None });
                Some(FragmentState::Waits)
            }
        }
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
