//! Migrates the state directory of an earlier version, before anything else reads it.

use std::collections::BTreeSet;

use base::state_files::CLOSED_NETWORKS;
use config::{Configuration, NetworkConfig, OUTSIDE, Outside};
use model::Stored;
use model::store::{self, State};

use crate::Error;

/// Closes the networks that an earlier version has left on the shared link. The host's rules for
/// that device do not match the networks' own devices, so moving them could open what was blocked.
///
/// A hot restart is refused instead, because the old process can still move them.
pub(crate) fn migrate(
    file: &Configuration,
    state: &State,
    is_cold_start: bool,
) -> Result<(), Error> {
    let directory = &file.host.state;
    let networks = hostnet::stored::networks_on_shared_link(directory)?;
    let networks = networks.unwrap_or_else(|| networks_of_first_release(file, state));
    if networks.is_empty() {
        return Ok(());
    }
    if !is_cold_start {
        return Err(Error::SharedLink(Vec::from_iter(networks).join(", ")));
    }
    let result = CLOSED_NETWORKS.store(directory, &networks);
    let result = result.and_then(|()| hostnet::stored::leave_shared_link(directory));
    Ok(result.map_err(|source| store::Error::Directory { path: directory.clone(), source })?)
}

/// Version 0.1.0 wrote no `host.json`. Its state has the shared link's device, and no host port.
fn networks_of_first_release(file: &Configuration, state: &State) -> BTreeSet<String> {
    let instance = switch::alias_prefix(&file.host.state);
    let ports = || state.sites.iter().filter_map(|device| device.alias.strip_prefix(&instance));
    if !ports().any(|port| port == OUTSIDE) || ports().any(Outside::is_host_port) {
        return BTreeSet::new();
    }
    let created = state.objects.iter().filter_map(|object| match object {
        Stored::Network(body) => NetworkConfig::from_json(body.clone()).ok(),
        _ => None,
    });
    let networks = file.networks.iter().cloned().chain(created);
    networks.filter(NetworkConfig::includes_host).map(|network| network.name).collect()
}
