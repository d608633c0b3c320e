//! The pipeline's NAT step: translates packets to a service's VIP, and its backends' replies.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::memory::Packet;
use dataplane::offload::{Checksum, Offload};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{ethernet, icmp, icmpv6, protocol, tcp};
use zerocopy::FromBytes;

use super::connect::{Request, end_needless_remapping, find_or_create};
use super::published::RELAY_MAC;
use super::{abort, client_snat, errors, handover, lan, lan_neighbors, other_network, published};
use crate::bridge::host_port;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::context::undo::Translated;
use crate::drops;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::fragment::Fragment;
use crate::packet::headers::{has_bad_ipv4_header, header_mut, layer4};
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, Headers, rewrite};
use crate::tables::conntrack::tracked::are_reply_ports;
use crate::tables::conntrack::{
    Connection, Event, Found, IdleTimeout, Inserted, Lookup, Target, probe,
};
use crate::tables::fdb::Key;
use crate::tables::fragments::{self, FragmentState};
use crate::tables::maps::Neighbor;
use crate::tables::services::{Listener, Services};
use crate::tables::{Identity, Role, Tables};

/// Translates packets for a service, and its backends' replies. Returns the frame's new MAC
/// addresses.
#[inline(always)]
pub fn translate<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    match from.services {
        Some(services) => {
            translate_with_services::<T>(state, tables, services, from, addresses, packet)
        }
        None => Continue(addresses),
    }
}

#[inline(never)]
fn translate_with_services<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    services: &Services,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    state.translated = None;
    let addresses = match services.lan() {
        Some(lan) => {
            let addresses = lan_neighbors::receive::<T>(state, lan, from, addresses, packet)?;
            if addresses.destination == from.gateway_mac && handover::applies(lan, addresses) {
                handover::receive(state, tables, (services, lan), from, addresses, packet)?
            } else {
                addresses
            }
        }
        None => addresses,
    };
    if addresses.is_to_group() || is_echo_request(packet) {
        return Continue(addresses);
    }
    if addresses.destination == from.gateway_mac && has_bad_ipv4_header(packet) {
        return Break(Verdict::Drop(drops::BAD_CHECKSUM));
    }
    match Flow::of(packet) {
        Some(flow) => translate_flow::<T>(state, tables, services, from, addresses, flow, packet),
        None => translate_error_or_fragment::<T>(state, tables, services, from, addresses, packet),
    }
}

#[inline(always)]
fn is_echo_request(packet: &Packet) -> bool {
    let has_type = |kind| layer4::<icmp::Header>(packet).is_some_and(|(icmp, _)| icmp.kind == kind);
    match packet.layers.protocol {
        protocol::ICMP => has_type(icmp::ECHO),
        protocol::ICMPV6 => has_type(icmpv6::ECHO_REQUEST),
        _ => false,
    }
}

#[inline(always)]
fn translate_flow<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    services: &Services,
    from: &Origin<'_>,
    addresses: MacAddresses,
    flow: Flow,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    if published::is_relayed(from, addresses) {
        published::receive_relayed::<T>(state, tables, services, from, addresses, flow, packet)
    } else if addresses.destination == from.gateway_mac {
        translate_request::<T>(state, tables, services, from, addresses, flow, packet)
    } else {
        translate_bridged::<T>(state, tables, services, from, addresses, flow, packet)?;
        Continue(addresses)
    }
}

/// Handles a packet without ports of its own: an ICMP error or a fragment.
#[cold]
#[inline(never)]
fn translate_error_or_fragment<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    services: &Services,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Some(fragment) = Fragment::of(packet) else {
        return errors::translate::<T>(state, tables, from, addresses, packet);
    };
    let is_for_gateway = addresses.destination == from.gateway_mac;
    let may_be_reply = services
        .has_backend_at(fragment.headers.protocol, fragment.addrs.source.address)
        && !is_remote(tables, from, addresses.destination);
    if fragment.headers.l4.is_none() {
        let needs_nat = is_for_gateway && services.is_vip(fragment.addrs.destination.address)
            || published::is_relayed(from, addresses);
        return translate_later_fragment(
            state,
            from,
            addresses,
            fragment,
            needs_nat,
            may_be_reply,
            packet,
        );
    }
    let Some(flow) = Flow::read(packet, fragment.headers) else { return Continue(addresses) };
    let step = translate_flow::<T>(state, tables, services, from, addresses, flow, packet);
    let verdict = match step {
        Break(verdict @ Verdict::Forward(_)) => Some(verdict),
        Break(verdict @ Verdict::Reply(egress)) if egress.segment != from.segment => Some(verdict),
        _ => None,
    };
    if (is_for_gateway || may_be_reply || verdict.is_some() || state.translated.is_some())
        && let Some(l2) = header_mut::<ethernet::Header>(packet, 0).map(|l2| *l2)
    {
        let tuple = Ends::read(packet.data(), &fragment.headers).unwrap_or(flow.tuple);
        let is_hairpin = matches!(step, Break(Verdict::Reply(_)));
        let translation = fragments::Translation {
            addrs: tuple.without_ports(),
            l2,
            is_hairpin,
            first_payload_len: 0,
            verdict,
        };
        state.fragments.record_first(from.segment, &fragment, translation, state.now);
    }
    step
}

/// Applies the first fragment's translation to a non-first fragment. If the first has not arrived
/// and `needs_nat` or `may_be_reply` is set, the fragment is held. On timeout it is dropped if
/// `needs_nat` is set, and otherwise passes unchanged.
fn translate_later_fragment(
    state: &mut WorkerState,
    from: &Origin<'_>,
    addresses: MacAddresses,
    fragment: Fragment,
    needs_nat: bool,
    may_be_reply: bool,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let can_queue = matches!(from.port.role, Role::Endpoint(_) | Role::Tunnel(_));
    let quota_port = (can_queue && (needs_nat || may_be_reply)).then_some(from.id);
    let translation = match state.fragments.find(from.segment, &fragment, quota_port, state.now) {
        Some(FragmentState::Translated(translation)) if translation.overlaps_first(&fragment) => {
            return Break(Verdict::Drop(drops::OVERLAPPING_FRAGMENT));
        }
        Some(FragmentState::Translated(translation)) => translation,
        Some(FragmentState::Waiting) => return Break(hold_packet(state, from, packet)),
        None | Some(FragmentState::Lost) if needs_nat => {
            return Break(Verdict::Drop(drops::EARLY_FRAGMENT));
        }
        None | Some(FragmentState::Lost) => return Continue(addresses),
    };
    rewrite(packet, &fragment.headers, &fragment.addrs, &translation.addrs);
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0) {
        *l2 = translation.l2;
    }
    if let Some(verdict) = translation.verdict {
        return Break(verdict);
    }
    if translation.is_hairpin {
        return Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }));
    }
    Continue(MacAddresses { destination: translation.l2.destination.to_u64(), ..addresses })
}

/// Holds a packet for a later retry. A tunnelled packet's outer headers are restored from the
/// headroom, since it is decapsulated again.
fn hold_packet(state: &WorkerState, from: &Origin<'_>, packet: &mut Packet) -> Verdict {
    if from.outer > 0 {
        if packet.push_front(from.outer.into()).is_none() {
            return Verdict::Drop(drops::EARLY_FRAGMENT);
        }
        packet.in_port = from.receiving_port();
        packet.offload = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
    }
    Verdict::Handoff(state.worker)
}

#[inline(always)]
fn translate_request<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    services: &Services,
    from: &Origin<'_>,
    addresses: MacAddresses,
    flow: Flow,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source: client, destination } = flow.tuple;
    let lookup = flow.ct_key(from.segment, client, Target::ToService(destination));
    let listener = Listener { protocol: flow.protocol(), socket: destination };
    let event = Event::of(flow.tcp_flags, true);
    let lan = services.lan();
    if lan.is_some_and(|lan| lan.refuses(destination.address)) {
        return Break(Verdict::Drop(drops::VIP_STANDBY));
    }
    let find_service =
        || services.find(listener).filter(|_| !is_reply_to_vip(state, tables, from, &flow));
    let is_source_mac = |mac: MacAddr| mac.to_u64() == addresses.source;
    end_needless_remapping(state, from, &lookup, event);
    let request = Request { tables, lookup: &lookup, event, backend_mac: None, next_hop: None };
    let connection = find_or_create(state, find_service, request, |backend| {
        // Skip a backend that is the sender itself at another of its IP addresses: hairpin NAT
        // works only if client and backend address match.
        let is_other_address =
            is_source_mac(backend.mac) && backend.socket.address != client.address;
        match lan {
            Some(lan) if is_other_address && lan.backend(backend.socket.address).is_none() => None,
            Some(_) if !tables.is_endpoint(from.segment, client.address) => {
                Some(MacAddr::from_u64(addresses.source))
            }
            _ => (!is_other_address).then_some(backend.mac),
        }
    });
    let connection = abort::reset_if_ended::<T, _>(connection, state, from, &flow, packet)?;
    // An endpoint that keeps its address at a published port matches the entry of its own
    // connection, which the kernel has to forward.
    let connection = connection.filter(|_| !tables.is_entry(destination.address));
    let Some(connection) = connection else {
        if let Some(lan) = lan {
            if lan.has_foreign_backends() {
                other_network::translate_reply::<T>(state, tables, lan, from, flow, packet)?;
            }
            lan::reject_routed_client::<T>(state, tables, lan, from, &flow, packet)?;
        }
        return translate_reply::<T>(state, tables, from, addresses, flow, packet);
    };
    if let Some(lan) = lan
        && let Some(service) = services.find(listener)
    {
        let request = lan::Request { service, connection: &connection, addresses, flow };
        if let Some(next) = lan::forward_request::<T>(state, tables, lan, from, &request, packet)? {
            return Continue(next);
        }
    }
    let Connection { source, service, backend, mac, .. } = connection;
    // A hairpinned packet needs SNAT, since a host discards packets from its own address.
    let source_ip = if is_source_mac(mac) { service.address } else { client.address };
    let tuple = Ends { source: Socket { address: source_ip, port: source }, destination: backend };
    apply_translation::<T>(state, &connection, flow, tuple, packet);
    if is_source_mac(mac) {
        return hairpin_to_sender(from, packet);
    }
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0) {
        l2.destination = mac;
    }
    Continue(MacAddresses { destination: mac.to_u64(), ..addresses })
}

/// Whether a packet for a service's port is the reply to a client that got the VIP as its source: in
/// a hairpin, or by SNAT on a named bridge.
#[inline(never)]
fn is_reply_to_vip(state: &WorkerState, tables: &Tables, from: &Origin<'_>, flow: &Flow) -> bool {
    let ends = [flow.tuple.source, flow.tuple.destination];
    let snat_client =
        || client_snat::original_client(state, tables, from.segment, flow.protocol(), ends, None);
    flow.tcp_flags & (tcp::SYN | tcp::ACK) != tcp::SYN
        && (find_hairpin(state, from, flow).is_some() || snat_client().is_some())
}

/// Translates a backend's reply that is sent to the gateway, because the client is external, in
/// another subnet, or the backend itself. Other packets for the gateway continue.
#[inline(never)]
fn translate_reply<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    flow: Flow,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source: backend, destination } = flow.tuple;
    let event = Event::of(flow.tcp_flags, false);

    let client = client_snat::original_client(
        state,
        tables,
        from.segment,
        flow.protocol(),
        [backend, destination],
        Some(event),
    );
    let lookup =
        flow.ct_key(from.segment, client.unwrap_or(destination), Target::FromBackend(backend));
    let entry = state.find(&lookup);
    let ended_entry = || abort::ended_connection(state, from, &lookup);
    if let Some(connection) = entry.map(|entry| entry.connection).or_else(ended_entry) {
        let neighbor = Neighbor { segment: from.segment, address: connection.client.address };
        // A client with SNAT is external, even if a local endpoint has the same IP address.
        let mac = tables.neighbors.find(neighbor).filter(|_| client.is_none());
        // If the client has moved to another host, that host translates the reply.
        if mac.is_some_and(|mac| is_remote(tables, from, mac.to_u64())) {
            return Continue(addresses);
        }
        match entry {
            Some(entry) => entry.update(event, state.tick),
            // The host stack sends a SYN-ACK in the backend's name to reset the client. Translate
            // it although the entry has ended.
            None if matches!(from.port.role, Role::Host(_)) => {}
            None => return Break(abort::reset_or_drop::<T>(state, from, &flow, packet)),
        }
        if from.services.is_some_and(|services| services.lan().is_some()) {
            lan::count_reply(state, tables, &connection, packet);
        }
        let tuple = Ends { source: connection.service, destination: connection.client };
        if mac.is_none() && tables.has_client_next_hop(&connection) {
            apply_translation::<T>(state, &connection, flow, tuple, packet);
            return lan::send_to_client::<T>(state, tables, from, &connection, addresses, packet);
        }
        if mac.is_none() && !is_via_host_port(from, &connection) {
            return published::translate_reply::<T>(state, tables, from, &connection, flow, packet);
        }
        apply_translation::<T>(state, &connection, flow, tuple, packet);
        let Some(mac) = mac else {
            let sender = if connection.is_direct() { connection.mac } else { RELAY_MAC };
            published::set_macs(packet, [sender, MacAddr::from_u64(from.gateway_mac)]);
            return Break(host_port::send_to_kernel::<T>(state, tables, from, packet));
        };
        published::set_macs(packet, [MacAddr::from_u64(from.gateway_mac), mac]);
        return Continue(MacAddresses { destination: mac.to_u64(), ..addresses });
    }
    let Some(entry) = find_hairpin(state, from, &flow) else { return Continue(addresses) };
    entry.update(event, state.tick);
    let connection = entry.connection;
    let tuple = Ends { source: connection.service, destination: connection.client };
    apply_translation::<T>(state, &connection, flow, tuple, packet);
    hairpin_to_sender(from, packet)
}

/// Whether a connection came from the host's kernel through the network's TAP, rather than through
/// a published port. The caller has checked that the client is not an endpoint.
pub(super) fn is_via_host_port(from: &Origin<'_>, connection: &Connection) -> bool {
    let is_to_vip = |gateway: &Identity| gateway.owns(connection.service.address.into());
    connection.is_direct() || from.gateway.is_some_and(is_to_vip)
}

/// Finds the hairpin connection (from a backend to itself through a VIP) to which this packet is a
/// reply.
#[inline(never)]
fn find_hairpin<'s>(state: &'s WorkerState, from: &Origin<'_>, flow: &Flow) -> Option<Found<'s>> {
    let Ends { source: backend, destination } = flow.tuple;
    let client = Socket { port: destination.port, ..backend };
    let entry = state.find(&flow.ct_key(from.segment, client, Target::FromBackend(backend)))?;
    (entry.connection.service.address == destination.address).then_some(entry)
}

/// Sends a packet back out of its ingress port, from the gateway's MAC address.
fn hairpin_to_sender(from: &Origin<'_>, packet: &mut Packet) -> Step<MacAddresses> {
    let gateway = MacAddr::from_u64(from.gateway_mac);
    // This cannot fail: the packet's IP header was read behind an Ethernet header.
    let _ = crate::packet::headers::address_to_sender(gateway, packet);
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}

/// NAT for packets bridged between endpoints. It un-DNATs backends' replies, and tracks direct
/// connections to backends so that their tuples cannot clash with load-balanced ones.
#[inline(always)]
fn translate_bridged<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    services: &Services,
    from: &Origin<'_>,
    addresses: MacAddresses,
    flow: Flow,
    packet: &mut Packet,
) -> Step {
    let Ends { source, destination } = flow.tuple;
    let lookup = flow.ct_key(from.segment, destination, Target::FromBackend(source));
    // If the client has moved to another host, that host translates the reply.
    let has_moved = || !tables.peers.is_empty() && is_remote(tables, from, addresses.destination);
    if let Some(entry) = state.find_bridged_reply(services, &lookup, source.port) {
        if has_moved() {
            return Continue(());
        }
        entry.update(Event::of(flow.tcp_flags, false), state.tick);
        let connection = entry.connection;
        if services.lan().is_some() {
            lan::count_reply(state, tables, &connection, packet);
        }
        let tuple = Ends { source: connection.service, destination: connection.client };
        if tuple != flow.tuple {
            apply_translation::<T>(state, &connection, flow, tuple, packet);
        }
        if !connection.is_direct()
            && let Some(l2) = header_mut::<ethernet::Header>(packet, 0)
        {
            l2.source = MacAddr::from_u64(from.gateway_mac);
        }
        return Continue(());
    }
    if flow.tcp_flags & (tcp::SYN | tcp::ACK) == tcp::SYN {
        // A direct connection may reuse the addresses and ports of a load-balanced connection that
        // has ended.
        let reply_lookup = flow.ct_key(from.segment, source, Target::FromBackend(destination));
        state.connections.forget_ended(&reply_lookup, state.tick);
    } else if abort::ended_connection(state, from, &lookup).is_some() && !has_moved() {
        return Break(abort::reset_or_drop::<T>(state, from, &flow, packet));
    }
    let listener = Listener { protocol: flow.protocol(), socket: destination };
    // Do not track packets from peers, which track their own clients, or from the host stack, whose
    // address no client has.
    let is_client = !matches!(from.port.role, Role::Tunnel(_) | Role::Host(_));
    if is_client && services.has_backend(listener) {
        track_direct::<T>(state, tables, from, addresses, flow, packet)?;
    }
    Continue(())
}

/// Whether a MAC address belongs to an endpoint on another host.
#[inline(always)]
pub(crate) fn is_remote(tables: &Tables, from: &Origin<'_>, mac: u64) -> bool {
    let fdb_key = Key::of_word(from.segment, mac);
    let port = fdb_key.and_then(|mac| tables.static_macs.find(mac));
    port.is_some_and(|port| matches!(tables.port(port).role, Role::Tunnel(_)))
}

/// Tracks a client's direct connection to a backend. If it cannot be tracked, the packet passes
/// unchanged.
#[inline(never)]
fn track_direct<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    flow: Flow,
    packet: &mut Packet,
) -> Step {
    let Ends { source: client, destination: backend } = flow.tuple;
    let lookup = flow.ct_key(from.segment, client, Target::ToService(backend));
    let event = Event::of(flow.tcp_flags, true);
    end_needless_remapping(state, from, &lookup, event);
    let connection = match state.find(&lookup) {
        Some(entry) => {
            entry.update(event, state.tick);
            entry.connection
        }
        None if is_reply_between_backends(from, &flow) => return Continue(()),
        None => {
            probe::refuse_new_entry()?;
            if !tables.admits(Neighbor { segment: from.segment, address: client.address }) {
                return Continue(());
            }
            let connection = Connection {
                segment: from.segment,
                protocol: flow.protocol(),
                client,
                source: client.port,
                service: backend,
                backend,
                mac: MacAddr::from_u64(addresses.destination),
                idle: IdleTimeout::of(flow.protocol()),
            };
            match state.count(state.connections.insert(&connection, state.tick)) {
                Inserted::New(connection) | Inserted::Known(connection) => connection,
                Inserted::Clash | Inserted::Full | Inserted::Busy => return Continue(()),
            }
        }
    };
    if connection.source != client.port {
        let source = Socket { port: connection.source, ..client };
        let tuple = Ends { source, destination: backend };
        apply_translation::<T>(state, &connection, flow, tuple, packet);
    }
    Continue(())
}

/// Whether a packet for a backend, which has no entry, is another backend's TCP reply. Its client's
/// host tracks that connection.
fn is_reply_between_backends(from: &Origin<'_>, flow: &Flow) -> bool {
    let Ends { source, destination } = flow.tuple;
    let sender = Listener { protocol: flow.protocol(), socket: source };
    sender.protocol == protocol::TCP
        && flow.tcp_flags & (tcp::SYN | tcp::ACK) != tcp::SYN
        && are_reply_ports(source.port, destination.port)
        && from.services.is_some_and(|services| services.has_backend(sender))
}

/// Rewrites a packet's addresses and ports, and saves the old headers so that an ICMP error can
/// quote the original.
#[inline(always)]
pub(crate) fn apply_translation<T: Trace>(
    state: &mut WorkerState,
    connection: &Connection,
    flow: Flow,
    ends: Ends,
    packet: &mut Packet,
) {
    let Connection { service, backend, .. } = *connection;
    state.trace::<T>(|| TraceEvent::Balanced { service, backend });
    if let Some(&mut l2) = header_mut::<ethernet::Header>(packet, 0) {
        state.translated = Some(Translated { headers: flow.headers, l2, old_tuple: flow.tuple });
    }
    rewrite(packet, &flow.headers, &flow.tuple, &ends);
}

#[derive(Clone, Copy)]
pub(crate) struct Flow {
    pub(crate) headers: Headers,
    pub(crate) tuple: Ends,
    /// The TCP flags; zero for other protocols.
    pub(crate) tcp_flags: u8,
}

impl Flow {
    /// Reads the flow of an unfragmented packet with ports.
    #[inline(always)]
    pub(crate) fn of(packet: &Packet) -> Option<Self> {
        Self::read(packet, Headers::of(packet)?)
    }

    #[inline(always)]
    pub(crate) fn read(packet: &Packet, headers: Headers) -> Option<Self> {
        let tuple = Ends::read(packet.data(), &headers)?;
        let tcp_flags = match headers.protocol {
            protocol::TCP => {
                let segment = packet.data().get(headers.l4?..)?;
                tcp::Header::ref_from_prefix(segment).ok()?.0.flags
            }
            _ => 0,
        };
        Some(Self { headers, tuple, tcp_flags })
    }

    #[inline(always)]
    pub(crate) fn protocol(&self) -> u8 {
        self.headers.protocol
    }

    #[inline(always)]
    pub(crate) fn ct_key(&self, segment: SegmentId, client: Socket, target: Target) -> Lookup {
        Lookup { segment, protocol: self.protocol(), client, direction: target }
    }
}
