//! VXLAN encapsulation and decapsulation (RFC 7348). Each peer is a port, whose frames enter and
//! leave by the underlay's port.
//!
//! Tunnels do not learn: the MAC addresses behind each peer are configured, and frames from any
//! other source are dropped.

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use dataplane::drops::{BAD_OFFLOAD, NO_HOST_STACK, Reason};
use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId, Vni, WorkerId};
use dataplane::memory::{Kind, Packet};
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::greeting::Greeting;
use dataplane::wire::{arp, ipv4, ipv6, partial};

use crate::address::{self, Address, Neighbor};
use crate::class::{self, ECN};
use crate::classify::Addresses;
use crate::esp::{self, Sealing};
use crate::fdb::Key;
use crate::guard::layer3;
use crate::origin::Origin;
use crate::outer::{Arrival, Fill, Template};
use crate::service::ingress;
use crate::state::WorkerState;
use crate::tables::{Role, Tables};
use crate::trace::Told;
use crate::{bridge, classify, drops, flow, groups};

/// This host's end of all tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Underlay {
    /// The port by which outer packets come and go.
    pub id: PortId,
    /// The own address.
    pub address: IpAddr,
    /// The UDP port of both ends.
    pub port: u16,
    /// Whether UDP checksums are written: over IPv6 always, over IPv4 by choice, and never where
    /// the port's socket does it.
    pub checksum: bool,
}

/// The tunnel to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    /// This end.
    pub underlay: Arc<Underlay>,
    /// The networks that the peer has endpoints in, by segment.
    pub networks: Vec<Network>,
    /// The outer headers by each of the next hops that lead there at equal cost.
    pub hops: Vec<Template>,
    /// What seals packets of encrypted networks; without it they don't leave.
    pub sealing: Option<Arc<Sealing>>,
    /// The MTU of the other networks, if there are encrypted ones: the port's is that of those.
    pub clear_mtu: Option<Mtu>,
}

/// A network of this host and a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    /// Its segment here.
    pub segment: SegmentId,
    /// Its identifier, the same on all hosts.
    pub vni: Vni,
    /// Whether what passes between hosts is encrypted: in clear it is neither sent nor accepted.
    pub sealed: bool,
}

impl Tunnel {
    /// The network of a segment, if the peer has endpoints there.
    #[inline(always)]
    pub fn network(&self, segment: SegmentId) -> Option<Network> {
        let at = self.networks.binary_search_by_key(&segment, |network| network.segment).ok()?;
        Some(self.networks[at])
    }

    /// What seals the packets that a worker sends.
    #[inline(always)]
    fn association(&self, worker: WorkerId) -> Option<&esp::Outbound> {
        self.sealing.as_ref()?.of(worker)
    }

    /// The headers for a flow.
    #[inline(always)]
    fn hop(&self, flow: u32) -> Option<&Template> {
        match &*self.hops {
            [only] => Some(only),
            hops => hops.get(usize::try_from(flow).ok()?.checked_rem(hops.len())?),
        }
    }
}

/// Frames of a peer: they lose their outer headers, and must be from one of its stations. The walk of
/// what is no peer's ends.
#[inline(never)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: Addresses,
    packet: &mut Packet,
) -> Step {
    decap::<T>(state, tables, from, packet)?;
    vouch(state, tables, from, addresses, packet)
}

#[inline(always)]
fn decap<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let (underlay, sealed) = match &tables.port(packet.in_port).role {
        Role::Underlay(underlay) => (underlay, false),
        // It has been opened: see `esp`.
        Role::Tunnel(tunnel) => (&tunnel.underlay, true),
        _ => return drop(drops::NOT_TUNNELED),
    };
    let (address, port) = (underlay.address, underlay.port);
    let arrival = match Arrival::of(packet.data(), packet.offload, address, port) {
        Ok(arrival) => arrival,
        Err(reason) => return drop(reason),
    };
    if !matches!(from.port.role, Role::Tunnel(_)) || from.segment == SegmentId::NONE {
        let known = sealed || tables.peers.find(arrival.source).is_some();
        return drop(if known { drops::UNKNOWN_VNI } else { drops::UNKNOWN_PEER });
    }
    if from.sealed && !sealed {
        return drop(drops::CLEARTEXT);
    }
    packet.in_port = from.id;
    packet.offload = match packet.offload.checksum {
        Checksum::Partial => inner_offload(packet, arrival.len),
        _ => Offload::PLAIN,
    };
    if unwrap(packet, arrival).is_none() {
        return drop(drops::MALFORMED);
    }
    state.watched::<T>(|watch, now| watch.unwrapped(packet, now));
    classify::complete(packet)?;
    if carry_congestion(arrival.class, packet).is_none() {
        return drop(drops::CONGESTED);
    }
    let (vni, segment) = (arrival.vni, from.segment);
    let tunnel = from.id;
    state.tell::<T>(|| Told::Decapsulated { tunnel, vni, segment });
    Continue(())
}

/// The state of the inner frame of a packet with a partial checksum, behind `outer` bytes of
/// headers. A kernel peer on the same hypervisor leaves the inner checksum partial.
#[cold]
#[inline(never)]
fn inner_offload(packet: &Packet, outer: u8) -> Offload {
    let Offload { checksum, csum_start, csum_offset, .. } = packet.offload;
    let inner = packet.data().get(outer.into()..).unwrap_or_default();
    let offload = csum_start.checked_sub(outer.into());
    let offload =
        offload.map(|csum_start| Offload { checksum, csum_start, csum_offset, ..Offload::PLAIN });
    offload.filter(|&offload| partial::is_in_place(inner, offload)).unwrap_or(Offload::PLAIN)
}

/// Leaves the inner frame, without what may lie behind the datagram. `None` if there is less, which
/// [`Arrival::of`] has excluded.
#[inline(always)]
fn unwrap(packet: &mut Packet, arrival: Arrival) -> Option<()> {
    packet.pull_front(arrival.len.into())?;
    packet.layers.outer = 0;
    let inner = usize::from(arrival.inner);
    if packet.len() != inner {
        packet.set_len(packet.len().min(inner)).then_some(())?;
        packet.layers = classify::parse(packet.data());
    }
    Some(())
}

/// Ends the walk of a frame that its peer may not send.
#[inline(always)]
fn vouch(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: Addresses,
    packet: &Packet,
) -> Step {
    if is_of_peer(tables, from, addresses, packet) {
        return Continue(());
    }
    excuse(state, tables, from, addresses, packet)
}

/// Whether the source is one of the peer's stations in the segment and, where addresses are guarded, every
/// address that the frame claims is that station's.
#[inline(always)]
fn is_of_peer(tables: &Tables, from: &Origin<'_>, addresses: Addresses, packet: &Packet) -> bool {
    let station = Key::of_word(from.segment, addresses.source);
    if station.and_then(|station| tables.stations.find(station)) != Some(from.id) {
        return false;
    }
    if !from.guarded {
        return true;
    }
    let claimed = match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| Address::v4(ip.source_address)),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet).map(|(ip, _)| Address::v6(ip.source_address)),
        Kind::Arp => layer3::<arp::Packet>(packet)
            .filter(|(arp, _)| arp.sender_hardware_address.to_u64() == addresses.source)
            .map(|(arp, _)| Address::v4(arp.sender_protocol_address)),
        Kind::Other | Kind::Malformed => return true,
    };
    claimed.is_some_and(|address| owns(tables, from.segment, address, addresses.source))
}

/// What is not of the peer's stations may be of another heddle or a bridge, or say something of listeners.
/// That goes no further than to heddle, and neither do greetings.
#[cold]
#[inline(never)]
fn excuse(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: Addresses,
    packet: &Packet,
) -> Step {
    let Some(station) = Key::of_word(from.segment, addresses.source) else {
        return drop(drops::GROUP_SOURCE);
    };
    if addresses.source == groups::STATION.to_u64() && Greeting::of(packet.data()).is_some() {
        let Some(host) = from.host else { return drop(NO_HOST_STACK) };
        return Break(groups::overhear(state, from, host.port));
    }
    let owner = tables.stations.find(station);
    let is_station = owner == Some(from.id);
    let excused = if is_station { groups::is_heard } else { groups::is_of_switch };
    let from_outside = addresses.source == ingress::STATION.to_u64() && from.services.is_some();
    if from_outside || excused(tables, from.segment, addresses, packet) {
        return Continue(());
    }
    if !is_station {
        state.note(bridge::misplaced(station, from, owner));
    }
    drop(drops::SPOOFED_REMOTE)
}

/// Whether the station has the address, or none yet.
#[inline(always)]
fn owns(tables: &Tables, segment: SegmentId, address: Address, mac: u64) -> bool {
    let owner = tables.neighbors.find(Neighbor { segment, address });
    owner == Some(MacAddr::from_u64(mac)) || address::is_unspecified(address)
}

/// Writes the outer headers in front of a copy or a segment that leaves for a peer; the way of what
/// leaves by a port that is no peer's, nor anybody else's, ends.
#[inline(never)]
pub fn leave<T: Trace>(
    state: &mut WorkerState,
    role: &Role,
    way: Egress,
    packet: &mut Packet,
) -> Step {
    match role {
        Role::Tunnel(tunnel) => encap::<T>(state, tunnel, way, packet),
        // What goes outside is in no network.
        Role::Underlay(_) if way.segment == SegmentId::NONE => Continue(()),
        _ => drop(drops::STALE_EGRESS),
    }
}

#[inline(always)]
fn encap<T: Trace>(
    state: &mut WorkerState,
    tunnel: &Tunnel,
    way: Egress,
    packet: &mut Packet,
) -> Step {
    let Some(Network { vni, sealed, .. }) = tunnel.network(way.segment) else {
        return drop(drops::STALE_EGRESS);
    };
    let flow = flow::hash(packet);
    let Some(hop) = tunnel.hop(flow) else { return drop(drops::NO_NEXT_HOP) };
    let fill = Fill {
        vni,
        class: class::of(packet),
        source_port: source_port(flow),
        checksum: tunnel.underlay.checksum,
    };
    state.watched::<T>(|watch, now| watch.sent(way.port, packet, now));
    if sealed {
        seal::<T>(state, (way.port, tunnel), (hop, fill), packet)?;
    } else {
        write::<T>(state, hop, (fill, 0), packet)?;
    }
    packet.layers.outer = hop.overhead();
    state.watched::<T>(|watch, now| watch.sent(tunnel.underlay.id, packet, now));
    Continue(())
}

/// Writes the outer headers, with a gap behind the IP header.
#[inline(always)]
fn write<T: Trace>(
    state: &mut WorkerState,
    hop: &Template,
    (fill, gap): (Fill, u16),
    packet: &mut Packet,
) -> Step {
    // Headroom there is: what can be wrong is the length.
    if hop.write(packet, fill, gap).is_none() {
        return drop(BAD_OFFLOAD);
    }
    state.tell::<T>(|| Told::Encapsulated { vni: fill.vni, source_port: fill.source_port });
    Continue(())
}

/// Makes an ESP packet of one that leaves for a peer, or ends its way: in clear it does not go. It is
/// encrypted with others of its batch by [`complete`], but at once if somebody watches.
#[inline(never)]
fn seal<T: Trace>(
    state: &mut WorkerState,
    (peer, tunnel): (PortId, &Tunnel),
    (hop, fill): (&Template, Fill),
    packet: &mut Packet,
) -> Step {
    let Some(association) = tunnel.association(state.worker) else { return drop(drops::NO_SA) };
    let underlay = &*tunnel.underlay;
    write::<T>(state, hop, (fill, association.gap(underlay)), packet)?;
    if let Err(reason) = esp::wrap(association, underlay, packet) {
        return drop(reason);
    }
    if T::ON {
        esp::encrypt(association, underlay, packet);
    } else {
        packet.layers.unsealed = true;
        state.unsealed.push(peer);
    }
    state.tell::<T>(|| Told::Sealed { spi: association.spi, number: association.packets() });
    Continue(())
}

/// Encrypts those of `packets` that are not yet, for the peers in [`WorkerState::unsealed`].
#[inline(never)]
pub fn complete(state: &mut WorkerState, tables: &Tables, packets: &mut [Packet]) {
    let worker = state.worker;
    let mut peers = state.unsealed.drain(..);
    for packet in packets.iter_mut().filter(|packet| packet.layers.unsealed) {
        packet.layers.unsealed = false;
        let role = peers.next().map(|peer| &tables.port(peer).role);
        let tunnel = role.and_then(|role| match role {
            Role::Tunnel(tunnel) => Some(tunnel),
            _ => None,
        });
        match tunnel.and_then(|tunnel| Some((tunnel.association(worker)?, &tunnel.underlay))) {
            Some((association, underlay)) => esp::encrypt(association, underlay, packet),
            None => {
                debug_assert!(false, "the tables are those by which it was wrapped");
                // Rather nothing than in clear.
                packet.data_mut().fill(0);
            }
        }
    }
}

/// A flow's port in the dynamic range, 49,152 to 65,535 (RFC 7348, 5; RFC 6335, 6).
#[inline(always)]
const fn source_port(flow: u32) -> u16 {
    0xc000 | (flow >> 18) as u16
}

/// Explicit congestion notification (RFC 3168, 5).
const NOT_ECT: u8 = 0b00;
const ECT_1: u8 = 0b01;
const ECT_0: u8 = 0b10;
const CE: u8 = 0b11;

/// Carries what the outer header says of congestion into the inner one (RFC 6040, 4.2); `None`
/// where the packet has to be dropped for it.
#[inline(always)]
fn carry_congestion(outer: u8, packet: &mut Packet) -> Option<()> {
    if outer & ECN == NOT_ECT || outer & ECN == ECT_0 {
        return Some(());
    }
    mark(outer, packet)
}

#[cold]
fn mark(outer: u8, packet: &mut Packet) -> Option<()> {
    let inner = class::of(packet);
    let marked = match (outer & ECN, inner & ECN) {
        (CE, NOT_ECT) if matches!(packet.layers.kind, Kind::Ipv4 | Kind::Ipv6) => return None,
        (CE, _) => inner | CE,
        (ECT_1, ECT_0) => inner & !ECN | ECT_1,
        _ => inner,
    };
    // What is not IP has no place for it.
    let _ = class::set(packet, marked);
    Some(())
}

#[inline(always)]
fn drop(reason: Reason) -> Step {
    Break(Verdict::Drop(reason))
}
