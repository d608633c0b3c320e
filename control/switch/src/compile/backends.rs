//! Resolves a service's backends to addresses and effective weights, allowing for draining and
//! local-first balancing.

use config::Balance;
use model::{BackendEligibility, Model, Service};
use pipelines::packet::address::Socket;
use pipelines::tables::services::Backend;

/// The backends for a service's `port` and IP version; only local ones if `is_local`.
///
/// A draining backend keeps its connections, and gets new ones only if no other backend takes any.
/// The same holds for remote backends under local-first balancing. A removed backend that is
/// draining never gets new connections.
pub(super) fn backends(
    model: &Model,
    service: &Service,
    is_v4: bool,
    port: u16,
    is_local: bool,
) -> Vec<Backend> {
    let resolve =
        |(backend, eligibility, weight): (&config::service::Backend, BackendEligibility, u16)| {
            let (address, resident) =
                model.backend(service.segment, &backend.place, (is_v4, port))?;
            let (socket, is_on_this_host) = (Socket::from(address), resident.endpoint.is_some());
            let backend = Backend { socket, station: resident.mac, weight };
            (is_on_this_host || !is_local).then_some((eligibility, is_on_this_host, backend))
        };
    let candidates: Vec<_> = model.weighted_backends(service).filter_map(resolve).collect();
    let takes_new = |(eligibility, _, backend): &(BackendEligibility, bool, Backend)| {
        *eligibility == BackendEligibility::All && backend.weight > 0
    };
    let has_active = candidates.iter().any(takes_new);
    let prefers_local = service.spec.sharing.balance == Balance::LocalFirst
        && candidates.iter().any(|candidate| candidate.1 && takes_new(candidate));
    let with_weight =
        |(eligibility, is_on_this_host, backend): (BackendEligibility, bool, Backend)| {
            match eligibility {
                BackendEligibility::All if prefers_local && !is_on_this_host => {
                    Some(Backend { weight: 0, ..backend })
                }
                BackendEligibility::All => Some(backend),
                BackendEligibility::Old | BackendEligibility::Rest if !has_active => Some(backend),
                BackendEligibility::Old => Some(Backend { weight: 0, ..backend }),
                BackendEligibility::Rest | BackendEligibility::Nothing => None,
            }
        };
    let mut backends: Vec<_> = candidates.into_iter().filter_map(with_weight).collect();
    for (target, _) in &service.removed {
        let Some((address, resident)) = model.backend(service.segment, target, (is_v4, port))
        else {
            continue;
        };
        let socket = Socket::from(address);
        // The service may now list the same backend under another name.
        let is_new = backends.iter().all(|backend| backend.socket != socket);
        if is_new && (resident.endpoint.is_some() || !is_local) {
            backends.push(Backend { socket, station: resident.mac, weight: 0 });
        }
    }
    backends
}
