//! Splits a policy's rules into what the classifier matches, and their further conditions.

use std::sync::Arc;

use config::policy::{self, AccessRule, Policy, Subject, Zone};
use config::service::BackendTarget;
use dataplane::wire::ipv6;
use ipnet::IpNet;
use model::objects::{Model, Network};
use pipelines::tables::policy::{Binding, Condition, Direction, Ranges, Rule, Rules};

use super::sets::{AddressSets, Side};
use super::zones::ranges_of;

/// The classifier of a policy. It is `old` if that is the same, and otherwise continues its hit
/// counts where it can.
pub(super) fn classify(
    old: Option<&Arc<Rules>>,
    model: &Model,
    network: &Network,
    policy: &Policy,
    is_endpoint: bool,
) -> Arc<Rules> {
    let addresses =
        |subject: &Option<Subject>| fixed_addresses(model, network, policy, subject.as_ref()?);
    let compile = |rule: &AccessRule| {
        let has_published_ports =
            rule.to.as_ref().is_some_and(|subject| policy.selection(subject).is_some());
        Rule {
            allows: rule.allows,
            direction: rule.effective_direction(is_endpoint).map(|direction| match direction {
                policy::Direction::In => Direction::Received,
                _ => Direction::Sent,
            }),
            protocol: rule.protocol,
            from: addresses(&rule.from),
            to: addresses(&rule.to),
            ports: rule.ports.clone().filter(|_| !has_published_ports),
        }
    };
    let rules = Vec::from_iter(policy.rules.iter().flatten().map(compile));
    if let Some(old) = old.filter(|old| old.iter().map(|(rule, _)| rule).eq(&rules)) {
        return Arc::clone(old);
    }
    let rules = Rules::new(rules);
    if let Some(old) = old {
        rules.inherit_hits(old);
    }
    Arc::new(rules)
}

/// Gives a policy's classifier the rest of its rules, for an endpoint of `project`.
pub(super) fn bind<'m>(
    classifier: &Rules,
    sets: &mut AddressSets<'m>,
    network: &Network,
    policy: &Policy,
    project: Option<&'m str>,
    binding: Binding,
) -> Rules {
    let rules = (0..).zip(policy.rules.iter().flatten());
    let rejecting = rules.filter_map(|(index, rule)| rule.rejects.then_some(index)).collect();
    classifier.bind(conditions(sets, network, policy, project), binding).with_rejecting(rejecting)
}

/// The conditions of each rule, for an endpoint of `project`.
fn conditions<'m>(
    sets: &mut AddressSets<'m>,
    network: &Network,
    policy: &Policy,
    project: Option<&'m str>,
) -> Vec<Vec<Condition>> {
    let conditions_of = |rule: &AccessRule| {
        let mut set_of = |subject: &Subject, side| match subject {
            Subject::Zone(zone) => Some(sets.zone(*zone, side)),
            _ => Some(sets.containers(network, policy.selection(subject)?, project, rule.allows)),
        };
        let ports = rule.ports.clone().unwrap_or(0..=u16::MAX);
        let source = rule.from.as_ref().and_then(|subject| set_of(subject, Side::Source));
        let mut conditions = Vec::from_iter(source.map(Condition::Source));
        let mut destination = rule.to.as_ref();
        if let Some(Subject::Domain(domain, addresses)) = destination {
            conditions.push(Condition::Domain(domain.id()));
            destination =
                addresses.as_deref().or(rule.allows.then_some(&Subject::Zone(Zone::Internet)));
        }
        let side = Side::Destination { allows: rule.allows };
        let destination = destination.and_then(|subject| set_of(subject, side));
        conditions.extend(destination.map(|set| Condition::Destination(set, ports)));
        conditions
    };
    policy.rules.iter().flatten().map(conditions_of).collect()
}

/// The addresses to which the classifier restricts a subject.
fn fixed_addresses(
    model: &Model,
    network: &Network,
    policy: &Policy,
    subject: &Subject,
) -> Option<Ranges> {
    match subject {
        Subject::Prefix(prefix) => Some(ranges_of([*prefix])),
        Subject::Name(name) if policy.selection(subject).is_none() => {
            Some(object_addresses(model, network, name))
        }
        Subject::Domain(_, Some(addresses)) => fixed_addresses(model, network, policy, addresses),
        _ => None,
    }
}

/// The addresses of the endpoint, service or network with a name. There are none if it does not
/// exist.
pub(crate) fn object_addresses(model: &Model, network: &Network, name: &str) -> Ranges {
    if let Some(owner) = model.address_owner(network.id, &BackendTarget::Endpoint(name.to_owned()))
    {
        let learned = owner.endpoint.iter().flat_map(|it| model.learned_addresses(&it.spec.name));
        let unlisted = learned.chain([ipv6::link_local(owner.mac)]).map(Into::into);
        return Ranges::of_addresses(owner.addresses.iter().map(IpNet::addr).chain(unlisted));
    }
    if let Some(service) = model.services.get(name).filter(|service| service.segment == network.id)
    {
        return Ranges::of_addresses(service.vips.iter().copied());
    }
    let subnets = model.networks.get(name).into_iter().flat_map(|network| &network.spec.subnets);
    ranges_of(subnets.map(|subnet| subnet.prefix))
}
