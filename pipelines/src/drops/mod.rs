//! The drop reasons of the pipeline and the host stack, numbered after those of the worker loop.

pub mod hints;

use std::ops::ControlFlow::Break;

use dataplane::drops::{Explanation, OF_THE_LOOP, Reason};
use dataplane::pipeline::{Step, Verdict};

dataplane::drop_reasons! { Reason::FIRST_OF_PIPELINE,
    /// The drop reasons of the forwarding pipeline, in the order of their numbers.
    OF_THE_WALK,
    NO_NETWORK = "no_network", "The port currently belongs to no network.";
    RUNT = "runt", "The frame was shorter than an Ethernet header.";
    MALFORMED = "malformed", "A header contradicts the ethertype or the frame's length, or follows too many VLAN tags or extension headers.";
    GROUP_SOURCE = "group_source", "The source MAC address was multicast or zero.";
    SPOOFED_MAC = "spoofed_mac", "The source MAC was not the endpoint's own.";
    SPOOFED_IP = "spoofed_ip", "The source IP address was not one of the endpoint's own.";
    SPOOFED_ARP = "spoofed_arp", "An ARP packet claimed an address that is not the endpoint's own.";
    SPOOFED_ND = "spoofed_nd", "A neighbour discovery message claimed an address that is not the endpoint's own.";
    ROGUE_ROUTER = "rogue_router", "An endpoint sent a router advertisement or redirect; only the gateway may.";
    STORM = "storm", "Broadcast, multicast or unknown unicast from the port exceeded its storm limit.";
    HAIRPIN = "hairpin", "The destination is behind the frame's ingress port.";
    ISOLATED = "isolated", "Endpoints of an isolated network reach the gateway, but neither each other nor the host on their parent.";
    RESERVED_GROUP = "reserved_group", "A link-local control frame (IEEE 802.1D, 01:80:c2:00:00:0x) is not forwarded by bridges.";
    NO_ROUTE = "no_route", "The gateway has no route to the destination.";
    STALE_EGRESS = "stale_egress", "The egress port has moved to another network, or a silent peer knows only an earlier owner of the address.";
    TOO_BIG = "too_big", "The packet exceeds the egress port's MTU, and no ICMP error could be sent.";
    PUNT_LIMIT = "punt_limit", "The network exceeded its rate limit for traffic to heddle's host stack.";
    UNKNOWN_VLAN = "unknown_vlan", "The frame was tagged with a VLAN that the trunk or uplink does not carry.";
    UNTAGGED = "untagged", "An untagged frame arrived on a trunk that has no native VLAN.";
    OWN_VLAN = "own_vlan", "An endpoint tagged a frame with its own network's VLAN, where it must send untagged.";
    NATIVE_TAG = "native_tag", "The frame would leave a trunk untagged in the native VLAN, but its inner tag would put it into another VLAN.";
    NOT_TUNNELED = "not_tunneled", "A packet from the underlay was not a VXLAN packet for this host.";
    OUTER_FRAGMENT = "outer_fragment", "A tunneled packet arrived fragmented: the path MTU between the hosts is below the underlay MTU.";
    OUTER_CHECKSUM = "outer_checksum", "The UDP checksum of a tunneled packet was wrong.";
    UNKNOWN_PEER = "unknown_peer", "A tunneled packet came from an address that belongs to no peer.";
    UNKNOWN_VNI = "unknown_vni", "A tunneled packet has a VNI that this host does not have, or does not share with that peer.";
    SPOOFED_REMOTE = "spoofed_remote", "A peer sent a frame whose source MAC or IP address belongs to none of its endpoints in that network.";
    SPLIT_HORIZON = "split_horizon", "A frame from one peer was for another; hosts reach each other directly.";
    NO_NEXT_HOP = "no_next_hop", "The peer is unreachable: there is no route, or the next hop does not respond.";
    CONGESTED = "congested", "The outer packet was marked Congestion Experienced, and the inner one is not ECN-capable (RFC 6040, 4.2).";
    DAMPED = "damped", "The source MAC address is flapping between ports, because of a loop or a duplicate; it is held at its earlier port for 30 seconds.";
    MISPLACED = "misplaced", "The source MAC address belongs to another endpoint of the network, local or remote, to its gateway, or to heddle itself.";
    UNKNOWN_NEIGHBOR = "unknown_neighbor", "An endpoint tried to resolve an address that no endpoint of its network has.";
    UNKNOWN_SPI = "unknown_spi", "An ESP packet matches no security association of this host: the sender's keys are older or newer, or the packet is for another host.";
    REPLAYED = "replayed", "An ESP packet was received twice: the underlay duplicates packets, or an attacker replays them.";
    TOO_OLD = "too_old", "An ESP packet was too old to be checked for replay: the underlay reorders by more than the anti-replay window.";
    BAD_ICV = "bad_icv", "An ESP packet failed its integrity check: it was corrupted or forged.";
    MALFORMED_ESP = "malformed_esp", "An ESP packet was truncated, or did not carry a VXLAN packet.";
    CLEARTEXT = "cleartext", "A packet of an encrypted network arrived unencrypted; such packets are never accepted.";
    NO_SA = "no_sa", "There is no security association with the peer, and packets of an encrypted network are never sent unencrypted.";
    NO_BACKEND = "no_backend", "A packet to or from a published port was dropped without a reply: the service has no backend and rejections are rate-limited, or the connection is no longer tracked.";
    TUPLE_CLASH = "tuple_clash", "The client's source port is in use with each backend, through another address, and no other port could replace it. This mostly affects SCTP, whose ports are never translated.";
    CONNECTIONS_FULL = "connections_full", "The conntrack table was full or busy, so a new service or egress NAT connection could not be added.";
    CLIENT_LIMIT = "client_limit", "The client reached its limit of a quarter of this host's conntrack table.";
    EARLY_FRAGMENT = "early_fragment", "A fragment that needs NAT arrived before the first fragment, which identifies the connection, and that did not follow in time.";
    OVERLAPPING_FRAGMENT = "overlapping_fragment", "A fragment to or from a service overlapped the first fragment of its packet.";
    DENIED = "denied", "An ACL rule of the endpoint or its network denies the flow, or no rule allows it.";
    SEQUENCE_EXHAUSTED = "sequence_exhausted", "The security association has used all its sequence numbers; it should have been rekeyed long before.";
    BAD_CHECKSUM = "bad_checksum", "A packet for the gateway had a wrong IPv4 header checksum or ICMP checksum.";
    CONNECTION_ENDED = "connection_ended", "A packet belonged to a service's connection that has expired or lost its backend, and was not one that gets a reset.";
    AWAITING_RECORDS = "awaiting_records", "heddle has just started, and the packet's destination or backend may be in records that have not arrived from another host yet.";
    ROGUE_DHCP = "rogue_dhcp", "A guest sent a DHCP server's message.";
    LOOP = "loop", "The port is blocked, because it forms a loop with another port.";
    VIP_STANDBY = "vip_standby", "The packet was for a virtual IP address that this host does not hold, or whose backends are not known yet.";
    MTU_EXCEEDED = "mtu_exceeded", "The packet exceeds the egress port's MTU, and its sender got an ICMP error with that MTU.";
    SHARED_PROBE = "shared_probe", "Another heddle host probed for a gateway or virtual IP address that both hosts may have, and got no answer.";
    UNLISTED_SOURCE = "unlisted_source", "A peer on a routed link sent from an address outside its `subnets` and `link_address`.";
    UNLISTED_DESTINATION = "unlisted_destination", "A peer on a routed link sent to an address outside this host's `subnets`, or to another peer although this host is no hub.";
    SPOOFED_CLAIM = "spoofed_claim", "An endpoint with anti-spoofing sent a heddle host's claim of a floating address.";
    LAN_NOT_ROUTED = "lan_not_routed", "A machine on a LAN used this host as its router, and is not a service's backend.";
}

/// The first number of the host stack's drop reasons, well above those of the forwarding pipeline.
const HOST_STACK_BASE: u8 = 88;

dataplane::drop_reasons! { HOST_STACK_BASE,
    /// The drop reasons of heddle's host stack, apart from those that it shares with the forwarding
    /// pipeline.
    OF_THE_HOST_STACK,
    UNANSWERABLE = "unanswerable", "The frame was for heddle itself but cannot be answered: it is malformed, tagged, or from an address outside the network.";
    BAD_MEMBERSHIP = "bad_membership", "An IGMP or MLD message was malformed, or came from beyond the link.";
}

/// The descriptions of all drop reasons: the worker loop's, the pipeline's and the host stack's.
pub fn explanations() -> impl Iterator<Item = &'static Explanation> {
    OF_THE_LOOP.iter().chain(OF_THE_WALK).chain(OF_THE_HOST_STACK)
}

#[inline(always)]
pub(crate) fn drop<T>(reason: Reason) -> Step<T> {
    Break(Verdict::Drop(reason))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn drop_symbols_and_numbers_are_unique() {
        let symbols: HashSet<_> = explanations().map(|e| e.symbol).collect();
        let numbers: HashSet<_> = explanations().map(|e| e.reason).collect();
        assert_eq!(symbols.len(), explanations().count());
        assert_eq!(numbers.len(), explanations().count());
    }
}
