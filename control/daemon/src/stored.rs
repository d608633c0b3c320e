//! Migrates the state directory of an earlier version, before anything else reads it.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use base::state_files::{
    BACKEND_STATES, BACKEND_STATES_1, CLOSED_NETWORKS, GUEST_MACS, Unreadable,
};
use config::{Configuration, NetworkConfig, OUTSIDE, Outside, PortConfig};
use model::access::Member;
use model::objects::Model;
use model::store::{self, State};
use model::{GuestMacs, Stored};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Error;

pub(crate) fn migrate(
    file: &Configuration,
    state: &State,
    is_cold_start: bool,
) -> Result<(), Error> {
    close_shared_link(file, state, is_cold_start)?;
    record_guest_macs(file, state)
}

/// Format 1 is a subset of format 2. Its file stays until a state changes, for a return to 0.6.0,
/// so it is the newer one if both exist.
pub(crate) fn load_backend_states<T: DeserializeOwned>(
    directory: &Path,
) -> Result<Option<T>, Unreadable> {
    match BACKEND_STATES_1.load(directory)? {
        None => BACKEND_STATES.load(directory),
        states => Ok(states),
    }
}

pub(crate) fn store_backend_states(directory: &Path, states: &impl Serialize) -> io::Result<()> {
    BACKEND_STATES.store(directory, states)?;
    BACKEND_STATES_1.remove(directory)
}

/// Before 0.6.0, no file had the guests' MAC addresses, and that of a guest without an IP address
/// followed from its name alone. Such a guest keeps its address if the state has its device.
fn record_guest_macs(file: &Configuration, state: &State) -> Result<(), Error> {
    let directory = &file.host.state;
    if state.sites.is_empty() || GUEST_MACS.load::<GuestMacs>(directory)?.is_some() {
        return Ok(());
    }
    let instance = switch::alias_prefix(directory);
    let created = state.objects.iter().filter_map(|object| match object {
        Stored::Endpoint(body) => PortConfig::from_json(body.clone()).ok().map(Arc::new),
        _ => None,
    });
    let networks = Vec::from_iter(all_networks(file, state));
    let mut macs = GuestMacs::default();
    for guest in file.ports.iter().cloned().chain(created).filter(|port| port.is_guest) {
        let has_device = || {
            state
                .sites
                .iter()
                .any(|device| device.alias.strip_prefix(&instance) == Some(&guest.name))
        };
        let network = networks.iter().find(|network| network.name == guest.network);
        let follows_name = network.is_some_and(|network| {
            network.subnets.iter().all(|subnet| !subnet.is_v4() && !network.is_shared())
        });
        if guest.mac.is_none() && !guest.is_movable() && follows_name && has_device() {
            macs.insert(&guest, config::derive_mac([], &guest.name, 0));
        }
    }
    if macs == GuestMacs::default() {
        return Ok(());
    }
    let result = GUEST_MACS.store(directory, &macs);
    Ok(result.map_err(|source| store::Error::Directory { path: directory.clone(), source })?)
}

/// What an upgrade from 0.6.0 admits that was blocked, each with the key that prevents it.
pub(crate) fn admits_more_than_0_6(file: &Configuration, model: &Model) -> Vec<String> {
    let unfiltered = model.members().filter(|endpoint| {
        let policy = model.effective_policy(endpoint);
        policy.allows_domain() && !policy.filters_dns() && policy.dns_filter_setting().is_none()
    });
    let dns_notes = unfiltered.map(|endpoint| {
        let name = Member::of_endpoint(model, endpoint).container_name();
        format!("{name} now resolves every name, since a rule allows `@internet`; `dns_filter = true` prevents that")
    });
    file.admits_more_than_0_6().into_iter().chain(dns_notes).collect()
}

/// Closes the networks that an earlier version has left on the shared link. The host's rules for
/// that device do not match the networks' own devices, so moving them could open what was blocked.
///
/// A hot restart is refused instead, because the old process can still move them.
fn close_shared_link(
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
    let networks = all_networks(file, state);
    networks.filter(NetworkConfig::includes_host).map(|network| network.name).collect()
}

fn all_networks(file: &Configuration, state: &State) -> impl Iterator<Item = NetworkConfig> {
    let created = state.objects.iter().filter_map(|object| match object {
        Stored::Network(body) => NetworkConfig::from_json(body.clone()).ok(),
        _ => None,
    });
    file.networks.iter().cloned().chain(created)
}
