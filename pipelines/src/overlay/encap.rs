//! VXLAN encapsulation: picks the next hop, writes the outer headers, and encrypts packets of
//! encrypted networks.

use std::ops::ControlFlow::{Break, Continue};
use std::slice;

use dataplane::drops::BAD_OFFLOAD;
use dataplane::ids::SegmentId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Emitted, Step, Trace, Untraced};

use crate::context::state::WorkerState;
use crate::drops::drop;
use crate::observe::trace::TraceEvent;
use crate::packet::flow;
use crate::packet::outer::{PerPacket, Template};
use crate::tables::sa::Outbound;
use crate::tables::tunnels::{Network, Tunnel, Underlay};
use crate::tables::{Port, Role, Tables};
use crate::{drops, egress, ipsec};

/// How many packets are encapsulated before they are encrypted together. The delay avoids
/// store-forwarding stalls, and the data still fits the L1 cache.
const CRYPTO_GROUP_LEN: usize = 8;

/// The headroom is prefetched this many packets ahead, because the headroom of a whole batch would
/// not stay in the first-level cache.
const PREFETCH_DISTANCE: usize = 24;

/// Encapsulates a copy or a segment for a peer, and encrypts it if its network requires that. Drops
/// a packet whose port is no longer a tunnel.
#[inline(never)]
pub fn leave<T: Trace>(
    state: &mut WorkerState,
    role: &Role,
    egress: Egress,
    packet: &mut Packet,
) -> Step {
    match role {
        Role::Tunnel(tunnel) => match tunnel.network(egress.segment) {
            Some(network) if network.encrypted => {
                let packets = slice::from_mut(packet);
                let emitted =
                    encap_and_encrypt::<T>(state, tunnel, network, egress, packets, |_| {
                        Continue(())
                    });
                emitted.refused.map_or(Continue(()), Break)
            }
            Some(network) => encap::<T>(state, tunnel, network, egress, packet),
            None => drop(drops::STALE_EGRESS),
        },
        Role::Underlay(_) if egress.segment == SegmentId::NONE => Continue(()),
        _ => drop(drops::STALE_EGRESS),
    }
}

/// Checks the MTU, writes the outer headers and encrypts, for a run of packets to one peer.
#[inline(never)]
pub(crate) fn encap_batch(
    state: &mut WorkerState,
    tables: &Tables,
    port: &Port,
    tunnel: &Tunnel,
    egress: Egress,
    packets: &mut [Packet],
) -> Emitted {
    let Some(network) = tunnel.network(egress.segment) else {
        return Emitted::of(packets, |packet| {
            egress::fit_or_fragment(tables, port, egress, packet)?;
            drop(drops::STALE_EGRESS)
        });
    };
    if network.encrypted {
        return encrypt_packets(state, tables, port, tunnel, network, egress, packets);
    }
    let mut sent_bytes = 0;
    packets.iter().take(PREFETCH_DISTANCE).for_each(Packet::prefetch_headroom);
    for index in 0..packets.len() {
        if let Some(later_packet) = packets.get(index + PREFETCH_DISTANCE) {
            later_packet.prefetch_headroom();
        }
        let packet = &mut packets[index];
        let len = packet.len() as u64;
        let mut try_encap = || {
            egress::fit_or_fragment(tables, port, egress, packet)?;
            encap::<Untraced>(state, tunnel, network, egress, packet)
        };
        if let Break(verdict) = try_encap() {
            return Emitted { packets: index, bytes: sent_bytes, refused: Some(verdict) };
        }
        sent_bytes += len;
    }
    Emitted { packets: packets.len(), bytes: sent_bytes, refused: None }
}

#[inline(never)]
fn encrypt_packets(
    state: &mut WorkerState,
    tables: &Tables,
    port: &Port,
    tunnel: &Tunnel,
    network: Network,
    egress: Egress,
    packets: &mut [Packet],
) -> Emitted {
    let check_mtu = |packet: &Packet| egress::fit_or_fragment(tables, port, egress, packet);
    encap_and_encrypt::<Untraced>(state, tunnel, network, egress, packets, check_mtu)
}

/// Encrypts segments of the GSO packet `packet` into a batch of datagrams, and returns their
/// number. On `None` the caller must emit the segments one by one, which also reports any drop
/// reason.
#[inline(never)]
pub(crate) fn encrypt_gso(
    state: &WorkerState,
    tables: &Tables,
    egress: Egress,
    packet: &Packet,
    segments: ipsec::Segments<'_>,
    batch: &mut Packet,
) -> Option<usize> {
    let port = tables.port(egress.port);
    let Role::Tunnel(tunnel) = &port.role else { return None };
    let network = tunnel.network(egress.segment).filter(|network| network.encrypted)?;
    let sa = tunnel.outbound_sa(state.worker)?;
    let underlay = &*tunnel.underlay;
    egress::fit_or_fragment(tables, port, egress, packet).continue_value()?;
    let (hop, fields) = select_headers(tunnel, network, packet).continue_value()?;
    hop.write(batch, fields, sa.gap(underlay))?;
    ipsec::seal_batch(sa, state.iv_prefix(), underlay, segments, batch)
}

/// Encapsulates and encrypts packets in groups, so that one group's cache misses overlap with the
/// previous group's encryption. It is inlined so that the loops disappear for a single packet.
#[inline(always)]
fn encap_and_encrypt<T: Trace>(
    state: &mut WorkerState,
    tunnel: &Tunnel,
    network: Network,
    egress: Egress,
    packets: &mut [Packet],
    check: impl Fn(&Packet) -> Step,
) -> Emitted {
    let sa = tunnel.outbound_sa(state.worker);
    let underlay = &*tunnel.underlay;
    let mut total = Emitted { packets: 0, bytes: 0, refused: None };
    packets.iter().take(CRYPTO_GROUP_LEN).for_each(Packet::prefetch_surroundings);
    while total.refused.is_none() && total.packets < packets.len() {
        let remaining = &mut packets[total.packets..];
        let (group, next_group) = remaining.split_at_mut(remaining.len().min(CRYPTO_GROUP_LEN));
        let Emitted { packets: count, bytes, refused } = Emitted::of(group, |packet| {
            check(packet)?;
            let (hop, fields) = select_headers(tunnel, network, packet)?;
            state.notify_observers::<T>(|observers, now| observers.sent(egress.port, packet, now));
            write_vxlan_esp::<T>(state, sa, underlay, hop, fields, packet)
        });
        for (index, packet) in group[..count].iter_mut().enumerate() {
            if let Some(next) = next_group.get(index) {
                next.prefetch_ends();
                next.prefetch_surroundings();
            }
            if let Some(sa) = sa {
                ipsec::encrypt(sa, underlay, packet);
            }
            state.notify_observers::<T>(|observers, now| observers.sent(underlay.id, packet, now));
        }
        total = Emitted { packets: total.packets + count, bytes: total.bytes + bytes, refused };
    }
    total
}

#[inline(always)]
fn encap<T: Trace>(
    state: &mut WorkerState,
    tunnel: &Tunnel,
    network: Network,
    egress: Egress,
    packet: &mut Packet,
) -> Step {
    debug_assert!(!network.encrypted, "an encrypted network's packet would leave in clear");
    let (hop, fields) = select_headers(tunnel, network, packet)?;
    state.notify_observers::<T>(|observers, now| observers.sent(egress.port, packet, now));
    write_outer::<T>(state, hop, fields, 0, packet)?;
    state.notify_observers::<T>(|observers, now| observers.sent(tunnel.underlay.id, packet, now));
    Continue(())
}

#[inline(always)]
fn select_headers<'t>(
    tunnel: &'t Tunnel,
    Network { vni, .. }: Network,
    packet: &Packet,
) -> Step<(&'t Template, PerPacket)> {
    let (flow, class) = flow::hash_and_class(packet);
    let Some(hop) = tunnel.next_hop(flow) else { return drop(drops::NO_NEXT_HOP) };
    let checksum = tunnel.underlay.checksum;
    // CE becomes ECT(0), as in the kernel's VXLAN device (RFC 3168, 9.1.1).
    let class = class & !(class >> 1 & 1);
    Continue((hop, PerPacket { vni, class, source_port: source_port(flow), checksum }))
}

/// Writes the outer headers, and leaves `gap` bytes after the IP header for ESP.
#[inline(always)]
fn write_outer<T: Trace>(
    state: &mut WorkerState,
    hop: &Template,
    fields: PerPacket,
    gap: u16,
    packet: &mut Packet,
) -> Step {
    // There is always headroom, so only an invalid length can make this fail.
    if hop.write(packet, fields, gap).is_none() {
        return drop(BAD_OFFLOAD);
    }
    packet.layers.outer = hop.overhead();
    state.trace::<T>(|| TraceEvent::Encapsulated {
        vni: fields.vni,
        source_port: fields.source_port,
    });
    Continue(())
}

/// Writes the VXLAN and ESP headers and the trailer. Without an SA the packet is dropped, never
/// sent in clear.
#[inline(always)]
fn write_vxlan_esp<T: Trace>(
    state: &mut WorkerState,
    sa: Option<&Outbound>,
    underlay: &Underlay,
    hop: &Template,
    fields: PerPacket,
    packet: &mut Packet,
) -> Step {
    let Some(sa) = sa else { return drop(drops::NO_SA) };
    write_outer::<T>(state, hop, fields, sa.gap(underlay), packet)?;
    if let Err(reason) = ipsec::wrap(sa, state.iv_prefix(), underlay, packet) {
        return drop(reason);
    }
    state.trace::<T>(|| TraceEvent::Sealed { spi: sa.spi, number: sa.packets() });
    Continue(())
}

/// Does nothing: [`leave`] has already encrypted its packet.
pub fn complete(_: &mut WorkerState, _: &Tables, _: &mut [Packet]) {}

/// The outer UDP source port for a flow hash, in the dynamic range 49,152 to 65,535 (RFC 7348, 5;
/// RFC 6335, 6).
#[inline(always)]
const fn source_port(flow: u32) -> u16 {
    0xc000 | (flow >> 18) as u16
}
