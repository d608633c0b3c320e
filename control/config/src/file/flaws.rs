//! Finds the [flaws](crate::flaw) of a valid file, each at its line.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::{Configuration, table_list};
use crate::document::report::{MAX_PROBLEMS, Problem};
use crate::document::{Node, Path, Value};
use crate::flaw::{Flaw, KeyFlaw, RuleContext, Surroundings};
use crate::nft_identifier;
use crate::policy::AccessRule;
use crate::service::Mode;

/// `config` is what `root` was read into without an error, so both have the same objects.
pub(super) fn find(config: &Configuration, root: &Node) -> Vec<Problem> {
    let ports = config.ports.iter().map(|port| (&*port.network, &*port.name));
    let services = config.services.iter().map(|service| (&*service.network, &*service.name));
    let remotes = config.remotes.iter();
    let remotes = remotes.filter_map(|remote| Some((&*remote.network, remote.name.as_deref()?)));
    let members = HashSet::<_>::from_iter(ports.chain(services).chain(remotes));
    let network_names = HashSet::<_>::from_iter(config.networks.iter().map(|found| &*found.name));

    let networks = config.networks.iter().map(|found| (&found.name, &found.policy, Some(found)));
    let ports = config.ports.iter().map(|port| (&port.network, &port.policy, None));
    let owners = networks.zip(tables(root, "network")).chain(ports.zip(tables(root, "port")));
    let rule_problems = owners.flat_map(|((network_name, policy, network), (path, table))| {
        let has_name =
            |name: &str| members.contains(&(&**network_name, name)) || network_names.contains(name);
        rule_problems(&RuleContext { policy, network, has_name: &has_name }, &path, table)
    });
    (rule_problems.chain(vni_problems(config, root)))
        .chain(setting_problems(config, root))
        .chain(device_problem(config))
        .take(MAX_PROBLEMS)
        .collect()
}

fn setting_problems(config: &Configuration, root: &Node) -> Vec<Problem> {
    let parents = || config.networks.iter().filter_map(|network| network.parent.as_ref()).collect();
    let surroundings = Surroundings { outside: &config.outside, parents: &parents };
    let by_name =
        HashMap::<_, _>::from_iter(config.networks.iter().map(|found| (&found.name, found)));
    let of_networks = config
        .networks
        .iter()
        .map(|network| surroundings.network_flaw(network).or_else(|| lan_flaw(config, network)));
    let of_ports =
        config.ports.iter().map(|port| surroundings.port_flaw(port, by_name.get(&port.network)?));
    let mut floating = BTreeSet::new();
    let of_services = config
        .services
        .iter()
        .map(|service| service.floating_flaw(&mut floating).or(service.flaw()));
    (of_networks.zip(tables(root, "network")))
        .chain(of_ports.zip(tables(root, "port")))
        .chain(of_services.zip(tables(root, "service")))
        .filter_map(|(flaw, (path, _))| flaw.map(|(key, flaw)| flaw.at(path.key(key))))
        .collect()
}

/// What a network's LAN port defeats: its default gateway, and snooping.
fn lan_flaw(config: &Configuration, network: &crate::NetworkConfig) -> Option<KeyFlaw> {
    let name = &network.name;
    if network.multicast_snooping
        && config.network_has_key(name, "multicast_snooping")
        && config.ports.iter().any(|port| port.lan && port.network == *name)
    {
        let found =
            "`multicast_snooping` in a network that floods multicast to its LAN port".to_owned();
        let advice = "remove `multicast_snooping`".to_owned();
        return Some(("multicast_snooping", Flaw { found, expected: "no such key", advice }));
    }
    let mut unnamed =
        config.written_keys.unnamed_gateways.iter().filter(|gateway| gateway.network == *name);
    unnamed.find_map(|gateway| {
        let subnet = network.subnet_of(gateway.address)?;
        let has_no_gateway = network.subnets.iter().all(|subnet| subnet.gateway.is_none());
        let needs_gateway = |service: &&std::sync::Arc<crate::ServiceConfig>| {
            let has_vip = service.vips.iter().any(|vip| subnet.prefix.contains(vip));
            let is_served_here = service.network == *name && service.mode == Mode::Vip;
            is_served_here && has_vip
                || has_no_gateway && (is_served_here || service.network_of_backends() == name)
        };
        let user = match config.services.iter().find(needs_gateway) {
            Some(service) => service.title(),
            None if network.host_member && has_no_gateway => "`host_member`".to_owned(),
            None => return None,
        };
        let key = gateway.key();
        let flaw = Flaw {
            found: format!("no `{key}` in network `{name}`, which has a LAN port"),
            expected: "a free address, since the subnet's first one is usually the router's",
            advice: format!(
                "{user} needs it; add `{key} = \"{}\"` if that is not in use",
                gateway.address
            ),
        };
        Some((key, flaw))
    })
}

/// The device gives its name to heddle's nftables table.
fn device_problem(config: &Configuration) -> Option<Problem> {
    let device = &config.outside.device;
    let flaw = Flaw {
        found: format!("{device:?}, which nftables cannot take as the name of a table"),
        expected: "letters, digits, `_`, `.` and `-`",
        advice: format!("write `{}`", nft_identifier(device)),
    };
    (nft_identifier(device) != *device)
        .then(|| flaw.at(Path::default().key("outside").key("device")))
}

/// The first flaw in each entry of a table's `acl`.
fn rule_problems(context: &RuleContext<'_>, path: &Path, table: &Node) -> Vec<Problem> {
    let mut rules = context.policy.rules.iter().flatten();
    let Some(acl) = table.get("acl").filter(|_| rules.any(|rule| context.flaw_of(rule).is_some()))
    else {
        return Vec::new();
    };
    let path = path.key("acl");
    let entries = match &acl.value {
        Value::List(items) => Vec::from_iter((0..).map(|index| path.index(index)).zip(items)),
        _ => vec![(path, acl)],
    };
    let problem_of = |(path, entry): (Path, &Node)| {
        let rules = AccessRule::parse_list(entry.as_str()?).ok()?;
        Some(rules.iter().find_map(|rule| context.flaw_of(rule))?.flaw.at(path))
    };
    entries.into_iter().filter_map(problem_of).collect()
}

fn vni_problems(config: &Configuration, root: &Node) -> impl Iterator<Item = Problem> {
    let remotes = config.remotes.iter().map(|remote| (&remote.network, &remote.peer));
    let peer_by_network = HashMap::<_, _>::from_iter(remotes);
    config.networks.iter().zip(tables(root, "network")).filter_map(move |(network, (path, _))| {
        network.overlay.filter(|overlay| overlay.vni.is_none())?;
        let peer = network.peers.first().or(peer_by_network.get(&network.name).copied())?;
        Some(Flaw::missing_vni(&network.name, peer).at(path.key("vni")))
    })
}

/// The tables under `[[key]]`, with their paths.
fn tables<'n>(root: &'n Node, key: &'n str) -> impl Iterator<Item = (Path, &'n Node)> {
    let paths = (0..).map(move |index| Path::default().key(key).index(index));
    paths.zip(table_list(root, key, &mut Vec::new()))
}
