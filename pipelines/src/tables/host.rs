//! The subnets that the host has routes to, and the addresses by which published ports are known on the
//! shared link and between hosts.

use std::sync::Arc;

use dataplane::ids::SegmentId;

use crate::packet::address::Address;
use crate::tables::maglev::mix;
use crate::tables::routes::Subnet;

/// The host kernel's routes into networks, and the addresses at which it delivers published ports. See also
/// [`KernelEgress`](super::snat::KernelEgress).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostLink {
    /// The subnets that the host has routes to. They do not overlap, and are sorted.
    pub routes: Arc<Vec<(Subnet, SegmentId)>>,
    /// The addresses for this host's published ports, for each IP version.
    pub entries: Vec<Entry>,
    /// Whether replies of published ports go to the kernel even if their requests came by AF_XDP:
    /// the underlay has switched to sockets since.
    pub takes_all_replies: bool,
}

/// The addresses that identify this host as the ingress of published ports, for one IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The kernel's DNAT target for published ports that are not [bound to one host address](super::published::Frontend::slot).
    pub target: Address,
    /// The address that replaces `target` in relayed packets, by which peers return replies: the underlay's address, or a synthetic one
    /// ([`alias`]). Without an underlay it equals `target`.
    pub address: Address,
}

impl Entry {
    /// The address that stands for this host in connections to the published ports with this [host address
    /// hash](super::published::Frontend::slot).
    pub(crate) fn address_of(self, slot: u32) -> Address {
        let [high, low] = self.target.to_words();
        if slot == 0 { self.address } else { Address::from_words([high, low | u64::from(slot)]) }
    }
}

impl HostLink {
    /// The routed subnet that contains an address, and its network.
    pub fn route(&self, address: Address) -> Option<&(Subnet, SegmentId)> {
        let index = self.routes.partition_point(|(subnet, _)| subnet.first() <= address);
        self.routes[..index].last().filter(|(subnet, _)| subnet.contains(address))
    }

    /// Whether the host's route to an address leads into this network.
    pub fn routes_to(&self, segment: SegmentId, address: Address) -> bool {
        self.route(address).is_some_and(|(_, routed)| *routed == segment)
    }

    /// Whether the host's route to an address leads to this network's own TAP device.
    pub(crate) fn is_on_link(&self, segment: SegmentId, address: Address) -> bool {
        self.route(address).is_some_and(|(subnet, routed)| *routed == segment && subnet.is_on_link)
    }

    /// This host's published-port addresses for the IP version of `address`.
    pub(crate) fn entry_for(&self, address: Address) -> Option<Entry> {
        self.entries.iter().copied().find(|entry| entry.target.is_v4() == address.is_v4())
    }
}

/// The prefixes of the synthetic addresses that identify hosts: 127.0.0.0/8 and 100::/64 (RFC 6666), which no host has on a link.
const ALIASES_V4: u64 = 0xffff_7f00_0000;
const ALIASES_V6: u64 = 0x0100 << 48;

/// The address that stands for a host in relayed packets where its underlay address cannot: for
/// clients of the other IP version, and for replies that must not use direct server return.
///
/// IPv4 aliases have 24 bits. They are distinct for IPv4 hosts within one /8, and a hash for IPv6 hosts.
pub fn alias(host: Address, is_v4: bool) -> Address {
    let [high, low] = host.to_words();
    let bits = if host.is_v4() { low } else { mix(mix(high) ^ low) };
    Address::from_words(if is_v4 { [0, ALIASES_V4 | bits & 0xff_ffff] } else { [ALIASES_V6, bits] })
}

pub(crate) fn is_alias(address: Address) -> bool {
    let [high, low] = address.to_words();
    high == ALIASES_V6 || high == 0 && low >> 24 == ALIASES_V4 >> 24
}
