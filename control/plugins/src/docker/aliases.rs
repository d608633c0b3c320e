//! Gives each endpoint the names and labels of its container as aliases, which the cluster replicates.
//! Docker does not pass them to a driver, so they come from the engine's events.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::time::Duration;

use config::container::label_alias;
use hyper::Method;
use serde_json::json;

use super::driver::{Driver, object_name};
use super::engine::{Engine, EngineError, with_timeout};
use super::engine_objects::{ContainerDetails, ContainerEndpoint, Event};
use super::options::ALIASES_OPTION;
use super::services::SyncError;

/// The container label that lists additional DNS aliases, separated by commas.
const ALIASES_LABEL: &str = "heddle.aliases";
/// The maximum number of container labels that become aliases, by which services select backends. The first in key order are used.
const MAX_LABELS: usize = 256;

/// The names of the running containers of the engine at `socket`, by heddle's names for their
/// endpoints. Empty if the engine does not answer within three seconds.
pub async fn container_names(socket: &Path) -> HashMap<String, String> {
    let (engine, filters) = (Engine::new(socket), json!({}));
    let containers = with_timeout(Duration::from_secs(3), engine.containers(&filters)).await;
    let mut names = HashMap::new();
    for container in containers.unwrap_or_default() {
        // A container's names that contain a further slash, such as `/web/db`, are legacy links and are skipped.
        let aliases = container.names.iter().map(|name| name.trim_start_matches('/'));
        let Some(name) = aliases.min_by_key(|name| name.contains('/')) else { continue };
        let endpoints = container.network_settings.networks.values();
        names.extend(endpoints.map(|endpoint| (object_name(&endpoint.id), name.to_owned())));
    }
    names
}

impl Driver {
    /// Updates the aliases of all containers, and then of each one that is connected or renamed,
    /// until the engine ends the stream.
    pub(super) async fn sync_aliases(&self, engine: &Engine) -> Result<(), SyncError> {
        let filters = json!({ "type": ["container", "network"], "event": ["connect", "rename"] });
        let mut events = engine.events(&filters).await?;
        let mut containers = engine.containers(&json!({})).await?;
        let is_known = |network: &str| self.state.find(network).is_some();
        containers.retain(|container| {
            container.network_settings.networks.values().any(|endpoint| is_known(&endpoint.network))
        });
        let mut ids: BTreeSet<_> = containers.into_iter().map(|container| container.id).collect();
        loop {
            for id in &ids {
                let container: ContainerDetails =
                    match engine.get_json(&format!("/containers/{id}/json")).await {
                        // Skip a container that was removed after its event arrived.
                        Err(EngineError::Rejected(_)) => continue,
                        container => container?,
                    };
                let endpoints = container.network_settings.networks.values();
                for endpoint in endpoints.filter(|endpoint| is_known(&endpoint.network)) {
                    let name = object_name(&endpoint.id);
                    match self.set_aliases(&name, &aliases(&container, endpoint)).await {
                        Err(error) if error.is_not_found() => {}
                        Err(client::Error::Rejected { message, .. }) => {
                            tracing::warn!(name, "cannot set a container's aliases: {message}");
                        }
                        result => result?,
                    }
                }
            }
            let container_of = |Event { action, mut actor }| match &*action {
                "connect" => actor.attributes.remove("container").filter(|_| is_known(&actor.id)),
                _ => Some(actor.id),
            };
            let Some(batch) = events.next_batch().await? else { return Ok(()) };
            ids = batch.into_iter().filter_map(container_of).collect();
        }
    }

    async fn set_aliases(&self, endpoint: &str, aliases: &[String]) -> Result<(), client::Error> {
        let (api, path) = (self.api().await, format!("/v1/endpoints/{endpoint}"));
        if api.call(Method::GET, &path, None).await?["aliases"] != json!(aliases) {
            api.call(Method::PATCH, &path, Some(&json!({ "aliases": aliases }))).await?;
        }
        Ok(())
    }
}

/// The DNS aliases of a container's endpoint, starting with the container's name. Names that heddle does not allow are left out.
fn aliases(container: &ContainerDetails, endpoint: &ContainerEndpoint) -> Vec<String> {
    let alias_option =
        endpoint.driver_opts.as_ref().and_then(|options| options.get(ALIASES_OPTION));
    let alias_label = container.config.labels.as_ref().and_then(|labels| labels.get(ALIASES_LABEL));
    let extra_aliases =
        alias_option.into_iter().chain(alias_label).flat_map(|list| list.split(',')).map(str::trim);
    let network_aliases = endpoint.aliases.iter().flatten().map(String::as_str);
    let names = [container.name.trim_start_matches('/')]
        .into_iter()
        .chain(network_aliases)
        .chain(extra_aliases);
    let labels = container.config.labels.iter().flatten().take(MAX_LABELS);
    let aliases =
        names.map(str::to_owned).chain(labels.map(|(key, value)| label_alias(key, value)));
    let mut seen_aliases = BTreeSet::new();
    aliases.filter(|alias| config::is_name(alias) && seen_aliases.insert(alias.clone())).collect()
}
