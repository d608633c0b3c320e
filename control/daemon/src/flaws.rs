//! Refuses the API requests that would give an object a [flaw](config::flaw).

use config::flaw::{Flaw, KeyFlaw, Surroundings};
use config::policy::Policy;
use config::{NetworkConfig, Path, PeerConfig, PortConfig, Problem, Remote, ServiceConfig};
use model::check::{InvalidObject, PolicyOwner, invalid_objects};
use model::objects::{Model, Peer};
use serde_json::Value;
use switch::connected_lans::subnet_flaw;

use crate::{Daemon, Error, Kind};

impl Daemon {
    /// The applied objects that have a flaw.
    pub fn invalid_objects(&self) -> Vec<InvalidObject> {
        invalid_objects(self.local.model(), &self.local.config().outside, |peer| {
            self.is_member(peer)
        })
    }

    /// Fails if the body of an object has a flaw that the object does not have yet. An object that
    /// was stored with a flaw can therefore still change in other ways.
    pub(crate) fn refuse_flaws(&self, kind: Kind, body: &Value) -> Result<(), Error> {
        let problems = match kind {
            Kind::Network => NetworkConfig::from_json(body.clone())
                .map(|network| self.network_problems(&network, body)),
            Kind::Endpoint => {
                PortConfig::from_json(body.clone()).map(|port| self.endpoint_problems(&port))
            }
            Kind::Remote => {
                Remote::from_json(body.clone()).map(|remote| self.remote_problems(&remote))
            }
            Kind::Service => ServiceConfig::from_json(body.clone()).map(|service| {
                let old = self.local.model().services.get(&service.name);
                new_problem(service.flaw(), old.and_then(|old| old.spec.flaw()))
            }),
            Kind::Peer => {
                let peer = PeerConfig::from_json(body.clone());
                return self.refuse_lan_subnets(peer.as_ref().ok(), self.local.model());
            }
        };
        // The body's validation reports why it does not parse.
        let problems = problems.unwrap_or_default();
        if problems.is_empty() { Ok(()) } else { Err(Error::Invalid { kind, problems }) }
    }

    /// Fails if one of `peers` gets a subnet that would take a connected LAN's addresses into its
    /// link. `next` is the model that results from the change.
    pub(crate) fn refuse_lan_subnets<'p>(
        &self,
        peers: impl IntoIterator<Item = &'p PeerConfig>,
        next: &Model,
    ) -> Result<(), Error> {
        let Some((_, flaw)) = subnet_flaw(peers, self.local.model(), next) else { return Ok(()) };
        let problems = vec![flaw.at(Path::default().key("subnets"))];
        Err(Error::Invalid { kind: Kind::Peer, problems })
    }

    fn network_problems(&self, network: &NetworkConfig, body: &Value) -> Vec<Problem> {
        let model = self.local.model();
        let old = model.networks.get(&network.name);
        let old_policy = old.map(|old| &*old.spec.policy);
        let mut problems =
            rule_problems(model, PolicyOwner::Network(network), &network.policy, old_policy);
        let has_own_vni = network.overlay.is_some_and(|overlay| overlay.vni.is_none())
            && self.cluster.shared().network_request(body).is_none();
        let old_peer = old.and_then(|old| {
            let mut peers = model.peers.values().filter(|peer| peer.segments.contains(&old.id));
            Some(&peers.find(|peer| !self.is_member(peer))?.spec.name)
        });
        let had_flaw = old_peer.is_some() && old.is_some_and(|old| old.has_own_vni());
        let peer = network.peers.first().or(old_peer).filter(|_| has_own_vni && !had_flaw);
        problems.extend(peer.map(|peer| missing_vni(&network.name, peer, "vni")));
        let parents = || model.parents();
        let surroundings =
            Surroundings { outside: &self.local.config().outside, parents: &parents };
        let first_flaw = |network| {
            let mut ports = model.endpoints_of(&old?.spec.name);
            ports.find_map(|port| surroundings.port_flaw(&port.spec, network))
        };
        let flaw_of = |network| surroundings.network_flaw(network).or_else(|| first_flaw(network));
        problems.extend(new_problem(flaw_of(network), old.and_then(|old| flaw_of(&old.spec))));
        problems
    }

    fn endpoint_problems(&self, port: &PortConfig) -> Vec<Problem> {
        let model = self.local.model();
        let old = model.endpoints.get(&port.name).map(|old| &*old.spec);
        let owner = PolicyOwner::EndpointIn(&port.network);
        let mut problems = rule_problems(model, owner, &port.policy, old.map(|old| &*old.policy));
        let parents = || model.parents();
        let surroundings =
            Surroundings { outside: &self.local.config().outside, parents: &parents };
        let flaw_of = |port: &PortConfig| {
            let network = &model.networks.get(&port.network)?.spec;
            surroundings.port_flaw(port, network).or_else(|| self.unnamed_gateway(port, network))
        };
        problems.extend(new_problem(flaw_of(port), old.and_then(flaw_of)));
        problems
    }

    /// A LAN port must not bring a default gateway address onto its LAN.
    fn unnamed_gateway(&self, port: &PortConfig, network: &NetworkConfig) -> Option<KeyFlaw> {
        let name = &network.name;
        let has_key = |key| match self.local.object(Kind::Network, name) {
            Some(object) => object.body().get(key).is_some(),
            None => self.local.config().network_has_key(name, key),
        };
        network.subnets.iter().filter(|_| port.lan).find_map(|subnet| {
            let key = if subnet.is_v4() { "gateway" } else { "gateway6" };
            let address = subnet.gateway.filter(|_| !has_key(key))?;
            let flaw = Flaw {
                found: format!("a LAN port in network `{name}`, which has the default gateway {address}"),
                expected: "a network that names its gateway, since that address is usually the router's",
                advice: format!("give the network a free address as `{key}`, or `no_gateway`"),
            };
            Some(("lan", flaw))
        })
    }

    fn remote_problems(&self, remote: &Remote) -> Vec<Problem> {
        let model = self.local.model();
        let is_flawed =
            model.networks.get(&remote.network).is_some_and(|found| found.has_own_vni())
                && model.peers.get(&remote.peer).is_some_and(|peer| !self.is_member(peer));
        Vec::from_iter(is_flawed.then(|| missing_vni(&remote.network, &remote.peer, "network")))
    }

    fn is_member(&self, peer: &Peer) -> bool {
        self.local.switch.peer_paths().is_cluster_member(&peer.spec.name)
    }
}

fn new_problem(flaw: Option<KeyFlaw>, old_flaw: Option<KeyFlaw>) -> Vec<Problem> {
    let flaw = flaw.filter(|flaw| Some(flaw) != old_flaw.as_ref());
    Vec::from_iter(flaw.map(|(key, flaw)| flaw.at(Path::default().key(key))))
}

/// The first flaw among the rules that `old` lacks.
fn rule_problems(
    model: &Model,
    owner: PolicyOwner<'_>,
    policy: &Policy,
    old: Option<&Policy>,
) -> Vec<Problem> {
    let old_rules = old.and_then(|old| old.rules.as_deref()).unwrap_or_default();
    let flawed = policy.rules.iter().flatten().find_map(|rule| {
        model.rule_flaw(owner, policy, rule).filter(|_| !old_rules.contains(rule))
    });
    Vec::from_iter(flawed.map(|flawed| flawed.flaw.at(Path::default().key("acl"))))
}

fn missing_vni(network: &str, peer: &str, key: &str) -> Problem {
    Flaw::missing_vni(network, peer).at(Path::default().key(key))
}
