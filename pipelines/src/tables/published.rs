//! The published ports of this host, and the network that each leads to.

use dataplane::ids::{MacAddr, PortId, SegmentId};

use crate::packet::address::{Address, Socket};
use crate::tables::maglev::mix;

/// A published port, which is reachable at every host's address and forwards to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// TCP or UDP.
    pub protocol: u8,
    /// Whether the port is published on IPv4, not IPv6.
    pub is_v4: bool,
    /// For a port that is published on a single host address, with local backends only: a hash of
    /// that address ([`Frontend::slot_for`]). Otherwise zero.
    pub slot: u32,
    /// The published port.
    pub port: u16,
}

/// The prefixes of the placeholder addresses to which the kernel DNATs published ports: 240.0.0.0/4
/// and fd68:6564:646c:66::/96. The low 20 bits hold [`Frontend::slot`], and the next eight identify
/// the heddle instance.
const DNAT_PREFIX_V4: u64 = 0xffff_f000_0000;
const DNAT_PREFIX_V6: u64 = 0xfd68_6564_646c_0066;
const HOST_HASH_BITS: u32 = 20;
const HOST_HASH_MASK: u64 = (1 << HOST_HASH_BITS) - 1;

impl Frontend {
    /// The frontend at a host's address and port.
    #[inline(always)]
    pub fn at(protocol: u8, socket: Socket) -> Self {
        let slot = Self::slot_of(socket.address).unwrap_or(0);
        Self { protocol, is_v4: socket.address.is_v4(), slot, port: socket.port }
    }

    /// The 20-bit hash that identifies a host address in DNAT targets. Addresses that differ only
    /// in their last 16 bits have different hashes; two others collide with a probability of 2⁻²⁰.
    pub fn slot_for(address: Address) -> u32 {
        let [high, low] = address.to_words();
        let hash = (mix(mix(high) ^ low >> 16) >> 1) + (low & 0xffff);
        u32::try_from(1 + hash % HOST_HASH_MASK).unwrap_or(1)
    }

    /// The placeholder address to which the kernel DNATs published ports with this host address
    /// hash. `instance` must be unique to this heddle instance.
    pub fn target(slot: u32, is_v4: bool, instance: Address) -> Address {
        let [high, low] = instance.to_words();
        // The modulus keeps the result from being 255.255.255.255.
        let bits = (mix(high ^ low) % 255) << HOST_HASH_BITS | u64::from(slot);
        Address::from_words(if is_v4 { [0, DNAT_PREFIX_V4 | bits] } else { [DNAT_PREFIX_V6, bits] })
    }

    /// The host address hash that a DNAT target encodes; `None` for other addresses.
    #[inline(always)]
    pub fn slot_of(address: Address) -> Option<u32> {
        let [high, low] = address.to_words();
        let is_v4 =
            high == 0 && low >> 28 == DNAT_PREFIX_V4 >> 28 && low >> HOST_HASH_BITS & 0xff != 0xff;
        (is_v4 || high == DNAT_PREFIX_V6).then(|| u32::try_from(low & HOST_HASH_MASK).unwrap_or(0))
    }
}

/// The published ports of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    /// The underlay's port, on which clients arrive if it uses AF_XDP; an unused number if there is
    /// no underlay.
    pub underlay: PortId,
    /// The MAC address of the underlay's device.
    pub mac: MacAddr,
    /// The underlay's addresses: at most one of each IP version.
    pub addresses: Vec<Address>,
    /// The networks of each published port, sorted by port. Of a port's networks, the first takes
    /// its new connections.
    pub entrances: Vec<(Frontend, SegmentId)>,
}

impl Published {
    /// The networks through which a published port reaches its backends; empty if the port is not
    /// published.
    pub(crate) fn networks(&self, frontend: Frontend) -> &[(Frontend, SegmentId)] {
        let first = self.entrances.partition_point(|(key, _)| *key < frontend);
        let entries = &self.entrances[first..];
        let count = entries.iter().take_while(|(key, _)| *key == frontend).count();
        &entries[..count]
    }
}
