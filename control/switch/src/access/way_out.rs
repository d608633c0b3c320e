//! Decides whether a container's rules leave it a way out of its networks. Without one, none of its
//! DNS queries is forwarded, since a name can carry data. Docker's internal networks do the same.

use config::policy::{AccessRule, Direction, Policy, Subject, Zone};
use model::access::Member;
use model::objects::{Endpoint, Model, Network};
use pipelines::tables::policy::Ranges;

use crate::compile::policy::object_addresses;
use crate::compile::policy::zones::{Zones, parse, public, ranges_of};

/// The destinations that stay on a network's link.
const ON_LINK: [&str; 4] = ["224.0.0.0/4", "255.255.255.255/32", "fe80::/10", "ff00::/8"];

/// Whether an endpoint's rules allow no outside destination, and no other network of its container
/// leads outside.
pub(super) fn is_closed(model: &Model, endpoint: &Endpoint) -> bool {
    let is_audit = model.effective_policy(endpoint).is_audit();
    let leads_outside = |other: &Endpoint| {
        let policy = model.effective_policy(other);
        let is_internal =
            model.networks.get(&other.spec.network).is_some_and(|network| network.spec.internal);
        let is_open = policy.is_audit() && !is_audit || !has_closed_rules(model, other);
        policy.dns_filter_setting() == Some(false) || is_open && !is_internal
    };
    // Rules close a task's devices in the swarm's own networks.
    let has_foreign_egress = model.container(&endpoint.spec.name).is_some_and(|container| {
        container.has_other_egress
            && container.other_networks.len() > container.swarm_networks.len()
    });
    has_closed_rules(model, endpoint)
        && !has_foreign_egress
        && !model.in_same_netns(endpoint).any(|other| leads_outside(other))
}

/// Whether an endpoint has rules, of which none allows an outside destination, and does not ask for
/// its lookups by `dns_filter = false`.
fn has_closed_rules(model: &Model, endpoint: &Endpoint) -> bool {
    let policy = model.effective_policy(endpoint);
    let Some(network) = model.networks.get(&endpoint.spec.network) else { return false };
    if !policy.has_rules() || policy.dns_filter_setting() == Some(false) {
        return false;
    }
    let initiator = Initiator { model, network, endpoint };
    let mut undecided = outside_of(model, network);
    for (part, is_own) in [(&policy.endpoint, true), (&policy.network, false)] {
        let Some(part) = part else { continue };
        for rule in part.rules.iter().flatten().filter(|rule| initiator.matches(rule, part, is_own))
        {
            let rest = undecided.without(&destinations(rule));
            if rule.allows && rest != undecided {
                return false;
            }
            if !rule.allows && rule.protocol.is_none() {
                undecided = rest;
            }
        }
    }
    true
}

/// The addresses of machines other than a network's endpoints.
fn outside_of(model: &Model, network: &Network) -> Ranges {
    let subnets = network.spec.subnets.iter().filter(|_| !model.has_lan(network));
    let inside = ranges_of(subnets.map(|subnet| subnet.prefix));
    Zones::everything().without(&parse(&ON_LINK)).without(&inside)
}

/// The destinations of a rule, apart from the host and heddle's objects.
fn destinations(rule: &AccessRule) -> Ranges {
    match rule.to.as_ref().unwrap_or(&Subject::Any) {
        Subject::Domain(..) if rule.allows => Zones::everything(),
        subject => addresses(subject),
    }
}

fn addresses(subject: &Subject) -> Ranges {
    match subject {
        Subject::Any => Zones::everything(),
        Subject::Prefix(prefix) => ranges_of([*prefix]),
        Subject::Zone(Zone::Internet) => public(),
        Subject::Zone(Zone::Private) => Zones::everything().without(&public()),
        _ => Ranges::default(),
    }
}

/// An endpoint as the initiator of flows.
struct Initiator<'m> {
    model: &'m Model,
    network: &'m Network,
    endpoint: &'m Endpoint,
}

impl Initiator<'_> {
    /// Whether a rule of `policy` applies to the endpoint's outgoing flows.
    fn matches(&self, rule: &AccessRule, policy: &Policy, is_own: bool) -> bool {
        if rule.effective_direction(is_own) == Some(Direction::In) {
            return false;
        }
        let Some(source) = &rule.from else { return true };
        let member = Member::of_endpoint(self.model, self.endpoint);
        if let Some(selection) = policy.selection(source) {
            // An unidentified container matches every `deny`, and no `allow`.
            return member.matches(&selection, member.project()).unwrap_or(!rule.allows);
        }
        let sources = match source {
            Subject::Zone(zone) => return *zone == Zone::Private,
            Subject::Name(name) => object_addresses(self.model, self.network, name),
            source => addresses(source),
        };
        member.addresses().any(|address| sources.contains(address.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the port `a` is closed, with these keys of its network and its own. `rest` follows.
    fn is_port_closed(network_keys: &str, port_keys: &str, rest: &str) -> bool {
        let text = format!(
            "[[network]]\nname = 'web'\ndriver = 'bridge'\nsubnets = ['10.0.9.0/24']\n{network_keys}\n\
             [[port]]\nnetwork = 'web'\nname = 'a'\nkind = 'veth'\nnetns = 'a'\n{port_keys}\n{rest}"
        );
        let file = config::Configuration::parse(&text, "test").unwrap();
        let model = &model::check::check_file(&file, "test".as_ref()).unwrap().model;
        is_closed(model, &model.endpoints["a"])
    }

    #[test]
    fn endpoint_is_closed_unless_a_rule_allows_an_outside_destination() {
        for (acl, is_closed) in [
            ("deny any", true),
            ("allow tcp from any port 80", true),
            ("allow any to web; allow any to 10.0.9.0/25; allow udp to 224.0.0.251", true),
            ("allow any to @host; allow any to service:db", true),
            ("deny any to @internet; deny any to @private; allow any", true),
            ("allow icmp", false),
            ("deny tcp to any; allow any", false),
            ("deny any from any; allow any to @private", false),
            ("allow tcp to 10.0.0.0/8 port 443", false),
            ("allow tcp to domain:example.org", false),
        ] {
            assert_eq!(is_port_closed("", &format!("acl = '{acl}'"), ""), is_closed, "{acl}");
        }
        assert!(!is_port_closed("", "", ""));
        assert!(!is_port_closed("dns_filter = false", "acl = 'deny any'", ""));
    }

    #[test]
    fn networks_rule_opens_only_the_endpoints_that_it_applies_to() {
        for (acl, port_keys, is_closed) in [
            ("allow out any to @internet", "", false),
            ("allow out any to @internet", "acl = 'deny any'", true),
            ("allow any from a to @internet", "", false),
            ("allow any from b to @internet", "", true),
            ("allow any from container:a to @internet", "", false),
            ("allow any from container:b to @internet", "", true),
            ("allow in tcp from any port 80", "", true),
        ] {
            assert_eq!(
                is_port_closed(&format!("acl = '{acl}'"), port_keys, ""),
                is_closed,
                "{acl}"
            );
        }
    }

    #[test]
    fn another_network_of_the_container_can_be_its_way_out() {
        for (keys, is_closed) in
            [("", false), ("internal = true", true), ("acl = 'deny any'", true)]
        {
            let other = format!(
                "[[network]]\nname = 'front'\ndriver = 'bridge'\nsubnets = ['10.0.8.0/24']\n{keys}\n\
                 [[port]]\nnetwork = 'front'\nname = 'b'\nkind = 'veth'\nnetns = 'a'\ndevice = 'eth1'"
            );
            assert_eq!(is_port_closed("", "acl = 'deny any'", &other), is_closed, "{keys}");
        }
    }
}
