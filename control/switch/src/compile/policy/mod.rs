//! Compiles access control lists (ACLs) and DSCP marking.
//!
//! A basic ACL is compiled again when an object that it names changes. The others are bound to new
//! address sets after every change, which takes time in proportion to their networks' sizes.

mod rule;
pub(crate) mod sets;
pub(crate) mod zones;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use base::hash::fnv1a;
use dataplane::ids::SegmentId;
use model::access::Member;
use model::check::PolicyOwner;
use model::objects::{Change, Endpoint, Model, Network};
use pipelines::tables::SegmentFlags;
use pipelines::tables::policy::{Binding, Mode, Policy, Rules};
use pipelines::tables::{Role, Tables};

use crate::adjacency::PeerPaths;
use sets::AddressSets;

pub(crate) use rule::object_addresses;

/// Compiles the policies of all networks and endpoints.
pub(crate) fn put_all(tables: &mut Tables, model: &Model, paths: &PeerPaths) {
    let mut compiler = Compiler::new(tables, model, paths);
    for network in model.networks.values() {
        compiler.put_network(network);
    }
    for endpoint in model.members() {
        compiler.put_endpoint(endpoint);
    }
    mark_identifying_networks(tables, model);
}

/// Compiles the policies that `changes` can affect.
pub(super) fn apply(tables: &mut Tables, changes: &[Change], model: &Model, paths: &PeerPaths) {
    let names: BTreeSet<&str> = changes.iter().flat_map(affected_names).collect();
    let has_changed = |network: &&Arc<Network>| {
        let config = &network.spec;
        names.contains(&*config.name) || config.policy.names().any(|name| names.contains(name))
    };
    let mut compiler = Compiler::new(tables, model, paths);
    for network in model.networks.values().filter(has_changed).chain(model.extended_networks()) {
        compiler.put_network(network);
    }
    let naming = names.iter().flat_map(|name| model.endpoints_with_rules_for(name));
    let endpoints = changed_endpoints(changes, model)
        .into_iter()
        .chain(naming)
        .chain(model.extended_endpoints());
    for endpoint in
        BTreeMap::from_iter(endpoints.map(|endpoint| (endpoint.id, endpoint))).into_values()
    {
        compiler.put_endpoint(endpoint);
    }
    mark_identifying_networks(tables, model);
}

/// The endpoints that are new or changed, or whose network has changed, without host ports.
pub(crate) fn changed_endpoints<'m>(
    changes: &'m [Change],
    model: &'m Model,
) -> Vec<&'m Arc<Endpoint>> {
    let mut endpoints = Vec::new();
    for change in changes.iter().filter(|change| !change.affects_host_port()) {
        match change {
            Change::EndpointAdded(new) | Change::EndpointChanged { new, .. } => endpoints.push(new),
            Change::NetworkChanged { new, .. } => {
                endpoints.extend(model.endpoints_of(&new.spec.name))
            }
            _ => {}
        }
    }
    endpoints
}

struct Compiler<'a> {
    tables: &'a mut Tables,
    model: &'a Model,
    paths: &'a PeerPaths,
    sets: AddressSets<'a>,
    /// The ACLs of networks, as the endpoints of each project have them.
    network_acls: HashMap<(SegmentId, Option<&'a str>), Arc<Rules>>,
}

impl<'a> Compiler<'a> {
    fn new(tables: &'a mut Tables, model: &'a Model, paths: &'a PeerPaths) -> Self {
        Self {
            tables,
            model,
            paths,
            sets: AddressSets::new(model, paths),
            network_acls: HashMap::new(),
        }
    }

    fn put_network(&mut self, network: &Network) {
        let old_rules = self.tables.rules.row(network.id.index()).cloned().flatten();
        let policy = self.network_policy(network).filter(|policy| policy.rules.is_some());
        let rules = policy.as_ref().map(|policy| {
            let rules = rule::classify(old_rules.as_ref(), self.model, network, policy, false);
            // Each endpoint with such conditions has its own. Without a project, these match no
            // service.
            Arc::new(rule::bind(&rules, &mut self.sets, network, policy, None, Binding::default()))
        });
        if old_rules != rules {
            *self.tables.rules.row_mut(network.id.index()) = rules;
        }
    }

    fn put_endpoint(&mut self, endpoint: &'a Endpoint) {
        let Some(network) = self.model.networks.get(&endpoint.spec.network) else { return };
        // A later change in this batch adds the row.
        if self.tables.port(endpoint.id).role == Role::Vacant {
            return;
        }
        let rules = self.endpoint_acl(network, endpoint).map(Arc::new);
        let marking = endpoint.spec.dscp.map(|dscp| dscp.0);
        let policy =
            (rules.is_some() || marking.is_some()).then(|| Arc::new(Policy { rules, marking }));
        if self.tables.port(endpoint.id).policy != policy {
            self.tables.ports.row_mut(endpoint.id.index()).policy = policy;
        }
    }

    /// `None` for an endpoint that has no rules, and is not observed.
    fn endpoint_acl(&mut self, network: &Network, endpoint: &'a Endpoint) -> Option<Rules> {
        let policy = self.model.effective_policy(endpoint);
        let project = Member::of_endpoint(self.model, endpoint).project();
        let mut binding = self.paths.bindings.get(&endpoint.spec.name).cloned().unwrap_or_default();
        if !policy.has_rules() {
            binding.mode = Mode::Observe;
            // The flows that an earlier observation has tracked are then logged again.
            binding.owner = Some(binding.log.as_ref()?.id());
        } else if !policy.is_basic() {
            binding.mode = if policy.is_audit() { Mode::Audit } else { Mode::Enforce };
            binding.owner = Some(fnv1a(endpoint.spec.name.bytes()));
            binding.network = self.network_acl(network, project);
            binding.is_published =
                self.model.backed_here(endpoint).any(|service| service.spec.is_published());
        }
        let owner = PolicyOwner::EndpointIn(&network.spec.name);
        let own_policy = &self.model.enforced_policy(owner, &policy.endpoint.unwrap_or_default());
        let old_rules =
            self.tables.port(endpoint.id).policy.as_ref().and_then(|old| old.rules.as_ref());
        let rules = rule::classify(old_rules, self.model, network, own_policy, true);
        Some(rule::bind(&rules, &mut self.sets, network, own_policy, project, binding))
    }

    fn network_policy(&self, network: &Network) -> Option<Arc<config::policy::Policy>> {
        let policy = self.model.network_policy(&network.spec.name)?;
        Some(self.model.enforced_policy(PolicyOwner::Network(&network.spec), policy))
    }

    fn network_acl(&mut self, network: &Network, project: Option<&'a str>) -> Option<Arc<Rules>> {
        // In the removal phase of a plan, the tables may still have the network's previous rules.
        let key = (network.id, project);
        if !self.network_acls.contains_key(&key) {
            let policy = &self.network_policy(network)?;
            self.put_network(network);
            let rules = self.tables.rules.row(network.id.index())?.as_ref()?;
            let rules =
                rule::bind(rules, &mut self.sets, network, policy, project, Binding::default());
            self.network_acls.insert(key, Arc::new(rules));
        }
        self.network_acls.get(&key).cloned()
    }
}

fn mark_identifying_networks(tables: &mut Tables, model: &Model) {
    for network in model.networks.values().filter(|network| network.publishes) {
        let Some(old) = tables.segment(network.id).filter(|row| row.host.is_some()) else {
            continue;
        };
        let flags =
            old.flags.with(SegmentFlags::IDENTIFIES_CLIENTS, model.identifies_clients(network.id));
        if flags != old.flags {
            tables.segments.row_mut(network.id.index()).flags = flags;
        }
    }
}

/// The names that ACL rules can refer to and whose addresses may differ after `change`.
fn affected_names(change: &Change) -> Vec<&str> {
    match change {
        Change::EndpointAdded(object) | Change::EndpointRemoved(object) => vec![&object.spec.name],
        Change::EndpointChanged { old, new } => vec![&old.spec.name, &new.spec.name],
        Change::RemoteAdded(object) | Change::RemoteRemoved(object) => {
            object.spec.name.as_deref().into_iter().collect()
        }
        Change::RemoteChanged { old, new } => {
            [old, new].into_iter().filter_map(|object| object.spec.name.as_deref()).collect()
        }
        Change::ServiceAdded(object) | Change::ServiceRemoved(object) => vec![&object.spec.name],
        Change::ServiceChanged { old, new } => vec![&old.spec.name, &new.spec.name],
        Change::NetworkAdded(object) | Change::NetworkRemoved(object) => vec![&object.spec.name],
        Change::NetworkChanged { old, new } => vec![&old.spec.name, &new.spec.name],
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use dataplane::wire::protocol;
    use pipelines::packet::address::Socket;
    use pipelines::packet::rewrite::Ends;
    use pipelines::tables::policy::Flow;
    use std::net::IpAddr;

    use dataplane::wire::ipv6;
    use pipelines::tables::policy::{Direction, Ranges};

    use super::*;
    use crate::compile::tests::{TestSwitch, WEB, parse_desired};

    fn port_toml(name: &str, extra_keys: &str) -> String {
        format!("[[port]]\nnetwork = \"web\"\nname = \"{name}\"\nkind = \"memory\"\n{extra_keys}\n")
    }

    /// For the ACLs of endpoint `a` and the network: a pointer to the compiled rules, to detect
    /// rebuilds, and the last rule's destination.
    fn acl_snapshot(tables: &Tables, model: &Model) -> [Option<(usize, Option<Ranges>)>; 2] {
        let port_policy = tables.port(model.endpoints["a"].id).policy.clone();
        let endpoint = port_policy.and_then(|policy| policy.rules.clone());
        let network_rules = tables.rules.row(model.networks["web"].id.index()).cloned().flatten();
        [endpoint, network_rules].map(|rules| {
            let rules = rules?;
            let destination = rules.iter().last().and_then(|(rule, _)| rule.to.clone());
            Some((Arc::as_ptr(&rules).addr(), destination))
        })
    }

    #[test]
    fn acl_names_resolve_to_current_addresses_and_keep_counters() {
        let port_a = port_toml("a", "acl = [\"deny tcp to any port 25\", \"allow any to b\"]");
        let network_toml = format!("{WEB}acl = [\"allow any to b\"]\n");
        let port_b = |host: u8| port_toml("b", &format!("address = \"10.0.9.{host}\""));
        let service = "[[service]]\nname = \"b\"\nnetwork = \"web\"\nvip = \"10.0.9.200\"\nports = [{ target = 80 }]\n";
        let steps = [
            (format!("{network_toml}{port_a}"), None),
            (format!("{network_toml}{port_a}{}", port_b(66)), Some(66)),
            (format!("{network_toml}{port_a}{}{}", port_b(66), port_toml("c", "")), Some(66)),
            (format!("{network_toml}{port_a}{}", port_b(67)), Some(67)),
            (format!("{network_toml}{port_a}{service}"), Some(200)),
            (format!("{network_toml}{port_a}"), None),
        ];
        let mut switch = TestSwitch::new(0);
        let (mut old_rules, mut hits) = ([None, None], 0);
        for (step, (text, expected)) in (1..).zip(steps) {
            switch.apply_desired(&parse_desired(&text), step);
            let (tables, model) = (&switch.tables, switch.inventory.objects());
            let new_rules = acl_snapshot(tables, model);
            let endpoint = model.endpoints.get("b");
            let addresses = endpoint.map(|port_b| (ipv6::link_local(port_b.mac).into(), 128));
            let addresses =
                expected.map(|host| ([10, 0, 9, host].into(), 32)).into_iter().chain(addresses);
            let expected = Some(Ranges::new(addresses));
            for rules in &new_rules {
                assert_eq!(rules.as_ref().unwrap().1, expected, "step {step}");
            }
            if step == 3 {
                assert_eq!(new_rules, old_rules, "unaffected rules are shared");
            }
            old_rules = new_rules;
            // Endpoint `a` sends the same flow in each step, so the rule's hit counter must keep
            // growing across recompilations.
            let policy = tables.port(model.endpoints["a"].id).policy.clone().unwrap();
            let rules = policy.rules.as_ref().unwrap();
            let socket = Socket { address: IpAddr::from([10, 0, 9, 66]).into(), port: 80 };
            let ends = Ends { source: socket, destination: socket };
            let flow = Flow::new(Direction::Sent, protocol::TCP, &ends);
            hits += u64::from(rules.judge(&flow).is_some());
            assert_eq!(rules.iter().last().unwrap().1, hits, "step {step}");
        }
    }
}
