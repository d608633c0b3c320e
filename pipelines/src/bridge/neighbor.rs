//! ARP and neighbour discovery suppression: requests are answered on the sender's host, so that
//! they do not cross the underlay.

use std::net::Ipv6Addr;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::{Kind, Packet};
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{arp, ethernet, icmpv6, ipv6, protocol};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Address;
use crate::packet::headers::{address_to_sender, header_mut, layer3, layer4};
use crate::packet::parse::MacAddresses;
use crate::tables::fdb::Key;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, Tables, Unknown};

/// Answers an ARP or ND request for a known address in place, and floods or drops one for an
/// unknown address, as configured. Gratuitous requests get no answer. Requests from peers pass
/// unchanged, since the peer has already failed to resolve them.
#[inline(always)]
pub fn answer<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    if !addresses.is_to_group() {
        return Continue(());
    }
    match from.unknown_neighbor {
        Some(unknown) => answer_request::<T>(state, tables, from, unknown, addresses, packet),
        None => Continue(()),
    }
}

#[inline(never)]
fn answer_request<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    unknown: Unknown,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    if matches!(from.port.role, Role::Tunnel(_)) {
        return Continue(());
    }
    let Some(address) = target_address(packet) else { return Continue(()) };
    match tables.neighbors.find(Neighbor { segment: from.segment, address }) {
        Some(mac) if mac.to_u64() == addresses.source => Continue(()),
        Some(mac) if unknown == Unknown::Flood && may_differ(tables, from, mac) => Continue(()),
        Some(mac) => {
            if rewrite_to_reply(mac, packet).is_none() {
                return Continue(());
            }
            let kind = packet.layers.kind;
            state.trace::<T>(|| TraceEvent::Resolved { kind, mac });
            Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
        }
        None => match unknown {
            Unknown::Flood => Continue(()),
            Unknown::Drop => Break(Verdict::Drop(drops::UNKNOWN_NEIGHBOR)),
        },
    }
}

/// Whether the endpoint that is configured with `mac` may use another MAC address, so that it has
/// to answer itself. Requests of the host's kernel are always answered, since they do not reach
/// peers.
fn may_differ(tables: &Tables, from: &Origin<'_>, mac: MacAddr) -> bool {
    let owner = || tables.static_macs.find(Key::new(from.segment, mac)?);
    from.port.learns
        && owner().is_some_and(|port| super::learns_on(tables, from, tables.port(port)))
}

/// The target address of an untagged ARP request or neighbour solicitation.
pub(crate) fn target_address(packet: &Packet) -> Option<Address> {
    match packet.layers.kind {
        _ if !packet.layers.are_plain() => None,
        Kind::Arp => {
            let (arp, _) = layer3::<arp::Packet>(packet)?;
            (arp.operation == arp::REQUEST).then_some(Address::v4(arp.target_protocol_address))
        }
        Kind::Ipv6 if packet.layers.protocol == protocol::ICMPV6 => {
            let (icmp, body) = layer4::<icmpv6::Header>(packet)?;
            let (solicitation, _) = icmpv6::Neighbor::ref_from_prefix(body).ok()?;
            let is_solicitation = icmp.kind == icmpv6::NEIGHBOR_SOLICITATION;
            is_solicitation.then_some(Address::v6(solicitation.target_address))
        }
        _ => None,
    }
}

pub(crate) fn rewrite_to_reply(mac: MacAddr, packet: &mut Packet) -> Option<()> {
    match packet.layers.kind {
        Kind::Arp => reply_arp(mac, packet),
        _ => reply_solicitation(mac, 0, packet),
    }
}

/// Rewrites an ARP request into the reply from `mac` (RFC 826).
pub fn reply_arp(mac: MacAddr, packet: &mut Packet) -> Option<()> {
    let l3 = packet.layers.l3;
    let request: &mut arp::Packet = header_mut(packet, l3)?;
    *request = request.reply(mac);
    address_to_sender(mac, packet)
}

/// Rewrites a neighbour solicitation into the advertisement from `mac` (RFC 4861, 7.2.4), with
/// these extra flags. Returns `None`, and changes nothing, if the solicitation is invalid.
pub fn reply_solicitation(mac: MacAddr, flags: u32, packet: &mut Packet) -> Option<()> {
    let l3 = usize::from(packet.layers.l3);
    let l4 = usize::from(packet.layers.l4);
    let (ip, _) = layer3::<ipv6::Header>(packet)?;
    let requester = ip.source();
    let hop_limit = ip.hop_limit;
    let (icmp, body) = layer4::<icmpv6::Header>(packet)?;
    let (solicitation, _) = icmpv6::Neighbor::ref_from_prefix(body).ok()?;
    let target = solicitation.target();
    // A solicitation with a hop limit other than 255 did not come from this link (RFC 4861, 7.1.1).
    let is_valid = hop_limit == icmpv6::NEIGHBOR_HOP_LIMIT && icmp.code == 0;
    let has_no_extensions = l4 == l3 + ipv6::HEADER_LEN;
    if !is_valid || !has_no_extensions {
        return None;
    }
    let advertisement = Advertisement::new(mac, flags, requester, target);
    if !packet.set_len(l3 + size_of::<Advertisement>()) {
        return None;
    }
    advertisement.write_to(packet.data_mut().get_mut(l3..)?).ok()?;
    packet.offload = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
    address_to_sender(mac, packet)?;
    if requester.is_unspecified() {
        let l2: &mut ethernet::Header = header_mut(packet, 0)?;
        l2.destination = ipv6::multicast_mac(ALL_NODES);
    }
    Some(())
}

/// A neighbour advertisement from its IPv6 header on, without extension headers.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Advertisement {
    ip: ipv6::Header,
    icmp: icmpv6::Header,
    neighbor: icmpv6::Neighbor,
    lladdr_option: icmpv6::LinkLayerAddress,
}

impl Advertisement {
    /// Advertises that `target` is at `mac`: to the requester, or to all nodes if the requester has
    /// no address.
    fn new(mac: MacAddr, flags: u32, requester: Ipv6Addr, target: Ipv6Addr) -> Self {
        let (destination, solicited) = if requester.is_unspecified() {
            (ALL_NODES, 0)
        } else {
            (requester, icmpv6::SOLICITED)
        };
        let flags = flags | icmpv6::OVERRIDE | solicited;
        let mut message = Self {
            ip: ipv6::Header {
                version_class_flow: (6 << 28).into(),
                payload_length: ADVERTISEMENT_LEN.into(),
                next_header: protocol::ICMPV6,
                hop_limit: icmpv6::NEIGHBOR_HOP_LIMIT,
                source_address: target.octets(),
                destination_address: destination.octets(),
            },
            icmp: icmpv6::Header {
                kind: icmpv6::NEIGHBOR_ADVERTISEMENT,
                code: 0,
                checksum: 0.into(),
            },
            neighbor: icmpv6::Neighbor { flags: flags.into(), target_address: target.octets() },
            lladdr_option: icmpv6::LinkLayerAddress::new(icmpv6::TARGET_LINK_LAYER_ADDRESS, mac),
        };
        let pseudo_sum = checksum::pseudo_v6(
            &message.ip.source_address,
            &message.ip.destination_address,
            protocol::ICMPV6,
            u32::from(ADVERTISEMENT_LEN),
        );
        let body_sum = Sum::of(&message.as_bytes()[ipv6::HEADER_LEN..]);
        message.icmp.checksum = pseudo_sum.combine(body_sum).checksum();
        message
    }
}

const ADVERTISEMENT_LEN: u16 = 32;
const _: () = assert!(size_of::<Advertisement>() == ipv6::HEADER_LEN + ADVERTISEMENT_LEN as usize);

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
