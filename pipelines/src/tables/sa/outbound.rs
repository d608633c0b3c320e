//! Outbound security associations (SAs): key, sequence number and byte count.

use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use dataplane::aead::{Cipher, Key};
use dataplane::counters::Counter;
use dataplane::ids::{Spi, WorkerId};
use dataplane::wire::esp;

use super::{Aad, IvCounter, IvPrefix, SequenceMirror};

/// The sender's end of a security association. It cannot be cloned, so each key has only one
/// sequence counter.
///
/// It is aligned to a pair of cache lines, as processors prefetch them, because each worker writes
/// its own SA.
#[derive(derive_more::Debug)]
#[repr(align(128))]
#[debug("Outbound({spi:?}, {key:?}, extended: {extended}, tunnel: {tunnel}, {in_udp:?})")]
pub struct Outbound {
    /// The security parameter index.
    pub spi: Spi,
    /// Whether sequence numbers have 64 bits, of which 32 are sent (RFC 4303, 2.2.1).
    pub extended: bool,
    /// Whether the SA uses tunnel mode, which also encrypts the IP header (RFC 4303, 3.1.2).
    pub tunnel: bool,
    /// The UDP encapsulation of ESP, if it is used.
    pub in_udp: Option<UdpEncap>,
    /// The destination port for [NAT traversal](Self::traverse_nat), or zero.
    nat_port: AtomicU16,
    key: Key,
    /// Without a counter, the IVs are [random](IvPrefix).
    iv_counter: Option<IvCounter>,
    mirror: OnceLock<SequenceMirror>,
    /// The sequence number of the last packet, zero before the first.
    pub(crate) last_seq: Counter,
    bytes: Counter,
}

/// The UDP header of ESP in UDP (RFC 3948, 2.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UdpEncap {
    /// The source port. Each SA has its own, so that a receiver that hashes ports keeps an SA on
    /// one queue.
    pub source_port: u16,
    /// The peer's port: [`esp::UDP_PORT`](dataplane::wire::esp::UDP_PORT), or its translation by a
    /// NAT.
    pub destination_port: u16,
}

impl Outbound {
    /// Creates an unused SA. Its IVs count up from `first_iv`, and none of them may ever have been
    /// used with `key`.
    pub fn new(spi: Spi, key: Key, first_iv: u64) -> Self {
        Self { iv_counter: Some(IvCounter::new(first_iv)), ..Self::negotiated(spi, key) }
    }

    /// Creates an unused SA with random IVs, for a key that no other SA has used.
    pub fn negotiated(spi: Spi, key: Key) -> Self {
        let (nat_port, mirror, last_seq, bytes) = Default::default();
        Self {
            spi,
            extended: true,
            tunnel: false,
            in_udp: None,
            nat_port,
            key,
            iv_counter: None,
            mirror,
            last_seq,
            bytes,
        }
    }

    /// Switches to 32-bit sequence numbers, for peers without ESN.
    pub fn short(self) -> Self {
        Self { extended: false, ..self }
    }

    /// Switches to tunnel mode, for peers whose policy requires it.
    pub fn in_tunnel(self) -> Self {
        Self { tunnel: true, ..self }
    }

    /// Enables UDP encapsulation.
    pub fn in_udp(self, ports: UdpEncap) -> Self {
        Self { in_udp: Some(ports), ..self }
    }

    /// Sends from UDP port 4500 to `peer_port` from now on, so that one NAT mapping serves both
    /// directions (RFC 3948, 2.1). It has no effect without UDP encapsulation.
    pub fn traverse_nat(&self, peer_port: u16) {
        self.nat_port.store(peer_port, Relaxed);
    }

    /// The UDP ports of the next packet.
    #[inline(always)]
    pub(crate) fn udp_ports(&self) -> Option<UdpEncap> {
        self.in_udp.map(|ports| match self.nat_port.load(Relaxed) {
            0 => ports,
            destination_port => UdpEncap { source_port: esp::UDP_PORT, destination_port },
        })
    }

    /// Creates an unused SA with the same parameters and another key.
    #[must_use]
    pub fn with_key(&self, key: Key) -> Self {
        let Self { spi, extended, tunnel, .. } = *self;
        Self { extended, tunnel, in_udp: self.udp_ports(), ..Self::new(spi, key, 0) }
    }

    /// The SA's cipher.
    pub fn cipher(&self) -> Cipher {
        self.key.cipher()
    }

    /// The number of packets encrypted.
    pub fn packets(&self) -> u64 {
        self.last_seq.read()
    }

    /// The number of bytes encrypted.
    pub fn bytes(&self) -> u64 {
        self.bytes.read()
    }

    /// The maximum number of packets, since sequence numbers never wrap (RFC 4303, 3.3.3).
    pub fn max_packets(&self) -> u64 {
        if self.extended { u64::MAX } else { u32::MAX.into() }
    }

    /// The counter of the IVs, unless they are random.
    pub fn iv_counter(&self) -> Option<&IvCounter> {
        self.iv_counter.as_ref()
    }

    /// Where the SA copies its sequence number to, if anywhere.
    pub fn mirror(&self) -> Option<&SequenceMirror> {
        self.mirror.get()
    }

    /// Continues after the mirror's sequence number, and keeps the mirror current. No worker may be
    /// encrypting.
    ///
    /// Exhausted 32-bit numbers begin again, since a peer without an anti-replay window accepts
    /// those (RFC 4303, 3.3.3).
    pub fn continue_from(&self, mirror: SequenceMirror) {
        let last_sequence = self.mirror.get_or_init(|| mirror).read();
        self.last_seq.set(if last_sequence < self.max_packets() { last_sequence } else { 0 });
    }

    /// Exports the packet and byte counts for a hot restart, and disables this SA so that no
    /// sequence number is used twice. Only one SA may import them, and no worker may be encrypting.
    #[must_use = "the key cannot be used again without these counts"]
    pub fn export_and_disable(&self) -> [u64; 2] {
        let counts = [self.last_seq.read(), self.bytes.read()];
        self.last_seq.set(self.max_packets());
        counts
    }

    /// Continues from the counts of an SA with the same key. No worker may be encrypting.
    pub fn take_over(&self, [packets, bytes]: [u64; 2]) {
        self.last_seq.set(packets.min(self.max_packets()));
        self.bytes.set(bytes);
        self.update_mirror(self.packets());
    }

    #[inline(always)]
    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// Allocates the next sequence number and IV for a plaintext of `bytes` bytes; `None` if they
    /// are exhausted.
    #[inline(always)]
    pub(crate) fn next_sequence(&self, prefix: IvPrefix, bytes: usize) -> Option<(u64, u64)> {
        let last_sequence = self.last_seq.read();
        if last_sequence == self.max_packets() {
            return None;
        }
        let iv = match &self.iv_counter {
            None => prefix.iv(last_sequence)?,
            Some(counter) => {
                let iv = counter.take()?;
                self.update_mirror(last_sequence + 1);
                iv
            }
        };
        self.last_seq.set(last_sequence + 1);
        self.bytes.add(bytes as u64);
        Some((last_sequence + 1, iv))
    }

    /// The AAD of a recently allocated sequence number, from the low 32 bits in its header.
    #[inline(always)]
    pub(crate) fn aad(&self, low: u32) -> Aad {
        let last_sequence = self.last_seq.read();
        #[expect(clippy::cast_possible_truncation, reason = "of the lower half")]
        let distance = (last_sequence as u32).wrapping_sub(low);
        Aad::new(self.spi, last_sequence.wrapping_sub(distance.into()), self.extended)
    }

    #[inline(always)]
    fn update_mirror(&self, number: u64) {
        if let Some(mirror) = self.mirror() {
            mirror.write(number);
        }
    }
}

/// The outbound SAs for one peer: one per worker (as in RFC 9611), so that workers share no
/// sequence counter.
#[derive(Debug)]
pub struct OutboundSet {
    by_worker: Box<[Arc<Outbound>]>,
}

impl OutboundSet {
    /// Creates a set from SAs in the order of the workers' numbers.
    pub fn new(by_worker: impl IntoIterator<Item = impl Into<Arc<Outbound>>>) -> Self {
        Self { by_worker: by_worker.into_iter().map(Into::into).collect() }
    }

    /// The SA that only this worker uses, if it has one.
    #[inline(always)]
    pub fn of(&self, worker: WorkerId) -> Option<&Outbound> {
        self.by_worker.get(worker.index()).map(|sa| &**sa)
    }

    /// All SAs, in the order of the workers' numbers.
    pub fn iter(&self) -> impl Iterator<Item = &Outbound> {
        self.by_worker.iter().map(|sa| &**sa)
    }
}

/// Sets are compared by identity, so that keys are never compared.
impl PartialEq for OutboundSet {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for OutboundSet {}

#[cfg(test)]
mod tests {
    use super::*;

    fn negotiated() -> Outbound {
        let key = Key::new(Cipher::Aes128Gcm, &[7; 16], [1, 2, 3, 4]).unwrap();
        Outbound::negotiated(Spi::new(257).unwrap(), key)
    }

    fn outbound(first_iv: u64) -> Outbound {
        let Outbound { spi, key, .. } = negotiated();
        Outbound::new(spi, key, first_iv)
    }

    fn next(sa: &Outbound, bytes: usize) -> Option<(u64, u64)> {
        sa.next_sequence(IvPrefix::new(0xabcd), bytes)
    }

    #[test]
    fn sequence_numbers_start_at_one_and_ivs_at_first_iv() {
        let sa = outbound(u64::MAX - 1);
        assert_eq!(next(&sa, 67), Some((1, u64::MAX - 1)));
        assert_eq!(next(&sa, 67), Some((2, u64::MAX)));
        assert_eq!(next(&sa, 67), Some((3, 0)));
        assert_eq!((sa.packets(), sa.bytes()), (3, 201));
    }

    #[test]
    fn sequence_numbers_do_not_wrap() {
        for (sa, max) in [(outbound(5).short(), u32::MAX.into()), (outbound(5), u64::MAX)] {
            sa.last_seq.add(max - 1);
            assert_eq!(next(&sa, 0), Some((max, 5)));
            assert_eq!(next(&sa, 0), None);
            assert_eq!(sa.packets(), max);
        }
    }

    #[test]
    fn exported_sa_stops_sending_and_the_importing_sa_continues_its_sequence() {
        let (old, new) = (negotiated(), negotiated());
        assert_eq!(next(&old, 67), Some((1, 0xabcd_0000_0000)));
        new.take_over(old.export_and_disable());
        assert_eq!(next(&old, 67), None);
        assert_eq!(next(&new, 257), Some((2, 0xabcd_0000_0001)));
        assert_eq!((new.packets(), new.bytes()), (2, 324));
    }

    #[test]
    fn aad_has_the_upper_half_of_a_number_from_before_a_carry() {
        let sa = negotiated();
        sa.take_over([(1 << 32) - 2, 0]);
        for (number, _) in [(); 3].map(|()| next(&sa, 0).unwrap()) {
            let low = u32::try_from(number % (1 << 32)).unwrap();
            assert_eq!(sa.aad(low).bytes(), Aad::new(sa.spi, number, true).bytes());
        }
    }

    #[test]
    fn sa_continues_from_the_mirror_of_another_unless_its_numbers_are_exhausted() {
        let mirror = SequenceMirror::default();
        mirror.write(u64::from(u32::MAX) - 1);
        for expected in [u32::MAX.into(), 1, 2] {
            let sa = outbound(5).short();
            sa.continue_from(mirror.clone());
            assert_eq!(next(&sa, 0), Some((expected, 5)));
            let _ = sa.export_and_disable();
        }
    }

    #[test]
    fn debug_output_hides_the_key() {
        let debug = format!("{:?}", outbound(5));
        assert!(debug.contains("0x00000101") && !debug.contains('7'), "{debug}");
    }
}
