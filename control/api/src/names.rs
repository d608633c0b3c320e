//! `/v1/names`: the names that users have given to objects whose names in heddle are generated.

use std::collections::BTreeMap;

use daemon::{Daemon, Kind};
use diagnostics::containers::{Labels, local_ports};
use serde::Deserialize;
use serde_json::Value;

use super::response::{ApiResponse, Reply};
use super::{Api, body};

/// The body of `PUT /v1/names`.
#[derive(Deserialize, schemars::JsonSchema)]
pub(crate) struct NetworkNames {
    /// Docker's names, by heddle's.
    networks: BTreeMap<String, String>,
}

impl Api {
    pub(crate) fn set_names(&self, body: Value) -> Reply {
        let NetworkNames { networks } = body::parse(body)?;
        self.daemon.borrow_mut().set_network_names(networks);
        Ok(ApiResponse::empty())
    }
}

/// The names of the networks, and of this host's containers.
pub(crate) fn local(daemon: &Daemon) -> Labels {
    with_networks(daemon, Labels::of(daemon.switch().inventory.objects()))
}

/// The names of the networks, and of the containers of all hosts.
pub(crate) fn all(daemon: &Daemon) -> Labels {
    with_networks(daemon, Labels::with_remotes(daemon.switch().inventory.objects()))
}

/// Refuses the name of a container or a Compose service that has several ports on this host.
pub(crate) fn check_single_port(daemon: &Daemon, name: &str) -> Result<(), ApiResponse> {
    let ports = local_ports(daemon.switch().inventory.objects(), name);
    if ports.len() <= 1 {
        return Ok(());
    }
    let ports = local(daemon).replace(&ports.join(", "));
    Err(ApiResponse::bad_request(format!("`{name}` has several ports; name one of them: {ports}")))
}

fn with_networks(daemon: &Daemon, mut labels: Labels) -> Labels {
    let model = daemon.switch().inventory.objects();
    let of_containers = model.members().filter_map(|endpoint| {
        Some((&endpoint.spec.network, model.container(&endpoint.spec.name)?.network.as_ref()?))
    });
    let exists = |name: &str| {
        model.networks.contains_key(name) || daemon.inspect(Kind::Network, name).is_ok()
    };
    for (generated, name) in BTreeMap::from_iter(of_containers.chain(daemon.network_names())) {
        if generated.starts_with("docker-") && exists(generated) && !exists(name) {
            labels.add_network(generated, name);
        }
    }
    labels
}
