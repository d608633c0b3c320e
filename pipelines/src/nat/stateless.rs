//! Direct routing by the hash alone. With Maglev, a directly routed connection needs its conntrack
//! entry only after the backends have changed. So a packet is forwarded even if its entry finds no
//! room, or is on another balancer.

use super::connect::last_backend;
use crate::context::state::WorkerState;
use crate::tables::Tables;
use crate::tables::conntrack::{Connection, Lookup, Target};
use crate::tables::services::{ExternalBackend, Listener};

/// The external backend that a client's packet gets if it has no entry. `None` unless its service
/// routes directly and chooses by the hash.
#[cold]
pub(super) fn hashed_backend<'t>(
    state: &WorkerState,
    tables: &'t Tables,
    request: &Lookup,
) -> Option<&'t ExternalBackend> {
    let Lookup { segment, protocol, client, direction: Target::ToService(socket) } = *request
    else {
        return None;
    };
    let services = tables.segment(segment)?.services.as_deref()?;
    let lan = services.lan()?;
    let service = services.find(Listener { protocol, socket });
    let service =
        service.filter(|service| service.routes_directly() && service.chooses_by_hash())?;
    let last = last_backend(state, service, request);
    lan.backend(service.backend_order([client, socket], last, false, None).next()?.socket.address)
}

/// Whether a connection's packets would reach its backend without its entry.
#[cold]
pub(super) fn is_dispensable(state: &WorkerState, tables: &Tables, entry: &Connection) -> bool {
    hashed_backend(state, tables, &entry.request())
        .is_some_and(|backend| backend.address == entry.backend.address)
}
