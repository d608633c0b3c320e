//! Released items that heddle no longer uses. `tests/released` lists what has to stay.
#![allow(deprecated)]

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use dataplane::ids::SegmentId;
use model::objects::Model;
use model::{Change, Endpoint, Network, Peer};
use pipelines::tables::policy::ResolvedAddresses;

use crate::dns::access::Registry;
use crate::dns::{DnsServer, Zones};
use crate::guest::Settings;
use crate::host_stack::GatewayConfig;
use crate::path_probe::Path;

/// The results of [`Zones::network`], computed at the first call.
pub(crate) type NetworkViews = OnceLock<HashMap<SegmentId, Arc<Network>>>;

#[doc(hidden)]
impl DnsServer {
    #[deprecated = "use `update`"]
    pub fn follow(&self, changes: Vec<Change>, model: &Model) {
        self.update(changes.iter().map(|change| change.complete(model, model)).collect(), model);
    }
}

#[doc(hidden)]
impl Zones {
    #[deprecated = "use `update`"]
    pub fn follow(&mut self, changes: impl IntoIterator<Item = Change>, model: model::Model) {
        let changes = changes.into_iter().map(|change| change.complete(self.model(), &model));
        self.update(Vec::from_iter(changes), Model::clone(&model));
    }

    #[deprecated = "use `network_of`"]
    pub fn network(&self, segment: SegmentId) -> Option<&Arc<Network>> {
        let networks = self.released.get_or_init(|| {
            self.networks().map(|network| (network.id, Arc::new(network.as_ref().into()))).collect()
        });
        networks.get(&segment)
    }
}

#[doc(hidden)]
impl Registry {
    #[deprecated = "use `put`"]
    pub fn set(
        &mut self,
        model: &Model,
        endpoint: &Endpoint,
        is_observed: bool,
        has_cluster_dns: bool,
    ) -> Option<Arc<ResolvedAddresses>> {
        let treatment =
            crate::dns::access::Treatment { is_observed, has_cluster_dns, is_closed: false };
        self.put(model, &endpoint.complete(model), treatment)
    }
}

#[doc(hidden)]
impl Settings {
    #[deprecated = "use `of_endpoint`"]
    pub fn of(endpoint: &Endpoint, network: &Network, is_v4: bool) -> Option<Self> {
        Self::of_endpoint(&endpoint.into(), &network.into(), is_v4)
    }
}

#[doc(hidden)]
impl GatewayConfig {
    #[deprecated = "use `of_network`"]
    pub fn of(network: &Network) -> Self {
        Self::of_network(&network.into())
    }
}

#[doc(hidden)]
impl Path {
    #[deprecated = "use `in_networks`"]
    pub fn for_networks(
        model: &Model,
        is_selected: impl Fn(&Network) -> bool,
        is_member: impl Fn(&Peer) -> bool,
    ) -> Vec<Self> {
        Self::in_networks(
            model,
            |network| is_selected(&network.into()),
            |peer| is_member(&peer.into()),
        )
    }
}
