//! Keeps connections through a move of VIPs. The previous holder *finishes* those that it has, and
//! the next holder [passes](pipelines::nat::handover) it their packets. With more than two hosts, each
//! passes packets to the one that has held the VIPs before it. The earliest passes them to the next holder,
//! whose packets can reach it until all neighbours have learned of the move.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use model::Handover;
use protocols::guest::notice::FailoverNotice;

use super::group::{Group, fitness_of};

/// How long a previous holder serves without an entry, for routers that are slow to learn of the
/// move, and without a holder, for a takeover.
const MIN_FINISHING_TIME: Duration = Duration::from_secs(3);
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub(super) struct Succession {
    /// The latest result, or that of the previous process.
    pub(super) handover: Handover,
    /// When each host, also this one, was last known to hold the VIPs.
    last_held: BTreeMap<u64, Instant>,
    /// When any host was.
    last_holder: Instant,
    next_count: Instant,
}

impl Succession {
    pub(super) fn new(handover: Handover, now: Instant) -> Self {
        Self {
            handover,
            last_held: BTreeMap::new(),
            last_holder: now,
            next_count: now + MIN_FINISHING_TIME,
        }
    }
}

impl Group {
    /// Updates the handover for what `own` says now. `has_entries` searches conntrack.
    pub(super) fn follow_succession(
        &mut self,
        (has_held, can_serve): (bool, bool),
        has_entries: impl FnOnce() -> bool,
        now: Instant,
    ) {
        let is_listening = self.is_listening(now);
        let Self { own, heard, succession, addresses, .. } = self;
        let Succession { handover, last_held, last_holder, next_count } = succession;
        let others = || heard.values().map(|(notice, _)| notice);
        last_held.retain(|host, _| *host == own.host || heard.contains_key(host));
        last_held.extend(others().filter(|it| it.offer.holds).map(|it| (it.host, now)));
        if own.offer.holds {
            last_held.insert(own.host, now);
            *next_count = now + MIN_FINISHING_TIME;
        }
        *last_holder = last_held.values().copied().fold(*last_holder, Instant::max);
        own.finishes = (has_held || handover.is_finishing) && can_serve && !own.offer.holds;
        if own.finishes && now >= *next_count {
            *next_count = now + COUNT_INTERVAL;
            own.finishes = now < *last_holder + MIN_FINISHING_TIME && has_entries();
        }
        handover.is_finishing = own.finishes;

        let time_of = |notice: &FailoverNotice| last_held.get(&notice.host).copied();
        let precedes = |other: &&FailoverNotice| match own.offer.holds {
            true => other.offer.holds || other.finishes,
            false => own.finishes && other.finishes && time_of(other) < time_of(own),
        };
        let is_next = |other: &&FailoverNotice| match own.offer.holds {
            true => other.place.is_some() && fitness_of(other).may_replace(fitness_of(own)),
            false => own.finishes && other.offer.holds,
        };
        let predecessor = others().filter(precedes).max_by_key(|other| time_of(other));
        let predecessor =
            predecessor.or_else(|| others().filter(is_next).min_by_key(|it| it.place));
        // A new process may not have heard the predecessor of the old one yet.
        if predecessor.is_some() || !is_listening || !can_serve {
            let macs = predecessor.into_iter().flat_map(|it| &it.addresses);
            let by_network = |(hash, mac): &(u32, u64)| Some((addresses.get(hash)?.clone(), *mac));
            handover.predecessor = macs.filter_map(by_network).collect();
        }
    }
}
