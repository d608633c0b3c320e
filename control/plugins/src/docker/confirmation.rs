//! Confirms each new network with the engine, which stores a network only after `CreateNetwork` and
//! never tells a driver its name (moby, `Controller.NewNetwork`).
//!
//! A network that the engine has not stored, because it was killed in between, is removed. An overlay
//! whose name, subnets and options are equal on several hosts becomes one network of the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use base::hash::fnv1a;
use client::objects::{Keys, Network};
use serde_json::json;
use tokio::time::sleep;

use super::driver::{Driver, NAME_PREFIX, object_name};
use super::engine::within;
use super::engine_objects::NetworkDetails;
use super::error::Result;
use super::state::Entry;

/// How long a connected engine may take to store a network. If it is still unknown then, it belongs
/// to a second engine on this host.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);
/// A starting engine creates endpoints before it serves its API.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(10);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The keys that differ between the hosts of a network: an engine takes the gateway from its range.
const HOST_KEYS: [&str; 3] = ["name", "gateway", "gateway6"];

impl Driver {
    /// Runs until the future is dropped.
    pub(super) async fn confirm_networks(&self) {
        let mut interval = MIN_RETRY_INTERVAL;
        loop {
            let ids = self.state.unconfirmed();
            for id in &ids {
                if let Err(error) = self.confirm(id, false).await {
                    tracing::debug!(id, %error, "cannot confirm a Docker network; retrying");
                }
            }
            tokio::select! {
                () = self.network_created.notified() => interval = MIN_RETRY_INTERVAL,
                () = sleep(interval), if !ids.is_empty() => interval = MAX_RETRY_INTERVAL.min(2 * interval),
            }
        }
    }

    /// The keys with which other hosts can share a new network. `None` if it is local, or has a name
    /// or a VNI of the user's choice.
    pub(super) async fn shareable_keys(&self, id: &str, network: &Network) -> Result<Option<Keys>> {
        let is_shareable = network.driver == "overlay"
            && network.name == object_name(id)
            && network.vni.is_none()
            && self.api().await.cluster_member().await?.is_some();
        Ok(is_shareable.then(|| network.keys.clone()))
    }

    /// Completes a shareable network for a new endpoint. Another host may have removed it.
    pub(super) async fn prepare_network(&self, id: &str) -> Result<()> {
        if self.state.find(id).is_some_and(|entry| entry.shared_keys.is_some()) {
            self.confirm(id, true).await?;
        }
        match self.state.find(id).and_then(|entry| entry.shared_keys) {
            Some(keys) => self.create_unless_present(&keys).await,
            None => Ok(()),
        }
    }

    /// Settles an unconfirmed network, if the engine's answer allows that or the network `is_needed` now.
    async fn confirm(&self, id: &str, is_needed: bool) -> Result<()> {
        let unconfirmed = || self.state.find(id).filter(|entry| entry.is_unconfirmed);
        let Some(engine) = self.engine.get().filter(|_| unconfirmed().is_some()) else {
            return Ok(());
        };
        // Read first: only an engine that started after the creator's exit can deny the network.
        let age = self.creation_times.borrow().get(id).map(|time| time.elapsed());
        let answer = within(QUERY_TIMEOUT, engine.network(id)).await;
        let _guard = self.network_lock.write().await;
        let Some(entry) = unconfirmed() else { return Ok(()) };
        let entry = match answer {
            Ok(Some(network)) => self.share(entry, &network).await?,
            _ if is_needed || age.is_some_and(|age| age > STORE_TIMEOUT) => {
                Entry { shared_keys: None, ..entry }
            }
            Ok(None) if age.is_none() => return self.remove_unknown(id, entry).await,
            _ => return Ok(()),
        };
        self.creation_times.borrow_mut().remove(id);
        self.state.write(id, Some(Entry { is_unconfirmed: false, ..entry.clone() }))?;
        self.warn_of_separate_networks(&entry.name).await
    }

    /// Replaces a shareable network by the one that all hosts derive from its name and keys. Without
    /// ranges, their engines would assign the same addresses.
    async fn share(&self, entry: Entry, network: &NetworkDetails) -> Result<Entry> {
        let Some(mut keys) = entry.shared_keys.clone() else { return Ok(entry) };
        let own = self.api().await.network(&entry.name).await?.unwrap_or_default();
        if !network.has_ranges() || !own.endpoints.is_empty() {
            return Ok(Entry { shared_keys: None, ..entry });
        }
        let name = shared_name(&network.name, &keys);
        keys.insert("name".to_owned(), name.clone().into());
        self.create_unless_present(&keys).await?;
        self.api().await.delete_network(&entry.name).await?;
        tracing::info!(name, "Docker's network `{}` is shared with other hosts", network.name);
        Ok(Entry { name, shared_keys: Some(keys), ..entry })
    }

    /// Another host may create the network at the same time.
    async fn create_unless_present(&self, keys: &Keys) -> Result<()> {
        let (api, name) = (self.api().await, Network::from_keys(keys.clone())?.name);
        if api.network(&name).await?.is_none()
            && let Err(error) = api.create_network(keys).await
            && api.network(&name).await?.is_none()
        {
            return Err(error.into());
        }
        Ok(())
    }

    async fn remove_unknown(&self, id: &str, entry: Entry) -> Result<()> {
        let Entry { name, is_owned, .. } = &entry;
        let network = self.api().await.network(name).await?.unwrap_or_default();
        if !network.endpoints.is_empty() {
            // It may belong to a second engine.
            let entry = Entry { is_unconfirmed: false, shared_keys: None, ..entry };
            return Ok(self.state.write(id, Some(entry))?);
        }
        if *is_owned {
            self.api().await.delete_network(name).await?;
        } else if self.state.shared_by(name) == [id] && !self.pools.has_offer(name) {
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

/// heddle's name for a shared network. It must be the same in every version.
fn shared_name(name: &str, keys: &Keys) -> String {
    let keys: BTreeMap<_, _> =
        keys.iter().filter(|(key, _)| !HOST_KEYS.contains(&&***key)).collect();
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
    fn shared_name_depends_on_name_and_options_but_not_on_the_gateway() {
        let name = |name: &str, key: &str, value: Value| {
            let mut keys =
                json!({ "subnets": ["10.72.0.0/24"], "encrypted": true, "gateway": ["10.72.0.1"] });
            keys[key] = value;
            shared_name(name, keys.as_object().unwrap())
        };
        let expected = "docker-net-84e686089916";
        assert_eq!(name("net", "name", json!("docker-c0ffee")), expected);
        assert_eq!(name("net", "gateway", json!(["10.72.0.128"])), expected);
        assert_ne!(name("net", "encrypted", json!(false)), expected);
        assert_ne!(name("net", "subnets", json!(["10.73.0.0/24"])), expected);
        assert_ne!(name("n et", "encrypted", json!(true)), expected);
        assert!(config::is_name(&name(&"ö/n".repeat(67), "encrypted", json!(true))));
    }
}
