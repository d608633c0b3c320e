//! The stages that read more of a packet than its addresses: its ports, or connection state. Each declares here which
//! packets those are, and the shortcuts around the [walk](crate::walk) derive from that what they may take.
//!
//! | shortcut | takes | asks |
//! |---|---|---|
//! | fast path | a bridged packet that no stage reads | [`selection`] for a run, then [`reads_packet`] |
//! | flow cache | a bridged packet that only witnessed stages read | [`has_witnessed_stage`], [`reads_unwitnessed`] |
//! | offload for any ports | two addresses whose packets no stage reads | [`reads_pair`] |
//!
//! A declaration may include packets that its stage leaves alone, which only costs time. A *bridged* packet is unicast
//! IP for another MAC address than the gateway's. The receiver's ACL applies after the fast path and the cache.

use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::{Kind, Layers};
use dataplane::wire::{ipv4, protocol};
use zerocopy::network_endian::U16;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::address::Address;
use crate::packet::headers::split;
use crate::packet::rewrite::{Ends, Headers, has_ports};
use crate::tables::conntrack::{Lookup, Target};
use crate::tables::port_filter::{self, PortFilter};
use crate::tables::services::Listener;
use crate::tables::{Role, Tables};

/// A stage's declaration of the packets that it reads.
struct Stage {
    /// Which bridged packets of an origin it may read.
    selection: for<'a> fn(&'a WorkerState, &Origin<'a>) -> Selection<'a>,
    /// Whether it reads a packet of that selection.
    reads_packet: fn(&WorkerState, &Origin<'_>, &Flow) -> bool,
    /// Whether it reads any packet of a pair, bridged or not.
    reads_pair: fn(&WorkerState, &Tables, &Pair) -> bool,
    /// Whether the cache gets a [`Witness`](crate::tables::conntrack::Witness) of its lookups.
    is_witnessed: bool,
}

const STAGES: [Stage; 4] = [HOST, ACL, NAT, RETURN_PATH];

/// [`gateway`](crate::gateway): the frames of the host's kernel, the ports that heddle keeps of the gateway's
/// and the peers' addresses, and SNAT on the shared link.
const HOST: Stage = Stage {
    selection: |_, from| Selection::all_if(from.port.bars.is_host_port()),
    reads_packet: |_, _, _| true,
    reads_pair: |_, tables, &Pair { ports: [from, to], segment, addresses, .. }| {
        let gateway = tables.segment(segment).and_then(|row| row.gateway.as_deref());
        let is_gateway =
            |address: Address| gateway.is_some_and(|gateway| gateway.owns(address.into()));
        let ([source, destination], is_host) =
            (addresses, |id| tables.port(id).bars.is_host_port());
        is_host(from) && is_gateway(source)
            || is_host(to) && (is_gateway(destination) || tables.peers.find(destination).is_some())
            || tables.exit.as_ref().is_some_and(|exit| exit.port == to)
    },
    is_witnessed: false,
};

/// [`acl`](crate::acl): every packet of an endpoint that has a policy.
const ACL: Stage = Stage {
    selection: |_, from| Selection::all_if(from.is_ruled()),
    reads_packet: |_, _, _| true,
    reads_pair: |_, tables, pair| pair.ports.iter().any(|port| tables.port(*port).policy.is_some()),
    is_witnessed: true,
};

/// [`nat`](crate::nat): packets to and from backends, ICMP errors, and fragments. An entry can outlive its backend
/// in the tables, so the ports of replies are those that conntrack has seen.
const NAT: Stage = Stage {
    selection: |state, from| match from.services {
        Some(services) => Selection::Some(Ports {
            sources: state.connections.backend_ports(),
            destinations: services.backend_ports(),
        }),
        None => Selection::None,
    },
    reads_packet: |state, from, &Flow { protocol, ends, has_readable_ports }| {
        let Some(services) = from.services else { return false };
        if !has_readable_ports {
            return has_ports(protocol) || matches!(protocol, protocol::ICMP | protocol::ICMPV6);
        }
        let Ends { source, destination: client } = ends;
        let target = Target::FromBackend(source);
        let reply = Lookup { segment: from.segment, protocol, client, way: target };
        [source, client]
            .into_iter()
            .any(|socket| services.has_backend(Listener { protocol, socket }))
            || state.connections.has_aborted(source.address, state.tick)
            || state.connections.find(&reply, state.tick).is_some()
    },
    reads_pair: |state, tables, &Pair { segment, protocol, addresses, .. }| {
        let services = tables.segment(segment).and_then(|row| row.services.as_deref());
        services.is_some_and(|services| {
            addresses.into_iter().any(|address| {
                services.has_backend_at(protocol, address)
                    || state.connections.has_aborted(address, state.tick)
            })
        })
    },
    is_witnessed: true,
};

/// [`return_path`](crate::nat::return_path), and the other entries that no table names: the packets of tracked addresses.
const RETURN_PATH: Stage = Stage {
    selection: |state, _| match state.connections.has_local_return_paths(state.tick) {
        true => Selection::Some(Ports::ALL),
        false => Selection::None,
    },
    reads_packet: |state, _, flow| {
        state.connections.has_return_path(flow.ends.destination.address, state.tick)
    },
    reads_pair: |state, tables, &Pair { ports: [from, _], addresses, .. }| {
        let (connections, from) = (&state.connections, tables.port(from));
        let [is_from_client, is_to_client] =
            addresses.map(|address| connections.has_return_path(address, state.tick));
        // Only a kernel sends requests, and this host's sends no replies.
        let is_from_host = from.bars.is_host_port();
        is_from_client && (is_from_host || matches!(from.role, Role::Tunnel(_)))
            || is_to_client && !is_from_host
            || addresses.iter().any(|address| connections.is_translated(*address, state.tick))
    },
    is_witnessed: false,
};

/// Which bridged packets of an origin may be read.
#[derive(Clone, Copy)]
pub(crate) enum Selection<'a> {
    None,
    /// Every packet, except unfragmented TCP and UDP whose ports are not in these filters.
    Some(Ports<'a>),
    All,
}

#[derive(Clone, Copy)]
pub(crate) struct Ports<'a> {
    sources: &'a PortFilter,
    destinations: &'a PortFilter,
}

/// The packets of one protocol from one address to another.
pub(crate) struct Pair {
    /// The ingress and egress ports.
    pub(crate) ports: [PortId; 2],
    /// The network that they arrive in.
    pub(crate) segment: SegmentId,
    pub(crate) protocol: u8,
    pub(crate) addresses: [Address; 2],
}

struct Flow {
    protocol: u8,
    ends: Ends,
    /// Whether the packet has ports and is not a fragment.
    has_readable_ports: bool,
}

#[inline(always)]
pub(crate) fn selection<'a>(state: &'a WorkerState, from: &Origin<'a>) -> Selection<'a> {
    STAGES
        .iter()
        .fold(Selection::None, |combined, stage| combined.or((stage.selection)(state, from)))
}

#[cold]
#[inline(never)]
pub(crate) fn reads_packet(
    state: &WorkerState,
    from: &Origin<'_>,
    frame: &[u8],
    layers: Layers,
) -> bool {
    let flow = Flow::of(frame, layers);
    STAGES.iter().any(|stage| {
        stage.selects(state, from)
            && flow.as_ref().is_none_or(|flow| (stage.reads_packet)(state, from, flow))
    })
}

/// Whether a stage whose lookups the cache can save may read the packets of an origin.
#[inline(always)]
pub(crate) fn has_witnessed_stage(state: &WorkerState, from: &Origin<'_>) -> bool {
    STAGES.iter().any(|stage| stage.is_witnessed && stage.selects(state, from))
}

#[inline(always)]
pub(crate) fn reads_unwitnessed(
    state: &WorkerState,
    from: &Origin<'_>,
    frame: &[u8],
    layers: Layers,
) -> bool {
    STAGES.iter().any(|stage| {
        !stage.is_witnessed
            && stage.selects(state, from)
            && Flow::of(frame, layers).is_none_or(|flow| (stage.reads_packet)(state, from, &flow))
    })
}

/// A number that changes when [`reads_unwitnessed`] becomes true for more frames, within one second and one snapshot.
#[inline(always)]
pub(crate) fn unwitnessed_generation(state: &WorkerState) -> u64 {
    let connections = &state.connections;
    if connections.has_local_return_paths(state.tick) {
        connections.tracking_generation()
    } else {
        0
    }
}

/// Whether any stage reads the ports of a pair's packets, or tracks their connections.
pub(crate) fn reads_pair(state: &WorkerState, tables: &Tables, pair: &Pair) -> bool {
    STAGES.iter().any(|stage| (stage.reads_pair)(state, tables, pair))
}

impl Stage {
    #[inline(always)]
    fn selects(&self, state: &WorkerState, from: &Origin<'_>) -> bool {
        !matches!((self.selection)(state, from), Selection::None)
    }
}

impl Selection<'_> {
    #[inline(always)]
    fn all_if(condition: bool) -> Self {
        if condition { Self::All } else { Self::None }
    }

    #[inline(always)]
    fn or(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, selection) | (selection, Self::None) => selection,
            (Self::Some(_), Self::Some(_)) => Self::Some(Ports::ALL),
            (Self::All, _) | (_, Self::All) => Self::All,
        }
    }
}

impl Ports<'_> {
    const ALL: Self = Self { sources: &port_filter::ALL, destinations: &port_filter::ALL };

    /// Whether a whole TCP or UDP packet with these ports is selected.
    #[inline(always)]
    pub(crate) fn select(self, [source, destination]: [U16; 2]) -> bool {
        self.sources.may_contain(source.get()) || self.destinations.may_contain(destination.get())
    }
}

impl Flow {
    /// `None` if the frame ends before its ports.
    #[inline(always)]
    fn of(frame: &[u8], Layers { kind, l3, l4, protocol, .. }: Layers) -> Option<Self> {
        let is_fragment =
            kind == Kind::Ipv4 && split::<ipv4::Header>(frame.get(l3.into()..)?)?.0.is_fragment();
        let has_readable_ports = has_ports(protocol) && l4 != 0 && !is_fragment;
        let l4 = has_readable_ports.then_some(l4.into());
        let ends = Ends::read(frame, &Headers { kind, l3: l3.into(), l4, protocol })?;
        Some(Self { protocol, ends, has_readable_ports })
    }
}
