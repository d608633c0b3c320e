//! Published ports: an external client connects to any host's address and reaches a backend on any
//! host, which sees the client's address.
//!
//! The host that the client connects to, the entry, selects the backend, and translates at once if
//! that is local. Otherwise the packet crosses the service's network unchanged, from [`RELAY_MAC`]
//! to the backend's MAC address. The backend's host translates, and sends replies back the same
//! way, since the client expects them from the entry.
//!
//! | | client and entry | between hosts | at the backend |
//! |---|---|---|---|
//! | request | client → entry, published port | the same | client → backend, its port |
//! | answer | entry, published port → client | the same | backend, its port → client |
//!
//! Clients reach the entry [through its kernel](via_kernel), or by an underlay that AF_XDP drives.
//!
//! Where the underlay permits it, the backend's host may reply to the client itself, from the
//! entry's address (direct server return, [`DirectEgress::returns`]).
//!
//! [`DirectEgress::returns`]: crate::tables::snat::DirectEgress::returns

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{ethernet, protocol, tcp};

use super::connect::{Request, find_or_create};
use super::reject::reject_client;
use super::translate::{Flow, apply_translation};
use super::{abort, client_snat, errors, ftp, lan, via_kernel};
use crate::bridge::mss;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::too_big;
use crate::packet::address::is_routable;
use crate::packet::fragment::Fragment;
use crate::packet::headers::header_mut;
use crate::packet::parse::MacAddresses;
use crate::packet::proxy_option::ProxyOption;
use crate::packet::rewrite::{Ends, rewrite};
use crate::tables::SegmentFlags;
use crate::tables::conntrack::{Connection, Event, Lookup, Target};
use crate::tables::fdb::Key;
use crate::tables::fragments::{self, FragmentState};
use crate::tables::host::is_alias;
use crate::tables::maps::Neighbor;
use crate::tables::published::{Frontend, Published};
use crate::tables::services::Services;
use crate::tables::snat::KernelEgress;
use crate::tables::{Role, Tables};

pub use crate::bridge::reserved::RELAY_MAC;

/// Forwards an external packet for a published port to its backend. Other packets continue.
#[inline(always)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    match &tables.published {
        Some(published) if published.underlay == from.id => {
            load_balance::<T>(state, tables, published, from, packet)
        }
        _ => Continue(()),
    }
}

/// Load-balances an external client's packet for a published port to a backend. The packet may come
/// from the underlay or the kernel.
#[inline(never)]
pub(crate) fn load_balance<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    published: &Published,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let fragment = Fragment::of(packet);
    if let Some(fragment) = fragment.filter(|fragment| fragment.headers.l4.is_none()) {
        return translate_later_fragment(state, &fragment, packet);
    }
    let flow =
        fragment.map_or_else(|| Flow::of(packet), |fragment| Flow::read(packet, fragment.headers));
    let Some(flow) = flow else {
        return errors::forward_external::<T>(state, tables, published, from, packet);
    };
    let Ends { source: client, destination } = flow.tuple;
    let frontend = Frontend::at(flow.protocol(), destination);
    let lookup_in = |segment| flow.ct_key(segment, client, Target::ToService(destination));
    let segment = network_of(state, published, frontend, from, lookup_in);
    let Some(segment) = segment.filter(|_| tables.is_entry(destination.address)) else {
        return Continue(());
    };
    let segment_row = tables.segment(segment);
    if !is_routable(client.address.into())
        || claims_endpoint(tables, from, Neighbor { segment, address: client.address })
        || claims_proxy(published, from, packet)
    {
        return Break(Verdict::Drop(drops::SPOOFED_IP));
    }
    let services = segment_row.and_then(|row| row.services.as_deref());
    let find_service = || services.and_then(|services| services.published(frontend));
    let lookup = lookup_in(segment);
    // Replies go to the next hop that the request came from.
    let next_hop = header_mut::<ethernet::Header>(packet, 0).map(|l2| l2.source);
    let event = Event::of(flow.tcp_flags, true);
    let request = Request { tables, lookup: &lookup, event, backend_mac: None, next_hop };
    let connection = find_or_create(state, find_service, request, |_| next_hop);
    let connection = abort::reset_if_ended::<T, _>(connection, state, from, &flow, packet)?;
    let backend_path = match connection {
        Some(connection) => lan::find_backend(state, tables, segment, connection.backend.address)?,
        None => None,
    };
    let gateway = segment_row.and_then(|row| row.gateway.as_ref());
    let (Some(connection), Some(gateway), Some((mac, port))) = (connection, gateway, backend_path)
    else {
        return Break(reject_client::<T>(state, tables, from, segment, &flow, packet));
    };
    state.connections.track_address(&connection, state.tick);
    let egress = Egress { port, segment };
    let to = tables.port(port);
    too_big::answer::<T>(state, from, (egress, to), packet)?;
    let mut ends = flow.tuple;
    if matches!(to.role, Role::Tunnel(_)) {
        set_macs(packet, [RELAY_MAC, mac]);
        mss::clamp::<T>(state, from.port, to, packet);
    } else {
        let source = client_snat::source_for_backend(state, tables, &connection, event)?;
        ends = Ends { source, destination: connection.backend };
        apply_translation::<T>(state, &connection, flow, ends, packet);
        set_macs(packet, [gateway.mac, mac]);
        mss::clamp_if_mtus_differ::<T>(state, from.port, to, packet);
    }
    if let Some(fragment) = fragment
        && let Some(l2) = header_mut::<ethernet::Header>(packet, 0).map(|l2| *l2)
    {
        let addrs = ends.without_ports();
        let verdict = Some(Verdict::Forward(egress));
        let translation =
            fragments::Translation { addrs, l2, is_hairpin: false, first_payload_len: 0, verdict };
        state.fragments.record_first(SegmentId::NONE, &fragment, translation, state.now);
    }
    Break(Verdict::Forward(egress))
}

/// Whether a backend's rules would take an external client for the endpoint that has its address.
/// On the way to a network's own TAP, the kernel masquerades such a client instead.
#[inline(always)]
fn claims_endpoint(tables: &Tables, from: &Origin<'_>, client: Neighbor) -> bool {
    tables.segment_has(client.segment, SegmentFlags::IDENTIFIES_CLIENTS)
        && !from.port.isolation.is_host_port()
        && tables.neighbors.find(client).is_some()
}

/// Whether a backend's rules would take an external client's packet for one of the proxy. From the
/// underlay it bypasses the kernel, which would lower its hop limit.
#[inline(always)]
fn claims_proxy(published: &Published, from: &Origin<'_>, packet: &Packet) -> bool {
    ProxyOption::may_be_in(packet)
        && from.id == published.underlay
        && ProxyOption::of(packet).is_some()
}

/// The network of a connection to a published port. A connection never changes its network: if the
/// kernel has chosen one, the packet comes from there, and otherwise conntrack has it.
#[inline(always)]
pub(super) fn network_of(
    state: &WorkerState,
    published: &Published,
    frontend: Frontend,
    from: &Origin<'_>,
    lookup_in: impl Fn(SegmentId) -> Lookup,
) -> Option<SegmentId> {
    let ingress = from.segment;
    if from.services.is_some_and(|services| services.is_former(frontend)) {
        return Some(ingress);
    }
    let networks = published.networks(frontend);
    let &(_, first) = networks.first()?;
    if networks.len() == 1 {
        return Some(first);
    }
    let mut segments = networks.iter().map(|(_, segment)| *segment);
    if segments.clone().any(|segment| segment == ingress) {
        return Some(ingress);
    }
    let has_entry =
        |segment: &SegmentId| state.connections.find(&lookup_in(*segment), state.tick).is_some();
    Some(segments.find(has_entry).unwrap_or(first))
}

/// Applies the first fragment's translation to a non-first fragment. A fragment without a recorded
/// translation continues unchanged.
#[cold]
#[inline(never)]
fn translate_later_fragment(
    state: &mut WorkerState,
    fragment: &Fragment,
    packet: &mut Packet,
) -> Step {
    let translation = match state.fragments.find(SegmentId::NONE, fragment, None, state.now) {
        Some(FragmentState::Translated(translation)) if translation.overlaps_first(fragment) => {
            return Break(Verdict::Drop(drops::OVERLAPPING_FRAGMENT));
        }
        Some(FragmentState::Translated(translation)) => translation,
        _ => return Continue(()),
    };
    let Some(verdict) = translation.verdict else { return Continue(()) };
    rewrite(packet, &fragment.headers, &fragment.addrs, &translation.addrs);
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0) {
        *l2 = translation.l2;
    }
    Break(verdict)
}

/// Whether a peer has relayed the frame from or for an external client.
#[inline(always)]
pub(crate) fn is_relayed(from: &Origin<'_>, addresses: MacAddresses) -> bool {
    addresses.source == RELAY_MAC.to_u64() && matches!(from.port.role, Role::Tunnel(_))
}

pub(crate) fn find_endpoint(tables: &Tables, neighbor: Neighbor) -> Option<(MacAddr, PortId)> {
    let mac = tables.neighbors.find(neighbor)?;
    Some((mac, tables.static_macs.find(Key::new(neighbor.segment, mac)?)?))
}

/// Handles a frame that a peer sends from [`RELAY_MAC`]: an external client's packet for a local
/// backend, or a reply for a client that entered at this host.
#[inline(never)]
pub(crate) fn receive_relayed<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    services: &Services,
    from: &Origin<'_>,
    addresses: MacAddresses,
    flow: Flow,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let Ends { source, destination } = flow.tuple;
    if addresses.destination == RELAY_MAC.to_u64() {
        let lookup = flow.ct_key(from.segment, destination, Target::ToService(source));
        let Some(entry) = state.connections.find(&lookup, state.tick) else {
            // The entry may just have been aborted here too. Still relay the RST, because the
            // client may not answer this host's own reset probe.
            let ended_entry = state.connections.find_ended(&lookup, state.tick);
            return match ended_entry.filter(|_| flow.tcp_flags & tcp::RST != 0) {
                Some((connection, _)) => send_external(tables, from, connection.mac, packet),
                None => Break(Verdict::Drop(drops::NO_BACKEND)),
            };
        };
        entry.update(Event::of(flow.tcp_flags, false), state.tick);
        ftp::inspect_reply(state, from, &entry.connection, packet)?;
        return send_external(tables, from, entry.connection.mac, packet);
    }
    let frontend = Frontend::at(flow.protocol(), destination);
    let lookup = flow.ct_key(from.segment, source, Target::ToService(destination));
    let event = Event::of(flow.tcp_flags, true);
    let chosen_mac = MacAddr::from_u64(addresses.destination);
    let request =
        Request { tables, lookup: &lookup, event, backend_mac: Some(chosen_mac), next_hop: None };
    let connection = find_or_create(
        state,
        || services.published(frontend),
        request,
        |backend| (backend.mac == chosen_mac).then_some(chosen_mac),
    );
    let connection = abort::reset_if_ended::<T, _>(connection, state, from, &flow, packet)?;
    let Some(connection) = connection else {
        // The entry may know of a new port before this host does. Unlike a rejection, a drop makes
        // the client try again.
        let is_opening = flow.protocol() != protocol::TCP || event == Event::Syn;
        if is_opening && services.published(frontend).is_none() {
            return Break(Verdict::Drop(drops::NO_BACKEND));
        }
        return Break(reject_client::<T>(state, tables, from, from.segment, &flow, packet));
    };
    state.connections.track_address(&connection, state.tick);
    let client = client_snat::source_for_backend(state, tables, &connection, event)?;
    let tuple = Ends { source: client, destination: connection.backend };
    apply_translation::<T>(state, &connection, flow, tuple, packet);
    set_macs(packet, [MacAddr::from_u64(from.gateway_mac), connection.mac]);
    Continue(MacAddresses { destination: connection.mac.to_u64(), ..addresses })
}

/// Translates a backend's reply to an external client, and sends it towards the host that the
/// client connected to.
pub(crate) fn translate_reply<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    connection: &Connection,
    flow: Flow,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    let tuple = Ends { source: connection.service, destination: connection.client };
    state.connections.track_address(connection, state.tick);
    let path = reply_path(tables, from, connection);
    if let Some((egress, _)) = path {
        too_big::answer::<T>(state, from, (egress, tables.port(egress.port)), packet)?;
    }
    ftp::inspect_reply(state, from, connection, packet)?;
    apply_translation::<T>(state, connection, flow, tuple, packet);
    if let Some(port) = tables.peer_at(connection.service.address) {
        mss::clamp::<T>(state, from.port, tables.port(port), packet);
    } else if let Some((egress, _)) = path {
        mss::clamp_if_mtus_differ::<T>(state, from.port, tables.port(egress.port), packet);
    }
    send_on_path(tables, from, path, packet)
}

/// The egress and next-hop MAC address for a reply to an external client: a local port, or the
/// tunnel to the host that it connected to.
fn reply_path(
    tables: &Tables,
    from: &Origin<'_>,
    connection: &Connection,
) -> Option<(Egress, MacAddr)> {
    let entry = connection.service.address;
    let client = connection.client.address;
    let external_path =
        |port, next_hop| Some((Egress { port, segment: SegmentId::NONE }, next_hop));
    if tables.is_entry(entry) {
        if connection.mac.to_u64() == from.gateway_mac {
            let port = tables.host_port(from.segment)?;
            return Some((Egress { port, segment: from.segment }, connection.mac));
        }
        return match kernel_egress(tables, connection.mac) {
            Some(KernelEgress { port, segment, next_hop, .. }) => {
                Some((Egress { port: *port, segment: *segment }, *next_hop))
            }
            None => external_path(tables.published.as_ref()?.underlay, connection.mac),
        };
    }
    // Direct server return cannot reach a client that runs on the ingress host or came through that
    // host's kernel.
    let allows_dsr = client != entry && !is_alias(entry);
    let dsr_egress = tables.direct.as_ref().filter(|direct| direct.returns && allows_dsr);
    if let Some(direct) = dsr_egress
        && let Some(next_hop) = direct.next_hop(client)
    {
        return external_path(direct.underlay, next_hop);
    }
    let port = tables.peer_at(entry)?;
    Some((Egress { port, segment: from.segment }, RELAY_MAC))
}

/// Sends a packet to an external client, through the host that the client connected to.
pub(crate) fn send_to_client(
    tables: &Tables,
    from: &Origin<'_>,
    connection: &Connection,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    send_on_path(tables, from, reply_path(tables, from, connection), packet)
}

fn send_on_path(
    tables: &Tables,
    from: &Origin<'_>,
    path: Option<(Egress, MacAddr)>,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    match path {
        None => Break(Verdict::Drop(drops::UNKNOWN_PEER)),
        Some((egress, next_hop)) if egress.segment != from.segment || next_hop != RELAY_MAC => {
            send_external(tables, from, next_hop, packet)
        }
        Some((egress, _)) => {
            set_macs(packet, [RELAY_MAC; 2]);
            Break(Verdict::Forward(egress))
        }
    }
}

/// The link to the host's kernel, if a reply to next hop `mac` must use it: `mac` is the kernel's,
/// or the underlay no longer uses AF_XDP.
fn kernel_egress(tables: &Tables, mac: MacAddr) -> Option<&KernelEgress> {
    tables
        .shared_link
        .as_deref()
        .filter(|shared_link| shared_link.next_hop == mac || tables.host.takes_all_replies)
}

/// Sends a reply to the host's kernel, or out by the underlay.
pub(crate) fn send_external(
    tables: &Tables,
    from: &Origin<'_>,
    next_hop: MacAddr,
    packet: &mut Packet,
) -> Step<MacAddresses> {
    if next_hop.to_u64() == from.gateway_mac {
        return Break(via_kernel::reply_from_vip(tables, from.segment, packet));
    }
    if let Some(shared_link) = kernel_egress(tables, next_hop) {
        return Break(via_kernel::leave(tables, shared_link, packet));
    }
    let Some(published) = &tables.published else {
        return Break(Verdict::Drop(drops::STALE_EGRESS));
    };
    set_macs(packet, [published.mac, next_hop]);
    // The reply leaves the overlay, so its egress has no segment.
    Break(Verdict::Forward(Egress { port: published.underlay, segment: SegmentId::NONE }))
}

pub(crate) fn set_macs(packet: &mut Packet, [source, destination]: [MacAddr; 2]) {
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0) {
        l2.source = source;
        l2.destination = destination;
    }
}
