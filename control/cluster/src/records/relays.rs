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
/// Ways that part at each step.
const DEGREE: u64 = 4;
/// 2⁶⁴ by the golden ratio: by its multiples, numbers that follow each other lie evenly on the ring.
const STRIDE: u64 = 0x9e37_79b9_7f4a_7c15;

/// Whether a host is asked for its own records or for all that it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecordScope {
    Own,
    All,
}

/// What is requested from a host, by VNI.
pub(crate) type Subscriptions = BTreeMap<u32, RecordScope>;

/// Whom a host asks for what, but for the dead. Where there are more than `many` others, they are relays.
pub(crate) fn sources(
    own: HostId,
    present: &NetworkPeers,
    dead: &BTreeSet<HostId>,
    many: usize,
) -> BTreeMap<HostId, Subscriptions> {
    let mut sources = BTreeMap::<_, Subscriptions>::new();
    for (&vni, others) in present {
        let alive = others - dead;
        let (asked, whose) = if others.len() > many {
            (relays(own, &alive), RecordScope::All)
        } else {
            (alive, RecordScope::Own)
        };
        for host in asked {
            sources.entry(host).or_default().insert(vni, whose);
        }
    }
    sources
}

/// Those to whom the ways lead, and both who are next to this one: so everybody is asked by two at least.
fn relays(own: HostId, others: &BTreeSet<HostId>) -> BTreeSet<HostId> {
    let ring: BTreeMap<_, _> = others.iter().map(|host| (place(*host), *host)).collect();
    let next = |place| ring.range(place..).chain(&ring).next().map(|(_, host)| *host);
    let own = place(own);
    let before = ring.range(..own).next_back().or_else(|| ring.last_key_value());
    let points = (0..DEGREE).map(|way| own / DEGREE + way * (u64::MAX / DEGREE));
    points.chain([own]).filter_map(next).chain(before.map(|(_, host)| *host)).collect()
}

fn place(host: HostId) -> u64 {
    host.0.wrapping_mul(STRIDE)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// How many steps it takes until all have heard what one has said, and how many ask the same one at most.
    fn spread(hosts: &BTreeSet<HostId>, first: HostId) -> (usize, usize) {
        let mut asked = BTreeMap::<HostId, usize>::new();
        let asks: BTreeMap<_, _> = hosts
            .iter()
            .map(|&own| {
                let others = hosts.iter().copied().filter(|host| *host != own).collect();
                let relays = relays(own, &others);
                assert!(!relays.contains(&own) && relays.len() <= 6);
                relays.iter().for_each(|relay| *asked.entry(*relay).or_default() += 1);
                (own, relays)
            })
            .collect();
        assert!(hosts.len() == 2 || asked.len() == hosts.len() && asked.values().all(|n| *n > 1));
        let mut know = BTreeSet::from([first]);
        for steps in 0.. {
            if know == *hosts {
                return (steps, asked.values().copied().max().unwrap_or_default());
            }
            let new: Vec<_> =
                asks.iter().filter(|(_, relays)| !relays.is_disjoint(&know)).collect();
            let before = know.len();
            know.extend(new.into_iter().map(|(host, _)| *host));
            assert!(know.len() > before, "{first} is not heard by all");
        }
        unreachable!("there are as many steps as it takes")
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Whoever is there: nobody is cut off.
        #[test]
        fn all_hear_of_each_other(
            hosts in prop::collection::btree_set((1..5_000_u64).prop_map(HostId), 2..400),
        ) {
            spread(&hosts, *hosts.first().unwrap());
        }
    }

    /// Also where every third has left.
    #[test]
    fn a_thousand_hear_within_a_few_steps() {
        let all = (1..=1_000).map(HostId);
        let left = all.clone().filter(|host| host.0 % 3 > 0);
        for hosts in [all.collect(), left.collect::<BTreeSet<_>>()] {
            for first in [1, 67, 1_000].map(HostId) {
                let (steps, most) = spread(&hosts, first);
                println!("{steps} steps, at most {most} ask one");
                assert!(steps <= 7 && most <= 12, "{steps} steps, {most} ask one");
            }
        }
    }

    #[test]
    fn few_are_asked_for_their_own() {
        let others = |numbers: std::ops::Range<u64>| numbers.map(HostId).collect::<BTreeSet<_>>();
        let present = NetworkPeers::from([(5, others(2..4)), (6, others(3..90))]);
        let sources = sources(HostId(1), &present, &others(3..4), 20);
        assert_eq!(sources[&HostId(2)].get(&5), Some(&RecordScope::Own));
        assert!(sources.len() <= 1 + 6 && !sources.contains_key(&HostId(3)), "{sources:?}");
        assert!(
            sources
                .values()
                .all(|wanted| wanted.get(&6).is_none_or(|whose| *whose == RecordScope::All))
        );
    }
}
