//! Finds the connection of a client's packet, or creates it and selects its backend.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use dataplane::ids::MacAddr;
use dataplane::pipeline::{Step, Verdict};
use dataplane::wire::protocol;

use crate::context::state::WorkerState;
use crate::drops;
use crate::tables::Tables;
use crate::tables::conntrack::{Connection, Event, Inserted, Lookup, Phase, Target, probe};
use crate::tables::maps::Neighbor;
use crate::tables::services::{Backend, Service};

/// What a client's packet asks for.
#[derive(Clone, Copy)]
pub(crate) struct Request<'q> {
    pub(crate) tables: &'q Tables,
    pub(crate) question: &'q Lookup,
    pub(crate) turn: Event,
    /// Which station another host has given a new connection, if one has.
    pub(crate) chosen: Option<MacAddr>,
    /// By whom the client is reached, where that is remembered.
    pub(crate) next_hop: Option<MacAddr>,
}

/// The connection that a client's packet belongs to. `station` says which backends a new one may have, and which
/// station is remembered with it. `None` if there is no service, or nobody who answers.
#[inline(always)]
pub(crate) fn connect<'s>(
    state: &WorkerState,
    service: impl Fn() -> Option<&'s Arc<Service>>,
    request: Request<'_>,
    station: impl Fn(&Backend) -> Option<MacAddr>,
) -> Step<Option<Connection>> {
    let Request { question, turn, .. } = request;
    let found = state.find(question).filter(|found| {
        // Who begins anew from the same port is a new client.
        let anew = turn == Event::Asked && found.phase() != Phase::Opening;
        let stays = !anew || service().is_some_and(|service| service.takes(&found.connection));
        stays || !found.end()
    });
    if let Some(found) = found {
        found.note(turn, state.tick);
        if let Some(next_hop) = request.next_hop {
            found.move_to(next_hop);
        }
        return Continue(Some(found.connection));
    }
    let is_stream = question.protocol == protocol::TCP && turn != Event::Asked;
    if is_stream && state.connections.find_ended(question, state.tick).is_some() {
        return Break(Verdict::Drop(drops::CONNECTION_ENDED));
    }
    match service() {
        Some(service) => begin(state, service, request, station),
        None => Continue(None),
    }
}

/// Gives a new connection a backend: the one that it should have, unless the client's connections there can't
/// be told apart any more.
#[inline(never)]
fn begin(
    state: &WorkerState,
    service: &Service,
    Request { tables, question, chosen, next_hop, .. }: Request<'_>,
    station: impl Fn(&Backend) -> Option<MacAddr>,
) -> Step<Option<Connection>> {
    let Lookup { segment, protocol, client, way: Target::ToService(listener) } = *question else {
        return Continue(None);
    };
    probe::refuse_new_entry()?;
    if !tables.admits(Neighbor { segment, address: client.address }) {
        return Break(Verdict::Drop(drops::CLIENT_LIMIT));
    }
    let settings = service.settings();
    let last = settings.affinity.and_then(|_| state.connections.last(question, state.tick));
    let mut clash = false;
    for backend in service.choices([client, listener], (last, next_hop.is_some()), chosen) {
        let Some(station) = station(backend) else { continue };
        let connection = Connection {
            segment,
            protocol,
            client,
            source: client.port,
            service: listener,
            backend: service.socket(backend, listener.port),
            station,
            idle: settings.idle,
        };
        match state.count(state.connections.insert(&connection, state.tick)) {
            Inserted::New(connection) => {
                note(state, service, &connection);
                return Continue(Some(connection));
            }
            Inserted::Known(connection) => return Continue(Some(connection)),
            Inserted::Clash => clash = true,
            // The client asks again.
            Inserted::Full | Inserted::Busy => {
                return Break(Verdict::Drop(drops::CONNECTIONS_FULL));
            }
        }
    }
    if clash {
        return Break(Verdict::Drop(drops::TUPLE_CLASH));
    }
    state.balancing.without_backend.add(1);
    Continue(None)
}

/// Remembers what the choice for the next one depends on.
fn note(state: &WorkerState, service: &Service, connection: &Connection) {
    service.note(connection.backend);
    if let Some(idle) = service.settings().affinity {
        state.connections.remember(connection, idle, state.tick);
    }
    if connection.source != connection.client.port {
        state.balancing.other_ports.add(1);
    }
}
