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
use crate::packet::headers::{at, layer3, layer4, turn_around};
use crate::packet::parse::MacAddresses;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, Tables, Unknown};

/// Ends the walk of a question for an address: known ones are answered in place, unknown ones
/// flooded or dropped, as the network has it. Whoever asks for its own address announces it, and
/// is not answered. What comes from a peer goes on: there it has not been known.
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
        Some(unknown) => resolve::<T>(state, tables, from, unknown, addresses, packet),
        None => Continue(()),
    }
}

#[inline(never)]
fn resolve<T: Trace>(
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
    let Some(address) = target(packet) else { return Continue(()) };
    match tables.neighbors.find(Neighbor { segment: from.segment, address }) {
        Some(mac) if mac.to_u64() == addresses.source => Continue(()),
        Some(mac) => {
            if reply(mac, packet).is_none() {
                return Continue(());
            }
            let kind = packet.layers.kind;
            state.tell::<T>(|| TraceEvent::Resolved { kind, mac });
            Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
        }
        None => match unknown {
            Unknown::Flood => Continue(()),
            Unknown::Drop => Break(Verdict::Drop(drops::UNKNOWN_NEIGHBOR)),
        },
    }
}

/// The address that the packet asks for, if it asks for one. Behind a tag there is another link.
pub(crate) fn target(packet: &Packet) -> Option<Address> {
    match packet.layers.kind {
        _ if !packet.layers.are_plain() => None,
        Kind::Arp => {
            let (arp, _) = layer3::<arp::Packet>(packet)?;
            (arp.operation == arp::REQUEST).then_some(Address::v4(arp.target_protocol_address))
        }
        Kind::Ipv6 if packet.layers.protocol == protocol::ICMPV6 => {
            let (icmp, body) = layer4::<icmpv6::Header>(packet)?;
            let (solicitation, _) = icmpv6::Neighbor::ref_from_prefix(body).ok()?;
            let asks = icmp.kind == icmpv6::NEIGHBOR_SOLICITATION;
            asks.then_some(Address::v6(solicitation.target_address))
        }
        _ => None,
    }
}

pub(crate) fn reply(mac: MacAddr, packet: &mut Packet) -> Option<()> {
    match packet.layers.kind {
        Kind::Arp => reply_arp(mac, packet),
        _ => reply_solicitation(mac, 0, packet),
    }
}

/// Turns a request into the answer of the station at `mac` (RFC 826): the sides are swapped.
pub fn reply_arp(mac: MacAddr, packet: &mut Packet) -> Option<()> {
    let l3 = packet.layers.l3;
    let request: &mut arp::Packet = at(packet, l3)?;
    *request = request.reply(mac);
    turn_around(mac, packet)
}

/// Turns a solicitation into the advertisement of the station at `mac`, in the same frame (RFC
/// 4861, 7.2.4), with these flags beside those of every answer. `None`, and nothing changed, if it
/// is not valid.
pub fn reply_solicitation(mac: MacAddr, flags: u32, packet: &mut Packet) -> Option<()> {
    let (l3, l4) = (usize::from(packet.layers.l3), usize::from(packet.layers.l4));
    let (ip, _) = layer3::<ipv6::Header>(packet)?;
    let (asker, hop_limit) = (ip.source(), ip.hop_limit);
    let (icmp, body) = layer4::<icmpv6::Header>(packet)?;
    let (solicitation, _) = icmpv6::Neighbor::ref_from_prefix(body).ok()?;
    let target = solicitation.target();
    // RFC 4861, 7.1.1: anything else did not come from this link.
    let valid = hop_limit == icmpv6::NEIGHBOR_HOP_LIMIT && icmp.code == 0;
    let direct = l4 == l3 + ipv6::HEADER_LEN;
    if !valid || !direct {
        return None;
    }
    let advertisement = Advertisement::new(mac, flags, asker, target);
    if !packet.set_len(l3 + size_of::<Advertisement>()) {
        return None;
    }
    advertisement.write_to(packet.data_mut().get_mut(l3..)?).ok()?;
    packet.offload = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
    turn_around(mac, packet)?;
    if asker.is_unspecified() {
        let l2: &mut ethernet::Header = at(packet, 0)?;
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
    option: icmpv6::LinkLayerAddress,
}

impl Advertisement {
    /// Says that `target` is at `mac`, to whom has asked; to all nodes if that had no address.
    fn new(mac: MacAddr, flags: u32, asker: Ipv6Addr, target: Ipv6Addr) -> Self {
        let (destination, solicited) =
            if asker.is_unspecified() { (ALL_NODES, 0) } else { (asker, icmpv6::SOLICITED) };
        let flags = flags | icmpv6::OVERRIDE | solicited;
        let mut this = Self {
            ip: ipv6::Header {
                version_class_flow: (6 << 28).into(),
                payload_length: PAYLOAD.into(),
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
            option: icmpv6::LinkLayerAddress::new(icmpv6::TARGET_LINK_LAYER_ADDRESS, mac),
        };
        let pseudo = checksum::pseudo_v6(
            &this.ip.source_address,
            &this.ip.destination_address,
            protocol::ICMPV6,
            u32::from(PAYLOAD),
        );
        let body = Sum::of(&this.as_bytes()[ipv6::HEADER_LEN..]);
        this.icmp.checksum = pseudo.combine(body).checksum();
        this
    }
}

const PAYLOAD: u16 = 32;
const _: () = assert!(size_of::<Advertisement>() == ipv6::HEADER_LEN + PAYLOAD as usize);

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
