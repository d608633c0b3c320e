//! Outbound security associations (SAs): key, sequence number and byte count.

use std::fmt;
use std::sync::Arc;

use dataplane::aead::{Cipher, Key};
use dataplane::counters::Counter;
use dataplane::ids::{Spi, WorkerId};

use super::Aad;

/// The sender's end of a security association. It can't be copied, so its key seals with one count.
///
/// Each has cache lines of its own, two as processors fetch them, since workers write to theirs.
#[repr(align(128))]
pub struct Outbound {
    /// By what the receiver finds its end.
    pub spi: Spi,
    /// Whether sequence numbers have 64 bits, of which 32 are sent (RFC 4303, 2.2.1).
    pub extended: bool,
    /// Whether the IP header is sealed too, behind a copy of it (RFC 4303, 3.1.2).
    pub tunnel: bool,
    /// The UDP header around ESP, if there is to be one.
    pub in_udp: Option<UdpEncap>,
    key: Key,
    first_iv: u64,
    /// The sequence number of the last packet, zero before the first.
    pub(crate) sealed: Counter,
    bytes: Counter,
}

/// The UDP header of ESP in UDP (RFC 3948, 2.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UdpEncap {
    /// The own port: one for each association, so that a receiver which spreads packets over its
    /// queues by ports has those of one association in one queue.
    pub source_port: u16,
    /// The peer's: [`esp::UDP_PORT`](dataplane::wire::esp::UDP_PORT), or what an address translator
    /// has made of it.
    pub destination_port: u16,
}

impl Outbound {
    /// An association that has sealed nothing. Its packets get the initialisation vectors from
    /// `first_iv` on, each once: `key` must not have sealed with any of them, here or elsewhere.
    pub fn new(spi: Spi, key: Key, first_iv: u64) -> Self {
        let (sealed, bytes) = Default::default();
        Self { spi, extended: true, tunnel: false, in_udp: None, key, first_iv, sealed, bytes }
    }

    /// The same with sequence numbers of 32 bits, for peers that know no others.
    pub fn short(self) -> Self {
        Self { extended: false, ..self }
    }

    /// The same in tunnel mode, for peers that have their policy so.
    pub fn in_tunnel(self) -> Self {
        Self { tunnel: true, ..self }
    }

    /// The same in UDP.
    pub fn in_udp(self, ports: UdpEncap) -> Self {
        Self { in_udp: Some(ports), ..self }
    }

    /// One like it that has sealed nothing, by another key.
    #[must_use]
    pub fn with_key(&self, key: Key) -> Self {
        let Self { spi, extended, tunnel, in_udp, .. } = *self;
        Self { extended, tunnel, in_udp, ..Self::new(spi, key, 0) }
    }

    /// What protects its packets.
    pub fn cipher(&self) -> Cipher {
        self.key.cipher()
    }

    /// Packets that have been sealed.
    pub fn packets(&self) -> u64 {
        self.sealed.read()
    }

    /// Bytes that have been encrypted.
    pub fn bytes(&self) -> u64 {
        self.bytes.read()
    }

    /// Packets that can be sealed in all (RFC 4303, 3.3.3: sequence numbers never wrap).
    pub fn most_packets(&self) -> u64 {
        if self.extended { u64::MAX } else { u32::MAX.into() }
    }

    /// The initialisation vector of its first packet.
    pub fn first_iv(&self) -> u64 {
        self.first_iv
    }

    /// How many packets and bytes it has sealed, for the one other that goes on with its key: it seals no
    /// more itself, so that no number can come twice. No worker may be sealing.
    #[must_use = "nobody can seal with this key without it"]
    pub fn give_away(&self) -> [u64; 2] {
        let carried = [self.sealed.read(), self.bytes.read()];
        self.sealed.set(self.most_packets());
        carried
    }

    /// Goes on where another one with the same key and first vector has ended. No worker may be sealing.
    pub fn take_over(&self, [packets, bytes]: [u64; 2]) {
        self.sealed.set(packets.min(self.most_packets()));
        self.bytes.set(bytes);
    }

    #[inline(always)]
    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// The next sequence number with its initialisation vector, for a text of so many bytes; `None`
    /// when there is none left.
    #[inline(always)]
    pub(crate) fn take_number(&self, bytes: usize) -> Option<(u64, u64)> {
        let before = self.sealed.read();
        if before == self.most_packets() {
            return None;
        }
        self.sealed.add(1);
        self.bytes.add(bytes as u64);
        Some((before + 1, self.first_iv.wrapping_add(before)))
    }

    /// What the ICV of the packet with this initialisation vector covers beside the text.
    #[inline(always)]
    pub(crate) fn covered(&self, iv: u64) -> Aad {
        Aad::new(self.spi, iv.wrapping_sub(self.first_iv).wrapping_add(1), self.extended)
    }
}

impl fmt::Debug for Outbound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { spi, extended, tunnel, in_udp, key, .. } = self;
        let mut shown = f.debug_struct("Outbound");
        shown.field("spi", spi).field("key", key).field("extended", extended);
        shown.field("tunnel", tunnel).field("in_udp", in_udp).finish_non_exhaustive()
    }
}

/// How packets of encrypted networks leave for a peer: an association for each worker (the pattern
/// of RFC 9611), so that none waits for another's sequence number.
#[derive(Debug)]
pub struct OutboundSet {
    by_worker: Box<[Arc<Outbound>]>,
}

impl OutboundSet {
    /// These associations, in the order of the workers' numbers.
    pub fn new(by_worker: impl IntoIterator<Item = impl Into<Arc<Outbound>>>) -> Self {
        Self { by_worker: by_worker.into_iter().map(Into::into).collect() }
    }

    /// The association of a worker, which is its alone; `None` if it has none.
    #[inline(always)]
    pub fn of(&self, worker: WorkerId) -> Option<&Outbound> {
        self.by_worker.get(worker.index()).map(|association| &**association)
    }

    /// All of them, in the order of the workers' numbers.
    pub fn iter(&self) -> impl Iterator<Item = &Outbound> {
        self.by_worker.iter().map(|association| &**association)
    }
}

/// Associations are the same if they are one: two keys are never compared.
impl PartialEq for OutboundSet {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for OutboundSet {}

#[cfg(test)]
mod tests {
    use dataplane::aead::Cipher;

    use super::*;

    fn outbound(first_iv: u64) -> Outbound {
        let key = Key::new(Cipher::Aes128Gcm, &[7; 16], [1, 2, 3, 4]).unwrap();
        Outbound::new(Spi::new(257).unwrap(), key, first_iv)
    }

    #[test]
    fn numbers_begin_at_one_and_vectors_where_control_says() {
        let association = outbound(u64::MAX - 1);
        assert_eq!(association.take_number(67), Some((1, u64::MAX - 1)));
        assert_eq!(association.take_number(67), Some((2, u64::MAX)));
        assert_eq!(association.take_number(67), Some((3, 0)));
        assert_eq!((association.packets(), association.bytes()), (3, 201));
    }

    #[test]
    fn numbers_do_not_wrap() {
        for (association, most) in [(outbound(5).short(), u32::MAX.into()), (outbound(5), u64::MAX)]
        {
            association.sealed.add(most - 1);
            assert_eq!(association.take_number(0), Some((most, 5_u64.wrapping_add(most - 1))));
            assert_eq!(association.take_number(0), None);
            assert_eq!(association.packets(), most);
        }
    }

    #[test]
    fn who_gives_its_count_away_seals_no_more() {
        let (old, new) = (outbound(5), outbound(5));
        assert_eq!(old.take_number(67), Some((1, 5)));
        new.take_over(old.give_away());
        assert_eq!(old.take_number(67), None);
        assert_eq!(new.take_number(257), Some((2, 6)));
        assert_eq!((new.packets(), new.bytes()), (2, 324));
    }

    #[test]
    fn what_is_shown_has_no_secret() {
        let shown = format!("{:?}", outbound(5));
        assert!(shown.contains("0x00000101") && !shown.contains('7'), "{shown}");
    }
}
