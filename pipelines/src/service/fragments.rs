//! Fragment tracking for NAT: the first fragment identifies the connection, and later ones get the
//! same translation (RFC 791, 3.2; RFC 8200, 4.5).
//!
//! All fragments of a packet reach one worker, since they are steered by their addresses alone.

use dataplane::ids::SegmentId;
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::Verdict;
use dataplane::time::Nanos;
use dataplane::wire::{ethernet, ipv4, ipv6};
use zerocopy::FromBytes;

use crate::guard::layer3;
use crate::maglev::mix;
use crate::readdress::{Ends, Headers, has_ports};

/// Packets whose fragments are followed at a time. A newer one takes the place of an older one.
const ROWS: usize = 256;
/// How long fragments are waited for (RFC 1122, 3.3.2).
const LIFETIME: Nanos = Nanos(60 * Nanos::SECOND.0);
/// How long a fragment that arrives before the first one waits for it.
const PATIENCE: Nanos = Nanos(5_000_000);

/// What one worker knows of packets that come in fragments.
pub struct Fragments(Box<[Option<Row>]>);

#[derive(Clone, Copy)]
struct Row {
    key: Key,
    since: Nanos,
    /// `None` until the first has come.
    way: Option<Way>,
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
pub(super) struct Way {
    /// Its addresses.
    pub(super) ends: Ends,
    /// Its stations.
    pub(super) l2: ethernet::Header,
    /// Whether it went back to where it came from.
    pub(super) returned: bool,
    /// Bytes of layer 4 in it: others begin behind them.
    pub(super) reached: u16,
    /// How it left, if it went outside or came from there.
    pub(super) leaves: Option<Verdict>,
}

/// A fragment of a packet with ports.
#[derive(Clone, Copy)]
pub(crate) struct Piece {
    /// Layer 4 is there in the first one.
    pub(crate) headers: Headers,
    /// Without ports.
    pub(super) ends: Ends,
    identification: u32,
    /// Where its data belong, in bytes.
    offset: u16,
    /// Bytes of its data.
    length: u16,
}

/// What is known of a packet's other fragments.
pub(super) enum Known {
    /// They go this way.
    Way(Way),
    /// The first one may still come.
    Waits,
    /// It has not come.
    Lost,
}

impl Piece {
    /// What the packet says of itself, if it is a piece of one with ports.
    pub(super) fn of(packet: &Packet) -> Option<Self> {
        Self::any(packet).filter(|piece| has_ports(piece.headers.protocol))
    }

    /// The same of any packet's piece.
    pub(crate) fn any(packet: &Packet) -> Option<Self> {
        let (kind, l3) = (packet.layers.kind, usize::from(packet.layers.l3));
        let (offset, identification, protocol, l4, end) = match kind {
            Kind::Ipv4 => {
                let (ip, _) = layer3::<ipv4::Header>(packet).filter(|(ip, _)| ip.is_fragment())?;
                let (identification, l4) = (ip.identification.get().into(), l3 + ip.length()?);
                let end = l3 + usize::from(ip.total_length.get());
                (ip.fragment_offset_bytes(), identification, ip.protocol, l4, end)
            }
            Kind::Ipv6 => {
                let bytes = packet.data().get(l3..)?;
                let (ip, _) = ipv6::Header::ref_from_prefix(bytes).ok()?;
                let (piece, header) = ipv6::fragment(bytes)?;
                let l4 = l3 + header + size_of::<ipv6::Fragment>();
                let end = l3 + ipv6::HEADER_LEN + usize::from(ip.payload_length.get());
                let identification = piece.identification.get();
                // Of a first one with further extension headers, layer 4 is the next of those.
                (piece.offset_bytes(), identification, piece.next_header, l4, end)
            }
            Kind::Arp | Kind::Other | Kind::Malformed => return None,
        };
        let headers = Headers { kind, l3, l4: (offset == 0).then_some(l4), protocol };
        let ends = Ends::read(packet.data(), &Headers { l4: None, ..headers })?;
        let length = u16::try_from(end.checked_sub(l4)?).ok()?;
        packet.layers.are_plain().then_some(Self { headers, ends, identification, offset, length })
    }

    fn key(&self, segment: SegmentId) -> Key {
        let (ends, identification) = (self.ends, self.identification);
        Key { segment, ends, identification, protocol: self.headers.protocol }
    }
}

impl Default for Fragments {
    fn default() -> Self {
        Self(vec![None; ROWS].into())
    }
}

impl Fragments {
    /// Notes what has become of the first one.
    pub(super) fn lead(&mut self, segment: SegmentId, first: &Piece, way: Way, now: Nanos) {
        let (key, way) = (first.key(segment), Some(Way { reached: first.length, ..way }));
        self.0[key.row()] = Some(Row { key, since: now, way });
    }

    /// The way of a later one. If nothing is known yet, it `waits` or is none that was translated.
    pub(super) fn follow(
        &mut self,
        segment: SegmentId,
        piece: &Piece,
        waits: bool,
        now: Nanos,
    ) -> Option<Known> {
        let key = piece.key(segment);
        let row = &mut self.0[key.row()];
        let is_new = |since| now.since(since) < PATIENCE;
        match row.filter(|row| now.since(row.since) < LIFETIME) {
            Some(Row { key: same, way: Some(way), .. }) if same == key => Some(Known::Way(way)),
            Some(Row { key: same, since, .. }) if same == key => {
                Some(if is_new(since) { Known::Waits } else { Known::Lost })
            }
            _ if !waits => None,
            // Two that took each other's place would wait for ever.
            Some(Row { since, .. }) if is_new(since) => Some(Known::Lost),
            _ => {
                *row = Some(Row { key, since: now, way: None });
                Some(Known::Waits)
            }
        }
    }
}

impl Way {
    /// Whether a later piece claims bytes that the first one has.
    pub(super) const fn overlaps(&self, piece: &Piece) -> bool {
        piece.offset < self.reached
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
