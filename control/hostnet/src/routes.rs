//! Chooses the subnets that the host gets a route to. A route must be unambiguous and must not
//! break the host's own connectivity. Existing wider, narrower or policy routes do not count as
//! conflicts, because the longest prefix decides.

mod main_table;

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use netdev::netlink;
use thiserror::Error;

pub(crate) use main_table::MainTable;

/// A subnet that is a candidate for a host route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Candidate {
    /// The network's name.
    pub network: String,
    /// The subnet.
    pub prefix: IpNet,
}

/// Why the host has no route to a subnet.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Conflict {
    /// A subnet of another network has the route.
    #[error("it overlaps {1} of network `{0}`")]
    Network(String, IpNet),
    /// The host has a route to the same prefix, or an address or a next hop in it.
    #[error("it overlaps the host's route to {0}")]
    Route(IpNet),
    /// The subnet contains the underlay address of another host.
    #[error("it contains the address {0} of a peer")]
    Peer(IpAddr),
}

/// The result of route selection: the subnets that get a route, and the conflicts of those that do
/// not.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Choice {
    /// The subnets with a route, and their networks' names.
    pub routed: BTreeMap<IpNet, String>,
    /// The subnets without a route, and the reason for each.
    pub conflicts: BTreeMap<Candidate, Conflict>,
}

/// The host's addresses, next hops and routes that conflict with subnets, except those of `device`.
pub fn foreign(device: &str) -> Result<Vec<IpNet>, netlink::Error> {
    foreign_prefixes(|name| name == device, None)
}

/// Like [`foreign`], but skips the devices that `is_own` accepts. With `candidates`, only routes to
/// a candidate's prefix are returned.
pub fn foreign_prefixes(
    is_own: impl Fn(&str) -> bool,
    candidates: Option<&[Candidate]>,
) -> Result<Vec<IpNet>, netlink::Error> {
    MainTable::default().foreign_prefixes(is_own, candidates)
}

/// Chooses which `candidates` get a route. If two overlap, one that is in `previous` wins, so that
/// its connections continue; otherwise the earlier candidate wins.
pub fn choose(
    candidates: &[Candidate],
    previous: &BTreeMap<IpNet, String>,
    foreign: &[IpNet],
    peers: &[IpAddr],
) -> Choice {
    let mut ranked: Vec<_> = candidates.iter().collect();
    ranked.sort_by_key(|candidate| previous.get(&candidate.prefix) != Some(&candidate.network));
    let mut choice = Choice::default();
    for candidate in ranked {
        let prefix = candidate.prefix;
        let foreign_route = foreign.iter().find(|route| overlaps(**route, prefix));
        let find_peer = || peers.iter().find(|peer| prefix.contains(*peer));
        let find_network = || {
            // Routed subnets are disjoint, so only the candidate's predecessor and successor in
            // sort order can overlap it.
            let adjacent_routes =
                [choice.routed.range(..prefix).next_back(), choice.routed.range(prefix..).next()];
            adjacent_routes.into_iter().flatten().find(|(other, _)| overlaps(**other, prefix))
        };
        let conflict = foreign_route
            .map(|route| Conflict::Route(*route))
            .or_else(|| Some(Conflict::Peer(*find_peer()?)))
            .or_else(|| {
                find_network().map(|(other, name)| Conflict::Network(name.clone(), *other))
            });
        match conflict {
            Some(conflict) => _ = choice.conflicts.insert(candidate.clone(), conflict),
            None => _ = choice.routed.insert(prefix, candidate.network.clone()),
        }
    }
    choice
}

pub(crate) fn overlaps(left: IpNet, right: IpNet) -> bool {
    left.contains(&right) || right.contains(&left)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn candidate(network: &str, prefix: &str) -> Candidate {
        Candidate { network: network.to_owned(), prefix: net(prefix) }
    }

    #[test]
    fn existing_route_wins_over_overlapping_new_subnet() {
        let (old, new) = (candidate("old", "10.0.9.0/24"), candidate("new", "10.0.0.0/16"));
        let before = choose(std::slice::from_ref(&old), &BTreeMap::new(), &[], &[]);
        let overlap = choose(&[new.clone(), old], &before.routed, &[], &[]);
        assert_eq!(overlap.routed, before.routed);
        assert_eq!(overlap.conflicts[&new], Conflict::Network("old".into(), net("10.0.9.0/24")));
        let after_removal = choose(&[new], &overlap.routed, &[], &[]);
        assert_eq!(after_removal.routed, BTreeMap::from([(net("10.0.0.0/16"), "new".to_owned())]));
    }

    #[test]
    fn subnet_that_overlaps_host_route_or_peer_gets_no_route() {
        let candidates = ["10.1.0.0/24", "10.2.0.0/24", "10.3.0.0/24", "fd00::/64"]
            .map(|net| candidate("n", net));
        let old_routed = choose(&candidates, &BTreeMap::new(), &[], &[]).routed;
        let (host_routes, peer) = ([net("10.1.0.0/16"), net("10.2.0.7/32")], [10, 3, 0, 9].into());
        let choice = choose(&candidates, &old_routed, &host_routes, &[peer]);
        assert_eq!(choice.routed.into_keys().collect::<Vec<_>>(), [net("fd00::/64")]);
        let expected = [
            Conflict::Route(host_routes[0]),
            Conflict::Route(host_routes[1]),
            Conflict::Peer(peer),
        ];
        assert_eq!(choice.conflicts.into_values().collect::<Vec<_>>(), expected);
    }
}
