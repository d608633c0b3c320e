//! Finds the containers of Docker's endpoints, which Docker does not name to a network driver.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use tokio::time::timeout;

use super::driver::object_name;
use super::engine::Engine;
use super::engine_objects::Container;

/// The names of the running containers of the engine at `socket`, by heddle's names for their
/// endpoints. Empty if the engine does not answer within three seconds.
pub async fn container_names(socket: &Path) -> HashMap<String, String> {
    let (engine, filters) = (Engine::at(socket), json!({}));
    let result = timeout(TIMEOUT, engine.list::<Container>("/containers/json", &filters)).await;
    let mut names = HashMap::new();
    for container in result.ok().and_then(Result::ok).unwrap_or_default() {
        // The other names are those of legacy links: `/web/db`.
        let aliases = container.names.iter().map(|name| name.trim_start_matches('/'));
        let Some(name) = aliases.min_by_key(|name| name.contains('/')) else { continue };
        let endpoints = container.network_settings.networks.values();
        names.extend(endpoints.map(|endpoint| (object_name(&endpoint.id), name.to_owned())));
    }
    names
}

const TIMEOUT: Duration = Duration::from_secs(3);
