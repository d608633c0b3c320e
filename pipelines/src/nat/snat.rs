//! SNAT for endpoints that the host has no route to (RFC 3022, 2.2; RFC 4787; RFC 5508 for ICMP).
//! Their packets for external hosts go to the kernel by the shared link ([`KernelEgress`]), from
//! heddle's address there. The kernel then masquerades them as it does those of other endpoints.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, List, Step, Trace, Verdict};
use dataplane::wire::{ethernet, protocol};
use zerocopy::FromBytes;

use super::translate::Flow;
use crate::bridge::{anti_spoof, mss};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::too_big;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::fragment::Fragment;
use crate::packet::headers::{decrement_ttl, header_mut};
use crate::packet::icmp_error::IcmpError;
use crate::packet::rewrite::{Ends, Headers, rewrite};
use crate::tables::conntrack::snat::{SnatAddress, SnatLookup};
use crate::tables::conntrack::{Connection, Event, Found, IdleTimeout, Inserted, probe};
use crate::tables::fdb::Key;
use crate::tables::fragments::{self, FragmentState};
use crate::tables::maps::Neighbor;
use crate::tables::snat::KernelEgress;
use crate::tables::{Role, Tables};

impl KernelEgress {
    /// The egress port and MAC addresses for sending to the host's kernel over the link that all
    /// networks share.
    fn adjacency(&self) -> Adjacency {
        let egress = Egress { port: self.port, segment: self.segment };
        Adjacency { macs: [self.mac, self.next_hop], egress, is_flooded: false }
    }
}

/// The flow of a packet that SNAT can translate. An echo's identifier serves as the requester's
/// port.
fn translatable_flow(packet: &Packet, headers: Headers) -> Option<Flow> {
    match headers.protocol {
        protocol::TCP | protocol::UDP => Flow::read(packet, headers),
        protocol::ICMP | protocol::ICMPV6 => {
            Some(Flow { headers, tuple: Ends::of_echo(packet.data(), &headers)?, tcp_flags: 0 })
        }
        // SCTP's ports cannot be rewritten, since its checksum covers the whole packet.
        _ => None,
    }
}

pub(super) enum SnatPacketKind {
    /// An unfragmented packet, or a first fragment.
    Flow(Flow, Option<Fragment>),
    LaterFragment(Fragment),
    /// Any other packet, such as an ICMP error.
    Other,
}

impl SnatPacketKind {
    pub(super) fn of(packet: &Packet) -> Self {
        let fragment = Fragment::of_any_protocol(packet);
        let headers = match &fragment {
            Some(fragment) if fragment.headers.l4.is_none() => {
                return Self::LaterFragment(*fragment);
            }
            Some(fragment) => fragment.headers,
            None => {
                let layers = &packet.layers;
                let l4 = (layers.l4 != 0).then_some(layers.l4.into());
                Headers { kind: layers.kind, l3: layers.l3.into(), l4, protocol: layers.protocol }
            }
        };
        translatable_flow(packet, headers).map_or(Self::Other, |flow| Self::Flow(flow, fragment))
    }
}

/// The port and MAC addresses with which a packet is forwarded.
pub(super) struct Adjacency {
    /// The source and destination MAC addresses.
    pub(super) macs: [MacAddr; 2],
    pub(super) egress: Egress,
    /// Whether the destination's port is unknown, so that the frame is flooded.
    pub(super) is_flooded: bool,
}

impl Adjacency {
    fn verdict(&self) -> Verdict {
        if self.is_flooded {
            Verdict::Flood(self.egress.segment, List::ALL)
        } else {
            Verdict::Forward(self.egress)
        }
    }
}

/// Applies SNAT to a packet for an external host, and sends it to the host's kernel.
#[inline(never)]
pub fn leave<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    shared_link: &KernelEgress,
    packet: &mut Packet,
) -> Step {
    match SnatPacketKind::of(packet) {
        SnatPacketKind::Flow(flow, fragment) => {
            let connection = find_or_create(state, tables, from, shared_link, flow, packet)?;
            state.connections.track_address(&connection, state.tick);
            let adjacency = shared_link.adjacency();
            enforce_mtu::<T>(state, tables, from, &adjacency, packet)?;
            let ends = Ends { source: connection.service, ..flow.tuple };
            apply_translation::<T>(state, from, flow, fragment, ends, &adjacency, packet)
        }
        SnatPacketKind::LaterFragment(fragment) => {
            translate_later_fragment(state, from, &fragment, packet)
        }
        SnatPacketKind::Other => {
            let Some((error, connection)) = match_outbound_error(state, from, packet) else {
                return Break(Verdict::Drop(drops::NO_ROUTE));
            };
            let snat_socket = connection.service;
            let outer = Ends { source: Socket { port: 0, ..snat_socket }, ..error.addrs };
            error.rewrite(packet, &outer, &Ends { destination: snat_socket, ..error.inner_tuple });
            forward_to(&shared_link.adjacency(), packet)
        }
    }
}

/// Keeps applying SNAT to connections that began before the host had a route to the endpoint. Other
/// packets continue.
#[inline(never)]
pub(crate) fn snat_if_needed<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    shared_link: &KernelEgress,
    packet: &mut Packet,
) -> Step {
    let needs_snat = match SnatPacketKind::of(packet) {
        SnatPacketKind::Flow(Flow { headers: Headers { protocol, .. }, tuple, .. }, _) => {
            let Ends { source: endpoint, destination: remote } = tuple;
            let lookup = SnatLookup { segment: from.segment, protocol, own: endpoint, remote };
            // Send packets that a peer would mistake for this host's VXLAN to the SNAT path too,
            // because it drops them.
            mimics_tunnel_packet(tables, protocol, remote)
                || find_outbound(state, &lookup).is_some()
        }
        SnatPacketKind::LaterFragment(fragment) => has_first_fragment(state, from, &fragment),
        // A first fragment may hide the VXLAN port behind extension headers.
        SnatPacketKind::Other => match Fragment::of_any_protocol(packet) {
            Some(first) => tables.peers.find(first.addrs.destination.address).is_some(),
            None => match_outbound_error(state, from, packet).is_some(),
        },
    };
    if needs_snat { leave::<T>(state, tables, from, shared_link, packet) } else { Continue(()) }
}

#[inline(always)]
fn find_or_create(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    shared_link: &KernelEgress,
    flow: Flow,
    packet: &Packet,
) -> Step<Connection> {
    let Ends { source: endpoint, destination: remote } = flow.tuple;
    let segment = from.segment;
    let protocol = flow.headers.protocol;
    let lookup = SnatLookup { segment, protocol, own: endpoint, remote };
    let mac = ethernet_header(packet).map_or(MacAddr([0; 6]), |l2| l2.source);
    if let Some(entry) = find_outbound(state, &lookup) {
        entry.update(Event::of(flow.tcp_flags, true), state.tick);
        entry.set_mac(mac);
        return Continue(entry.connection);
    }
    probe::refuse_new_entry()?;
    let snat_source = shared_link.snat_address(packet.layers.kind);
    let Some(service) = snat_source.filter(|_| !mimics_tunnel_packet(tables, protocol, remote))
    else {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    };
    if !tables.admits(Neighbor { segment, address: endpoint.address }) {
        return Break(Verdict::Drop(drops::CLIENT_LIMIT));
    }
    let connection = lookup.new_entry(service.address, mac, IdleTimeout::of(protocol));
    match state.count(state.connections.insert_outbound(&connection, SnatAddress::Own, state.tick))
    {
        Inserted::New(connection) | Inserted::Known(connection) => Continue(connection),
        Inserted::Clash | Inserted::Full | Inserted::Busy => {
            Break(Verdict::Drop(drops::CONNECTIONS_FULL))
        }
    }
}

#[inline(always)]
fn find_outbound<'s>(state: &'s WorkerState, lookup: &SnatLookup) -> Option<Found<'s>> {
    state.connections.find_outbound(lookup, SnatAddress::Own, state.tick)
}

/// Whether the first fragment of a packet has been translated.
pub(super) fn has_first_fragment(
    state: &mut WorkerState,
    from: &Origin<'_>,
    fragment: &Fragment,
) -> bool {
    state.fragments.find(fragment_key_segment(from.segment), fragment, None, state.now).is_some()
}

/// Whether a packet is UDP to a peer's VXLAN port. After masquerading, the peer could not tell it
/// from this host's tunnel traffic.
fn mimics_tunnel_packet(tables: &Tables, protocol: u8, remote: Socket) -> bool {
    let peer = tables.peers.find(remote.address).filter(|_| protocol == protocol::UDP);
    peer.is_some_and(|peer| match &tables.port(peer).role {
        Role::Tunnel(tunnel) => tunnel.underlay.port == remote.port,
        _ => false,
    })
}

/// Parses an endpoint's ICMP error about an inbound packet, and finds that packet's connection.
fn match_outbound_error(
    state: &WorkerState,
    from: &Origin<'_>,
    packet: &Packet,
) -> Option<(IcmpError, Connection)> {
    let error = IcmpError::of(packet)?;
    let Ends { source: remote, destination: endpoint } = error.inner_tuple;
    let lookup =
        SnatLookup { segment: from.segment, protocol: error.inner.protocol, own: endpoint, remote };
    Some((error, find_outbound(state, &lookup)?.connection))
}

/// Reverses SNAT for an inbound packet, and forwards it to the endpoint. Packets without a
/// connection continue to heddle itself.
#[inline(never)]
pub fn arrive<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (from, snat_address): (&Origin<'_>, SnatAddress),
    packet: &mut Packet,
) -> Step {
    match SnatPacketKind::of(packet) {
        SnatPacketKind::Flow(flow, fragment) => {
            let Ends { source: remote, destination: translated } = flow.tuple;
            let protocol = flow.headers.protocol;
            let entry = state.connections.find_inbound(
                protocol,
                remote,
                (translated, snat_address),
                state.tick,
            );
            let Some(entry) = entry else { return Continue(()) };
            entry.update(Event::of(flow.tcp_flags, false), state.tick);
            let connection = entry.connection;
            let adjacency = endpoint_adjacency::<T>(state, tables, from, &connection, packet)?;
            let ends = Ends { destination: connection.backend, ..flow.tuple };
            apply_translation::<T>(state, from, flow, fragment, ends, &adjacency, packet)
        }
        SnatPacketKind::LaterFragment(fragment) => {
            translate_later_fragment(state, from, &fragment, packet)
        }
        SnatPacketKind::Other => {
            let Some(error) = IcmpError::of(packet) else { return Continue(()) };
            let Ends { source: translated, destination: remote } = error.inner_tuple;
            let protocol = error.inner.protocol;
            let entry = state.connections.find_inbound(
                protocol,
                remote,
                (translated, snat_address),
                state.tick,
            );
            let Some(connection) = entry.map(|entry| entry.connection) else {
                return Continue(());
            };
            let adjacency = endpoint_adjacency::<T>(state, tables, from, &connection, packet)?;
            let endpoint = connection.backend;
            let outer = Ends { destination: Socket { port: 0, ..endpoint }, ..error.addrs };
            error.rewrite(packet, &outer, &Ends { source: endpoint, ..error.inner_tuple });
            forward_to(&adjacency, packet)
        }
    }
}

/// The egress port and MAC addresses that reach a connection's endpoint. If its learned MAC address
/// has aged out, the frame is flooded. In a network without learning, an unknown MAC address means
/// that the endpoint is gone.
fn endpoint_adjacency<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    connection: &Connection,
    packet: &mut Packet,
) -> Step<Adjacency> {
    let Connection { segment, mac, .. } = *connection;
    let row = tables.segment(segment);
    let gateway = row.and_then(|row| row.gateway.as_ref());
    let port = Key::new(segment, mac).and_then(|key| {
        tables.static_macs.find(key).or_else(|| {
            let entry = state.fdb.lookup(key, state.tick, row?.ageing)?;
            (tables.port(entry.port).generation == entry.generation).then_some(entry.port)
        })
    });
    let known_port = port.filter(|port| tables.port(*port).role.carries(segment));
    let learning_port = || row?.members.iter().copied().find(|port| tables.port(*port).learns);
    let Some((gateway, port)) = gateway.zip(known_port.or_else(learning_port)) else {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    };
    let is_flooded = known_port.is_none();
    if is_flooded {
        state.trace::<T>(|| TraceEvent::Unknown(mac));
        anti_spoof::storm_control(state, from.port)?;
    }
    let adjacency =
        Adjacency { macs: [gateway.mac, mac], egress: Egress { port, segment }, is_flooded };
    enforce_mtu::<T>(state, tables, from, &adjacency, packet)?;
    Continue(adjacency)
}

/// Stops a packet that exceeds the egress MTU, and clamps the MSS of a SYN.
#[inline(always)]
pub(super) fn enforce_mtu<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    adjacency: &Adjacency,
    packet: &mut Packet,
) -> Step {
    let out_port = tables.port(adjacency.egress.port);
    too_big::answer::<T>(state, from, (adjacency.egress, out_port), packet)?;
    mss::clamp_if_mtus_differ::<T>(state, from.port, out_port, packet);
    Continue(())
}

/// Rewrites a packet's sockets and forwards it. Records the translation if it is a first fragment.
#[inline(always)]
pub(super) fn apply_translation<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    flow: Flow,
    fragment: Option<Fragment>,
    ends: Ends,
    adjacency: &Adjacency,
    packet: &mut Packet,
) -> Step {
    state.trace::<T>(|| TraceEvent::Masqueraded { old: flow.tuple, new: ends });
    rewrite(packet, &flow.headers, &flow.tuple, &ends);
    let step = forward_to(adjacency, packet);
    if let (Some(fragment), Some(l2)) = (fragment, ethernet_header(packet)) {
        let addrs = ends.without_ports();
        let verdict = Some(adjacency.verdict());
        let translation =
            fragments::Translation { addrs, l2, is_hairpin: false, first_payload_len: 0, verdict };
        state.fragments.record_first(
            fragment_key_segment(from.segment),
            &fragment,
            translation,
            state.now,
        );
    }
    step
}

/// Applies the first fragment's translation to a non-first fragment. If the first has not arrived
/// yet, the fragment is held and retried.
#[inline(never)]
pub(super) fn translate_later_fragment(
    state: &mut WorkerState,
    from: &Origin<'_>,
    fragment: &Fragment,
    packet: &mut Packet,
) -> Step {
    let quota_port = matches!(from.port.role, Role::Endpoint(_)).then_some(from.id);
    let fragment_state =
        state.fragments.find(fragment_key_segment(from.segment), fragment, quota_port, state.now);
    let (translation, verdict) = match fragment_state {
        Some(FragmentState::Translated(translation)) if translation.overlaps_first(fragment) => {
            return Break(Verdict::Drop(drops::OVERLAPPING_FRAGMENT));
        }
        Some(FragmentState::Translated(
            translation @ fragments::Translation { verdict: Some(verdict), .. },
        )) => (translation, verdict),
        Some(FragmentState::Waiting) => return Break(Verdict::Handoff(state.worker)),
        _ => return Break(Verdict::Drop(drops::EARLY_FRAGMENT)),
    };
    rewrite(packet, &fragment.headers, &fragment.addrs, &translation.addrs);
    decrement_ttl(packet);
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0) {
        *l2 = translation.l2;
    }
    Break(verdict)
}

#[inline(always)]
pub(super) fn forward_to(adjacency: &Adjacency, packet: &mut Packet) -> Step {
    decrement_ttl(packet);
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0) {
        [l2.source, l2.destination] = adjacency.macs;
    }
    Break(adjacency.verdict())
}

fn ethernet_header(packet: &Packet) -> Option<ethernet::Header> {
    ethernet::Header::ref_from_prefix(packet.data()).ok().map(|(l2, _)| *l2)
}

/// The segment ID that keys a network's SNAT fragments in the fragment table. It differs from the
/// real ID, which DNAT fragments use.
const fn fragment_key_segment(segment: SegmentId) -> SegmentId {
    SegmentId(!segment.0)
}
