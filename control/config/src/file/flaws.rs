//! Finds the [flaws](crate::flaw) of a valid file, each at its line.

use std::collections::{HashMap, HashSet};

use super::{Configuration, table_list};
use crate::document::report::{MAX_PROBLEMS, Problem};
use crate::document::{Node, Path, Value};
use crate::flaw::{Flaw, RuleContext};
use crate::policy::AccessRule;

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
    rule_problems.chain(vni_problems(config, root)).take(MAX_PROBLEMS).collect()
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
