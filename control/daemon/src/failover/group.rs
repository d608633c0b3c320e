//! This host's part in the election for VIPs that move together. Notices carry the claims, and hosts
//! whose VIPs overlap are in one election, whatever their failover keys say.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster::HostId;
use cluster::election::{
    CLAIM_LIFETIME, Claim, Election, Fitness, Health, MAX_CLAIM_LIFETIME, Stage,
};
use protocols::guest::notice::{FailoverNotice, Offer};

use super::handover::Succession;

/// The least time between two equal notices. The caller polls every 200 ms.
const NOTICE_INTERVAL: Duration = Duration::from_millis(150);
const MAX_HOSTS: usize = 256;

#[derive(Debug, Clone)]
pub(super) struct Group {
    /// With keepalived, this host only follows it.
    pub(super) election: Election,
    /// The hash of each VIP, with the name of its network.
    pub(super) addresses: BTreeMap<u32, String>,
    /// The VIP by which another host's notice has last matched. This host's notices have it too.
    pub(super) shared_address: Option<u32>,
    /// The numbers of the `failover_hosts`.
    pub(super) hosts: Vec<u64>,
    /// Since when the network has a link.
    pub(super) link_since: Option<Instant>,
    /// This host's next notice.
    pub(super) own: FailoverNotice,
    /// The latest notice that this host has sent.
    pub(super) sent: Option<(FailoverNotice, Instant)>,
    /// The current notice of each other host, with its expiry.
    pub(super) heard: BTreeMap<u64, (FailoverNotice, Instant)>,
    pub(super) succession: Succession,
    last_expiry: Instant,
}

pub(super) fn fitness_of(notice: &FailoverNotice) -> Fitness {
    let Offer { has_results, serving: count, digest, .. } = notice.offer;
    let health = Health { is_pending: !has_results, count, digest };
    let (is_leaving, place) = (notice.leaves, Some(notice.place.unwrap_or(u8::MAX)));
    Fitness { served: (count > 0).into(), has_backend: false, is_leaving, place, health }
}

impl Group {
    pub(super) fn new(election: Election, succession: Succession, now: Instant) -> Self {
        let (addresses, shared_address, hosts, own, sent, heard) = Default::default();
        let (link_since, last_expiry) = (Some(now), now);
        Self {
            election,
            addresses,
            shared_address,
            hosts,
            link_since,
            own,
            sent,
            heard,
            succession,
            last_expiry,
        }
    }

    /// Forgets the expired notices. Without a link, this host cannot know whether another has taken
    /// over, and so begins to listen again.
    pub(super) fn expire(&mut self, has_link: bool, now: Instant) {
        self.link_since = has_link.then(|| self.link_since.unwrap_or(now));
        // After a stall, the notices that would have renewed them are still queued.
        let pause = now - std::mem::replace(&mut self.last_expiry, now);
        let stall = if pause > CLAIM_LIFETIME / 2 { pause } else { Duration::ZERO };
        self.heard.values_mut().for_each(|(_, expiry)| *expiry += stall);
        self.heard.retain(|_, (_, expiry)| has_link && now < *expiry);
        if !has_link {
            self.election = Election::new(HostId(self.own.host), true, now);
        }
    }

    /// Whether this host's link or process is so new that it may not have heard all others.
    pub(super) fn is_listening(&self, now: Instant) -> bool {
        self.link_since.is_none_or(|since| now < since + CLAIM_LIFETIME)
    }

    pub(super) fn others(&self) -> impl Iterator<Item = &FailoverNotice> + Clone {
        self.heard.values().map(|(notice, _)| notice)
    }

    pub(super) fn place_of(&self, host: u64) -> Option<u8> {
        let index = self.hosts.iter().position(|other| *other == host)?;
        Some(index.try_into().unwrap_or(u8::MAX))
    }

    /// Whether all listed hosts are heard, and none claims the VIPs.
    pub(super) fn is_vacant(&self) -> bool {
        self.hosts.iter().all(|host| *host == self.own.host || self.heard.contains_key(host))
            && !self.others().any(|other| other.offer.holds || other.probes)
    }

    /// Handles a notice if it is for these VIPs. Returns whether this host has to react.
    pub(super) fn hear(&mut self, notice: &FailoverNotice, now: Instant) -> bool {
        let hashes = notice.addresses.iter().map(|(hash, _)| *hash);
        let shared = hashes.filter(|hash| self.addresses.contains_key(hash)).min();
        let has_same_key = notice.addresses.is_empty() && notice.group == self.own.group;
        let has_room = self.heard.len() < MAX_HOSTS || self.heard.contains_key(&notice.host);
        if !has_room || shared.is_none() && !has_same_key {
            return false;
        }
        self.shared_address = shared.or(self.shared_address);
        let place = if has_same_key { self.place_of(notice.host) } else { notice.place };
        let notice = &FailoverNotice { place, ..notice.clone() };
        let lifetime = notice.lifetime.min(MAX_CLAIM_LIFETIME);
        let old = self.heard.insert(notice.host, (notice.clone(), now + lifetime)).map(|it| it.0);
        let stage = match notice.offer.holds {
            true => Some(Stage::Holding),
            false if notice.probes => Some(Stage::Probing),
            false => old.as_ref().is_none_or(|old| old.offer.holds).then_some(Stage::Resigned),
        };
        if let Some(stage) = stage {
            let (host, fitness) = (HostId(notice.host), fitness_of(notice));
            self.election.on_claim(Claim { host, stage, fitness, lifetime }, now);
        }
        if old.is_none() {
            self.sent = None;
        }
        old.as_ref() != Some(notice) || stage.is_some() && self.own.offer.holds
    }

    /// Whether a notice is due, which then counts as sent.
    pub(super) fn poll_notice(&mut self, now: Instant) -> bool {
        let is_current = |(sent, time): &(_, _)| *sent == self.own && now < *time + NOTICE_INTERVAL;
        let is_due = !self.sent.as_ref().is_some_and(is_current);
        if is_due {
            self.sent = Some((self.own.clone(), now));
        }
        is_due
    }

    /// Why this host should not hold the VIPs now, if that is so and keepalived elects the holder.
    pub(super) fn unreadiness(&self, now: Instant) -> Option<&'static str> {
        // keepalived applies its own priorities.
        let own = Fitness { place: Some(0), ..fitness_of(&self.own) };
        let rival = |notice| Fitness { place: Some(1), ..fitness_of(notice) };
        let mut holders = self.others().filter(|it| it.offer.holds).map(rival).peekable();
        if self.link_since.is_none() {
            Some("its network has no link")
        } else if self.others().any(|other| rival(other).serves_more_than(own)) {
            Some("no backend is healthy here, but another host has one")
        } else if self.others().any(|other| rival(other).may_replace(own)) {
            Some("this host is drained or stopping")
        } else if self.own.offer.holds {
            None
        } else if self.is_listening(now) && holders.peek().is_none() {
            Some("it has not listened for a holder yet")
        } else if holders.all(|holder| own.may_replace(holder)) {
            None
        } else if own.health.is_pending {
            Some("the health of its backends is not known yet")
        } else {
            Some("the holder has other healthy backends")
        }
    }
}
