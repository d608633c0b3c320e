//! Finds the containers that Traefik ignores because it cannot tell their port. Without a label,
//! Traefik takes the lowest port that the engine lists, and the engine lists none for a container
//! that is only in networks of a plugin.

use std::collections::BTreeMap;
use std::path::Path;

use client::AsyncClient;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::Check;
use crate::docker::get_json;

/// The ends of the labels that give a service of Traefik its port.
const PORT_LABELS: [&str; 2] = [".loadbalancer.server.port", ".loadbalancer.server.url"];

/// An entry of the engine's list of running containers.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Container {
    names: Vec<String>,
    labels: Option<BTreeMap<String, String>>,
    ports: Option<Vec<IgnoredAny>>,
    network_settings: NetworkSettings,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkSettings {
    networks: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    name: String,
    driver: String,
}

/// Finds nothing if the engine does not answer, which the engine's own check reports.
pub(crate) async fn check(socket: Option<&Path>) -> Vec<Check> {
    let warnings = async {
        let engine = AsyncClient::at(socket?);
        let mut containers: Vec<Container> = get_json(&engine, "/containers/json").await.ok()?;
        containers.retain(Container::lacks_port);
        if containers.is_empty() {
            return None;
        }
        let mut networks: Vec<Network> = get_json(&engine, "/networks").await.ok()?;
        networks.retain(|network| network.driver.contains("heddle"));
        containers.retain(|container| networks.iter().any(|network| container.is_in(network)));
        Some(containers.iter().map(Container::warning).collect())
    };
    warnings.await.unwrap_or_default()
}

impl Container {
    fn lacks_port(&self) -> bool {
        let labels = self.labels.iter().flatten();
        let labels = labels.map(|(key, value)| (key.to_lowercase(), value.to_lowercase()));
        let labels = Vec::from_iter(labels.filter(|(key, _)| key.starts_with("traefik.")));
        let settles_it = |(key, value): &(String, String)| {
            let is_disabled = key == "traefik.enable" && ["false", "f", "0"].contains(&&**value);
            is_disabled || PORT_LABELS.iter().any(|end| key.ends_with(end))
        };
        !labels.is_empty()
            && !labels.iter().any(settles_it)
            && self.ports.as_ref().is_none_or(Vec::is_empty)
    }

    fn is_in(&self, network: &Network) -> bool {
        self.network_settings.networks.iter().any(|names| names.contains_key(&network.name))
    }

    fn warning(&self) -> Check {
        // The names with a further slash are legacy links.
        let mut names = self.names.iter().map(|name| name.trim_start_matches('/'));
        let name = names.find(|name| !name.contains('/')).unwrap_or_default();
        let mut keys = self.labels.iter().flat_map(BTreeMap::keys);
        let protocol = keys.find_map(|key| {
            let (protocol, _) = key.strip_prefix("traefik.")?.split_once(".routers.")?;
            Some(protocol)
        });
        Check::new("traefik", name).warn(
            "Traefik finds no port for it, because Docker lists no exposed ports in heddle's networks",
            format!(
                "add the label `traefik.{}.services.NAME.loadbalancer.server.port=PORT`",
                protocol.unwrap_or("http")
            ),
        )
    }
}
