//! The ports with `mode = "host"` of other hosts' and the cluster's services. Such a port belongs
//! to the hosts that have one of the service's backends. Any other host applies the service without
//! it, and can give the port to another service.

use std::collections::BTreeMap;

use config::ServiceConfig;
use config::service::{BackendTarget, Listener};
use model::objects::Model;

/// The services with a host-mode port, by name.
#[derive(Debug, Default)]
pub(super) struct HostPorts(BTreeMap<String, Placement>);

#[derive(Debug)]
struct Placement {
    network: String,
    backends: Vec<BackendTarget>,
    has_local_backend: bool,
}

impl HostPorts {
    /// The service as this host applies it; `None` if it only publishes the ports of another host's
    /// container.
    pub(super) fn localize(
        &mut self,
        model: &Model,
        mut service: ServiceConfig,
    ) -> Option<ServiceConfig> {
        if !service.ports.iter().any(is_host_mode) {
            return Some(service);
        }
        let network = service.network.clone();
        let backends: Vec<_> =
            service.backends.iter().map(|backend| backend.target.clone()).collect();
        let has_local_backend = any_is_local(model, &network, &backends);
        self.0.insert(service.name.clone(), Placement { network, backends, has_local_backend });
        if has_local_backend {
            return Some(service);
        }
        if service.is_container_port() && service.ports.iter().all(is_host_mode) {
            return None;
        }
        service.unpublish(is_host_mode);
        Some(service)
    }

    pub(super) fn forget(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Whether a service has gained its first local backend or lost its last since it was
    /// localized.
    pub(super) fn is_outdated(&self, model: &Model) -> bool {
        self.0.values().any(|Placement { network, backends, has_local_backend }| {
            any_is_local(model, network, backends) != *has_local_backend
        })
    }
}

fn is_host_mode(listener: &Listener) -> bool {
    listener.published.is_some_and(|published| published.is_local)
}

fn any_is_local(model: &Model, network: &str, backends: &[BackendTarget]) -> bool {
    let Some(network) = model.networks.get(network) else { return false };
    let is_local = |target: &BackendTarget| {
        model.address_owner(network.id, target).is_some_and(|owner| owner.endpoint.is_some())
    };
    let selects_local = |target: &BackendTarget| {
        let mut selected = model.with_alias(network.id, target).into_iter();
        selected.any(|(name, _)| is_local(&BackendTarget::Endpoint(name.clone())))
    };
    backends.iter().any(|target| is_local(target) || selects_local(target))
}
