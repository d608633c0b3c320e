//! Compiles access control lists (ACLs) and DSCP marking, resolving the names in rules to
//! addresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use config::service::BackendTarget;
use config::{Rule, RuleTarget};
use dataplane::wire::ipv6;
use ipnet::IpNet;
use model::{Change, Endpoint, Model, Network};
use pipelines::tables::policy::{Direction, Policy, Ranges, Rules};
use pipelines::tables::{Role, Tables};

/// What is special about an endpoint's packets. Rules that say the same as before are the same, with what they have counted.
pub(super) fn of(
    tables: &Tables,
    model: &Model,
    network: &Network,
    endpoint: &Endpoint,
) -> Option<Arc<Policy>> {
    let before = tables.port(endpoint.id).policy.as_ref();
    let own = endpoint.spec.acl.as_ref().map(|acl| {
        let rules = acl.iter().map(|rule| of_endpoint(model, network, rule)).collect();
        keep(before.and_then(|before| before.rules.as_ref()), rules)
    });
    let marking = endpoint.spec.dscp.map(|dscp| dscp.0);
    let is_special = own.is_some() || marking.is_some() || network.spec.acl.is_some();
    is_special.then(|| {
        let policy = Policy { rules: own, marking };
        before.filter(|before| ***before == policy).cloned().unwrap_or_else(|| Arc::new(policy))
    })
}

/// Puts the rules of a network in force.
pub(super) fn put(tables: &mut Tables, model: &Model, network: &Network) {
    let before = tables.rules.row(network.id.index()).cloned().flatten();
    let rules = network.spec.acl.as_ref().map(|acl| {
        let rules = acl.iter().map(|rule| of_network(model, network, rule)).collect();
        keep(before.as_ref(), rules)
    });
    if before != rules {
        *tables.rules.row_mut(network.id.index()) = rules;
    }
}

/// Has rules mean who is called by a name now that changes concern.
pub(super) fn follow(tables: &mut Tables, changes: &[Change], model: &Model) {
    let names: BTreeSet<&str> = changes.iter().flat_map(names).collect();
    if names.is_empty() {
        return;
    }
    let is_named = |rule: &Rule| rule.names().any(|name| names.contains(name));
    for network in model.networks.values() {
        if network.spec.acl.iter().flatten().any(is_named) {
            put(tables, model, network);
        }
    }
    for endpoint in names.iter().flat_map(|name| model.naming(name)) {
        let network = model.networks.get(&endpoint.spec.network);
        // One that is still to be added gets its row then.
        let is_there = tables.port(endpoint.id).role != Role::Vacant;
        if let Some(network) = network.filter(|_| is_there) {
            let policy = of(tables, model, network, endpoint);
            if tables.port(endpoint.id).policy != policy {
                tables.ports.row_mut(endpoint.id.index()).policy = policy;
            }
        }
    }
}

/// What is called otherwise, or has other addresses.
fn names(change: &Change) -> Vec<&str> {
    match change {
        Change::EndpointAdded(one) | Change::EndpointRemoved(one) => vec![&one.spec.name],
        Change::EndpointChanged { old, new } => vec![&old.spec.name, &new.spec.name],
        Change::RemoteAdded(one) | Change::RemoteRemoved(one) => {
            one.spec.name.as_deref().into_iter().collect()
        }
        Change::RemoteChanged { old, new } => {
            [old, new].into_iter().filter_map(|one| one.spec.name.as_deref()).collect()
        }
        Change::ServiceAdded(one) | Change::ServiceRemoved(one) => vec![&one.spec.name],
        Change::ServiceChanged { old, new } => vec![&old.spec.name, &new.spec.name],
        Change::NetworkAdded(one) | Change::NetworkRemoved(one) => vec![&one.spec.name],
        Change::NetworkChanged { old, new } => vec![&old.spec.name, &new.spec.name],
        _ => Vec::new(),
    }
}

fn keep(before: Option<&Arc<Rules>>, rules: Vec<pipelines::tables::policy::Rule>) -> Arc<Rules> {
    let same = before.filter(|before| before.iter().map(|(rule, _)| rule).eq(&rules));
    same.cloned().unwrap_or_else(|| {
        let rules = Rules::new(rules);
        before.into_iter().for_each(|before| rules.count_on(before));
        Arc::new(rules)
    })
}

/// The endpoint is at the end that its rule does not name.
fn of_endpoint(model: &Model, network: &Network, rule: &Rule) -> pipelines::tables::policy::Rule {
    let direction = match (&rule.from, &rule.to) {
        (None, Some(_)) => Some(Direction::Sent),
        (Some(_), None) => Some(Direction::Received),
        _ => None,
    };
    pipelines::tables::policy::Rule { direction, ..of_network(model, network, rule) }
}

fn of_network(model: &Model, network: &Network, rule: &Rule) -> pipelines::tables::policy::Rule {
    let find = |who: &Option<RuleTarget>| {
        let who = who.as_ref().filter(|who| **who != RuleTarget::Any)?;
        Some(resolve_addresses(model, network, who))
    };
    pipelines::tables::policy::Rule {
        allows: rule.allows,
        direction: None,
        protocol: rule.protocol,
        from: find(&rule.from),
        to: find(&rule.to),
        ports: rule.ports.clone(),
    }
}

/// The addresses that a rule's source or destination stands for; none while the name is unknown.
fn resolve_addresses(model: &Model, network: &Network, who: &RuleTarget) -> Ranges {
    let whole = |net: &IpNet| IpNet::from(net.addr());
    let nets: Vec<IpNet> = match who {
        RuleTarget::Any => Vec::new(),
        RuleTarget::Prefix(prefix) => vec![*prefix],
        RuleTarget::Name(name) => {
            if let Some(one) = model.resident(network.id, &BackendTarget::Endpoint(name.clone())) {
                let own = IpNet::from(std::net::IpAddr::V6(ipv6::link_local(one.mac)));
                one.addresses.iter().map(whole).chain([own]).collect()
            } else if let Some(service) =
                model.services.get(name).filter(|service| service.segment == network.id)
            {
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
    use std::net::IpAddr;
    use std::time::Duration;

    use config::Config;
    use dataplane::wire::protocol;
    use model::ipam::Ipam;
    use model::{Desired, Inventory};
    use pipelines::packet::address::Socket;
    use pipelines::packet::rewrite::Ends;
    use pipelines::tables::Tables;
    use pipelines::tables::policy::Flow;

    use super::*;
    use crate::adjacency::PeerPaths;
    use crate::compile::compile_all;
    use crate::compile::testing::SEED;
    use crate::compile::tests::follow as follow_to;

    const WEB: &str =
        "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";

    fn port(name: &str, more: &str) -> String {
        format!("[[port]]\nnetwork = \"web\"\nname = \"{name}\"\nkind = \"memory\"\n{more}\n")
    }

    /// Where the rules of `a` and of the network are in memory, and the last ranges that they name.
    fn rules(tables: &Tables, inventory: &Inventory) -> [Option<(usize, Option<Ranges>)>; 2] {
        let model = inventory.model();
        let own = tables.port(model.endpoints["a"].id).policy.clone();
        let own = own.and_then(|policy| policy.rules.clone());
        let networks = tables.rules.row(model.networks["web"].id.index()).cloned().flatten();
        [own, networks].map(|rules| {
            let rules = rules?;
            let last = rules.iter().last().and_then(|(rule, _)| rule.to.clone());
            Some((Arc::as_ptr(&rules).addr(), last))
        })
    }

    #[test]
    fn rules_follow_whom_they_name() {
        let own = port("a", "acl = [\"deny tcp to any port 25\", \"allow any to b\"]");
        let web = format!("{WEB}acl = [\"allow any to b\"]\n");
        let b = |host: u8| port("b", &format!("address = \"10.0.9.{host}\""));
        let service = "[[service]]\nname = \"b\"\nnetwork = \"web\"\nvip = \"10.0.9.200\"\nports = [{ target = 80 }]\n";
        let steps = [
            (format!("{web}{own}"), None),
            (format!("{web}{own}{}", b(66)), Some(66)),
            (format!("{web}{own}{}{}", b(66), port("c", "")), Some(66)),
            (format!("{web}{own}{}", b(67)), Some(67)),
            (format!("{web}{own}{service}"), Some(200)),
            (format!("{web}{own}"), None),
        ];
        let mut inventory = Inventory::new(Ipam::new(Duration::ZERO));
        let mut tables = compile_all(inventory.model(), &PeerPaths::default(), SEED);
        let (mut before, mut times) = ([None, None], 0);
        for (step, (text, expected)) in (1..).zip(steps) {
            let desired = Desired::new(&Config::parse(&text, "test").unwrap(), &[]).0;
            (inventory, tables) =
                follow_to(&inventory, &tables, &desired, Duration::from_secs(step)).unwrap();
            let found = rules(&tables, &inventory);
            let endpoint = inventory.model().endpoints.get("b");
            let own = endpoint.map(|b| (ipv6::link_local(b.mac).into(), 128));
            let own = expected.map(|host| ([10, 0, 9, host].into(), 32)).into_iter().chain(own);
            let expected = Some(Ranges::new(own));
            for rules in &found {
                assert_eq!(rules.as_ref().unwrap().1, expected, "step {step}");
            }
            if step == 3 {
                assert_eq!(found, before, "nothing of it has changed");
            }
            before = found;
            // `a` asks the same in each step, and it is counted on.
            let own = tables.port(inventory.model().endpoints["a"].id).policy.clone().unwrap();
            let rules = own.rules.as_ref().unwrap();
            let asked = Socket { address: IpAddr::from([10, 0, 9, 66]).into(), port: 80 };
            let met = rules.judge(&Flow::new(
                Direction::Sent,
                protocol::TCP,
                &Ends { source: asked, destination: asked },
            ));
            times += u64::from(met.is_some());
            assert_eq!(rules.iter().last().unwrap().1, times, "step {step}");
        }
    }
}
