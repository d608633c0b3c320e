//! Checks that Docker's managed plugin, which is a copy of the program, has the daemon's version.

use client::Client;
use doctor::{Check, Node};
use plugins::docker::installed::{self, InstalledPlugin};

/// Empty if the engine or the daemon does not answer, which other checks report.
pub(super) fn check(client: &Client, node: &Node) -> Vec<Check> {
    let plugins = node.swarm.as_deref().and_then(|engine| installed::list(engine).ok());
    let Some(plugins) = plugins.filter(|plugins| !plugins.is_empty()) else { return Vec::new() };
    let status = client.fetch("/v1/status").unwrap_or_default();
    let Some(version) = status["version"].as_str() else { return Vec::new() };
    let outdated = plugins.iter().filter(|plugin| plugin.version.as_deref() != Some(version));
    outdated.map(|plugin| warning(plugin, version, node)).collect()
}

fn warning(plugin: &InstalledPlugin, daemon_version: &str, node: &Node) -> Check {
    let name = &plugin.name;
    let installation = if node.swarm_setup && name == installed::PLUGIN_NAME {
        // A daemon installs the plugin at its start.
        "heddle upgrade".to_owned()
    } else {
        format!(
            "heddle docker-plugin --managed DIRECTORY && docker plugin create {name} DIRECTORY && \
             docker plugin enable {name}"
        )
    };
    let version = plugin.version.as_deref().unwrap_or("of an unknown version");
    Check::new("plugin", name).warn(
        format!("is heddle {version}, and may refuse options of {daemon_version}"),
        format!("docker plugin rm --force {name} && {installation}"),
    )
}
