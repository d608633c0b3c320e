//! Updates of cluster networks: turns an API patch into a catalog change, and applies updated
//! definitions on this host.

use cluster::ipam::allocator::NetworkDefinition;
use cluster::state::catalog::CatalogChange;
use cluster::state::permissions::FixedKeys;
use model::Stored;
use serde_json::Value;

use super::state::ClusterState;
use crate::merge_patch::merge;
use crate::reconcile::LocalState;
use crate::{Error, Kind};

impl ClusterState {
    /// Checks the keys of a network that would belong to the cluster.
    pub(crate) fn check_network_keys(&self, body: &Value) -> Result<(), Error> {
        let network = config::NetworkConfig::from_json(body.clone()).ok();
        let problem = network.and_then(|network| network.cluster_conflict());
        match problem.filter(|_| self.shared.network_request(body).is_some()) {
            Some(problem) => Err(Error::Invalid { kind: Kind::Network, problems: vec![problem] }),
            None => Ok(()),
        }
    }

    pub(crate) fn network_update(
        &self,
        local: &LocalState,
        name: &str,
        patch: &Value,
        check: impl FnOnce(&Value) -> Result<(), Error>,
    ) -> Result<Option<CatalogChange>, Error> {
        let kind = Kind::Network;
        let shared = &self.shared;
        let is_cluster_owned = shared.owns_network(local.model(), name);
        let definition = shared.network_definition(name).filter(|_| is_cluster_owned);
        let Some(old) = definition.map(NetworkDefinition::body) else { return Ok(None) };
        let mut new_body = old.clone();
        merge(&mut new_body, patch.clone());
        kind.validate(&new_body)?;
        self.check_network_keys(&new_body)?;
        check(&new_body)?;
        if immutable_settings(old) != immutable_settings(new_body.clone()) {
            return Err(Error::SharedNetwork(name.to_owned()));
        }
        let settings = new_body.to_string();
        let expected = shared.catalog_revision(kind, name);
        local.check_plan(self, kind, name, Stored::Network(new_body))?;
        Ok(Some(CatalogChange::UpdateNetwork { name: name.to_owned(), settings, expected }))
    }

    /// Applies the cluster's updated network settings on this host, except to networks that the
    /// configuration file defines.
    pub(super) fn apply_network_updates(&mut self, local: &mut LocalState) {
        let pending_update = |name: &String| {
            let new = Stored::Network(self.shared.network_definition(name)?.body());
            local.object(Kind::Network, name).filter(|old| **old != new)?;
            self.shared.owns_network(local.model(), name).then(|| (name.clone(), new))
        };
        let updates: Vec<_> =
            self.shared.catalog.network_revisions.keys().filter_map(pending_update).collect();
        for (name, new) in updates {
            let fixed_keys = |network: &Stored| FixedKeys::of(network.body().clone());
            if local.object(Kind::Network, &name).and_then(fixed_keys) != fixed_keys(&new) {
                self.warnings.warn(format!(
                    "network `{name}` keeps its previous settings on this host: the cluster's \
                     update is invalid, or changes its addresses or encryption"
                ));
                continue;
            }
            match local.set_object(self, Kind::Network, &name, Some(new)) {
                Ok(()) => tracing::info!(name, "cluster network updated on this host"),
                Err(error) => self.warnings.warn(format!(
                    "network `{name}` keeps its previous settings on this host: {error}"
                )),
            }
        }
    }
}

/// A network's name, driver and VNI, and its other fixed keys.
fn immutable_settings(body: Value) -> Option<impl PartialEq> {
    let network = config::NetworkConfig::from_json(body.clone()).ok()?;
    let vni = network.overlay.map(|overlay| overlay.vni);
    Some((network.name, network.driver, vni, FixedKeys::of(body)?))
}
