//! The names that users have given to their containers and networks, for the log and for the API.

use std::collections::BTreeMap;

use base::display_names::LogNames;
use model::objects::Model;

use crate::{Daemon, Kind};

impl Daemon {
    /// `host.name`, or else the kernel's name for this host.
    pub fn host_name(&self) -> Option<String> {
        self.local.host_name()
    }

    /// Docker's names for its networks, by heddle's.
    pub const fn network_names(&self) -> &BTreeMap<String, String> {
        &self.network_names
    }

    /// Replaces the [names of the networks](Self::network_names). They are not stored.
    pub fn set_network_names(&mut self, names: BTreeMap<String, String>) {
        for generated in self.network_names.keys().filter(|old| !names.contains_key(*old)) {
            LogNames::set(generated, None);
        }
        for (generated, name) in &names {
            if LogNames::set(generated, Some(name))
                && self.local.model().networks.contains_key(generated)
            {
                tracing::info!(name, "serving Docker's network");
            }
        }
        self.network_names = names;
    }

    /// Logs a change. The log introduces an object of Docker only once the engine has reported its
    /// name.
    pub(crate) fn log_change(&self, kind: Kind, name: &str, change: &str) {
        let awaits_name = self.host_config().swarm.is_some()
            && name.starts_with("docker-")
            && LogNames::replace(name) == name;
        if awaits_name {
            tracing::debug!(%kind, name, "{change}");
        } else {
            tracing::info!(%kind, name, "{change}");
        }
    }
}

pub(crate) fn update_log_names(old: &Model, new: &Model) {
    for (generated, _, endpoint) in new.endpoints.changes(&old.endpoints) {
        let name = endpoint
            .and_then(|endpoint| model::access::Member::of_endpoint(new, endpoint).display_name());
        if LogNames::set(generated, name.as_deref())
            && let Some(container) = new.container(generated)
        {
            tracing::info!(name, network = container.network, "serving container");
        }
    }
}
