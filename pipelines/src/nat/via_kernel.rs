//! Load balancing of published ports whose traffic arrives through the host's kernel. The kernel
//! DNATs it to the service's VIP and port, behind the network's TAP. If there is no VIP or no such
//! TAP, the kernel keeps the port and uses a placeholder address behind the link that all networks
//! share.
//!
//! Every host has the same VIPs and placeholder addresses, so a remote backend's reply would not
//! return to this host. The pipeline therefore rewrites that DNAT target to this host's [entry
//! address](Entry::address) and the published port. A port that is published on [one host
//! address](Frontend::slot) keeps its placeholder address, because its backends are on this host.
//!
//! | | in the kernel | in the pipeline |
//! |---|---|---|
//! | request | client → DNAT target | client → entry address |
//! | reply | DNAT target → client | entry address → client |

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::SegmentId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::ethernet;

use super::published::{self, RELAY_MAC, set_macs};
use super::translate::Flow;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::packet::address::{Address, Socket};
use crate::packet::fragment::Fragment;
use crate::packet::headers::header_mut;
use crate::packet::icmp_error::IcmpError;
use crate::packet::rewrite::{Ends, Headers, rewrite};
use crate::tables::Tables;
use crate::tables::conntrack::{Lookup, Target, probe};
use crate::tables::fragments::Translation;
use crate::tables::host::Entry;
use crate::tables::published::Frontend;
use crate::tables::services::Listener;
use crate::tables::snat::KernelEgress;

/// Load-balances a packet that the kernel has DNATed to a published port's placeholder address.
/// Other packets continue.
#[inline(never)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let Some(parsed) = NatPacket::of(packet) else { return Continue(()) };
    let dest_ip = parsed.tuple().destination.address;
    let (Some(slot), Some(shared_link)) = (Frontend::slot_of(dest_ip), &tables.shared_link) else {
        return Continue(());
    };
    let Some((published, entry)) = tables.published.as_deref().zip(tables.host.entry_for(dest_ip))
    else {
        return Break(Verdict::Drop(drops::NO_BACKEND));
    };
    if slot == 0 && entry.address != dest_ip {
        parsed.set_destination(entry.address, packet);
    }
    match published::load_balance::<T>(state, tables, published, from, packet) {
        Continue(()) => Break(Verdict::Drop(drops::NO_BACKEND)),
        Break(Verdict::Reply(_)) => Break(leave(tables, shared_link, packet)),
        step => step,
    }
}

/// Sends a packet for the VIP and port of a published service to its backend. Other packets
/// continue.
#[inline(never)]
pub(crate) fn balance_at_vip<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    let find_frontend = |parsed: NatPacket| {
        let (protocol, vip) = parsed.request_target();
        let listener = Listener { protocol, socket: vip };
        let current = from.services?.frontend_of(listener)?;
        let host = tables.host.entry_for(vip.address)?;
        let socket_of =
            |Frontend { slot, port, .. }| Socket { address: host.frontend_address(slot), port };
        let has_connection = |socket: &Socket| {
            let direction = Target::ToService(*socket);
            let lookup =
                Lookup { segment: from.segment, protocol, client: parsed.client(), direction };
            state.connections.find(&lookup, state.tick).is_some()
                || state.connections.find_ended(&lookup, state.tick).is_some()
        };
        let former = from.services?.former_frontends(listener).map(socket_of).find(has_connection);
        Some((parsed, former.unwrap_or(socket_of(current)), tables.published.as_deref()?))
    };
    let Some((parsed, entry, published)) = NatPacket::of(packet).and_then(find_frontend) else {
        return Continue(());
    };
    let fragment = Fragment::of(packet);
    parsed.change(
        |ends| Ends { destination: with_port_if_any(ends.destination, entry), ..ends },
        packet,
    );
    let verdict = match published::load_balance::<T>(state, tables, published, from, packet) {
        Continue(()) => Verdict::Drop(drops::NO_BACKEND),
        Break(Verdict::Reply(_)) => reply_from_vip(tables, from.segment, packet),
        Break(verdict) => verdict,
    };
    // Later fragments have no ports, so they reuse this translation, as for any VIP.
    if let (Some(fragment), Some(translated), Verdict::Forward(_)) =
        (fragment, Fragment::of(packet), verdict)
        && let Some(l2) = header_mut::<ethernet::Header>(packet, 0).map(|l2| *l2)
    {
        let addrs = translated.addrs;
        let verdict = Some(verdict);
        let translation =
            Translation { addrs, l2, is_hairpin: false, first_payload_len: 0, verdict };
        state.fragments.record_first(from.segment, &fragment, translation, state.now);
    }
    Break(verdict)
}

/// Sends a published port's reply to the host's kernel, with its source rewritten to the service's
/// VIP and port.
pub(crate) fn reply_from_vip(tables: &Tables, segment: SegmentId, packet: &mut Packet) -> Verdict {
    let find_vip = |parsed: NatPacket| {
        let row = tables.segment(segment)?;
        let (protocol, entry) = parsed.reply_source();
        let vip = row.services.as_ref()?.vip_of(Frontend::at(protocol, entry))?;
        Some((parsed, vip, row.gateway.as_ref()?.mac, tables.host_port(segment)?))
    };
    let Some((parsed, vip, gateway, port)) = NatPacket::of(packet).and_then(find_vip) else {
        return Verdict::Drop(drops::STALE_EGRESS);
    };
    parsed.change(|ends| Ends { source: with_port_if_any(ends.source, vip), ..ends }, packet);
    set_macs(packet, [RELAY_MAC, gateway]);
    Verdict::Forward(Egress { port, segment })
}

/// Removes a published port's stale conntrack entry when the kernel starts to DNAT the same client
/// directly to the container. Otherwise the entry would translate the new connection's replies.
pub(crate) fn end_superseded_connection(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &Packet,
) -> Option<bool> {
    let (flow, services) = Flow::of(packet).zip(from.services).filter(|_| !probe::is_probing())?;
    let Ends { source: client, destination: socket } = flow.tuple;
    let is_to_backend = services.has_backend(Listener { protocol: flow.protocol(), socket });
    if is_to_backend || !state.connections.is_translated(socket.address, state.tick) {
        return None;
    }
    let reply_lookup = flow.ct_key(from.segment, client, Target::FromBackend(socket));
    state.connections.forget_ended(&reply_lookup, state.tick);
    let entry = state.connections.find(&reply_lookup, state.tick)?;
    tables.is_entry(entry.connection.service.address).then(|| entry.end())
}

/// Returns `new`, but with port zero if `old` has port zero, as non-first fragments do.
const fn with_port_if_any(old: Socket, new: Socket) -> Socket {
    Socket { port: if old.port == 0 { 0 } else { new.port }, ..new }
}

/// Sends a published port's reply to the host's kernel over the TAP that all networks share. The
/// kernel then reverses its DNAT.
pub(crate) fn leave(tables: &Tables, shared_link: &KernelEgress, packet: &mut Packet) -> Verdict {
    if let Some(parsed) = NatPacket::of(packet) {
        let source_ip = parsed.reply_source().1.address;
        let default_target = tables.host.entry_for(source_ip).map(|Entry { target, .. }| target);
        let target = default_target.filter(|_| Frontend::slot_of(source_ip).is_none());
        parsed.set_source(target.unwrap_or(source_ip), packet);
    }
    set_macs(packet, [shared_link.mac, shared_link.next_hop]);
    Verdict::Forward(Egress { port: shared_link.port, segment: shared_link.segment })
}

/// A packet that NAT can rewrite: TCP, UDP or SCTP, a fragment of those, or an ICMP error.
enum NatPacket {
    Packet(Headers, Ends),
    Error(IcmpError),
}

impl NatPacket {
    fn of(packet: &Packet) -> Option<Self> {
        let headers = Headers::of(packet).or_else(|| Some(Fragment::of(packet)?.headers));
        match headers {
            Some(headers) => Some(Self::Packet(headers, Ends::read(packet.data(), &headers)?)),
            None => IcmpError::of(packet).map(Self::Error),
        }
    }

    fn tuple(&self) -> Ends {
        match self {
            Self::Packet(_, addrs) | Self::Error(IcmpError { addrs, .. }) => *addrs,
        }
    }

    /// The protocol and destination of a request. For an ICMP error, they are taken from the quoted
    /// reply.
    fn request_target(&self) -> (u8, Socket) {
        match self {
            Self::Packet(headers, ends) => (headers.protocol, ends.destination),
            Self::Error(error) => (error.inner.protocol, error.inner_tuple.source),
        }
    }

    /// The source of a request. For an ICMP error, it is taken from the quoted reply.
    fn client(&self) -> Socket {
        match self {
            Self::Packet(_, ends) => ends.source,
            Self::Error(error) => error.inner_tuple.destination,
        }
    }

    /// The protocol and source of a reply. For an ICMP error, they are taken from the quoted
    /// request.
    fn reply_source(&self) -> (u8, Socket) {
        match self {
            Self::Packet(headers, ends) => (headers.protocol, ends.source),
            Self::Error(error) => (error.inner.protocol, error.inner_tuple.destination),
        }
    }

    fn set_destination(self, address: Address, packet: &mut Packet) {
        let map_tuple =
            |ends: Ends| Ends { destination: Socket { address, ..ends.destination }, ..ends };
        self.change(map_tuple, packet);
    }

    fn set_source(self, address: Address, packet: &mut Packet) {
        self.change(|ends| Ends { source: Socket { address, ..ends.source }, ..ends }, packet);
    }

    /// Rewrites the packet's addresses and ports with the given function. An ICMP error's quoted
    /// packet gets the reverse change.
    fn change(self, change: impl Fn(Ends) -> Ends, packet: &mut Packet) {
        match self {
            Self::Packet(_, ends) if change(ends) == ends => {}
            Self::Packet(headers, ends) => rewrite(packet, &headers, &ends, &change(ends)),
            Self::Error(error) => {
                let quoted = change(error.inner_tuple.reversed()).reversed();
                error.rewrite(packet, &change(error.addrs), &quoted);
            }
        }
    }
}
