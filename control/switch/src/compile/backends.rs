//! Resolves a service's backends to addresses and effective weights, allowing for draining and
//! local-first balancing.

use config::Balance;
use model::{BackendEligibility, Model, Service};
use pipelines::packet::address::Socket;
use pipelines::tables::services::Backend;

/// Those backends that there are for what a service listens to at `port` of addresses of this IP version; only those of
/// this host if `is_local`.
///
/// One that drains keeps its connections and gets no new ones, unless nobody else takes any. The same goes for
/// those on other hosts where those of this one come first. A removed one that drains never gets new ones.
pub(super) fn backends(
    model: &Model,
    service: &Service,
    wanted: (bool, u16),
    is_local: bool,
) -> Vec<Backend> {
    let place = |(backend, share, weight): (&config::service::Backend, BackendEligibility, u16)| {
        let (at, resident) = model.backend(service.segment, &backend.place, wanted)?;
        let (socket, is_here) = (Socket::from(at), resident.endpoint.is_some());
        let backend = Backend { socket, station: resident.mac, weight };
        (is_here || !is_local).then_some((share, is_here, backend))
    };
    let there: Vec<_> = model.weighted_backends(service).filter_map(place).collect();
    let is_open = |(share, _, one): &(BackendEligibility, bool, Backend)| {
        *share == BackendEligibility::All && one.weight > 0
    };
    let has_open = there.iter().any(is_open);
    let first_here = service.spec.sharing.balance == Balance::LocalFirst
        && there.iter().any(|one| one.1 && is_open(one));
    let serving = |(share, is_here, backend): (BackendEligibility, bool, Backend)| match share {
        BackendEligibility::All if first_here && !is_here => Some(Backend { weight: 0, ..backend }),
        BackendEligibility::All => Some(backend),
        BackendEligibility::Old | BackendEligibility::Rest if !has_open => Some(backend),
        BackendEligibility::Old => Some(Backend { weight: 0, ..backend }),
        BackendEligibility::Rest | BackendEligibility::Nothing => None,
    };
    let mut backends: Vec<_> = there.into_iter().filter_map(serving).collect();
    for (target, _) in &service.removed {
        let Some((at, resident)) = model.backend(service.segment, target, wanted) else { continue };
        let socket = Socket::from(at);
        // The service may name the same backend in another way now.
        let is_new = backends.iter().all(|backend| backend.socket != socket);
        if is_new && (resident.endpoint.is_some() || !is_local) {
            backends.push(Backend { socket, station: resident.mac, weight: 0 });
        }
    }
    backends
}
