//! Services whose backends are on the LAN of another network. The conntrack entries belong to the
//! service's network, so only the packets of its connections pass between the two.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, List, Step, Trace, Verdict};

use super::lan::{self, port_of};
use super::published::{RELAY_MAC, set_macs};
use super::translate::{Flow, apply_translation};
use super::{abort, client_snat, errors};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::too_big;
use crate::packet::icmp_error::IcmpError;
use crate::packet::rewrite::Ends;
use crate::tables::Tables;
use crate::tables::conntrack::{Connection, Event, LINGER, Target};
use crate::tables::maps::Neighbor;
use crate::tables::services::Lan;

/// Translates a backend's reply to a client in another network. Other packets continue.
#[inline(never)]
pub(super) fn translate_reply<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    lan: &Lan,
    from: &Origin<'_>,
    flow: Flow,
    packet: &mut Packet,
) -> Step {
    let Ends { source: backend, destination } = flow.tuple;
    let event = Event::of(flow.tcp_flags, false);
    for segment in lan.served_segments(backend.address) {
        let ends = [backend, destination];
        let client = client_snat::original_client(
            state,
            tables,
            segment,
            flow.protocol(),
            ends,
            Some(event),
        );
        let lookup =
            flow.ct_key(segment, client.unwrap_or(destination), Target::FromBackend(backend));
        let Some(entry) = state.find(&lookup) else {
            if state
                .connections
                .find_ended(&lookup, state.tick)
                .is_some_and(|(_, age)| age <= LINGER)
            {
                return Break(abort::reset_or_drop::<T>(state, from, &flow, packet));
            }
            continue;
        };
        entry.update(event, state.tick);
        let connection = entry.connection;
        lan::count_reply(state, tables, &connection, packet);
        let tuple = Ends { source: connection.service, destination: connection.client };
        apply_translation::<T>(state, &connection, flow, tuple, packet);
        return Break(send_to_client::<T>(state, tables, from, &connection, packet));
    }
    Continue(())
}

/// Translates an ICMP error about the request of a client in another network. Other errors
/// continue.
#[cold]
pub(super) fn translate_error<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    error: &IcmpError,
    packet: &mut Packet,
) -> Step {
    let backend = error.inner_tuple.destination.address;
    let mut segments =
        tables.lan(from.segment).into_iter().flat_map(|it| it.served_segments(backend));
    let translation =
        segments.find_map(|segment| errors::map_backend_error(state, tables, segment, error));
    let Some((connection, ends, quoted)) = translation else { return Continue(()) };
    error.rewrite(packet, &ends, &quoted);
    Break(send_to_client::<T>(state, tables, from, &connection, packet))
}

fn send_to_client<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    &Connection { segment, client, mac, .. }: &Connection,
    packet: &mut Packet,
) -> Verdict {
    let endpoint = tables.neighbors.find(Neighbor { segment, address: client.address });
    send::<T>(state, tables, from, (segment, endpoint.unwrap_or(mac)), packet)
}

/// Sends a frame from the gateway of any network, without the later steps of the ingress port's.
#[inline(never)]
pub(super) fn send<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    (segment, next_hop): (SegmentId, MacAddr),
    packet: &mut Packet,
) -> Verdict {
    let row = tables.segment(segment);
    let Some((gateway, host)) = row.and_then(|row| row.gateway.as_ref().zip(row.host.as_ref()))
    else {
        return Verdict::Drop(drops::NO_ROUTE);
    };
    let (source, port) = match next_hop == gateway.mac {
        true => (RELAY_MAC, tables.host_port(segment)),
        false => (gateway.mac, port_of(state, tables, segment, next_hop)),
    };
    let Some(port) = port else {
        set_macs(packet, [source, next_hop]);
        packet.in_port = host.port;
        return Verdict::Flood(segment, List::ALL);
    };
    let egress = Egress { port, segment };
    if let Break(verdict) = too_big::answer::<T>(state, from, (egress, tables.port(port)), packet) {
        return verdict;
    }
    set_macs(packet, [source, next_hop]);
    if port == from.id { Verdict::Reply(egress) } else { Verdict::Forward(egress) }
}
