//! The [flaws](config::flaw) of applied objects, and the stricter settings that take their place.
//!
//! A name can come and go with its endpoint, so a rule's flaw is derived from each model.

use std::fmt;
use std::sync::Arc;

use config::flaw::{Flaw, FlawedRule, RuleContext, Surroundings};
use config::policy::{AccessRule, Policy, Scope};
use config::{NetworkConfig, Outside, Parent};

use super::warnings::is_known;
use crate::access::Member;
use crate::objects::{Endpoint, Model, Network, Peer};

/// An object that would be refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidObject {
    /// `network`, `port` or `service`.
    pub kind: &'static str,
    /// The object's name, or that of its container.
    pub name: String,
    /// The flaw, and what heddle does meanwhile.
    pub problem: String,
    /// The spelling that works.
    pub fix: String,
}

impl fmt::Display for InvalidObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name, problem, fix } = self;
        write!(f, "{kind} {name}: {problem}; {fix}")
    }
}

/// The object that has a policy.
#[derive(Debug, Clone, Copy)]
pub enum PolicyOwner<'a> {
    /// A network, which need not be in the model yet.
    Network(&'a NetworkConfig),
    /// An endpoint of the network with this name.
    EndpointIn(&'a str),
}

impl<'a> PolicyOwner<'a> {
    /// One of a network's endpoints, or else the network.
    pub fn of(network: &'a Network, endpoint: Option<&Endpoint>) -> Self {
        match endpoint {
            Some(_) => Self::EndpointIn(&network.spec.name),
            None => Self::Network(&network.spec),
        }
    }
}

impl Model {
    /// The flaw of one of a policy's rules.
    pub fn rule_flaw(
        &self,
        owner: PolicyOwner<'_>,
        policy: &Policy,
        rule: &AccessRule,
    ) -> Option<FlawedRule> {
        let (network_name, network) = match owner {
            PolicyOwner::Network(network) => (&*network.name, Some(network)),
            PolicyOwner::EndpointIn(name) => (name, None),
        };
        let has_name = |name: &str| match (self.networks.get(network_name), policy.scope) {
            (Some(found), Scope::Endpoint) => is_known(self, found.id, name),
            (None, Scope::Endpoint) => name == network_name || self.networks.contains_key(name),
            (Some(found), _) => self.members_of(found.id).any(|member| member.has_name(name)),
            (None, _) => false,
        };
        RuleContext { policy, network, has_name: &has_name }.flaw_of(rule)
    }

    /// The parents of all networks.
    pub fn parents(&self) -> Vec<&Parent> {
        self.networks.values().filter_map(|network| network.spec.parent.as_ref()).collect()
    }

    /// A policy as it is enforced: with the fallback of each rule that has a flaw.
    pub fn enforced_policy(&self, owner: PolicyOwner<'_>, policy: &Arc<Policy>) -> Arc<Policy> {
        let mut enforced = Arc::clone(policy);
        for (index, rule) in policy.rules.iter().flatten().enumerate() {
            if let Some(flawed) = self.rule_flaw(owner, policy, rule)
                && let Some(rules) = &mut Arc::make_mut(&mut enforced).rules
            {
                rules[index] = flawed.fallback;
            }
        }
        enforced
    }
}

impl Network {
    /// Whether this host exchanges frames with a peer in it. `is_member` is true for a host of the
    /// cluster, which relays the clients of published ports even without an endpoint there.
    pub fn is_shared_with(&self, peer: &Peer, is_member: bool) -> bool {
        !self.has_own_vni() && (peer.segments.contains(&self.id) || is_member && self.publishes)
    }

    /// Whether it is an overlay whose VNI neither the user nor a cluster has given.
    pub fn has_own_vni(&self) -> bool {
        self.spec.overlay.is_some_and(|overlay| overlay.vni.is_none())
    }
}

/// Lists each flaw in the model. `is_member` tells whether a peer is a host of the cluster.
pub fn invalid_objects(
    model: &Model,
    outside: &Outside,
    is_member: impl Fn(&Peer) -> bool,
) -> Vec<InvalidObject> {
    let networks = model.networks.values().map(|network| {
        let spec = &*network.spec;
        ("network", &*spec.name, PolicyOwner::Network(spec), &spec.policy)
    });
    let endpoints = model.members().map(|endpoint| {
        let name = Member::of_endpoint(model, endpoint).container_name();
        ("port", name, PolicyOwner::EndpointIn(&endpoint.spec.network), &endpoint.spec.policy)
    });
    let mut invalid = Vec::new();
    let mut add = |kind, name: &str, flaw: Flaw, effect: &str| {
        let problem = format!("{}; {effect}", flaw.found);
        invalid.push(InvalidObject { kind, name: name.to_owned(), problem, fix: flaw.advice });
    };
    for (kind, name, owner, policy) in networks.chain(endpoints) {
        for rule in policy.rules.iter().flatten() {
            let Some(flawed) = model.rule_flaw(owner, policy, rule) else { continue };
            let effect = match flawed.fallback {
                fallback if fallback == *rule => "the rule allows nothing".to_owned(),
                fallback => format!("`{fallback}` is enforced in its place"),
            };
            add(kind, name, flawed.flaw, &effect);
        }
    }
    for network in model.networks.values().filter(|network| network.has_own_vni()) {
        let mut peers = model.peers.values().filter(|peer| peer.segments.contains(&network.id));
        if let Some(peer) = peers.find(|peer| !is_member(peer)) {
            let name = &network.spec.name;
            let flaw = Flaw::missing_vni(name, &peer.spec.name);
            add("network", name, flaw, "it exchanges no frames with static peers");
        }
    }
    let parents = || model.parents();
    let surroundings = Surroundings { outside, parents: &parents };
    let networks = model.networks.values().map(|network| &*network.spec);
    let of_networks = networks.map(|spec| ("network", &spec.name, surroundings.network_flaw(spec)));
    let of_ports = model.members().filter_map(|endpoint| {
        let network = model.networks.get(&endpoint.spec.network)?;
        Some(("port", &endpoint.spec.name, surroundings.port_flaw(&endpoint.spec, &network.spec)))
    });
    let services = model.services.values().filter(|service| service.spec.host.is_none());
    let of_services = services.map(|service| ("service", &service.spec.name, service.spec.flaw()));
    for (kind, name, flaw) in of_networks.chain(of_ports).chain(of_services) {
        if let Some((_, flaw)) = flaw {
            add(kind, name, flaw, "that does not work");
        }
    }
    invalid
}
