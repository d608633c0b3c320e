//! The MAC addresses of the clients whose datagrams were [passed](crate::nat::handover) to another
//! host, for the case that a datagram returns.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::ids::MacAddr;
use dataplane::wire::bit_field::BitField;

use crate::packet::address::Socket;
use crate::tables::maglev::mix;

/// A client has two slots. With 30 other datagrams on their way, both are overwritten for about one
/// datagram in 75,000.
const SLOTS: usize = 1 << 14;
const MAC: BitField = BitField::new(0..48);
const TAG: BitField = BitField::new(48..64);

/// Any worker reads and overwrites the words, and no other memory depends on them. The default has
/// no slots.
#[derive(Debug, Clone, Default)]
pub(crate) struct PassedClients(Arc<[AtomicU64]>);

impl PassedClients {
    pub(super) fn with_slots() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }

    pub(super) fn has_slots(&self) -> bool {
        !self.0.is_empty()
    }

    pub(crate) fn insert(&self, client: Socket, mac: MacAddr) {
        let (tag, slots) = self.slots_of(client);
        slots.for_each(|slot| slot.store(TAG.place(tag) | MAC.place(mac.to_u64()), Relaxed));
    }

    pub(crate) fn find(&self, client: Socket) -> Option<MacAddr> {
        let (tag, slots) = self.slots_of(client);
        let mut words = slots.map(|slot| slot.load(Relaxed));
        let word = words.find(|word| *word != 0 && TAG.read(*word) == tag)?;
        Some(MacAddr::from_u64(MAC.read(word)))
    }

    fn slots_of(&self, client: Socket) -> (u64, impl Iterator<Item = &AtomicU64>) {
        let hash = mix(mix(client.address.high) ^ mix(client.address.low) ^ u64::from(client.port));
        let indices = [0..16, 16..32].map(|bits| BitField::new(bits).read_u16(hash));
        let slot_at = |index| self.0.get(usize::from(index) % SLOTS);
        (TAG.read(hash), indices.into_iter().filter_map(slot_at))
    }
}
