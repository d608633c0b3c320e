//! The policies of endpoints and networks, and the containers that their rules select.

mod effective;
mod member;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::cow_map::Map;
use config::policy::{Policy, Subject};
use config::{Container, ContainerNames, Outside};
use dataplane::ids::SegmentId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::objects::{Endpoint, Model, Network};

pub use effective::EffectivePolicy;
pub use member::Member;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct AccessIndex {
    /// The endpoints whose own policy is not basic.
    pub(crate) extended_endpoints: Map<String, ()>,
    /// The networks whose policy is not basic.
    pub(crate) extended_networks: Map<String, ()>,
    /// By the names of the peer and of the endpoint.
    pub(crate) remotes: Map<(String, String), Arc<RemoteIdentity>>,
}

/// What a host tells the other hosts of a network about one of its endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoteIdentity {
    names: Option<ContainerNames>,
    /// Whether it has each selector that a rule asks for. Other labels stay on its host, since they
    /// may hold secrets.
    labels: BTreeMap<String, bool>,
    identifies_clients: bool,
    has_other_networks: bool,
}

impl RemoteIdentity {
    /// Its key in the body of a remote that comes from the cluster.
    pub const KEY: &str = "identity";

    pub(crate) fn from_body(body: &Value) -> Option<Arc<Self>> {
        Self::deserialize(body.get(Self::KEY)?).ok().map(Arc::new)
    }
}

pub(crate) fn remote_key(remote: &config::Remote) -> (String, String) {
    (remote.peer.clone(), remote.name.clone().unwrap_or_default())
}

impl Model {
    /// The container of a local endpoint, if its engine has described it.
    pub fn container(&self, endpoint: &str) -> Option<&Arc<Container>> {
        self.endpoints.get(endpoint)?.spec.container.as_ref()
    }

    /// An endpoint's own policy.
    pub fn endpoint_policy(&self, endpoint: &str) -> Option<&Arc<Policy>> {
        Some(&self.endpoints.get(endpoint)?.spec.policy).filter(|policy| !policy.is_unset())
    }

    /// A network's policy.
    pub fn network_policy(&self, network: &str) -> Option<&Arc<Policy>> {
        Some(&self.networks.get(network)?.spec.policy).filter(|policy| !policy.is_unset())
    }

    /// An endpoint's policy together with its network's.
    pub fn effective_policy(&self, endpoint: &Endpoint) -> EffectivePolicy {
        self.policy_of(&endpoint.spec.name, &endpoint.spec.network)
    }

    pub(crate) fn policy_of(&self, endpoint: &str, network: &str) -> EffectivePolicy {
        if Outside::is_host_port(endpoint) {
            return EffectivePolicy::default();
        }
        EffectivePolicy {
            endpoint: self.endpoint_policy(endpoint).cloned(),
            network: self.network_policy(network).cloned(),
        }
    }

    /// The networks whose policy is not [basic](Policy::is_basic).
    pub fn extended_networks(&self) -> impl Iterator<Item = &Arc<Network>> {
        self.access_index.extended_networks.keys().filter_map(|name| self.networks.get(name))
    }

    /// The endpoints whose effective policy is not [basic](Policy::is_basic). Some may be repeated.
    pub fn extended_endpoints(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        let by_network =
            self.extended_networks().flat_map(|network| self.endpoints_of(&network.spec.name));
        self.access_index
            .extended_endpoints
            .keys()
            .filter_map(|name| self.endpoints.get(name))
            .chain(by_network)
    }

    /// Whether a backend of a published port in the network has rules that identify its clients by
    /// their addresses.
    pub fn identifies_clients(&self, segment: SegmentId) -> bool {
        if self.access_index.remotes.is_empty() && self.extended_endpoints().next().is_none() {
            return false;
        }
        let services = self.services_of(segment).filter(|service| service.spec.is_published());
        services
            .flat_map(|service| self.backends_of(service))
            .any(|backend| backend.identifies_clients())
    }

    /// The selectors in this host's rules, each with its network.
    pub fn selectors_in_rules(&self) -> BTreeSet<(&str, String)> {
        let mut selectors = BTreeSet::new();
        for endpoint in self.extended_endpoints() {
            for subject in self.effective_policy(endpoint).rules().flat_map(|rule| rule.subjects())
            {
                if let Subject::Containers(selection) = subject {
                    selectors.extend(
                        selection
                            .selectors()
                            .into_iter()
                            .map(|selector| (&*endpoint.spec.network, selector)),
                    );
                }
            }
        }
        selectors
    }

    /// Describes a local endpoint to other hosts, whose rules have these selectors. `None` if its
    /// record says all that is known.
    pub fn identity_for_peers<'s>(
        &self,
        endpoint: &Endpoint,
        selectors: impl Iterator<Item = &'s String>,
    ) -> Option<RemoteIdentity> {
        let member = Member::of_endpoint(self, endpoint);
        if member.names().is_none() && !member.identifies_clients() && !member.has_labels() {
            return None;
        }
        Some(RemoteIdentity {
            names: member.names().cloned(),
            labels: selectors
                .filter_map(|selector| Some((selector.clone(), member.has_label(selector)?)))
                .collect(),
            identifies_clients: member.identifies_clients(),
            has_other_networks: member.has_other_networks(),
        })
    }
}
