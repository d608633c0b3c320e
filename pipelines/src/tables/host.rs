//! The host kernel's routes into networks, and the addresses that identify this host in
//! published-port traffic.

use std::sync::Arc;

use dataplane::ids::SegmentId;

use crate::packet::address::Address;
use crate::tables::maglev::mix;
use crate::tables::routes::Subnet;

/// The host kernel's routes into networks, and the addresses at which it delivers published ports.
/// See also [`KernelEgress`](super::snat::KernelEgress).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostLink {
    /// The subnets that the host has routes to. They do not overlap, and are sorted.
    pub routes: Arc<Vec<(Subnet, SegmentId)>>,
    /// The addresses for this host's published ports, for each IP version.
    pub entries: Vec<Entry>,
    /// Whether all replies of published ports go through the kernel, because the underlay has
    /// switched from AF_XDP to sockets.
    pub takes_all_replies: bool,
}

/// The addresses that identify this host as the ingress of published ports, for one IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The kernel's DNAT target for published ports that are not [bound to one host
    /// address](super::published::Frontend::slot).
    pub target: Address,
    /// The address that replaces `target` in packets relayed to peers, so that replies return to
    /// this host. It is the underlay address or an [`alias`], or `target` itself without an
    /// underlay.
    pub address: Address,
}

impl Entry {
    /// The frontend address in conntrack for a published port with this [host address
    /// hash](super::published::Frontend::slot).
    pub(crate) fn frontend_address(self, slot: u32) -> Address {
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

/// The prefixes of the synthetic addresses that identify hosts: 127.0.0.0/8 and 100::/64 (RFC
/// 6666), which no host has on a link.
const ALIAS_PREFIX_V4: u64 = 0xffff_7f00_0000;
const ALIAS_PREFIX_V6: u64 = 0x0100 << 48;

/// A synthetic address that identifies a host in relayed packets. It replaces the underlay address
/// for clients of the other IP version, and where direct server return must be prevented.
///
/// IPv4 aliases have 24 bits: the low bits of an IPv4 host's address, or a hash of an IPv6 host's.
pub fn alias(host: Address, is_v4: bool) -> Address {
    let [high, low] = host.to_words();
    let host_bits = if host.is_v4() { low } else { mix(mix(high) ^ low) };
    Address::from_words(if is_v4 {
        [0, ALIAS_PREFIX_V4 | host_bits & 0xff_ffff]
    } else {
        [ALIAS_PREFIX_V6, host_bits]
    })
}

pub(crate) fn is_alias(address: Address) -> bool {
    let [high, low] = address.to_words();
    high == ALIAS_PREFIX_V6 || high == 0 && low >> 24 == ALIAS_PREFIX_V4 >> 24
}
