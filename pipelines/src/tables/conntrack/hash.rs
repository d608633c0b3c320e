//! The keyed hash of a tuple, and the buckets and tags that follow from it.

use dataplane::ids::SegmentId;

use super::layout::{
    GOLDEN_RATIO, HASH_REPLY, HASH_SNAT, INDEX_TAG, STATE_TAG, TUPLE_CLIENT_PORT, TUPLE_PROTOCOL,
    TUPLE_SEGMENT, TUPLE_SERVER_PORT,
};
use super::{Connection, Lookup, Target};
use crate::packet::address::{Address, Socket};
use crate::tables::maglev::mix;

/// The kind of NAT. Tags include it, so a lookup of one kind never finds an entry of the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A DNAT or direct connection to a service or a backend, or a flow that an ACL has allowed.
    Dnat = 0,
    /// A connection that an endpoint has opened to an external host, with [SNAT](super::snat).
    Snat = 1,
}

/// The hash of one direction of a connection. [`HASH_SNAT`] is its [`Kind`], and
/// [`HASH_REPLY`] is set for the backend's packets.
#[derive(Clone, Copy)]
pub(super) struct Hash(pub(super) u64);

/// The secret of a table's hash.
pub(super) struct Key(pub(super) [u64; 6]);

impl Key {
    pub(super) fn new(seed: u64) -> Self {
        let mut counter = seed;
        Self([(); 6].map(|()| {
            counter = counter.wrapping_add(GOLDEN_RATIO);
            mix(counter)
        }))
    }

    #[inline(always)]
    pub(super) fn hash(&self, kind: Kind, lookup: &Lookup) -> Hash {
        let Lookup { mut segment, protocol, client, direction: target } = *lookup;
        let (is_reply, mut server) = match target {
            Target::ToService(service) => (false, service),
            Target::FromBackend(backend) => (true, backend),
        };
        if kind == Kind::Snat && !is_reply {
            // The SNAT hash omits the segment and the SNAT address: inbound packets have no
            // segment, and `has_port` does not know the address.
            segment = SegmentId(0);
            server = Socket { address: Address::UNSPECIFIED, ..server };
        }
        let [a, b] = client.address.to_words();
        let [c, d] = server.address.to_words();
        let key = &self.0;
        let address_hash = folded_mul(a ^ key[0], b ^ key[1]) ^ folded_mul(c ^ key[2], d ^ key[3]);
        let ports = TUPLE_CLIENT_PORT.place(client.port.into())
            | TUPLE_SERVER_PORT.place(server.port.into());
        let other_fields =
            TUPLE_PROTOCOL.place(protocol.into()) | TUPLE_SEGMENT.place(segment.0.into()) | ports;
        let hash =
            folded_mul(folded_mul(address_hash ^ key[4], other_fields ^ key[5]), GOLDEN_RATIO);
        let flags = (u64::from(is_reply) * HASH_REPLY) | (kind as u64 * HASH_SNAT);
        Hash(hash & !(HASH_REPLY | HASH_SNAT) | flags)
    }

    /// The hashes of the client's packets and of the backend's.
    pub(super) fn hash_both_ways(&self, kind: Kind, connection: &Connection) -> [Hash; 2] {
        [self.hash(kind, &connection.request()), self.hash(kind, &connection.reply_key())]
    }
}

impl Hash {
    #[inline(always)]
    pub(super) const fn is_reply(self) -> bool {
        self.0 & HASH_REPLY != 0
    }

    /// The two candidate buckets for this hash, in a table of `count` buckets.
    #[inline(always)]
    pub(super) const fn bucket_pair(self, count: usize) -> [usize; 2] {
        let count = count as u64;
        [
            (((self.0 >> 32) * count) >> 32) as usize,
            (((self.0 & 0xffff_ffff) * count) >> 32) as usize,
        ]
    }

    /// The hash bits that a reverse index entry stores, to skip most mismatches.
    #[inline(always)]
    pub(super) const fn index_tag(self) -> u64 {
        INDEX_TAG.read(self.0.wrapping_mul(GOLDEN_RATIO)) & !HASH_SNAT | self.0 & HASH_SNAT
    }

    /// The hash bits that a slot's state word stores, to skip most mismatches.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "the field has 16 bits")]
    pub(super) const fn tag(self) -> u16 {
        (STATE_TAG.read(self.0.wrapping_mul(GOLDEN_RATIO)) & !HASH_SNAT | self.0 & HASH_SNAT) as u16
    }

    /// An endless pseudo-random sequence of ports from `first` to `last`, seeded by this hash.
    pub(super) fn random_ports(self, first: u16, last: u16) -> impl Iterator<Item = u16> {
        let port_count = u64::from(last - first) + 1;
        (1..).map(move |number: u64| {
            let random = mix(self.0.wrapping_add(number.wrapping_mul(GOLDEN_RATIO))) >> 32;
            first + u16::try_from((random * port_count) >> 32).unwrap_or_default()
        })
    }
}

impl Kind {
    pub(super) const fn of_tag(tag: u16) -> Self {
        if tag as u64 & HASH_SNAT == 0 { Self::Dnat } else { Self::Snat }
    }
}

/// A folded multiplication: the XOR of the two halves of the 128-bit product.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "the lower half")]
const fn folded_mul(a: u64, b: u64) -> u64 {
    let product = a as u128 * b as u128;
    product as u64 ^ (product >> 64) as u64
}
