//! Confirms each new network with the engine, which stores a network only after `CreateNetwork` and
//! never tells a driver its name (moby, `Controller.NewNetwork`).
//!
//! A network that the engine has not stored, because it was killed in between, is removed. An
//! overlay whose name, subnets and options are equal on several hosts becomes one network of the
//! cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use base::hash::fnv1a;
use client::objects::{Keys, Network};
use serde_json::json;
use tokio::time::sleep;

use super::driver::{Driver, NAME_PREFIX, object_name};
use super::engine::with_timeout;
use super::engine_objects::NetworkDetails;
use super::error::Result;
use super::state::Entry;

/// How long Docker Engine may take to list a new network. After that, the network is assumed to
/// belong to another engine on this host.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for asking Docker Engine about a network. A starting engine creates endpoints before
/// it answers API requests.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(10);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The network settings that may differ between hosts that share a network: each Docker Engine
/// picks a gateway from its own IP range.
const PER_HOST_KEYS: [&str; 3] = ["name", "gateway", "gateway6"];

impl Driver {
    /// Keeps asking Docker Engine whether it has stored each unconfirmed network, until the future
    /// is dropped.
    pub(super) async fn confirm_networks(&self) {
        let mut retry_delay = MIN_RETRY_INTERVAL;
        loop {
            let ids = self.state.unconfirmed_ids();
            for id in &ids {
                if let Err(error) = self.confirm_network(id, false).await {
                    tracing::debug!(id, %error, "cannot confirm a Docker network; retrying");
                }
            }
            tokio::select! {
                () = self.network_created.notified() => retry_delay = MIN_RETRY_INTERVAL,
                () = sleep(retry_delay), if !ids.is_empty() => retry_delay = MAX_RETRY_INTERVAL.min(2 * retry_delay),
            }
        }
    }

    /// The settings from which other hosts can create the same overlay network. `None` if the
    /// network is local to this host, or if the user chose its name or VNI.
    pub(super) async fn shareable_keys(&self, id: &str, network: &Network) -> Result<Option<Keys>> {
        let is_shareable = network.driver == "overlay"
            && network.name == object_name(id)
            && network.vni.is_none()
            && self.api().await.cluster_member().await?.is_some();
        Ok(is_shareable.then(|| network.keys.clone()))
    }

    /// Prepares a possibly cluster-wide network for a new endpoint: confirms it with Docker Engine,
    /// and recreates it if another host has removed it.
    pub(super) async fn prepare_network(&self, id: &str) -> Result<()> {
        if self.state.find(id).is_some_and(|entry| entry.shared_keys.is_some()) {
            self.confirm_network(id, true).await?;
        }
        match self.state.find(id).and_then(|entry| entry.shared_keys) {
            Some(keys) => self.create_unless_present(&keys).await,
            None => Ok(()),
        }
    }

    /// Checks whether Docker Engine has stored a new network, and accordingly keeps it, makes it
    /// cluster-wide or removes it. If the answer is inconclusive, the network stays unconfirmed,
    /// unless an endpoint needs it now (`is_needed`).
    async fn confirm_network(&self, id: &str, is_needed: bool) -> Result<()> {
        let find_pending = || self.state.find(id).filter(|entry| entry.is_unconfirmed);
        let Some(engine) = self.engine.get().filter(|_| find_pending().is_some()) else {
            return Ok(());
        };
        // Read the age before the query: "not found" is conclusive only if the Docker Engine that
        // created the network had exited by then.
        let age = self.creation_times.borrow().get(id).map(|time| time.elapsed());
        let lookup_result = with_timeout(QUERY_TIMEOUT, engine.network(id)).await;
        let _guard = self.network_lock.write().await;
        let Some(entry) = find_pending() else { return Ok(()) };
        let entry = match lookup_result {
            Ok(Some(network)) => self.share_overlay(entry, &network).await?,
            _ if is_needed || age.is_some_and(|age| age > CONFIRM_TIMEOUT) => {
                Entry { shared_keys: None, ..entry }
            }
            Ok(None) if age.is_none() => return self.remove_unconfirmed(id, entry).await,
            _ => return Ok(()),
        };
        self.creation_times.borrow_mut().remove(id);
        self.state.write(id, Some(Entry { is_unconfirmed: false, ..entry.clone() }))?;
        self.warn_of_separate_networks(&entry.name).await
    }

    /// Replaces a new overlay by a cluster-wide one, whose name every host derives from the Docker
    /// name and settings. That requires `--ip-range`: without it, the hosts' Docker Engines would
    /// assign the same addresses.
    async fn share_overlay(&self, entry: Entry, network: &NetworkDetails) -> Result<Entry> {
        let Some(mut keys) = entry.shared_keys.clone() else { return Ok(entry) };
        let local_network = self.api().await.network(&entry.name).await?.unwrap_or_default();
        if !network.has_ip_ranges() || !local_network.endpoints.is_empty() {
            return Ok(Entry { shared_keys: None, ..entry });
        }
        let name = shared_name(&network.name, &keys);
        keys.insert("name".to_owned(), name.clone().into());
        self.create_unless_present(&keys).await?;
        self.delete_if_permitted(&entry.name).await?;
        tracing::info!(name, "Docker's network `{}` is shared with other hosts", network.name);
        Ok(Entry { name, shared_keys: Some(keys), ..entry })
    }

    /// Creates a network unless it exists. It is no error if another host creates it at the same
    /// time.
    async fn create_unless_present(&self, keys: &Keys) -> Result<()> {
        let api = self.api().await;
        let name = Network::from_keys(keys.clone())?.name;
        if api.network(&name).await?.is_none()
            && let Err(error) = api.create_network(keys).await
            && api.network(&name).await?.is_none()
        {
            return Err(error.into());
        }
        Ok(())
    }

    async fn remove_unconfirmed(&self, id: &str, entry: Entry) -> Result<()> {
        let Entry { name, is_owned, .. } = &entry;
        let has_endpoints = self
            .api()
            .await
            .network(name)
            .await?
            .is_some_and(|network| !network.endpoints.is_empty());
        if !has_endpoints && self.leave_parent(id).await? {
            return Ok(());
        }
        if has_endpoints {
            // A network with endpoints is kept: it may belong to a second Docker Engine on this
            // host.
            let entry = Entry { is_unconfirmed: false, shared_keys: None, ..entry };
            return Ok(self.state.write(id, Some(entry))?);
        }
        if *is_owned {
            self.delete_if_permitted(name).await?;
        } else if self.state.docker_ids_using(name) == [id] && !self.pools.has_pending_pool(name) {
            self.release_network(name).await?;
        }
        tracing::info!(name, "removed a network that Docker did not finish creating");
        Ok(self.state.write(id, None)?)
    }

    async fn warn_of_separate_networks(&self, name: &str) -> Result<()> {
        let network = self.api().await.network(name).await?;
        let Some(network) = network.filter(|network| network.driver == "overlay") else {
            return Ok(());
        };
        for other in self.api().await.networks().await? {
            if let Some(subnet) = network.subnets.iter().find(|subnet| other.overlaps(subnet))
                && other.name.starts_with(NAME_PREFIX)
                && other.name != name
            {
                tracing::warn!(
                    "{name} and {} are separate networks, so no traffic passes between them; for one \
                     network, create it again on each host, with equal names and options and with \
                     disjoint ranges: `docker network create -d heddle --subnet {subnet} --ip-range RANGE …`",
                    other.name
                );
            }
        }
        Ok(())
    }
}

/// The name that every host derives for a shared Docker network. The derivation must never change,
/// or mixed versions would disagree.
fn shared_name(name: &str, keys: &Keys) -> String {
    let keys: BTreeMap<_, _> =
        keys.iter().filter(|(key, _)| !PER_HOST_KEYS.contains(&&***key)).collect();
    let hash = fnv1a(json!([name, keys]).to_string().bytes());
    let is_allowed = |c: &char| c.is_ascii_alphanumeric() || "_.-".contains(*c);
    let name: String = name.chars().filter(is_allowed).take(40).collect();
    format!("{NAME_PREFIX}{name}-{:012x}", hash >> 16)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn cluster_wide_network_name_depends_on_docker_name_and_options_but_not_gateway() {
        let name_with = |name: &str, key: &str, value: Value| {
            let mut keys =
                json!({ "subnets": ["10.72.0.0/24"], "encrypted": true, "gateway": ["10.72.0.1"] });
            keys[key] = value;
            shared_name(name, keys.as_object().unwrap())
        };
        let expected = "docker-net-84e686089916";
        assert_eq!(name_with("net", "name", json!("docker-c0ffee")), expected);
        assert_eq!(name_with("net", "gateway", json!(["10.72.0.128"])), expected);
        assert_ne!(name_with("net", "encrypted", json!(false)), expected);
        assert_ne!(name_with("net", "subnets", json!(["10.73.0.0/24"])), expected);
        assert_ne!(name_with("n et", "encrypted", json!(true)), expected);
        assert!(config::is_name(&name_with(&"ö/n".repeat(67), "encrypted", json!(true))));
    }
}
