//! Refuses the API requests that would give an object a [flaw](config::flaw).

use config::flaw::Flaw;
use config::policy::Policy;
use config::{NetworkConfig, Path, PortConfig, Problem, Remote};
use model::check::{InvalidObject, PolicyOwner, invalid_objects};
use model::objects::{Model, Peer};
use serde_json::Value;

use crate::{Daemon, Error, Kind};

impl Daemon {
    /// The applied objects that have a flaw, and therefore fail closed.
    pub fn invalid_objects(&self) -> Vec<InvalidObject> {
        invalid_objects(self.local.model(), |peer| self.is_member(peer))
    }

    /// Fails if the body of an object has a flaw that the object does not have yet. An object that
    /// was stored with a flaw can therefore still change in other ways.
    pub(crate) fn refuse_flaws(&self, kind: Kind, body: &Value) -> Result<(), Error> {
        let problems = match kind {
            Kind::Network => NetworkConfig::from_json(body.clone())
                .map(|network| self.network_problems(&network, body)),
            Kind::Endpoint => PortConfig::from_json(body.clone())
                .map(|port| endpoint_problems(self.local.model(), &port)),
            Kind::Remote => {
                Remote::from_json(body.clone()).map(|remote| self.remote_problems(&remote))
            }
            Kind::Peer | Kind::Service => return Ok(()),
        };
        // The body's validation reports why it does not parse.
        let problems = problems.unwrap_or_default();
        if problems.is_empty() { Ok(()) } else { Err(Error::Invalid { kind, problems }) }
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
        problems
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

fn endpoint_problems(model: &Model, port: &PortConfig) -> Vec<Problem> {
    let old_policy = model.endpoints.get(&port.name).map(|old| &*old.spec.policy);
    rule_problems(model, PolicyOwner::EndpointIn(&port.network), &port.policy, old_policy)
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
