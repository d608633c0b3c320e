//! Resolves a service's backends to addresses and effective weights, allowing for draining and
//! local-first balancing.

use pipelines::connections::Socket;
use pipelines::service::Backend;

use crate::config::{self, Balance};
use crate::model::{Model, Service, Share};

/// Those backends that there are for what a service listens to at `port` of addresses of this IP version; only those of
/// this host if `is_local`.
///
/// One that drains keeps its connections and gets no new ones, unless nobody else takes any. The same goes for
/// those on other hosts where those of this one come first.
pub(super) fn backends(
    model: &Model,
    service: &Service,
    wanted: (bool, u16),
    is_local: bool,
) -> Vec<Backend> {
    let place = |(backend, share): (&config::service::Backend, Share)| {
        let (at, resident) = model.backend(service.segment, &backend.place, wanted)?;
        let (socket, is_here) = (Socket::from(at), resident.endpoint.is_some());
        let backend = Backend { socket, station: resident.mac, weight: backend.weight };
        (is_here || !is_local).then_some((share, is_here, backend))
    };
    let there: Vec<_> = service.backends().filter_map(place).collect();
    let is_open = |(share, _, one): &(Share, bool, Backend)| *share == Share::All && one.weight > 0;
    let has_open = there.iter().any(is_open);
    let first_here = service.spec.sharing.balance == Balance::LocalFirst
        && there.iter().any(|one| one.1 && is_open(one));
    let serving = |(share, is_here, backend): (Share, bool, Backend)| match share {
        Share::All if first_here && !is_here => Some(Backend { weight: 0, ..backend }),
        Share::All => Some(backend),
        Share::Old | Share::Rest if !has_open => Some(backend),
        Share::Old => Some(Backend { weight: 0, ..backend }),
        Share::Rest | Share::Nothing => None,
    };
    there.into_iter().filter_map(serving).collect()
}
