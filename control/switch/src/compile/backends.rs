//! Resolves a service's backends to addresses and effective weights, allowing for draining and
//! local-first balancing.

use std::sync::Arc;

use config::service::Algorithm;
use config::service::{Listener, OnFailure, State};
use dataplane::wire::protocol;
use model::BackendEligibility::{All, Nothing, Old, Rest};
use model::objects::{Model, Service};
use pipelines::packet::address::Socket;
use pipelines::tables::services::{Backend, Traffic};

/// Which of a service's backends a listener or a published port uses.
#[derive(Clone, Copy)]
pub(super) struct Selection {
    pub(super) is_v4: bool,
    pub(super) has_remote: bool,
    pub(super) has_external: bool,
}

/// The selected backends for one of a service's listeners, and their counters. External ones count
/// as local.
///
/// A draining backend keeps its connections, and gets new ones only if no other backend takes any.
/// The same holds for remote backends under local-first balancing. A removed or failed backend that
/// is draining never gets new connections.
pub(super) fn backends(
    model: &Model,
    service: &Service,
    listener: &Listener,
    Selection { is_v4, has_remote, has_external }: Selection,
) -> (Vec<Backend>, Vec<(Socket, Arc<Traffic>)>) {
    let scope = (is_v4, listener.port);
    let mut traffic = Vec::new();
    let mut resolve = |target, weight| {
        let (address, mac, is_on_this_host) = match model.external_path(service, target) {
            Some(_) => {
                let (address, next_hop) = model.external_backend(service, target, scope)?;
                has_external.then_some((address, next_hop, true))?
            }
            None => {
                let (address, owner) = model.backend(service.segment, target, scope)?;
                let is_local = owner.endpoint.is_some();
                (is_local || has_remote).then_some((address, owner.mac, is_local))?
            }
        };
        traffic.extend(service.traffic.of(target).map(|it| (address.into(), Arc::clone(it))));
        Some((Backend { socket: address.into(), mac, weight }, is_on_this_host))
    };
    let is_tcp = listener.protocol == protocol::TCP;
    let drains_failed = is_tcp
        && service.spec.health.as_ref().is_some_and(|health| health.on_failure == OnFailure::Drain);
    let mut without_new_connections = Vec::from_iter(service.removed.iter().map(|(it, _)| it));
    let mut candidates = Vec::new();
    let weighted_backends = model.weighted_backends_at(service, Some(scope));
    for ((backend, eligibility, weight), status) in weighted_backends.zip(&service.backend_statuses)
    {
        let target = &backend.target;
        if eligibility == Nothing {
            let is_kept = drains_failed && backend.state != State::Down && !status.is_drained;
            without_new_connections.extend(is_kept.then_some(target));
        } else if is_tcp || weight > 0 || !model.loses_datagram_flows(service, target) {
            candidates.extend(resolve(target, weight).map(|resolved| (eligibility, resolved)));
        }
    }
    let mut active_backends = candidates
        .iter()
        .filter(|(eligibility, (backend, _))| *eligibility == All && backend.weight > 0);
    let has_active = active_backends.clone().next().is_some();
    let prefers_local = service.spec.balancing.algorithm == Algorithm::LocalFirst
        && active_backends.any(|(_, (_, is_on_this_host))| *is_on_this_host);
    let with_weight = |(eligibility, (backend, is_on_this_host)): (_, (_, bool))| match eligibility
    {
        All if prefers_local && !is_on_this_host => Some(Backend { weight: 0, ..backend }),
        All => Some(backend),
        Old | Rest if !has_active => Some(backend),
        Old => Some(Backend { weight: 0, ..backend }),
        Rest | Nothing => None,
    };
    let mut backends: Vec<_> = candidates.into_iter().filter_map(with_weight).collect();
    for (leaving, _) in without_new_connections.into_iter().filter_map(|it| resolve(it, 0)) {
        // Skip it if a current backend has the same socket address.
        if backends.iter().all(|backend| backend.socket != leaving.socket) {
            backends.push(leaving);
        }
    }
    traffic.sort_by_key(|(socket, _)| *socket);
    traffic.dedup_by_key(|(socket, _)| *socket);
    (backends, traffic)
}
