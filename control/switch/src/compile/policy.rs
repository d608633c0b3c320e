//! Compiles access control lists (ACLs) and DSCP marking, resolving the names in rules to
//! addresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use config::service::BackendTarget;
use config::{Rule, RuleTarget};
use dataplane::wire::ipv6;
use ipnet::IpNet;
use model::{Change, Endpoint, Model, Network};
use pipelines::tables::policy::{self, Direction, Policy, Ranges, Rules};
use pipelines::tables::{Role, Tables};

/// An endpoint's ACL and DSCP policy. Unchanged rules are shared with the previous tables, with
/// their hit counters.
pub(super) fn endpoint_policy(
    tables: &Tables,
    model: &Model,
    network: &Network,
    endpoint: &Endpoint,
) -> Option<Arc<Policy>> {
    let old_policy = tables.port(endpoint.id).policy.as_ref();
    let endpoint_rules = endpoint.spec.acl.as_ref().map(|acl| {
        let rules = acl.iter().map(|rule| endpoint_rule(model, network, rule)).collect();
        reuse_or_create(old_policy.and_then(|old_policy| old_policy.rules.as_ref()), rules)
    });
    let marking = endpoint.spec.dscp.map(|dscp| dscp.0);
    let has_policy = endpoint_rules.is_some() || marking.is_some() || network.spec.acl.is_some();
    has_policy.then(|| {
        let policy = Policy { rules: endpoint_rules, marking };
        old_policy.filter(|old| ***old == policy).cloned().unwrap_or_else(|| Arc::new(policy))
    })
}

pub(super) fn put_network_acl(tables: &mut Tables, model: &Model, network: &Network) {
    let old_rules = tables.rules.row(network.id.index()).cloned().flatten();
    let rules = network.spec.acl.as_ref().map(|acl| {
        let rules = acl.iter().map(|rule| network_rule(model, network, rule)).collect();
        reuse_or_create(old_rules.as_ref(), rules)
    });
    if old_rules != rules {
        *tables.rules.row_mut(network.id.index()) = rules;
    }
}

/// Recompiles the rules that refer to a name affected by `changes`.
pub(super) fn apply(tables: &mut Tables, changes: &[Change], model: &Model) {
    let names: BTreeSet<&str> = changes.iter().flat_map(affected_names).collect();
    if names.is_empty() {
        return;
    }
    let is_affected = |rule: &Rule| rule.names().any(|name| names.contains(name));
    for network in model.networks.values() {
        if network.spec.acl.iter().flatten().any(is_affected) {
            put_network_acl(tables, model, network);
        }
    }
    for endpoint in names.iter().flat_map(|name| model.naming(name)) {
        let network = model.networks.get(&endpoint.spec.network);
        // Skip an endpoint that has no row yet: a later change in this batch adds it.
        let has_row = tables.port(endpoint.id).role != Role::Vacant;
        if let Some(network) = network.filter(|_| has_row) {
            let policy = endpoint_policy(tables, model, network, endpoint);
            if tables.port(endpoint.id).policy != policy {
                tables.ports.row_mut(endpoint.id.index()).policy = policy;
            }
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

fn reuse_or_create(old_rules: Option<&Arc<Rules>>, rules: Vec<policy::Rule>) -> Arc<Rules> {
    let unchanged_rules = old_rules.filter(|old| old.iter().map(|(rule, _)| rule).eq(&rules));
    unchanged_rules.cloned().unwrap_or_else(|| {
        let rules = Rules::new(rules);
        old_rules.into_iter().for_each(|old_rules| rules.count_on(old_rules));
        Arc::new(rules)
    })
}

/// Compiles a rule of an endpoint's ACL. The side that the rule omits (`from` or `to`) is the endpoint itself, which gives the direction.
fn endpoint_rule(model: &Model, network: &Network, rule: &Rule) -> policy::Rule {
    let direction = match (&rule.from, &rule.to) {
        (None, Some(_)) => Some(Direction::Sent),
        (Some(_), None) => Some(Direction::Received),
        _ => None,
    };
    policy::Rule { direction, ..network_rule(model, network, rule) }
}

fn network_rule(model: &Model, network: &Network, rule: &Rule) -> policy::Rule {
    let resolve_target = |target: &Option<RuleTarget>| {
        let target = target.as_ref().filter(|target| **target != RuleTarget::Any)?;
        Some(resolve_addresses(model, network, target))
    };
    policy::Rule {
        allows: rule.allows,
        direction: None,
        protocol: rule.protocol,
        from: resolve_target(&rule.from),
        to: resolve_target(&rule.to),
        ports: rule.ports.clone(),
    }
}

/// Resolves a rule's source or destination to address ranges. A name that does not exist resolves to no addresses.
fn resolve_addresses(model: &Model, network: &Network, target: &RuleTarget) -> Ranges {
    let host_prefix = |net: &IpNet| IpNet::from(net.addr());
    let nets: Vec<IpNet> = match target {
        RuleTarget::Any => Vec::new(),
        RuleTarget::Prefix(prefix) => vec![*prefix],
        RuleTarget::Name(name) => {
            let service = model.services.get(name).filter(|service| service.segment == network.id);
            let endpoint = BackendTarget::Endpoint(name.clone());
            if let Some(owner) = model.resident(network.id, &endpoint) {
                let link_local = IpNet::from(std::net::IpAddr::V6(ipv6::link_local(owner.mac)));
                owner.addresses.iter().map(host_prefix).chain([link_local]).collect()
            } else if let Some(service) = service {
                service.vips.iter().copied().map(IpNet::from).collect()
            } else {
                let subnets = model.networks.get(name).map(|network| &network.spec.subnets);
                subnets.into_iter().flatten().map(|subnet| subnet.prefix).collect()
            }
        }
    };
    Ranges::new(nets.into_iter().map(|net| (net.network(), net.prefix_len())))
}

#[cfg(test)]
mod tests {
    use dataplane::wire::protocol;
    use pipelines::packet::address::Socket;
    use pipelines::packet::rewrite::Ends;
    use pipelines::tables::policy::Flow;
    use std::net::IpAddr;

    use super::*;
    use crate::compile::tests::{TestSwitch, WEB, parse_desired};

    fn port_toml(name: &str, extra_keys: &str) -> String {
        format!("[[port]]\nnetwork = \"web\"\nname = \"{name}\"\nkind = \"memory\"\n{extra_keys}\n")
    }

    /// For the ACLs of endpoint `a` and the network: a pointer to the compiled rules, to detect rebuilds, and the last rule's destination.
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
            let (tables, model) = (&switch.tables, switch.inventory.model());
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
            // Endpoint `a` sends the same flow in each step, so the rule's hit counter must keep growing across recompilations.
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
