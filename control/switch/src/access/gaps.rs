//! Finds the ways in which a container with rules is not confined by them.

use std::collections::{BTreeSet, HashSet};

use model::access::Member;
use model::objects::{Endpoint, Model};
use netdev::netlink::{Link, Netlink};
use netdev::netns::Netns;
use serde::{Deserialize, Serialize};

use super::AccessControl;
use super::mistakes::{Mistake, RuleList, unroutable_rule, untrusted_name_server};
use crate::compile::policy::zones::Zones;
use crate::part::View;
use crate::plane::netns_path;

/// A reason why a container's rules do not hold for all of its traffic.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema,
)]
pub struct Gap {
    /// The container's name, or else the endpoint's. For a network's rules, `network NAME`.
    pub container: String,
    /// What is not confined.
    pub problem: String,
    /// What to change.
    pub fix: String,
}

impl AccessControl {
    /// The rules that a container engine shows, and that have not reached heddle.
    pub fn unenforced_rules(&self) -> &[Gap] {
        &self.unenforced_rules
    }

    /// Replaces the [unenforced rules](Self::unenforced_rules), and logs the new ones.
    pub fn set_unenforced_rules(&mut self, gaps: Vec<Gap>) {
        let known = BTreeSet::from_iter(&self.unenforced_rules);
        for Gap { container, problem, fix } in gaps.iter().filter(|gap| !known.contains(gap)) {
            tracing::warn!(container, "{problem}; {fix}");
        }
        self.unenforced_rules = gaps;
    }

    pub(crate) fn gaps(&self, view @ View { model, plane, instance, .. }: View<'_>) -> Vec<Gap> {
        let mut gaps = self.rule_mistakes(view);
        gaps.extend(self.unenforced_rules().iter().cloned());
        let mut visited = HashSet::new();
        for endpoint in model.members() {
            let policy = model.effective_policy(endpoint);
            if !policy.has_rules() {
                continue;
            }
            let member = Member::of_endpoint(model, endpoint);
            let network = network_name(model, endpoint);
            let mut add = |problem: String, fix: &str| {
                gaps.insert(Gap {
                    container: member.container_name().to_owned(),
                    problem,
                    fix: fix.to_owned(),
                });
            };
            if policy.is_audit() {
                add(
                    format!("its rules in network {network} are only audited"),
                    "remove `acl_audit` to enforce them",
                );
            }
            if let Some(error) = self.confinement_error(&endpoint.spec.name, plane) {
                add(error, "restart the container");
            }
            if policy.selects_containers() && !member.is_identified() {
                add(
                    "the engine has not described it, so rules that name containers allow nothing"
                        .to_owned(),
                    "set `host.swarm` to the engine's socket",
                );
            }
            if policy.enforces_dns() && !member.is_identified() {
                add(
                    "the engine has not described it, so heddle does not know its name servers"
                        .to_owned(),
                    "set `host.swarm` to the engine's socket",
                );
            }
            if !policy.is_basic()
                && model
                    .networks
                    .get(&endpoint.spec.network)
                    .is_some_and(|found| model.allows_spoofing(found))
            {
                add(
                    format!("containers of network {network} can use each other's addresses"),
                    "remove `anti_spoof = false` from the network and its ports",
                );
            }
            if endpoint.netns().is_some_and(|netns| visited.insert(netns.to_string())) {
                for other in model
                    .in_same_netns(endpoint)
                    .filter(|other| !model.effective_policy(other).has_rules())
                {
                    add(
                        format!("it is unconfined in network {}", network_name(model, other)),
                        "give it an `acl` there too",
                    );
                }
                for name in foreign_networks(model, instance, endpoint) {
                    add(
                        format!("it is unconfined in {name}, which is not heddle's"),
                        "disconnect it, or use heddle's driver there",
                    );
                }
            }
        }
        gaps.into_iter().collect()
    }

    /// The mistakes in the rules of all endpoints, and of their networks.
    fn rule_mistakes(&self, View { model, paths, .. }: View<'_>) -> BTreeSet<Gap> {
        let zones = &Zones::new(model, &paths.host_addresses);
        let mut gaps = BTreeSet::new();
        let mut add = |owner: &str, mistakes: Vec<Mistake>| {
            for Mistake { problem, fix } in mistakes {
                gaps.insert(Gap { container: owner.to_owned(), problem, fix });
            }
        };
        let mut visited = HashSet::new();
        for endpoint in model.members() {
            let Some(network) = model.networks.get(&endpoint.spec.network) else { continue };
            let mistakes_in =
                |policy, endpoint| RuleList { model, zones, network, endpoint, policy }.mistakes();
            let container = Member::of_endpoint(model, endpoint).container_name();
            if let Some(policy) = model.endpoint_policy(&endpoint.spec.name) {
                add(container, mistakes_in(policy, Some(endpoint)));
            }
            if let Some(policy) = model.network_policy(&network.spec.name)
                && visited.insert(network.id)
            {
                let owner = format!("network {}", network_name(model, endpoint));
                add(&owner, mistakes_in(policy, None));
            }
            let policy = &model.effective_policy(endpoint);
            if let Some(description) = model.container(&endpoint.spec.name) {
                add(container, Vec::from_iter(untrusted_name_server(policy, &description.dns)));
            }
            if self.swarm_devices.has_no_route(model, endpoint) {
                add(container, Vec::from_iter(unroutable_rule(policy)));
            }
        }
        gaps
    }
}

fn network_name<'m>(model: &'m Model, endpoint: &'m Endpoint) -> &'m str {
    model
        .container(&endpoint.spec.name)
        .and_then(|container| container.network.as_ref())
        .unwrap_or(&endpoint.spec.network)
}

/// Describes the Ethernet devices in an endpoint's namespace that are up and belong to another
/// program.
fn foreign_networks(model: &Model, instance: &str, endpoint: &Endpoint) -> Vec<String> {
    let list_links = || {
        Netns::open(netns_path(endpoint.netns()?))
            .ok()?
            .within(Netlink::open)
            .ok()?
            .ok()?
            .links()
            .ok()
    };
    let is_foreign = |link: &Link| {
        let is_local = matches!(link.kind.as_deref(), Some("bridge" | "dummy"));
        link.up
            && link.is_ethernet
            && !is_local
            && link.alias.as_ref().is_none_or(|alias| !alias.starts_with(instance))
    };
    let describe = |link: Link| {
        let mut networks = model
            .container(&endpoint.spec.name)
            .into_iter()
            .flat_map(|container| &container.other_networks);
        match networks.find(|(_, mac)| **mac == link.mac.to_string()) {
            Some((name, _)) => format!("network {name}"),
            None => format!("the network of its device {}", link.name),
        }
    };
    list_links().into_iter().flatten().filter(is_foreign).map(describe).collect()
}
