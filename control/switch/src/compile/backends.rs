//! Resolves a service's backends to addresses and effective weights, allowing for draining and
//! local-first balancing.

use config::Balance;
use model::BackendEligibility::{All, Nothing, Old, Rest};
use model::objects::{Model, Service};
use pipelines::tables::services::Backend;

/// Which of a service's backends a listener or a published port uses.
#[derive(Clone, Copy)]
pub(super) struct Selection {
    pub(super) is_v4: bool,
    pub(super) has_remote: bool,
    pub(super) has_external: bool,
}

/// The selected backends for a service's `port`. External ones count as local.
///
/// A draining backend keeps its connections, and gets new ones only if no other backend takes any.
/// The same holds for remote backends under local-first balancing. A removed backend that is
/// draining never gets new connections.
pub(super) fn backends(
    model: &Model,
    service: &Service,
    port: u16,
    Selection { is_v4, has_remote, has_external }: Selection,
) -> Vec<Backend> {
    let resolve = |target, weight| {
        if let Some((address, next_hop)) = model.external_backend(service, target, (is_v4, port)) {
            let backend = Backend { socket: address.into(), station: next_hop, weight };
            return has_external.then_some((backend, true));
        }
        let (address, owner) = model.backend(service.segment, target, (is_v4, port))?;
        let backend = Backend { socket: address.into(), station: owner.mac, weight };
        let is_on_this_host = owner.endpoint.is_some();
        (is_on_this_host || has_remote).then_some((backend, is_on_this_host))
    };
    let candidates =
        model.weighted_backends(service).filter_map(|(backend, eligibility, weight)| {
            Some((eligibility, resolve(&backend.place, weight)?))
        });
    let candidates: Vec<_> = candidates.collect();
    let mut active_backends = candidates
        .iter()
        .filter(|(eligibility, (backend, _))| *eligibility == All && backend.weight > 0);
    let has_active = active_backends.clone().next().is_some();
    let prefers_local = service.spec.sharing.balance == Balance::LocalFirst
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
    for (removed, _) in service.removed.iter().filter_map(|(target, _)| resolve(target, 0)) {
        // Skip a removed backend if a current backend has the same socket address.
        if backends.iter().all(|backend| backend.socket != removed.socket) {
            backends.push(removed);
        }
    }
    backends
}
