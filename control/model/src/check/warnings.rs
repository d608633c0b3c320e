//! Warnings about unresolved references. An unresolved reference is not an error,
//! because the object may be created later.

use std::collections::BTreeSet;
use std::fmt;

use config::container::is_label;
use config::policy::{AccessRule, Policy, Subject};
use config::service::BackendTarget;
use dataplane::ids::SegmentId;

use crate::access::Member;
use crate::objects::{Endpoint, Model, Service};

/// A valid setting that is unlikely to work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// The kind of the object that has to change: `network`, `port`, `peer` or `service`.
    pub kind: &'static str,
    /// The object's name.
    pub name: String,
    /// What does not work.
    pub problem: String,
    /// What to write instead.
    pub fix: String,
}

impl Warning {
    /// A warning about the object of this kind and name.
    pub fn new(
        kind: &'static str,
        name: &str,
        problem: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self { kind, name: name.to_owned(), problem: problem.into(), fix: fix.into() }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name, problem, fix } = self;
        write!(f, "warning: {kind} {name}: {problem}\n  fix: {fix}")
    }
}

/// The name of each network with an ACL and a named bridge, and a warning that the kernel forwards
/// between the bridge's devices.
pub fn bridge_acl_warnings(model: &Model) -> impl Iterator<Item = (&str, String)> {
    let networks = model.networks.values().map(|network| &network.spec);
    networks.filter(|network| network.policy.rules.is_some()).filter_map(|network| {
        let name = &*network.name;
        let bridge = network.bridge()?;
        let warning = format!(
            "the acl of network {name} applies only to its endpoints: devices that are added to the bridge {bridge} reach each \
             other and the host without it"
        );
        Some((name, warning))
    })
}

/// One warning for each unresolved reference in an access rule, a mirror, a service or a network's
/// `peers`.
pub fn unresolved_references(model: &Model) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, network) in model.networks.iter() {
        for peer in network.spec.peers.iter().filter(|peer| !model.peers.contains_key(*peer)) {
            warnings.push(format!("no peer is named `{peer}`: it is not in network {name} yet"));
        }
    }
    let networks =
        model.networks.iter().map(|(name, object)| (object.id, name, model.network_policy(name)));
    let endpoints = model
        .endpoints
        .iter()
        .map(|(name, object)| (object.segment, name, model.endpoint_policy(name)));
    for (segment, owner, policy) in networks.chain(endpoints) {
        if let Some(policy) = policy {
            warnings.extend(policy_warnings(model, (segment, owner), policy));
        }
    }
    for endpoint in model.endpoints.values() {
        let (name, Some(mirror)) = (&endpoint.spec.name, &endpoint.spec.mirror) else { continue };
        let port = &mirror.port;
        warnings.push(match model.endpoints.get(port) {
            None if model.port(port).is_some() => format!(
                "`{port}` is a parent, an underlay or a peer, so it receives no mirrored packets of {name}: \
                 mirror to a port of kind `device`"
            ),
            None => format!("no port is named `{port}`: {name} is not mirrored yet"),
            Some(destination) if destination.spec.mirror.is_none() => continue,
            _ => {
                format!("`{port}` is itself mirrored, so it receives no mirrored packets of {name}")
            }
        });
    }
    for service in model.services.values().filter(|service| service.spec.host.is_none()) {
        let backends = service.spec.backends.iter();
        let backends = backends.filter(|backend| !model.is_retired(service.segment, backend));
        warnings.extend(backends.filter_map(|backend| {
            let target = &backend.target;
            let name = &service.spec.name;
            let warning = backend_warning(model, service, target)?;
            Some(match target {
                // The warning goes to the log, and a label's value may be a secret.
                BackendTarget::Endpoint(selector) if is_label(selector) => {
                    format!("a label of service {name} selects no endpoint yet")
                }
                _ => format!("backend `{target}` of service {name} {warning}"),
            })
        }));
    }
    warnings
}

/// One warning for each name of a heddle object that a policy has and the model lacks. Containers
/// cause none: they start in any order.
pub fn policy_warnings(
    model: &Model,
    (segment, owner): (SegmentId, &str),
    policy: &Policy,
) -> Vec<String> {
    let subjects = policy.subjects().filter(|subject| policy.selection(subject).is_none());
    let unknown = subjects.filter(
        |subject| matches!(subject, Subject::Name(name) if !is_known(model, segment, name)),
    );
    let names = BTreeSet::from_iter(unknown.map(Subject::to_string));
    let format_warning = |name| {
        format!(
            "nothing is named `{name}`: access rules of {owner} that refer to it match nothing yet"
        )
    };
    names.into_iter().map(format_warning).collect()
}

/// The subjects of a rule of `policy` that name nothing. `owner` is the endpoint that has the
/// policy, unless its network has.
pub fn unmatched_subjects(
    model: &Model,
    segment: SegmentId,
    owner: Option<&Endpoint>,
    policy: &Policy,
    rule: &AccessRule,
) -> Vec<String> {
    let is_unknown = |subject: &&Subject| match (policy.selection(subject), subject) {
        (Some(selection), _) => !model.members_of(segment).any(|member| {
            let project = owner.map_or(member, |owner| Member::of_endpoint(model, owner)).project();
            member.matches(&selection, project) == Some(true)
        }),
        (None, Subject::Name(name)) => !is_known(model, segment, name),
        _ => false,
    };
    rule.subjects().filter(is_unknown).map(Subject::to_string).collect()
}

pub(super) fn is_known(model: &Model, segment: SegmentId, name: &str) -> bool {
    model.address_owner(segment, &BackendTarget::Endpoint(name.to_owned())).is_some()
        || model.services.get(name).is_some_and(|service| service.segment == segment)
        || model.networks.contains_key(name)
}

fn backend_warning(model: &Model, service: &Service, target: &BackendTarget) -> Option<String> {
    let network = &model.networks.get(&service.spec.network)?.spec;
    let external_path = model.external_path(service, target);
    let warning = match *target {
        BackendTarget::Address(address, _) if service.vips.contains(&address) => {
            "is the service's own address, and can never be reached"
        }
        _ if external_path.is_some() => {
            let cause = external_path?.err()?;
            return (!model.awaits_own_address(service, &cause))
                .then(|| format!("cannot be reached: {cause}"));
        }
        BackendTarget::Address(address, _) if network.subnet_of(address).is_none() => {
            "is outside the network's subnets, and can never be reached"
        }
        _ if model.address_owner(service.segment, target).is_some() => return None,
        _ if !model.with_alias(service.segment, target).is_empty() => return None,
        _ => "is no endpoint of its network, and gets no connections yet",
    };
    Some(warning.to_owned())
}
