//! Gives each endpoint the names of its container as aliases, and its labels as selectors.
//! Docker does not pass them to a driver, so they come from the engine's events.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::time::Duration;

use config::Selectors;
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use super::driver::{Driver, object_name};
use super::engine::{Engine, EngineError, with_timeout};
use super::engine_objects::{ContainerDetails, ContainerEndpoint, Event, Image};
use super::identity::{Evidence, Identity, Labels};
use super::services::SyncError;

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
                self.update_container(engine, &container).await?;
            }
            let container_of = |Event { action, mut actor }| match &*action {
                "connect" => actor.attributes.remove("container").filter(|_| is_known(&actor.id)),
                _ => Some(actor.id),
            };
            let Some(batch) = events.next_batch().await? else { return Ok(()) };
            ids = batch.into_iter().filter_map(container_of).collect();
        }
    }

    async fn update_container(
        &self,
        engine: &Engine,
        container: &ContainerDetails,
    ) -> Result<(), SyncError> {
        let mut endpoints = Vec::from_iter(container.network_settings.networks.values());
        endpoints.retain(|endpoint| self.state.find(&endpoint.network).is_some());
        if endpoints.is_empty() {
            return Ok(());
        }
        let image_labels = image_labels(engine, container).await?;
        for endpoint in endpoints {
            match self.update_endpoint(container, endpoint, image_labels.as_ref()).await {
                Err(error) if error.is_not_found() => {}
                Err(client::Error::Rejected { message, .. }) => {
                    let name = object_name(&endpoint.id);
                    tracing::warn!(name, "cannot set a container's aliases: {message}");
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn update_endpoint(
        &self,
        container: &ContainerDetails,
        endpoint: &ContainerEndpoint,
        image_labels: Option<&Labels>,
    ) -> Result<(), client::Error> {
        let api = self.api().await;
        let path = format!("/v1/endpoints/{}", object_name(&endpoint.id));
        let current = api.call(Method::GET, &path, None).await?;
        let earlier = Selectors::from_json(&current);
        let evidence = match image_labels {
            Some(labels) => Evidence::ImageLabels(labels),
            None => Evidence::EarlierSelectors(earlier.as_slice()),
        };
        let Identity { aliases, selectors } = Identity::new(container, endpoint, evidence);
        let patch = match current.get(Selectors::KEY) {
            Some(_) => json!({ "aliases": aliases, Selectors::KEY: selectors }),
            // A daemon before version 0.4.0 takes selectors among the aliases.
            None => json!({ "aliases": ([aliases, selectors].concat()) }),
        };
        if ["aliases", Selectors::KEY].iter().any(|key| current[key] != patch[key]) {
            api.call(Method::PATCH, &path, Some(&patch)).await?;
        }
        Ok(())
    }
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
