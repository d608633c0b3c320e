//! The services of a network that have the same failover key, and so one holder. Their hosts tell
//! each other on the LAN what they can serve.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use base::hash::fnv1a;
use config::service::Failover;
use protocols::guest::notice::Offer;

use super::election::Link;
use crate::cluster::Presence;

/// The least time between two equal notices. The caller polls every 200 ms.
const NOTICE_INTERVAL: Duration = Duration::from_millis(300);
/// How long a notice holds even if gossip has lost its host, and how long a host waits for notices.
const MIN_LIFETIME: Duration = Duration::from_secs(1);
/// How long a notice holds while its host is alive.
pub(super) const LIFETIME: Duration = Duration::from_secs(3);
/// The same before a hot restart, during which no notices are sent.
pub(super) const MAX_LIFETIME: Duration = Duration::from_secs(30);
const MAX_HOSTS: usize = 256;

#[derive(Debug)]
pub(super) struct Group {
    /// Since when the network has a link.
    link_since: Option<Instant>,
    /// What this host can serve.
    pub(super) own: Offer,
    /// The latest notice that this host has sent.
    sent: Option<(Offer, Instant)>,
    /// The latest notice of each other host, with its arrival and its lifetime.
    heard: BTreeMap<u64, (Offer, Instant, Duration)>,
}

/// The number by which notices name the services with this key.
pub(super) fn id_of(failover: &Failover) -> u64 {
    match failover {
        Failover::Hosts(hosts) => fnv1a(hosts.join(" ").bytes()),
        Failover::Keepalived(instance) => fnv1a(format!("keepalived: {instance}").bytes()),
    }
}

impl Group {
    pub(super) fn new(now: Instant) -> Self {
        Self { link_since: Some(now), own: Offer::default(), sent: None, heard: BTreeMap::new() }
    }

    /// Records whether the network has a link. Returns whether that has just come back.
    pub(super) fn set_link(&mut self, has_link: bool, now: Instant) -> bool {
        let has_returned = has_link && self.link_since.is_none();
        self.link_since = has_link.then(|| self.link_since.unwrap_or(now));
        self.heard.retain(|_, (_, time, lifetime)| has_link && now < *time + *lifetime);
        has_returned
    }

    pub(super) fn link(&self, now: Instant) -> Link {
        match self.link_since {
            None => Link::Down,
            Some(since) if now < since + MIN_LIFETIME => Link::Listening,
            Some(_) => Link::Up,
        }
    }

    /// Records a notice. Returns whether it says anything new.
    pub(super) fn hear(
        &mut self,
        host: u64,
        offer: Offer,
        lifetime: Duration,
        now: Instant,
    ) -> bool {
        if self.heard.len() >= MAX_HOSTS && !self.heard.contains_key(&host) {
            return false;
        }
        let old = self.heard.insert(host, (offer, now, lifetime.clamp(MIN_LIFETIME, MAX_LIFETIME)));
        let is_new = old.is_none_or(|(old, ..)| old != offer);
        if is_new {
            // That host may have just started, and wait for this one's notice.
            self.sent = None;
        }
        is_new
    }

    /// What a host has last said, unless that has expired.
    pub(super) fn offer_of(&self, host: u64, presence: Presence, now: Instant) -> Option<Offer> {
        let &(offer, time, lifetime) = self.heard.get(&host)?;
        let lifetime = if presence == Presence::Lost { MIN_LIFETIME } else { lifetime };
        (now < time + lifetime).then_some(offer)
    }

    /// What all hosts have recently said, when nothing else tells whether they are alive.
    pub(super) fn recent_offers(&self, now: Instant) -> Vec<Offer> {
        self.heard.keys().filter_map(|host| self.offer_of(*host, Presence::Lost, now)).collect()
    }

    /// Whether a notice is due, which then counts as sent.
    pub(super) fn poll_notice(&mut self, now: Instant) -> bool {
        let is_due = self
            .sent
            .is_none_or(|(offer, time)| offer != self.own || now >= time + NOTICE_INTERVAL);
        if is_due {
            self.sent = Some((self.own, now));
        }
        is_due
    }
}
