//! Keeps connections through a move of VIPs. The previous holder *finishes* those that it has, and
//! the next holder [passes](pipelines::nat::handover) it their packets. With more than two hosts, each
//! passes packets to the one that has held the VIPs before it. The earliest one and the standbys pass
//! them to the holder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use model::objects::Service;
use model::{Handover, LanState};
use protocols::guest::notice::FailoverNotice;

use super::group::{Group, fitness_of};
use crate::Daemon;

/// How long a previous holder serves without an entry, for routers that are slow to learn of the
/// move, and without a holder, for a takeover.
const MIN_FINISHING_TIME: Duration = Duration::from_secs(3);
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub(super) struct Succession {
    /// The latest result, or that of the previous process.
    handover: Handover,
    has_held: bool,
    /// When each host, also this one, was last known to hold the VIPs.
    last_held: BTreeMap<u64, Instant>,
    /// When any host was.
    last_holder: Instant,
    next_count: Instant,
}

impl Succession {
    /// Continues from what the previous process has done for a service.
    pub(super) fn new(state: &LanState, service: &str, now: Instant) -> Self {
        Self {
            handover: state.handovers.get(service).cloned().unwrap_or_default(),
            has_held: state.held_services.contains(service),
            last_held: BTreeMap::new(),
            last_holder: now,
            next_count: now + MIN_FINISHING_TIME,
        }
    }
}

impl Daemon {
    /// Whether this host holds VIPs that another host is ready to take over.
    pub(crate) fn has_vip_successor(&self) -> bool {
        self.failover.groups.values().any(|group| group.successor().is_some())
    }

    /// Follows what a group's `own` notice says now, and returns each service's handover.
    pub(super) fn hand_over(
        &self,
        group: &mut Group,
        services: &[&Arc<Service>],
        can_serve: bool,
        now: Instant,
    ) -> Vec<(String, Handover)> {
        let vips = services.iter().flat_map(|service| service.vips.iter().copied());
        let has_entries = || self.switch().connections_to(vips).next().is_some();
        group.update_finishing(can_serve, has_entries, now);
        // A new process may not have heard the secondary of the old one yet.
        if group.secondary().is_some() || !group.is_listening(now) || !can_serve {
            let macs = group.secondary().into_iter().flat_map(|host| &host.addresses);
            let by_network =
                |(hash, mac): &(u32, u64)| Some((group.addresses.get(hash)?.clone(), *mac));
            group.succession.handover.secondary = macs.filter_map(by_network).collect();
        }
        let handover = &group.succession.handover;
        let services = services.iter().filter(|_| *handover != Handover::default());
        services.map(|service| (service.spec.name.clone(), handover.clone())).collect()
    }
}

impl Group {
    /// `has_entries` searches conntrack.
    fn update_finishing(
        &mut self,
        can_serve: bool,
        has_entries: impl FnOnce() -> bool,
        now: Instant,
    ) {
        let Self { own, heard, succession, .. } = self;
        let Succession { handover, has_held, last_held, last_holder, next_count } = succession;
        let holders = heard.values().map(|(notice, _)| notice).filter(|notice| notice.offer.holds);
        last_held.retain(|host, _| *host == own.host || heard.contains_key(host));
        last_held.extend(holders.map(|notice| (notice.host, now)));
        if own.offer.holds {
            last_held.insert(own.host, now);
            *next_count = now + MIN_FINISHING_TIME;
        }
        *last_holder = last_held.values().copied().fold(*last_holder, Instant::max);
        own.finishes = (*has_held || handover.is_finishing) && can_serve && !own.offer.holds;
        if own.finishes && now >= *next_count {
            *next_count = now + COUNT_INTERVAL;
            own.finishes = now < *last_holder + MIN_FINISHING_TIME && has_entries();
        }
        (handover.is_finishing, *has_held) = (own.finishes, own.offer.holds);
    }

    /// The next host of the ring. A holder without a previous one has its successor, which takes the
    /// VIPs before this host hears of it.
    fn secondary(&self) -> Option<&FailoverNotice> {
        let own = &self.own;
        let time_of =
            |notice: &FailoverNotice| self.succession.last_held.get(&notice.host).copied();
        let precedes = |other: &&FailoverNotice| match own.offer.holds {
            true => other.offer.holds || other.finishes,
            false => own.finishes && other.finishes && time_of(other) < time_of(own),
        };
        let previous = self.others().filter(precedes).max_by_key(|other| time_of(other));
        previous
            .or_else(|| self.others().find(|other| other.offer.holds))
            .or_else(|| self.successor())
    }

    /// The first host that is ready to take the VIPs from this one.
    fn successor(&self) -> Option<&FailoverNotice> {
        let own = Some(&self.own).filter(|own| own.offer.holds).map(fitness_of)?;
        let is_ready =
            |other: &&FailoverNotice| other.place.is_some() && fitness_of(other).may_replace(own);
        self.others().filter(is_ready).min_by_key(|other| other.place)
    }
}
