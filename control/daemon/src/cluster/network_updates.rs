//! Updates of cluster networks: the catalog change for a patch, and its effect on each host.

use cluster::state::catalog::CatalogChange;
use model::Stored;
use serde_json::Value;

use super::networks::body;
use crate::merge_patch::merge;
use crate::{Daemon, Error, Kind};

impl Daemon {
    /// The change that applies `patch` to a network of the cluster; `None` for any other network.
    ///
    /// # Errors
    ///
    /// [`Error::SharedNetwork`] if the patch changes a fixed key, or why this host could not apply it.
    pub fn network_update(
        &self,
        name: &str,
        patch: &Value,
    ) -> Result<Option<CatalogChange>, Error> {
        let kind = Kind::Network;
        let definition = self.definition(name).filter(|_| self.is_everywhere(name));
        let Some(old) = definition.map(body) else { return Ok(None) };
        let mut new = old.clone();
        merge(&mut new, patch.clone());
        kind.check(&new)?;
        let [before, after] = [&old, &new].map(|one| config::Network::from_json(one.clone()).ok());
        if !self.has_catalog() || before.map(fixed_part) != after.map(fixed_part) {
            return Err(Error::SharedNetwork(name.to_owned()));
        }
        let (settings, expected) = (new.to_string(), self.catalog_revision(kind, name));
        self.check_plan(kind, name, Stored::Network(new))?;
        Ok(Some(CatalogChange::UpdateNetwork { name: name.to_owned(), settings, expected }))
    }

    /// Applies the settings of updated networks, except where the configuration file has its own.
    pub(super) fn follow_network_updates(&mut self) {
        let outdated = |name: &String| {
            let new = Stored::Network(body(self.definition(name)?));
            let old = self.stored.get(&(Kind::Network, name.clone()))?;
            (self.is_everywhere(name) && *old != new).then(|| (name.clone(), new))
        };
        let outdated: Vec<_> = self.cluster.catalog.networks.keys().filter_map(outdated).collect();
        for (name, new) in outdated {
            match self.go_on(Kind::Network, &name, Some(new)) {
                Ok(()) => tracing::info!(name, "cluster network updated on this host"),
                Err(error) => self.warn_once(format!(
                    "network `{name}` keeps its previous settings on this host: {error}"
                )),
            }
        }
    }
}

/// What the managers' allocations depend on, and what hosts would have to change at the same moment.
fn fixed_part(network: config::Network) -> impl PartialEq {
    let overlay = network.overlay.map(|overlay| (overlay.vni, overlay.encrypted));
    (network.name, network.driver, network.subnets, network.reserved, overlay)
}
