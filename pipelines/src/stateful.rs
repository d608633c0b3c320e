//! The stages that read more of a packet than its addresses: its ports, or connection state. Each
//! declares here which packets those are, which determines the packets that may bypass the [full
//! pipeline](crate::walk).
//!
//! | shortcut | takes | asks |
//! |---|---|---|
//! | fast path | a bridged packet that no stage reads, except those that it repeats | [`prefilter`] for a run, then [`inspects_packet`] |
//! | flow cache | a bridged packet that only cacheable stages read | [`has_cacheable_stage`], [`uncacheable_stage_reads`] |
//! | offload for any ports | the packets between two addresses that no stage reads | [`inspects_pair`], [`inspected_classes`] |
//! | service flow | two addresses whose packets only NAT and ACLs read | [`only_acls_inspect`], or else [`prevents_service_flows`] |
//!
//! A declaration may include packets that its stage leaves alone, which only costs time. A
//! *bridged* packet is unicast IP for another MAC address than the gateway's. The receiver's ACL
//! applies after the fast path and the cache.

use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::{Kind, Layers};
use dataplane::wire::{ipv4, protocol};
use zerocopy::network_endian::U16;

use crate::bridge::guest;
use crate::context::flow_cache::FlowCache;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::nat::return_path::maps_gateway_ports;
use crate::packet::address::Address;
use crate::packet::dhcp;
use crate::packet::headers::split_header;
use crate::packet::rewrite::{Ends, Headers, has_ports};
use crate::tables::conntrack::{Lookup, Target};
use crate::tables::port_classes::PortClasses;
use crate::tables::port_filter::{self, PortFilter};
use crate::tables::services::Listener;
use crate::tables::{Features, Role, Tables};

/// Declares which packets a stateful pipeline stage inspects. Those must not bypass the stage by
/// the fast path or offload.
struct Stage {
    /// A coarse filter for the bridged packets of one ingress port and segment: the stage ignores
    /// all that it does not select.
    prefilter: for<'a> fn(&'a WorkerState, &Origin<'a>) -> Selection<'a>,
    /// Whether the stage reads a particular packet that has passed `selection`.
    inspects_packet: fn(&WorkerState, &Origin<'_>, &Flow) -> bool,
    /// Whether the stage may read every packet between two addresses, bridged or routed.
    inspects_pair: fn(&WorkerState, &Tables, &AddressPair) -> bool,
    /// The packets between two addresses that the stage reads otherwise.
    inspected_classes: fn(&WorkerState, &Tables, &AddressPair) -> PortClasses,
    /// Whether the stage inspects traffic between two addresses in ways that a [service
    /// flow](dataplane::flows::ServiceFlow) cannot repeat.
    prevents_service_flows: fn(&WorkerState, &Tables, &AddressPair) -> bool,
    /// Whether the flow cache may skip the stage, because a
    /// [`Witness`](crate::tables::conntrack::Witness) can revalidate its lookups.
    is_cacheable: bool,
    /// Whether the fast path repeats the stage for the packets from this port.
    is_in_fast_path: fn(&WorkerState, &Origin<'_>) -> bool,
}

const STAGES: [Stage; 5] = [INTERCEPT_STAGE, HOST_STAGE, ACL_STAGE, NAT_STAGE, RETURN_PATH_STAGE];

static NO_PORTS: PortFilter = PortFilter::of(&[]);
static DHCP_PORTS: PortFilter = PortFilter::of(&dhcp::PORTS);
const NOT_FORWARDING: Features = Features::STANDBY.or(Features::BLOCKED);

/// The [`intercept`](crate::bridge::intercept) step inspects DHCP from and to guests, and every
/// packet of a port that does not forward. DHCP replies come from ports with `TRUSTED_DHCP`,
/// from trunks, or from host ports, which take neither the fast path nor the cache.
const INTERCEPT_STAGE: Stage = Stage {
    prefilter: |_, from| {
        if !from.port.features.has(guest::SENDERS.or(NOT_FORWARDING))
            && !matches!(from.port.role, Role::Trunk(_))
        {
            Selection::None
        } else if from.port.features.has(NOT_FORWARDING) {
            Selection::All
        } else {
            Selection::Dhcp
        }
    },
    inspects_packet: |_, from, flow| {
        from.port.features.has(NOT_FORWARDING)
            || flow.protocol == protocol::UDP && dhcp::PORTS.contains(&flow.tuple.destination.port)
    },
    inspects_pair: |_, _, _| false,
    inspected_classes: |_, _, pair| {
        PortClasses::NONE.with(PortClasses::DHCP, pair.protocol == protocol::UDP)
    },
    prevents_service_flows: |_, _, _| false,
    is_cacheable: false,
    is_in_fast_path: |_, _| false,
};

/// The packets that the [`gateway`](crate::gateway) stage inspects: frames from the host's kernel,
/// packets for heddle's reserved ports at the gateway's and the peers' addresses, and packets that
/// need SNAT towards the kernel.
const HOST_STAGE: Stage = Stage {
    prefilter: |_, from| Selection::all_if(from.port.isolation.is_host_port()),
    inspects_packet: |_, _, _| true,
    inspects_pair: |_, tables, pair| {
        let AddressPair { ports: [_, to], segment, protocol, addresses: [_, destination] } = *pair;
        let [is_from_gateway, is_to_gateway] = pair.gateway_ends(tables);
        let has_peer = pair.ports.iter().any(|id| matches!(tables.port(*id).role, Role::Tunnel(_)));
        let may_clash = || {
            protocol != protocol::TCP && maps_gateway_ports(tables, segment, protocol, destination)
        };
        (is_from_gateway || is_to_gateway) && has_peer
            || is_from_gateway && may_clash()
            || tables.port(to).isolation.is_host_port() && tables.peers.find(destination).is_some()
            || tables.shared_link.as_ref().is_some_and(|shared_link| shared_link.port == to)
    },
    inspected_classes: |_, tables, pair| {
        let [is_from_gateway, is_to_gateway] = pair.gateway_ends(tables);
        PortClasses::NONE
            .with(PortClasses::CLASHING_SOURCE, is_from_gateway)
            .with(PortClasses::TO_HOST_STACK, is_to_gateway)
    },
    prevents_service_flows: |_, tables, pair| {
        let is_kernel_link =
            |port| tables.shared_link.as_ref().is_some_and(|shared_link| shared_link.port == port);
        pair.ports
            .into_iter()
            .any(|port| tables.port(port).isolation.is_host_port() || is_kernel_link(port))
    },
    is_cacheable: false,
    is_in_fast_path: |_, _| false,
};

/// The [`acl`](crate::acl) stage inspects every packet of an endpoint that has a policy.
const ACL_STAGE: Stage = Stage {
    prefilter: |_, from| Selection::all_if(from.has_policy()),
    inspects_packet: |_, _, _| true,
    inspects_pair: |_, tables, pair| pair.has_policy(tables),
    inspected_classes: |_, _, _| PortClasses::NONE,
    prevents_service_flows: |_, tables, pair| {
        let mut policies = pair.ports.iter().filter_map(|id| tables.port(*id).policy.as_deref());
        policies.any(|policy| policy.marking.is_some())
    },
    is_cacheable: true,
    // For the flows that it holds, the flow cache is twice as fast.
    is_in_fast_path: |state, from| {
        from.port.policy.as_ref().is_some_and(|policy| policy.marking.is_none())
            && from.outer == 0
            && state.cache.as_deref().is_none_or(FlowCache::is_paused)
    },
};

/// The [`nat`](crate::nat) stage inspects packets to and from backends, ICMP errors, and fragments.
/// Replies are recognised by the backend ports in conntrack, since a connection can outlive its
/// backend's configuration.
const NAT_STAGE: Stage = Stage {
    prefilter: |state, from| match from.services {
        Some(services) => Selection::Some(Ports {
            sources: state.connections.backend_ports(),
            destinations: services.inspected_ports(),
        }),
        None => Selection::None,
    },
    inspects_packet: |state, from, &Flow { protocol, tuple, has_readable_ports }| {
        let Some(services) = from.services else { return false };
        if !has_readable_ports {
            return has_ports(protocol) || matches!(protocol, protocol::ICMP | protocol::ICMPV6);
        }
        let Ends { source, destination: client } = tuple;
        let from_backend = Target::FromBackend(source);
        let reply_lookup =
            Lookup { segment: from.segment, protocol, client, direction: from_backend };
        [source, client]
            .into_iter()
            .any(|socket| services.has_backend(Listener { protocol, socket }))
            || state.connections.has_aborted(source.address, state.tick)
            || state.connections.find(&reply_lookup, state.tick).is_some()
    },
    inspects_pair: |state, tables, &AddressPair { segment, protocol, addresses, .. }| {
        let services = tables.segment(segment).and_then(|row| row.services.as_deref());
        services.is_some_and(|services| {
            addresses.into_iter().any(|address| {
                services.has_backend_at(protocol, address)
                    || state.connections.has_aborted(address, state.tick)
            })
        })
    },
    inspected_classes: |_, _, _| PortClasses::NONE,
    prevents_service_flows: |_, _, _| false,
    is_cacheable: true,
    is_in_fast_path: |_, _| false,
};

/// The [`return_path`](crate::nat::return_path) stage inspects packets to and from the addresses in
/// conntrack's filter of tracked addresses, which also holds SNATed endpoints and backends without
/// a VIP. Of the packets for a client, it mostly reads only some: a reply goes to a mapped port below
/// the ephemeral ones, and mostly comes from a server's port below them too.
const RETURN_PATH_STAGE: Stage = Stage {
    prefilter: |state, _| match state.connections.has_local_return_paths(state.tick) {
        true => Selection::Some(Ports::ALL),
        false => Selection::None,
    },
    inspects_packet: |state, _, flow| {
        state.connections.has_return_path(flow.tuple.destination.address, state.tick)
    },
    inspects_pair: |state, tables, &AddressPair { ports: [from, _], addresses, .. }| {
        let connections = &state.connections;
        let from = tables.port(from);
        let is_from_client = connections.has_return_path(addresses[0], state.tick);
        let is_to_client = connections.has_return_path_to_ephemeral_port(addresses[1], state.tick);
        // Only a host's kernel sends requests that need a return path, and replies to them never
        // come from the local kernel.
        let is_from_host = from.isolation.is_host_port();
        is_from_client && (is_from_host || matches!(from.role, Role::Tunnel(_)))
            || is_to_client && !is_from_host
            || addresses.iter().any(|address| connections.is_translated(*address, state.tick))
    },
    inspected_classes:
        |state, tables, &AddressPair { ports: [from, _], addresses: [_, to], .. }| {
            let connections = &state.connections;
            if !connections.has_return_path(to, state.tick)
                || tables.port(from).isolation.is_host_port()
            {
                return PortClasses::NONE;
            }
            let has_ephemeral_servers = connections.has_ephemeral_return_path(to, state.tick);
            PortClasses::NO_EPHEMERAL_PORT.with(PortClasses::LOW_DESTINATION, has_ephemeral_servers)
        },
    prevents_service_flows: |state, _, pair| {
        pair.addresses
            .iter()
            .any(|address| state.connections.has_ephemeral_return_path(*address, state.tick))
    },
    is_cacheable: false,
    is_in_fast_path: |_, _| false,
};

/// Which bridged packets from one ingress port and segment a stateful stage may read.
#[derive(Clone, Copy)]
pub(crate) enum Selection<'a> {
    None,
    /// Selects what [`Ports::DHCP`] does, which every other [`Ports`] includes.
    Dhcp,
    /// Selects unfragmented TCP and UDP packets whose ports match these filters, and all other
    /// kinds of packet.
    Some(Ports<'a>),
    All,
}

#[derive(Clone, Copy)]
pub(crate) struct Ports<'a> {
    sources: &'a PortFilter,
    /// Includes DHCP's ports.
    destinations: &'a PortFilter,
}

/// The packets of one protocol from one address to another.
pub(crate) struct AddressPair {
    /// The ingress and egress ports.
    pub(crate) ports: [PortId; 2],
    pub(crate) segment: SegmentId,
    pub(crate) protocol: u8,
    pub(crate) addresses: [Address; 2],
}

struct Flow {
    protocol: u8,
    tuple: Ends,
    has_readable_ports: bool,
}

#[inline(always)]
pub(crate) fn prefilter<'a>(state: &'a WorkerState, from: &Origin<'a>) -> Selection<'a> {
    let stages = STAGES.iter().filter(|stage| !(stage.is_in_fast_path)(state, from));
    stages.fold(Selection::None, |combined, stage| combined.union((stage.prefilter)(state, from)))
}

#[cold]
#[inline(never)]
pub(crate) fn inspects_packet(
    state: &WorkerState,
    from: &Origin<'_>,
    frame: &[u8],
    layers: Layers,
) -> bool {
    let flow = Flow::of(frame, layers);
    STAGES.iter().any(|stage| {
        stage.applies_to(state, from)
            && !(stage.is_in_fast_path)(state, from)
            && flow.as_ref().is_none_or(|flow| (stage.inspects_packet)(state, from, flow))
    })
}

/// Whether packets from this origin may pass NAT or an ACL, which the flow cache can skip.
#[inline(always)]
pub(crate) fn has_cacheable_stage(state: &WorkerState, from: &Origin<'_>) -> bool {
    STAGES.iter().any(|stage| stage.is_cacheable && stage.applies_to(state, from))
}

#[inline(always)]
pub(crate) fn uncacheable_stage_reads(
    state: &WorkerState,
    from: &Origin<'_>,
    frame: &[u8],
    layers: Layers,
) -> bool {
    STAGES.iter().any(|stage| {
        !stage.is_cacheable
            && stage.applies_to(state, from)
            && Flow::of(frame, layers)
                .is_none_or(|flow| (stage.inspects_packet)(state, from, &flow))
    })
}

/// A counter that invalidates the flow cache. It changes when conntrack makes
/// [`uncacheable_stage_reads`] true for more packets.
#[inline(always)]
pub(crate) fn uncacheable_generation(state: &WorkerState) -> u64 {
    let connections = &state.connections;
    if connections.has_local_return_paths(state.tick) {
        connections.tracking_generation()
    } else {
        0
    }
}

/// Whether any stage reads the ports of the packets between two addresses, or tracks their
/// connections.
pub(crate) fn inspects_pair(state: &WorkerState, tables: &Tables, pair: &AddressPair) -> bool {
    STAGES.iter().any(|stage| (stage.inspects_pair)(state, tables, pair))
}

/// The packets between two addresses that a stage reads, even if it ignores [the
/// others](inspects_pair).
pub(crate) fn inspected_classes(
    state: &WorkerState,
    tables: &Tables,
    pair: &AddressPair,
) -> PortClasses {
    let classes = STAGES.iter().map(|stage| (stage.inspected_classes)(state, tables, pair));
    classes.fold(PortClasses::NONE, PortClasses::or)
}

/// Whether no stage but that of ACLs [inspects](inspects_pair) two addresses, and a service flow
/// can repeat that one.
pub(crate) fn only_acls_inspect(state: &WorkerState, tables: &Tables, pair: &AddressPair) -> bool {
    let inspecting = STAGES.iter().filter(|stage| (stage.inspects_pair)(state, tables, pair));
    (ACL_STAGE.inspects_pair)(state, tables, pair)
        && inspecting.count() == 1
        && !(ACL_STAGE.prevents_service_flows)(state, tables, pair)
        && !(RETURN_PATH_STAGE.prevents_service_flows)(state, tables, pair)
        && pair.gateway_ends(tables) == [false; 2]
}

/// Whether a stage prevents service flows between two addresses, so that each connection must be
/// offloaded separately.
pub(crate) fn prevents_service_flows(
    state: &WorkerState,
    tables: &Tables,
    pair: &AddressPair,
) -> bool {
    STAGES.iter().any(|stage| (stage.prevents_service_flows)(state, tables, pair))
}

impl AddressPair {
    /// Whether the sender, and the receiver, is the host's kernel at the gateway's address.
    fn gateway_ends(&self, tables: &Tables) -> [bool; 2] {
        let gateway = tables.segment(self.segment).and_then(|row| row.gateway.as_deref());
        [0, 1].map(|end| {
            tables.port(self.ports[end]).isolation.is_host_port()
                && gateway.is_some_and(|gateway| gateway.owns(self.addresses[end].into()))
        })
    }

    fn has_policy(&self, tables: &Tables) -> bool {
        self.ports.iter().any(|port| tables.port(*port).policy.is_some())
    }
}

impl Stage {
    #[inline(always)]
    fn applies_to(&self, state: &WorkerState, from: &Origin<'_>) -> bool {
        !matches!((self.prefilter)(state, from), Selection::None)
    }
}

impl Selection<'_> {
    #[inline(always)]
    fn all_if(condition: bool) -> Self {
        if condition { Self::All } else { Self::None }
    }

    #[inline(always)]
    fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, selection) | (selection, Self::None) => selection,
            (Self::Dhcp, selection) | (selection, Self::Dhcp) => selection,
            (Self::Some(_), Self::Some(_)) => Self::Some(Ports::ALL),
            (Self::All, _) | (_, Self::All) => Self::All,
        }
    }
}

impl Ports<'_> {
    const ALL: Self = Self { sources: &port_filter::ALL, destinations: &port_filter::ALL };
    pub(crate) const DHCP: Self = Self { sources: &NO_PORTS, destinations: &DHCP_PORTS };

    /// Whether an unfragmented TCP or UDP packet with these ports may need a stateful stage.
    #[inline(always)]
    pub(crate) fn may_match(self, [source, destination]: [U16; 2]) -> bool {
        self.sources.may_contain(source.get()) || self.destinations.may_contain(destination.get())
    }
}

impl Flow {
    /// Reads a frame's protocol, addresses and ports; `None` if the frame is truncated.
    #[inline(always)]
    fn of(frame: &[u8], Layers { kind, l3, l4, protocol, .. }: Layers) -> Option<Self> {
        let is_fragment = kind == Kind::Ipv4
            && split_header::<ipv4::Header>(frame.get(l3.into()..)?)?.0.is_fragment();
        let has_readable_ports = has_ports(protocol) && l4 != 0 && !is_fragment;
        let l4 = has_readable_ports.then_some(l4.into());
        let tuple = Ends::read(frame, &Headers { kind, l3: l3.into(), l4, protocol })?;
        Some(Self { protocol, tuple, has_readable_ports })
    }
}
