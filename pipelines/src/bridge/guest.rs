//! Punts the frames by which a virtual machine gets its addresses or announces its arrival. The
//! verdict names the guest's port.
//!
//! This precedes anti-spoofing and ACLs, because a guest sends those frames before it has an
//! address, or from an IPv6 link-local address that does not follow from its MAC address (RFC
//! 7217).

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Step, Verdict};
use dataplane::wire::{icmpv6, protocol, udp};

use super::{multicast, neighbor};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops::{self, drop};
use crate::packet::headers::layer4;
use crate::packet::parse::MacAddresses;
use crate::tables::fdb::Key;
use crate::tables::{Features, Tables};

/// The UDP port of DHCP servers (RFC 2131, 4.1).
pub const DHCP_SERVER_PORT: u16 = 67;
/// The UDP port of DHCP clients.
pub const DHCP_CLIENT_PORT: u16 = 68;
/// The UDP port of DHCPv6 clients (RFC 8415, 7.2).
pub const DHCP6_CLIENT_PORT: u16 = 546;
/// The UDP port of DHCPv6 servers.
pub const DHCP6_SERVER_PORT: u16 = 547;
/// The ethertype of RARP (RFC 903), which QEMU broadcasts for a guest that has migrated.
pub const RARP: [u8; 2] = [0x80, 0x35];

/// The UDP destination ports that this stage reads.
pub(crate) const PORTS: [u16; 4] =
    [DHCP_SERVER_PORT, DHCP_CLIENT_PORT, DHCP6_CLIENT_PORT, DHCP6_SERVER_PORT];

/// The offset of the client's MAC address in a DHCP message.
const CHADDR_OFFSET: usize = 28;

/// The ingress step of a guest's port.
#[inline(never)]
pub(super) fn receive(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    if from.port.bars.has(Features::STANDBY) {
        return Break(multicast::punt(state, from, from.id));
    }
    let is_local = addresses.is_to_group() || addresses.destination == from.gateway_mac;
    let needed = match (packet.layers.kind, udp_destination(packet)) {
        (Kind::Ipv4, Some(DHCP_CLIENT_PORT)) | (Kind::Ipv6, Some(DHCP6_CLIENT_PORT))
            if from.port.identity.is_some() =>
        {
            return drop(drops::ROGUE_DHCP);
        }
        _ if !packet.layers.are_plain() => return Continue(()),
        (Kind::Ipv4, Some(DHCP_SERVER_PORT)) => Features::DHCP_SERVER.or(Features::DHCP_SNOOPING),
        (Kind::Ipv6, Some(DHCP6_SERVER_PORT)) => Features::IPV6_SERVER,
        (Kind::Ipv6, None) if is_local && is_router_solicitation(packet) => Features::IPV6_SERVER,
        (Kind::Ipv6, None) if is_local => return answer_solicitation(from, packet),
        (Kind::Other, _) if packet.data().get(12..14) == Some(&RARP) => Features::MOVABLE,
        _ => return Continue(()),
    };
    if from.port.bars.has(needed) && port_of(tables, from, addresses.source) == Some(from.id) {
        return Break(multicast::punt(state, from, from.id));
    }
    Continue(())
}

/// Punts a reply of the LAN's DHCP server to a guest whose lease heddle has to know.
#[inline(always)]
pub(super) fn punt_dhcp_reply(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    if udp_destination(packet) == Some(DHCP_CLIENT_PORT)
        && let Some(port) = snooped_client(tables, from, addresses, packet)
    {
        return Break(multicast::punt(state, from, port));
    }
    Continue(())
}

#[cold]
fn snooped_client(
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Option<PortId> {
    let mut client = addresses.destination;
    if addresses.is_to_group() {
        let (_, message) = layer4::<udp::Header>(packet)?;
        client = MacAddr(*message.get(CHADDR_OFFSET..)?.first_chunk()?).to_u64();
    }
    let port = port_of(tables, from, client)?;
    let is_snooped = tables.port(port).bars.has(Features::DHCP_SNOOPING);
    (is_snooped && packet.layers.kind == Kind::Ipv4).then_some(port)
}

/// Answers a neighbour solicitation for the gateway, whatever its source address is.
fn answer_solicitation(from: &Origin<'_>, packet: &mut Packet) -> Step {
    if let Some(gateway) = from.gateway
        && neighbor::target_address(packet).is_some_and(|target| gateway.owns(target.into()))
        && neighbor::reply_solicitation(gateway.mac, icmpv6::ROUTER, packet).is_some()
    {
        return Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }));
    }
    Continue(())
}

fn port_of(tables: &Tables, from: &Origin<'_>, mac: u64) -> Option<PortId> {
    tables.stations.find(Key::of_word(from.segment, mac)?)
}

#[inline(always)]
fn udp_destination(packet: &Packet) -> Option<u16> {
    if packet.layers.protocol != protocol::UDP {
        return None;
    }
    layer4::<udp::Header>(packet).map(|(udp, _)| udp.destination_port.get())
}

fn is_router_solicitation(packet: &Packet) -> bool {
    packet.layers.protocol == protocol::ICMPV6
        && layer4::<u8>(packet).is_some_and(|(kind, _)| *kind == icmpv6::ROUTER_SOLICITATION)
}
