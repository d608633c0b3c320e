//! IP routing by the gateway (RFC 1812, 5.2; RFC 8200, 3): to another subnet of the same network,
//! or to an external host by [SNAT](outside).

use std::net::IpAddr;
use std::ops::ControlFlow::Break;

use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ethernet, ipv4, ipv6};

use crate::address::{Address, Neighbor};
use crate::gateway::at;
use crate::guard::layer3;
use crate::origin::Origin;
use crate::report::{self, Offence};
use crate::service::ingress::locate;
use crate::service::outside;
use crate::state::WorkerState;
use crate::tables::{Role, Tables};
use crate::trace::Told;
use crate::{bridge, drops, too_big};

/// What the gateway of a network passes on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Routes {
    /// The network's subnets.
    pub subnets: Vec<Subnet>,
    /// Whether endpoints reach what is outside of them.
    pub lead_out: bool,
}

/// A subnet, and who heddle is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    network: u128,
    mask: u128,
    gateway: Option<IpAddr>,
}

impl Subnet {
    /// That of an address and the length of its prefix.
    pub fn new(subnet: (IpAddr, u8), gateway: Option<IpAddr>) -> Self {
        let (network, mask) = prefix(subnet);
        Self { network, mask, gateway }
    }

    fn contains(&self, address: IpAddr) -> bool {
        bits(address.into()) & self.mask == self.network
    }
}

/// An address as a number; an IPv4 address is mapped (RFC 4291, 2.5.5.2).
pub(crate) fn bits(address: Address) -> u128 {
    u128::from_be_bytes(address.to_v6())
}

/// What the addresses of a prefix have in common, and in which bits.
pub(crate) fn prefix((address, length): (IpAddr, u8)) -> (u128, u128) {
    let rest = if address.is_ipv4() { 32 } else { 128 } - u32::from(length);
    let mask = u128::MAX.checked_shl(rest).unwrap_or(0);
    (bits(address.into()) & mask, mask)
}

impl Routes {
    pub(crate) fn subnet(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.contains(address))
    }
}

/// Passes on what the gateway was given for somebody else, or says why not.
#[inline(never)]
pub fn pass<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    destination: IpAddr,
    packet: &mut Packet,
) -> Step {
    let routes = tables.segment(from.segment).and_then(|row| row.routes.as_deref());
    let Some((routes, sender)) = routes.zip(sender(from, packet)) else {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    };
    if !(is_routed(sender) && is_routed(destination)) {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    let refuse = |state: &mut WorkerState, offence, packet: &mut Packet| {
        let source = routes.subnet(sender).and_then(|subnet| subnet.gateway);
        refuse::<T>(state, from, (source, offence), packet)
    };
    if hops(packet) <= 1 {
        return refuse(state, Offence::Expired, packet);
    }
    let neighbor = Neighbor { segment: from.segment, address: destination.into() };
    match locate(tables, neighbor) {
        Some(next) => hand_over::<T>(state, tables, from, next, packet),
        None if routes.subnet(destination).is_some() => refuse(state, Offence::NoHost, packet),
        None => match tables.exit.as_deref().filter(|_| routes.lead_out) {
            Some(exit) => outside::leave::<T>(state, tables, from, exit, packet),
            None => refuse(state, Offence::NoRoute, packet),
        },
    }
}

/// Who sends the packet, if it may be routed: a peer's are routed by that, and what has tags is of another link.
fn sender(from: &Origin<'_>, packet: &Packet) -> Option<IpAddr> {
    if matches!(from.port.role, Role::Tunnel(_)) || !packet.layers.are_plain() {
        return None;
    }
    match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| ip.source().into()),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet).map(|(ip, _)| ip.source().into()),
        Kind::Arp | Kind::Other | Kind::Malformed => None,
    }
}

/// Whether an address is one host's, and known beyond a link (RFC 1812, 5.3.7; RFC 4291, 2.5.6).
pub(crate) fn is_routed(address: IpAddr) -> bool {
    match address {
        // Multicast, class E and the broadcast address are all that begins with three ones.
        IpAddr::V4(address) => {
            let first = address.octets()[0];
            first != 0 && first < 224 && !address.is_loopback()
        }
        IpAddr::V6(address) => {
            !(address.is_multicast()
                || address.is_unicast_link_local()
                || address.is_loopback()
                || address.is_unspecified())
        }
    }
}

/// Gives a packet to the station that it is for.
fn hand_over<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    (station, port): (MacAddr, PortId),
    packet: &mut Packet,
) -> Step {
    if port == from.id {
        return Break(Verdict::Drop(drops::HAIRPIN));
    }
    let (to, way) = (tables.port(port), Egress { port, segment: from.segment });
    if from.port.bars.any(to.bars) {
        bridge::pass::<T>(state, from.port, to, packet)?;
    }
    too_big::answer::<T>(state, from, (way, to), packet)?;
    state.tell::<T>(|| Told::Routed(station));
    count_hop(packet);
    if let Some(l2) = at::<ethernet::Header>(packet, 0) {
        l2.destination = station;
        // Peers take packets from their senders' stations only.
        if !matches!(to.role, Role::Tunnel(_)) {
            l2.source = MacAddr::from_u64(from.gateway_mac);
        }
    }
    Break(Verdict::Forward(way))
}

/// Returns a packet to its sender with the reason, or drops it where it gets no answer.
#[cold]
fn refuse<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    (source, offence): (Option<IpAddr>, Offence),
    packet: &mut Packet,
) -> Step {
    if report::answer(from, source, offence, packet).is_none() {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    state.tell::<T>(|| Told::Returned(offence));
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}

/// How many routers the packet may still pass, this one included.
fn hops(packet: &Packet) -> u8 {
    let left = match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| ip.time_to_live),
        _ => layer3::<ipv6::Header>(packet).map(|(ip, _)| ip.hop_limit),
    };
    left.unwrap_or_default()
}

/// Takes one off that, and for IPv4 out of the header's checksum, in which it is an upper byte (RFC 1624).
pub(crate) fn count_hop(packet: &mut Packet) {
    let l3 = packet.layers.l3;
    if packet.layers.kind == Kind::Ipv6 {
        if let Some(ip) = at::<ipv6::Header>(packet, l3) {
            ip.hop_limit = ip.hop_limit.saturating_sub(1);
        }
    } else if let Some(ip) = at::<ipv4::Header>(packet, l3) {
        let old = Sum::word(u16::from(ip.time_to_live) << 8);
        ip.time_to_live = ip.time_to_live.saturating_sub(1);
        let new = Sum::word(u16::from(ip.time_to_live) << 8);
        ip.header_checksum = checksum::update(ip.header_checksum, old, new);
    }
}
