//! VXLAN encapsulation: picks the next hop, writes the outer headers, and has packets of encrypted
//! networks sealed.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::drops::BAD_OFFLOAD;
use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Emitted, Step, Trace, Untraced};

use crate::context::state::WorkerState;
use crate::observe::trace::TraceEvent;
use crate::overlay::drop;
use crate::packet::flow;
use crate::packet::outer::{PerPacket, Template};
use crate::tables::sa::Outbound;
use crate::tables::tunnels::{Network, Tunnel, Underlay};
use crate::tables::{Port, Role, Tables};
use crate::{drops, egress, ipsec};

/// Packets of a run that get their headers before any of them is encrypted. The cipher then does not
/// wait for those stores, and still finds them in the first-level cache.
const GROUP: usize = 8;

/// The headroom is prefetched this many packets ahead. That of a whole batch does not stay in the
/// first-level cache.
const PREFETCH_DISTANCE: usize = 24;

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
        Role::Tunnel(tunnel) => {
            encap::<T>(state, (tunnel, tunnel.network(way.segment)), way, packet)
        }
        // What goes outside is in no network.
        Role::Underlay(_) if way.segment == SegmentId::NONE => Continue(()),
        _ => drop(drops::STALE_EGRESS),
    }
}

/// Checks the MTU, writes the outer headers and encrypts, for a run of packets to one peer.
#[inline(never)]
pub(crate) fn run(
    state: &mut WorkerState,
    (port, tunnel): (&Port, &Tunnel),
    way: Egress,
    packets: &mut [Packet],
) -> Emitted {
    let network = tunnel.network(way.segment);
    if let Some(network) = network.filter(|own| own.sealed) {
        return encrypted_run(state, (port, tunnel, network), way, packets);
    }
    let mut bytes = 0;
    packets.iter().take(PREFETCH_DISTANCE).for_each(Packet::prefetch_headroom);
    for index in 0..packets.len() {
        if let Some(later) = packets.get(index + PREFETCH_DISTANCE) {
            later.prefetch_headroom();
        }
        let packet = &mut packets[index];
        let len = packet.len() as u64;
        let mut emit = || {
            egress::fit(port, way, packet)?;
            encap::<Untraced>(state, (tunnel, network), way, packet)
        };
        if let Break(verdict) = emit() {
            return Emitted { packets: index, bytes, refused: Some(verdict) };
        }
        bytes += len;
    }
    Emitted { packets: packets.len(), bytes, refused: None }
}

/// The cache misses of each group overlap with the encryption of the one before.
#[inline(never)]
fn encrypted_run(
    state: &mut WorkerState,
    (port, tunnel, network): (&Port, &Tunnel, Network),
    way: Egress,
    packets: &mut [Packet],
) -> Emitted {
    let (association, underlay) = (tunnel.association(state.worker), &*tunnel.underlay);
    let mut total = Emitted { packets: 0, bytes: 0, refused: None };
    packets.iter().take(GROUP).for_each(Packet::prefetch_surroundings);
    while total.refused.is_none() && total.packets < packets.len() {
        let rest = &mut packets[total.packets..];
        let (group, later) = rest.split_at_mut(rest.len().min(GROUP));
        let Emitted { packets: count, bytes, refused } = Emitted::of(group, |packet| {
            egress::fit(port, way, packet)?;
            let headers = headers(tunnel, network, packet)?;
            wrap::<Untraced>(state, (association, underlay), headers, packet).map_continue(|_| ())
        });
        for (index, packet) in group[..count].iter_mut().enumerate() {
            if let Some(next) = later.get(index) {
                next.prefetch_ends();
                next.prefetch_surroundings();
            }
            if let Some(association) = association {
                ipsec::encrypt(association, underlay, packet);
            }
        }
        total = Emitted { packets: total.packets + count, bytes: total.bytes + bytes, refused };
    }
    total
}

#[inline(always)]
fn encap<T: Trace>(
    state: &mut WorkerState,
    (tunnel, network): (&Tunnel, Option<Network>),
    way: Egress,
    packet: &mut Packet,
) -> Step {
    let Some(network) = network else { return drop(drops::STALE_EGRESS) };
    let (hop, fill) = headers(tunnel, network, packet)?;
    state.watched::<T>(|watch, now| watch.sent(way.port, packet, now));
    if network.sealed {
        seal::<T>(state, (way.port, tunnel), (hop, fill), packet)?;
    } else {
        write::<T>(state, hop, (fill, 0), packet)?;
    }
    state.watched::<T>(|watch, now| watch.sent(tunnel.underlay.id, packet, now));
    Continue(())
}

/// Chooses a packet's outer headers.
#[inline(always)]
fn headers<'t>(
    tunnel: &'t Tunnel,
    Network { vni, .. }: Network,
    packet: &Packet,
) -> Step<(&'t Template, PerPacket)> {
    let (flow, class) = flow::hash_and_class(packet);
    let Some(hop) = tunnel.hop(flow) else { return drop(drops::NO_NEXT_HOP) };
    let checksum = tunnel.underlay.checksum;
    // CE becomes ECT(0), as in the kernel's VXLAN device (RFC 3168, 9.1.1).
    let class = class & !(class >> 1 & 1);
    Continue((hop, PerPacket { vni, class, source_port: source_port(flow), checksum }))
}

/// Writes the outer headers, with a gap behind the IP header.
#[inline(always)]
fn write<T: Trace>(
    state: &mut WorkerState,
    hop: &Template,
    (fill, gap): (PerPacket, u16),
    packet: &mut Packet,
) -> Step {
    // Headroom there is: what can be wrong is the length.
    if hop.write(packet, fill, gap).is_none() {
        return drop(BAD_OFFLOAD);
    }
    packet.layers.outer = hop.overhead();
    state.tell::<T>(|| TraceEvent::Encapsulated { vni: fill.vni, source_port: fill.source_port });
    Continue(())
}

/// Makes an ESP packet of one that leaves for a peer, or ends its way: in clear it does not go. It is
/// encrypted with others of its batch by [`complete`], but at once if somebody watches.
#[inline(always)]
fn seal<T: Trace>(
    state: &mut WorkerState,
    (peer, tunnel): (PortId, &Tunnel),
    (hop, fill): (&Template, PerPacket),
    packet: &mut Packet,
) -> Step {
    let (association, underlay) = (tunnel.association(state.worker), &*tunnel.underlay);
    let association = wrap::<T>(state, (association, underlay), (hop, fill), packet)?;
    if T::ON {
        ipsec::encrypt(association, underlay, packet);
    } else {
        packet.layers.unsealed = true;
        state.unsealed.push(peer);
    }
    state.tell::<T>(|| TraceEvent::Sealed { spi: association.spi, number: association.packets() });
    Continue(())
}

/// Writes the VXLAN and ESP headers and the trailer. Returns the SA that has to encrypt the packet.
#[inline(always)]
fn wrap<'t, T: Trace>(
    state: &mut WorkerState,
    (association, underlay): (Option<&'t Outbound>, &Underlay),
    (hop, fill): (&Template, PerPacket),
    packet: &mut Packet,
) -> Step<&'t Outbound> {
    let Some(association) = association else { return drop(drops::NO_SA) };
    write::<T>(state, hop, (fill, association.gap(underlay)), packet)?;
    match ipsec::wrap(association, underlay, packet) {
        Ok(()) => Continue(association),
        Err(reason) => drop(reason),
    }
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
            Some((association, underlay)) => ipsec::encrypt(association, underlay, packet),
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
