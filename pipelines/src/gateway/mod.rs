//! The gateway of a network. It answers ARP, neighbour discovery, echo requests and repeated DNS
//! queries in place, passes other packets for its addresses to the [`host`] or to heddle's host
//! stack, and routes the rest.

mod dns;
pub mod host;
pub(crate) mod host_port;
mod lan_routing;
pub mod route;

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::drops::NO_HOST_STACK;
use dataplane::memory::{Kind, Packet};
use dataplane::offload::Checksum;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::layers::Layers;
use dataplane::wire::{arp, icmp, icmpv6, ipv4, ipv6, protocol};
use zerocopy::FromBytes;
use zerocopy::network_endian::U16;

use crate::bridge::{self, neighbor};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::nat::{snat, via_kernel};
use crate::observe::trace::TraceEvent;
use crate::packet::address::Address;
use crate::packet::fragment::Fragment;
use crate::packet::headers::{
    HOP_LIMIT, address_to_sender, has_bad_ipv4_header, header_mut, layer3, layer4,
};
use crate::packet::parse::MacAddresses;
use crate::tables::conntrack::snat::SnatAddress;
use crate::tables::services::Services;
use crate::tables::{Identity, Limits, Tables};

/// Handles a frame for the gateway's MAC address: replies in place, punts it to the host stack, or
/// routes it. Other frames continue.
#[inline(always)]
pub fn answer<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    let is_for_gateway = addresses.destination == from.gateway_mac;
    if !is_for_gateway && !addresses.is_to_group() {
        return Continue(());
    }
    let Some(gateway) = from.gateway else { return Continue(()) };
    // ARP and ND from a host port are left to the kernel, which answers for the gateway's addresses
    // there.
    if !is_for_gateway && from.port.isolation.is_host_port() {
        return Continue(());
    }
    if is_for_gateway && has_bad_checksum(gateway, packet) {
        return Break(Verdict::Drop(drops::BAD_CHECKSUM));
    }
    if rewrite_to_reply(gateway, packet).is_some() {
        let kind = packet.layers.kind;
        state.trace::<T>(|| TraceEvent::Answered(kind));
        return Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }));
    }
    if is_for_gateway { receive::<T>(state, tables, from, gateway, packet) } else { Continue(()) }
}

/// Checks the IPv4 header (RFC 1812, 5.2.2), and an ICMP message that is addressed to the gateway.
#[inline(never)]
fn has_bad_checksum(gateway: &Identity, packet: &Packet) -> bool {
    let frame = packet.data();
    let is_gateway_icmp = match packet.layers.kind {
        Kind::Ipv4 => {
            let Some((ip, _)) = layer3::<ipv4::Header>(packet) else { return false };
            if has_bad_ipv4_header(packet) {
                return true;
            }
            ip.protocol == protocol::ICMP && gateway.v4.contains(&ip.destination())
        }
        Kind::Ipv6 if packet.layers.protocol == protocol::ICMPV6 => layer3::<ipv6::Header>(packet)
            .is_some_and(|(ip, _)| gateway.v6.contains(&ip.destination())),
        _ => false,
    };
    is_gateway_icmp
        && packet.offload.checksum == Checksum::Unverified
        && Layers::of(frame)
            .is_some_and(|layers| !layers.fragment && !checksum::verify(frame, &layers))
}

/// Delivers or routes a packet for the gateway's MAC address that was not answered in place.
#[inline(never)]
fn receive<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    gateway: &Identity,
    packet: &mut Packet,
) -> Step {
    let destination = match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| IpAddr::V4(ip.destination())),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet).map(|(ip, _)| IpAddr::V6(ip.destination())),
        Kind::Arp => layer3::<arp::Packet>(packet).map(|(arp, _)| IpAddr::V4(arp.target())),
        Kind::Other | Kind::Malformed => None,
    };
    let Some(address) = destination else { return Break(Verdict::Drop(drops::NO_ROUTE)) };
    let is_ip = packet.layers.kind != Kind::Arp;
    let shared_link = tables.shared_link.as_deref();
    let is_from_host = shared_link.is_some_and(|shared_link| shared_link.segment == from.segment);
    if is_neighbor_reply(packet) && tables.host_port(from.segment).is_some() {
        lan_routing::check_for_kernel(tables, from, packet)?;
        return Break(bridge::host_port::send_to_kernel::<T>(state, tables, from, packet));
    }
    if gateway.owns(address) {
        if is_from_host {
            snat::arrive::<T>(state, tables, (from, SnatAddress::Own), packet)?;
        } else if let Some(shared_link) = shared_link.filter(|_| host::takes(tables, from, packet))
        {
            host::leave::<T>(state, tables, from, shared_link, packet)?;
        }
        if reply_fragment(gateway, packet).is_some() {
            state.trace::<T>(|| TraceEvent::Answered(Kind::Ipv6));
            return Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }));
        }
        // The host stack would reject a packet for a VIP, whose service may have ports or backends
        // that are not known yet.
        let is_for_vip = from.services.is_some_and(|services| services.is_vip(address.into()));
        if is_for_vip && tables.is_incomplete(from.segment) {
            return Break(Verdict::Drop(drops::AWAITING_RECORDS));
        }
        return Break(punt::<T>(state, from, packet));
    }
    if !is_ip {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    if is_from_host {
        host::enter::<T>(state, tables, from, address, packet)?;
        via_kernel::enter::<T>(state, tables, from, packet)?;
    }
    route::pass::<T>(state, tables, from, address, packet)
}

/// Whether a packet is an ARP reply or a neighbour advertisement. Those are for the host's kernel,
/// since heddle's own stack resolves no addresses.
fn is_neighbor_reply(packet: &Packet) -> bool {
    let is_advertisement =
        |(icmp, _): (&icmpv6::Header, _)| icmp.kind == icmpv6::NEIGHBOR_ADVERTISEMENT;
    match packet.layers.kind {
        Kind::Arp => {
            layer3::<arp::Packet>(packet).is_some_and(|(arp, _)| arp.operation == arp::REPLY)
        }
        _ => {
            packet.layers.protocol == protocol::ICMPV6
                && layer4(packet).is_some_and(is_advertisement)
        }
    }
}

/// Punts the packet to heddle's host stack, subject to the rate limits of the network and the
/// sender. A repeated DNS query counts against the same limits, and is answered in place.
///
/// All external backends are behind one card, so their replies to health checks are exempt from the
/// sender's limit.
fn punt<T: Trace>(state: &mut WorkerState, from: &Origin<'_>, packet: &mut Packet) -> Verdict {
    let Some(host) = from.host else { return Verdict::Drop(NO_HOST_STACK) };
    let Limits { questions: dns_limit, check_replies, rest, senders, .. } = &*host.limits;
    let is_query = dns::is_query(packet);
    let backend = if is_query { None } else { host::checked_backend(from, packet) };
    let other_limit = if backend.is_some() { check_replies } else { rest };
    let sender = from.id.index().checked_rem(senders.len()).map(|index| &senders[index]);
    let sender = sender.filter(|_| !backend.is_some_and(|backend| is_external(from, backend)));
    let is_light = sender.is_some_and(|sender| sender.load.count(is_query, state.now));
    let is_admitted = if is_query {
        sender.is_none_or(|sender| sender.load.admits_query(state.now))
            && dns_limit.admits_sender(is_light, state.now)
    } else {
        sender.is_none_or(|sender| sender.admits(state.now))
            && other_limit.admits_sender(is_light, state.now)
    };
    if !is_admitted {
        return Verdict::Drop(drops::PUNT_LIMIT);
    }
    if is_query && dns::repeat_response(state, from, packet).is_some() {
        state.trace::<T>(|| TraceEvent::Answered(packet.layers.kind));
        return Verdict::Reply(Egress { port: from.id, segment: from.segment });
    }
    Verdict::Punt(host.port)
}

/// Whether an address on the network's LAN is a backend, of any network's service.
fn is_external(from: &Origin<'_>, backend: Address) -> bool {
    from.services.and_then(Services::lan).is_some_and(|lan| {
        lan.backend(backend).is_some() || lan.served_segments(backend).next().is_some()
    })
}

/// Rewrites a request to the gateway into its reply. Returns `None`, and changes nothing, for any
/// other packet.
fn rewrite_to_reply(gateway: &Identity, packet: &mut Packet) -> Option<()> {
    match packet.layers.kind {
        Kind::Arp => reply_arp(gateway, packet),
        Kind::Ipv4 => reply_echo(gateway, packet),
        Kind::Ipv6 if packet.layers.protocol == protocol::ICMPV6 => {
            match layer4::<icmpv6::Header>(packet)?.0.kind {
                icmpv6::NEIGHBOR_SOLICITATION => reply_solicitation(gateway, packet),
                icmpv6::ECHO_REQUEST => reply_echo_v6(gateway, packet),
                _ => None,
            }
        }
        Kind::Ipv6 | Kind::Other | Kind::Malformed => None,
    }
}

fn reply_arp(gateway: &Identity, packet: &mut Packet) -> Option<()> {
    let (request, _) = layer3::<arp::Packet>(packet)?;
    let is_for_gateway =
        request.operation == arp::REQUEST && gateway.v4.contains(&request.target());
    if is_for_gateway { neighbor::reply_arp(gateway.mac, packet) } else { None }
}

/// RFC 792: an echo reply is the echo with the addresses swapped and another type.
fn reply_echo(gateway: &Identity, packet: &mut Packet) -> Option<()> {
    let (ip, _) = layer3::<ipv4::Header>(packet)?;
    let is_for_gateway = packet.layers.protocol == protocol::ICMP
        && gateway.v4.contains(&ip.destination())
        && !ip.is_fragment();
    let (echo, _) = layer4::<icmp::Header>(packet)?;
    if !is_for_gateway || echo.kind != icmp::ECHO || echo.code != 0 {
        return None;
    }
    let l3 = packet.layers.l3;
    let l4 = packet.layers.l4;
    let header: &mut ipv4::Header = header_mut(packet, l3)?;
    (header.source_address, header.destination_address) =
        (header.destination_address, header.source_address);
    header.time_to_live = HOP_LIMIT;
    let bytes = packet.data_mut().get_mut(usize::from(l3)..usize::from(l4))?;
    ipv4::fill_checksum(bytes);
    let is_partial = packet.offload.checksum == Checksum::Partial;
    let echo: &mut icmp::Header = header_mut(packet, l4)?;
    set_icmp_type(&mut echo.kind, icmp::ECHO_REPLY, &mut echo.checksum, is_partial);
    address_to_sender(gateway.mac, packet)
}

/// Answers an ICMPv6 echo request (RFC 4443, 4.2). Swapping the addresses does not change the
/// pseudo-header's sum.
fn reply_echo_v6(gateway: &Identity, packet: &mut Packet) -> Option<()> {
    let l3 = packet.layers.l3;
    let l4 = packet.layers.l4;
    let is_partial = packet.offload.checksum == Checksum::Partial;
    let header: &mut ipv6::Header = header_mut(packet, l3)?;
    if !gateway.v6.contains(&header.destination()) {
        return None;
    }
    (header.source_address, header.destination_address) =
        (header.destination_address, header.source_address);
    header.hop_limit = HOP_LIMIT;
    let echo: &mut icmpv6::Header = header_mut(packet, l4)?;
    set_icmp_type(&mut echo.kind, icmpv6::ECHO_REPLY, &mut echo.checksum, is_partial);
    address_to_sender(gateway.mac, packet)
}

/// Reflects each fragment of an ICMPv6 echo request, since the host stack does not reassemble IPv6.
/// Non-first fragments of other ICMPv6 messages are reflected too, but the sender discards them for
/// lack of the first.
fn reply_fragment(gateway: &Identity, packet: &mut Packet) -> Option<()> {
    let headers = Fragment::of_any_protocol(packet)?.headers;
    if (headers.kind, headers.protocol) != (Kind::Ipv6, protocol::ICMPV6) {
        return None;
    }
    if let Some(l4) = headers.l4 {
        let echo: &mut icmpv6::Header = header_mut(packet, u8::try_from(l4).ok()?)?;
        if echo.kind != icmpv6::ECHO_REQUEST {
            return None;
        }
        set_icmp_type(&mut echo.kind, icmpv6::ECHO_REPLY, &mut echo.checksum, false);
    }
    let header: &mut ipv6::Header = header_mut(packet, u8::try_from(headers.l3).ok()?)?;
    (header.source_address, header.destination_address) =
        (header.destination_address, header.source_address);
    header.hop_limit = HOP_LIMIT;
    address_to_sender(gateway.mac, packet)
}

/// Answers a neighbour solicitation for one of the gateway's addresses.
fn reply_solicitation(gateway: &Identity, packet: &mut Packet) -> Option<()> {
    let (_, body) = layer4::<icmpv6::Header>(packet)?;
    let (solicitation, _) = icmpv6::Neighbor::ref_from_prefix(body).ok()?;
    let is_for_gateway = gateway.v6.contains(&solicitation.target());
    if is_for_gateway {
        neighbor::reply_solicitation(gateway.mac, icmpv6::ROUTER, packet)
    } else {
        None
    }
}

/// Changes an ICMP type, and updates the checksum unless that is partial.
#[inline(always)]
fn set_icmp_type(kind: &mut u8, to: u8, sum: &mut U16, is_partial: bool) {
    let old = Sum::word(u16::from(*kind) << 8);
    let new = Sum::word(u16::from(to) << 8);
    *kind = to;
    if !is_partial {
        *sum = checksum::update(*sum, old, new);
    }
}
