//! The record sync topology. A host pulls from every other host in a network or, where a network
//! spans hundreds of hosts, from a few relays.
//!
//! Relays are chosen by position on a ring, as in a continuous de Bruijn graph (M. Naor, U. Wieder:
//! Novel Architectures for P2P Applications, 2003): any two hosts are about log₄ n hops apart, and
//! few hosts change relays when one joins or leaves.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::HostId;
use crate::state::network_members::NetworkPeers;

/// A network with more other hosts than this uses relays.
pub(crate) const RELAY_THRESHOLD: usize = 200;
/// The out-degree of the de Bruijn graph.
const RELAY_DEGREE: u64 = 4;
/// 2⁶⁴ divided by the golden ratio. Its multiples spread consecutive host IDs evenly on the ring.
const GOLDEN_RATIO_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Which records a sync request asks for: only the peer's own, or also those that it relays for
/// other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecordScope {
    Own,
    All,
}

/// For each VNI, which records are requested from a peer: only its own, or all that it can relay.
pub(crate) type Subscriptions = BTreeMap<u32, RecordScope>;

/// The live hosts to sync from, with the subscriptions for each. Networks with more than
/// `relay_threshold` other hosts use relays.
pub(crate) fn sync_sources(
    local_host: HostId,
    network_peers: &NetworkPeers,
    dead: &BTreeSet<HostId>,
    relay_threshold: usize,
) -> BTreeMap<HostId, Subscriptions> {
    let mut sources = BTreeMap::<_, Subscriptions>::new();
    for (&vni, peers) in network_peers {
        let live_peers = peers - dead;
        let (hosts, scope) = if peers.len() > relay_threshold {
            (choose_relays(local_host, &live_peers), RecordScope::All)
        } else {
            (live_peers, RecordScope::Own)
        };
        for host in hosts {
            sources.entry(host).or_default().insert(vni, scope);
        }
    }
    sources
}

/// Chooses the relays that a host pulls from: its de Bruijn successors, and both ring neighbours so
/// that at least two hosts pull from each.
fn choose_relays(host_id: HostId, peers: &BTreeSet<HostId>) -> BTreeSet<HostId> {
    let ring: BTreeMap<_, _> = peers.iter().map(|host| (ring_position(*host), *host)).collect();
    let successor_of = |point| ring.range(point..).chain(&ring).next().map(|(_, host)| *host);
    let position = ring_position(host_id);
    let predecessor = ring.range(..position).next_back().or_else(|| ring.last_key_value());
    let ring_targets =
        (0..RELAY_DEGREE).map(|edge| position / RELAY_DEGREE + edge * (u64::MAX / RELAY_DEGREE));
    let successors = ring_targets.chain([position]).filter_map(successor_of);
    successors.chain(predecessor.map(|(_, host)| *host)).collect()
}

fn ring_position(host: HostId) -> u64 {
    host.0.wrapping_mul(GOLDEN_RATIO_MULTIPLIER)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The number of relay hops until a record from `origin` has reached all hosts, and the highest
    /// subscriber count of any host.
    fn hops_and_max_fanout(hosts: &BTreeSet<HostId>, origin: HostId) -> (usize, usize) {
        let (mut subscribers, mut relays_by_host) = (BTreeMap::<_, usize>::new(), BTreeMap::new());
        for &id in hosts {
            let relays = choose_relays(id, &(hosts - &[id].into()));
            assert!(!relays.contains(&id) && relays.len() <= 6);
            relays.iter().for_each(|relay| *subscribers.entry(*relay).or_default() += 1);
            relays_by_host.insert(id, relays);
        }
        assert!(hosts.len() == 2 || hosts.iter().all(|host| subscribers.get(host) > Some(&1)));
        let (mut reached, mut hops) = (BTreeSet::from([origin]), 0);
        while reached != *hosts {
            let pulls_from_reached = |host: &&HostId| !relays_by_host[host].is_disjoint(&reached);
            let newly_reached: Vec<_> =
                hosts.difference(&reached).filter(pulls_from_reached).copied().collect();
            assert!(!newly_reached.is_empty(), "{origin} does not reach all hosts");
            reached.extend(newly_reached);
            hops += 1;
        }
        (hops, subscribers.into_values().max().unwrap_or_default())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn records_reach_every_host_through_the_relay_topology(
            hosts in prop::collection::btree_set((1..5_000_u64).prop_map(HostId), 2..400),
        ) {
            hops_and_max_fanout(&hosts, *hosts.first().unwrap());
        }
    }

    /// Checks the relay graph of all hosts, and again after every third host has failed.
    #[test]
    fn records_reach_a_thousand_hosts_within_seven_hops() {
        let all_hosts = (1..=1_000).map(HostId);
        let survivors = all_hosts.clone().filter(|host| host.0 % 3 > 0);
        for hosts in [all_hosts.collect(), survivors.collect::<BTreeSet<_>>()] {
            for origin in [1, 67, 1_000].map(HostId) {
                let (hops, max_subscribers) = hops_and_max_fanout(&hosts, origin);
                println!("{hops} hops, at most {max_subscribers} subscribe to one host");
                assert!(hops <= 7 && max_subscribers <= 12);
            }
        }
    }

    #[test]
    fn small_networks_sync_directly_and_large_ones_use_relays() {
        let host_set = |numbers: std::ops::Range<u64>| numbers.map(HostId).collect::<BTreeSet<_>>();
        let network_peers = NetworkPeers::from([(5, host_set(2..4)), (6, host_set(3..90))]);
        let sources = sync_sources(HostId(1), &network_peers, &host_set(3..4), 20);
        assert_eq!(sources[&HostId(2)].get(&5), Some(&RecordScope::Own));
        assert!(sources.len() <= 1 + 6 && !sources.contains_key(&HostId(3)), "{sources:?}");
        let mut large_network_scopes = sources.values().filter_map(|scopes| scopes.get(&6));
        assert!(large_network_scopes.all(|scope| *scope == RecordScope::All));
    }
}
