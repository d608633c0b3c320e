//! Released items that heddle no longer uses. `tests/released` lists what has to stay.

use std::collections::BTreeMap;
use std::path::Path;

use crate::{Config, ConfigFile, Report, Routing};

/// The [`Routing`] of each network that does not have the default, by name.
pub type Routings = BTreeMap<String, Routing>;

impl Config {
    /// Reads the part of a file that this type can hold, and logs a warning if there is more.
    #[deprecated = "use `ConfigFile::load`, which has all keys"]
    pub fn load(path: &Path) -> Result<Self, Report> {
        let file = ConfigFile::load(path)?;
        warn_of_other_keys(path, &file, !routings(&file).is_empty());
        Ok(file.config)
    }

    #[doc(hidden)]
    #[deprecated = "use `ConfigFile::load`, which has all keys"]
    pub fn load_with_routing(path: &Path) -> Result<(Self, Routings), Report> {
        let file = ConfigFile::load(path)?;
        warn_of_other_keys(path, &file, false);
        let routings = routings(&file);
        Ok((file.config, routings))
    }
}

fn routings(file: &ConfigFile) -> Routings {
    let definitions =
        file.networks.iter().filter(|definition| definition.routing != Routing::DEFAULT);
    definitions
        .map(|definition| (definition.network.name.clone(), definition.routing.clone()))
        .collect()
}

fn warn_of_other_keys(path: &Path, file: &ConfigFile, has_network_keys: bool) {
    let mut policies = file.access.iter().filter_map(|(_, access)| access.policy.as_ref());
    let has_lan_port = file.access.iter().any(|(_, access)| access.is_lan);
    let has_port_keys =
        !file.guests.is_empty() || has_lan_port || policies.any(|policy| !policy.is_basic());
    let has_host_keys = file.has_cluster_dns
        || !file.routes_swarm_subnets
        || file.last_drop_is_policy
        || file.rejects_outgoing
        || !file.busy_poll;
    for (has_keys, table) in
        [(has_host_keys, "[host]"), (has_network_keys, "[[network]]"), (has_port_keys, "[[port]]")]
    {
        if has_keys {
            tracing::warn!(path = %path.display(), "{table} has keys that only `ConfigFile::load` returns");
        }
    }
}
