//! Finds the ways in which a container with rules is not confined by them.

use std::collections::{BTreeSet, HashSet};

use model::access::Member;
use model::{Endpoint, Model};
use netdev::netlink::{Link, Netlink};
use netdev::netns::Netns;
use serde::{Deserialize, Serialize};

use crate::Switch;
use crate::plane::netns_path;

/// A reason why a container's rules do not hold for all of its traffic.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema,
)]
#[non_exhaustive]
pub struct Gap {
    /// The container's name, or else the endpoint's.
    pub container: String,
    /// What is not confined.
    pub problem: String,
    /// What to change.
    pub fix: String,
}

impl Switch {
    /// The gaps of all containers with rules. It lists the devices in each one's namespace.
    pub fn confinement_gaps(&self) -> Vec<Gap> {
        let model = self.inventory.model();
        let mut gaps = BTreeSet::new();
        let mut visited = HashSet::new();
        for endpoint in model.members() {
            let policy = model.effective_policy(endpoint);
            if !policy.has_rules() {
                continue;
            }
            let member = Member::local(model, endpoint);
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
            if let Some(error) = self.confinement_error(&endpoint.spec.name) {
                add(error, "restart the container");
            }
            if policy.selects_containers() && !member.is_identified() {
                add(
                    "the engine has not described it, so rules that name containers allow nothing"
                        .to_owned(),
                    "set `host.swarm` to the engine's socket",
                );
            }
            if !policy.is_basic()
                && model
                    .networks
                    .get(&endpoint.spec.network)
                    .is_some_and(|found| !found.spec.anti_spoof)
            {
                add(
                    format!("containers of network {network} can use each other's addresses"),
                    "set `anti_spoof = true` on the network",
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
                for name in foreign_networks(model, &self.alias_prefix, endpoint) {
                    add(
                        format!("it is unconfined in {name}, which is not heddle's"),
                        "disconnect it, or use heddle's driver there",
                    );
                }
            }
        }
        gaps.into_iter().collect()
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
