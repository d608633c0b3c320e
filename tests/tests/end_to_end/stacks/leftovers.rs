//! The state of the hosts that a removed stack must leave as it found it.

use tests::prelude::*;

use super::layout::host_name;
use super::stack::{Driver, STACK};
use super::swarm::Swarm;

/// Lists one object per line. Chains and rules that serve all networks may appear with the first
/// one, so the ruleset is reduced to the addresses and ports that a stack can have. The same holds
/// for the veth of flow offload, of which a host has one.
const HOST_STATE: &str = r#"set -e
    docker ps --all --format 'container {{.Names}}'
    ip -brief link | sed -E '/^heddle-[0-9a-f]{8}@/d; s/ .*//; s/^/device /'
    { ip -4 route show table all; ip -6 route show table all; } | sed -E '/fe80::|ff00::/d; s/ linkdown//; s/^/route /'
    { ip -4 rule; ip -6 rule; } | sed 's/^/rule /'
    ss --no-header --listening --numeric --tcp --udp 'sport >= 8080 and sport < 32768' | awk '{ print "socket", $1, $5 }'
    nft --stateless list ruleset | sed -nE '/\b(10\.(0\.[1-9]|77\.)|(80[89][0-9]|81[0-9]{2}|300[0-9]{2})\b)/s/^\s*/nftables /p'
"#;
/// Docker's overlay is no expected value for these: on a busy node, it sometimes keeps a removed
/// network with its namespaces.
const NETWORK_STATE: &str = r#"
    docker network ls --format 'network {{.Name}}'
    ls /run/docker/netns | sed 's/^/namespace /'
"#;
const HEDDLE_STATE: &str = r#"
    for kind in network endpoint remote service; do heddle $kind ls | awk -v kind=$kind 'NR > 1 { print "heddle", kind, $1 }'; done
"#;

/// Whether a node has kept a network of the removed stack, whose name the next stack could not use.
pub(super) fn has_stack_network(swarm: &Swarm) -> bool {
    let list = format!("docker network ls --quiet --filter name={STACK}_");
    swarm.hosts.iter().any(|host| !host.run(&list).is_empty())
}

pub(super) struct HostState(BTreeSet<String>);

impl HostState {
    pub(super) fn read(swarm: &Swarm) -> Self {
        let script = match swarm.driver {
            Driver::Overlay => HOST_STATE.to_owned(),
            Driver::Heddle => [HOST_STATE, NETWORK_STATE, HEDDLE_STATE].concat(),
        };
        let read_host = |host: usize| {
            let state = swarm.hosts[host].run(&script);
            Vec::from_iter(state.lines().map(|line| format!("{}: {line}", host_name(host))))
        };
        Self(concurrently(swarm.layout.hosts(), read_host).into_iter().flatten().collect())
    }

    /// Describes what has been added or lost since `earlier`.
    pub(super) fn changes_since(&self, earlier: &Self) -> Vec<String> {
        let added = self.0.difference(&earlier.0).map(|line| format!("left over on {line}"));
        added.chain(earlier.0.difference(&self.0).map(|line| format!("lost on {line}"))).collect()
    }
}
