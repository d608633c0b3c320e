//! Gives each endpoint the names of its container as aliases, its labels as selectors, and its
//! description for access rules. Docker does not pass them to a driver, so they come from the
//! engine's events.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use client::AsyncClient;
use client::objects::Keys;
use config::{Container, Selectors};
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::driver::{Driver, object_name};
use super::engine::{Engine, EngineError, decode_valid, with_timeout};
use super::engine_objects::{
    Container as ListedContainer, ContainerDetails, ContainerEndpoint, ContainerId, Event, Image,
    Network, NetworkEndpoints, NetworkKind,
};
use super::identity::{self, Evidence, Identity, Labels};
use super::remembered_rules::RememberedRules;
use super::services::SyncError;
use super::swarm_options::engine_address_key;
use super::tasks::ID_LEN as SWARM_ID_LEN;

/// The names of the running containers of the engine at `socket`, by heddle's names for their
/// endpoints. Empty if the engine does not answer within three seconds.
pub async fn container_names(socket: &Path) -> HashMap<String, String> {
    let engine = Engine::new(socket);
    let filters = json!({});
    let containers = with_timeout(Duration::from_secs(3), engine.containers(&filters)).await;
    let mut names = HashMap::new();
    for container in containers.unwrap_or_default() {
        // A container's names that contain a further slash, such as `/web/db`, are legacy links and
        // are skipped.
        let aliases = container.names.iter().map(|name| name.trim_start_matches('/'));
        let Some(name) = aliases.min_by_key(|name| name.contains('/')) else { continue };
        let endpoints = container.network_settings.networks.values();
        names.extend(endpoints.map(|endpoint| (object_name(&endpoint.id), name.to_owned())));
    }
    names
}

/// Describes the containers of some networks to the daemon.
pub(super) struct Describer<'a> {
    engine: &'a Engine,
    /// The driver of local networks; `None` for those of a swarm, whose names the engine serves on
    /// all hosts.
    driver: Option<&'a Driver>,
    client: &'a AsyncClient,
    remembered_rules: Option<&'a RememberedRules>,
}

const GATEWAY_BRIDGE: &str = "docker_gwbridge";

impl<'a> Describer<'a> {
    pub(super) fn of_driver(
        engine: &'a Engine,
        client: &'a AsyncClient,
        driver: &'a Driver,
    ) -> Self {
        let rules = Some(&driver.remembered_rules);
        Self { driver: Some(driver), ..Self::of_swarm(engine, client, rules) }
    }

    pub(super) fn of_swarm(
        engine: &'a Engine,
        client: &'a AsyncClient,
        remembered_rules: Option<&'a RememberedRules>,
    ) -> Self {
        Self { engine, driver: None, client, remembered_rules }
    }

    /// Describes all containers, and then each one that is created, connected, disconnected or
    /// renamed, until the engine ends the stream.
    pub(super) async fn run(self) -> Result<(), SyncError> {
        let actions = ["create", "connect", "disconnect", "rename", "destroy"];
        let filters = json!({ "type": ["container", "network"], "event": actions });
        let mut events = self.engine.events(&filters).await?;
        let mut ids = self.list_containers().await?;
        loop {
            for id in &ids {
                match self.engine.get_json(&format!("/containers/{id}/json")).await {
                    // The container was removed after its event, or the ID is a network's.
                    Err(EngineError::Rejected(_)) => {}
                    container => self.update_container(id, &container?).await?,
                }
            }
            let Some(batch) = events.next_batch().await? else { return Ok(()) };
            ids.clear();
            for Event { action, mut actor } in batch {
                match (&*action, self.remembered_rules) {
                    ("connect" | "disconnect", _) => {
                        ids.extend(actor.attributes.remove("container"))
                    }
                    ("destroy", Some(rules)) => rules.retain(|id| id != actor.id),
                    ("destroy", None) => {}
                    _ => _ = ids.insert(actor.id),
                }
            }
        }
    }

    /// The IDs of the containers in the networks, and of those that have never started. Forgets the
    /// rules of removed containers.
    async fn list_containers(&self) -> Result<BTreeSet<String>, EngineError> {
        let listed: Vec<Value> = self.engine.get_json("/containers/json?all=1").await?;
        if let Some(rules) = self.remembered_rules {
            let all = listed.iter().filter_map(|entry| ContainerId::deserialize(entry).ok());
            let ids = BTreeSet::from_iter(all.map(|container| container.id));
            rules.retain(|id| ids.contains(id));
        }
        let mut containers: Vec<ListedContainer> = decode_valid(listed);
        containers.retain(|container| {
            let mut endpoints = container.network_settings.networks.values();
            endpoints
                .any(|endpoint| endpoint.network.is_empty() || self.has_network(&endpoint.network))
        });
        Ok(containers.into_iter().map(|container| container.id).collect())
    }

    /// Notes a container's rules, also in the networks of other drivers, which may be created again
    /// with heddle's. A swarm's task is never reconnected.
    async fn remember_rules(
        &self,
        id: &str,
        container: &ContainerDetails,
    ) -> Result<(), EngineError> {
        let rules = self.remembered_rules.filter(|_| !identity::is_task(container));
        let Some(rules) = rules else { return Ok(()) };
        for (name, endpoint) in &container.network_settings.networks {
            if !rules.concerns(id, name, endpoint) {
                continue;
            }
            let network_id = match &*endpoint.network {
                // The engine resolves the name at the container's first start.
                "" => self.network_id(name).await?,
                known => known.to_owned(),
            };
            if (network_id.len() == SWARM_ID_LEN) == self.driver.is_none() {
                rules.update(id, (name, &network_id), endpoint);
            }
        }
        Ok(())
    }

    /// Empty if the engine has no such network.
    async fn network_id(&self, name: &str) -> Result<String, EngineError> {
        let networks: Vec<Network> =
            self.engine.list("/networks", &json!({ "name": [name] })).await?;
        let network = networks.into_iter().find(|network| network.name == name);
        Ok(network.map(|network| network.id).unwrap_or_default())
    }

    fn has_network(&self, id: &str) -> bool {
        self.driver.map_or(id.len() == SWARM_ID_LEN, |driver| driver.state.find(id).is_some())
    }

    async fn update_container(
        &self,
        id: &str,
        container: &ContainerDetails,
    ) -> Result<(), SyncError> {
        self.remember_rules(id, container).await?;
        let networks = &container.network_settings.networks;
        if !networks.values().any(|endpoint| self.has_network(&endpoint.network)) {
            return Ok(());
        }
        let mut endpoints = Vec::new();
        let mut foreign = Vec::new();
        for (network, endpoint) in networks.iter().filter(|(_, endpoint)| !endpoint.id.is_empty()) {
            match self.client.call(Method::GET, &endpoint_path(endpoint), None).await {
                Ok(current) if self.has_network(&endpoint.network) => {
                    endpoints.push((network, endpoint, current))
                }
                Ok(_) => {}
                Err(error) if error.is_not_found() => foreign.push((network, endpoint)),
                Err(error) => return Err(error.into()),
            }
        }
        if endpoints.is_empty() {
            return Ok(());
        }
        let image_labels = image_labels(self.engine, container).await?;
        let mut description = self.describe_networks(id, &foreign).await?;
        description.is_multihomed =
            networks.keys().filter(|name| !description.swarm_networks.contains(name)).count() > 1;
        description.dns = container
            .host_config
            .dns
            .iter()
            .flatten()
            .filter_map(|text| text.parse().ok())
            .collect();
        if description.dns.is_empty() {
            description.dns = self.engine.default_name_servers().await?;
        }
        for (network, endpoint, current) in endpoints {
            description.network = Some(network.clone());
            let patch = self.patch(
                container,
                endpoint,
                image_labels.as_ref(),
                &current,
                description.clone(),
            );
            let rules =
                self.remembered_rules.map(|rules| rules.patch(id, network, endpoint, &current));
            let rules = rules.unwrap_or_default();
            if rules.values().any(|value| !value.is_null()) {
                let container = container.name.trim_start_matches('/');
                tracing::info!(container, network, "connected without its rules, so it keeps them");
            }
            // Its DNS queries wait for the description, so the rules come first.
            for patch in [rules, patch] {
                if patch.iter().any(|(key, value)| current[key] != *value) {
                    self.apply(endpoint, patch).await?;
                }
            }
        }
        Ok(())
    }

    async fn apply(&self, endpoint: &ContainerEndpoint, patch: Keys) -> Result<(), client::Error> {
        match self.client.call(Method::PATCH, &endpoint_path(endpoint), Some(&patch.into())).await {
            Err(error) if error.is_not_found() => {}
            Err(client::Error::Rejected { message, .. }) => {
                let name = object_name(&endpoint.id);
                tracing::warn!(name, "cannot update a container's endpoint: {message}");
            }
            result => _ = result?,
        }
        Ok(())
    }

    /// Describes a container's devices in the networks of other drivers.
    async fn describe_networks(
        &self,
        id: &str,
        foreign: &[(&String, &ContainerEndpoint)],
    ) -> Result<Container, EngineError> {
        let mut description = Container::default();
        for &(name, endpoint) in
            foreign.iter().filter(|(_, endpoint)| !endpoint.mac_address.is_empty())
        {
            description.other_networks.insert(name.clone(), endpoint.mac_address.clone());
            let path = format!("/networks/{}", endpoint.network);
            let network = match self.engine.get_json::<NetworkKind>(&path).await {
                // The network was removed after the container had left it.
                Err(EngineError::Rejected(_)) if endpoint.network.len() != SWARM_ID_LEN => continue,
                network => network?,
            };
            description.has_other_egress |= !network.internal;
            if network.ingress {
                description.swarm_networks.push(name.clone());
            }
        }
        // The engine does not list the gateway bridge among a container's networks. Only an overlay
        // makes it add that.
        if foreign.iter().any(|(_, endpoint)| endpoint.network.len() == SWARM_ID_LEN) {
            let path = format!("/networks/{GATEWAY_BRIDGE}?scope=local");
            let endpoint = match self.engine.get_json::<NetworkEndpoints>(&path).await {
                Err(EngineError::Rejected(_)) => None,
                bridge => bridge?.containers.remove(id),
            };
            if let Some(endpoint) = endpoint {
                description.other_networks.insert(GATEWAY_BRIDGE.to_owned(), endpoint.mac_address);
                description.swarm_networks.push(GATEWAY_BRIDGE.to_owned());
            }
        }
        Ok(description)
    }

    /// The keys that an endpoint should have. `current` is its JSON.
    fn patch(
        &self,
        container: &ContainerDetails,
        endpoint: &ContainerEndpoint,
        image_labels: Option<&Labels>,
        current: &Value,
        mut description: Container,
    ) -> Keys {
        let earlier = Selectors::from_json(current);
        let evidence = match image_labels {
            Some(labels) => Evidence::ImageLabels(labels),
            None => Evidence::EarlierSelectors(earlier.as_slice()),
        };
        let Identity { aliases, selectors } = Identity::new(container, endpoint, evidence);
        let mut patch = Keys::new();
        if let Some(names) = identity::names(container, evidence) {
            description.names = names;
            description.unconfirmed_labels = identity::unconfirmed_labels(container, &selectors);
            patch.insert(
                "container".to_owned(),
                replacing(&current["container"], description.to_json()),
            );
        }
        patch.insert(Selectors::KEY.to_owned(), json!(selectors));
        if self.driver.is_some() {
            patch.insert("aliases".to_owned(), json!(aliases));
        }
        patch.extend(unlisted_address(endpoint, current).map(engine_address_key));
        patch
    }
}

/// The merge patch (RFC 7396) that turns `old` into `new`, and so removes the keys that `new` lacks.
fn replacing(old: &Value, mut new: Value) -> Value {
    if let (Value::Object(old), Value::Object(new)) = (old, &mut new) {
        for (key, old_value) in old {
            let value = new.entry(key).or_insert(Value::Null);
            *value = replacing(old_value, value.take());
        }
    }
    new
}

/// A container's IPv6 address, if its endpoint has none. A stored endpoint may lack
/// `engine_address`.
fn unlisted_address(endpoint: &ContainerEndpoint, current: &Value) -> Option<IpAddr> {
    let mut listed = current["address"].as_array()?.iter().filter_map(Value::as_str);
    endpoint.ipv6_address.parse().ok().filter(|_| !listed.any(|address| address.contains(':')))
}

fn endpoint_path(endpoint: &ContainerEndpoint) -> String {
    format!("/v1/endpoints/{}", object_name(&endpoint.id))
}

/// The labels of a container's image; `None` if the engine no longer has the image.
async fn image_labels(
    engine: &Engine,
    container: &ContainerDetails,
) -> Result<Option<Labels>, EngineError> {
    // A container has every label of its image.
    if container.config.labels().is_empty() {
        return Ok(Some(Labels::new()));
    }
    let mut path = format!("/images/{}/json", container.image);
    let manifest = container.image_manifest_descriptor.as_ref();
    if let Some(platform) = manifest.and_then(|manifest| manifest.platform.as_ref()) {
        let platform = platform.to_string();
        path = format!("{path}?platform={}", utf8_percent_encode(&platform, NON_ALPHANUMERIC));
    }
    match engine.get_json::<Image>(&path).await {
        Ok(image) => Ok(Some(image.config.unwrap_or_default().labels().clone())),
        Err(EngineError::Rejected(error)) => {
            tracing::warn!(
                container = container.name.trim_start_matches('/'),
                error,
                "cannot read a container's image, so only labels that are already confirmed count; \
                 recreate the container"
            );
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
