//! IGMP and MLD snooping (RFC 4541): multicast group membership per port, in local and overlay
//! networks. A state machine without I/O, driven by the control thread.
//!
//! A [`Snooper`] takes each network's ports and the messages received on them, and returns frames
//! to send and table updates ([`GroupUpdates`]). heddle is a querier in every network (RFC 3376, 8; RFC
//! 3810, 9), and errs towards flooding: a new or reopened port receives every group until it has
//! been queried and had time to report. The one exception is a path between hosts that was down for
//! longer than the membership interval: that is not detected here, and the peer's groups are
//! relearned from its next report, at most 135 seconds after the outage. Towards peers heddle is an
//! IGMP/MLD proxy (RFC 4605): listeners' reports reach no other port.
//!
//! Source filters are ignored, and link-scoped groups are not snooped. A query from 0.0.0.0 or from
//! heddle's own MLD address comes from a switch; any other querier marks a router port, which
//! receives every group (RFC 4541, 2.1.1).
//!
//! Workers punt IGMP and MLD messages within a rate limit per port, and the host thread parses them and
//! passes them to control. Group membership is not part of the model.

mod frames;
mod network;
mod port;
#[cfg(test)]
mod tests;
mod timers;

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use dataplane::ids::{PortId, SegmentId};
use dataplane::pipeline::Egress;
use dataplane::wire::membership::ReceivedMessage;

use network::Network;
use timers::{Timer, TimerQueue};

/// How often all are asked (RFC 3376, 8.2).
const QUERY_INTERVAL: Duration = Duration::from_secs(125);
/// How long all have to answer (RFC 3376, 8.3).
const QUERY_RESPONSE: Duration = Duration::from_secs(10);
/// How often what may be lost is said (RFC 3376, 8.1).
const ROBUSTNESS: u8 = 2;
/// How long a listener that is not heard is believed to be there (RFC 3376, 8.4).
const MEMBERSHIP: Duration = Duration::from_secs(2 * 125 + 10);
/// The same for another querier (RFC 3376, 8.5).
const OTHER_QUERIER: Duration = Duration::from_secs(2 * 125 + 5);
/// How long the last listeners of a group, and all behind a port that has come, have to answer each
/// of two questions (RFC 3376, 8.8).
const LAST_MEMBER: Duration = Duration::from_secs(1);
/// How much longer an answer may be on its way.
const TRANSIT: Duration = Duration::from_millis(500);
/// Minimum interval between state-change reports, so that membership churn on one port does not
/// load all peers.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Groups tracked per port. A port with more receives every group.
pub const MAX_GROUPS_PER_PORT: usize = 256;
/// Groups of one network. All networks together have [`MOST_LISTS`](pipelines::groups::MOST_LISTS).
pub const MAX_GROUPS_PER_NETWORK: usize = 4096;

/// Who listens, and who is to be asked.
#[derive(Debug, Default)]
pub struct Snooper {
    networks: BTreeMap<SegmentId, Network>,
    /// How many groups they have together.
    groups: usize,
    /// By the port of heddle's host stack there.
    hosts: HashMap<PortId, SegmentId>,
    agenda: TimerQueue,
    news: GroupUpdates,
    outbox: Vec<Outgoing>,
    random: Random,
    /// How often the port that leads to other hosts was served.
    underlay: Option<u32>,
}

/// The ports of a network with snooping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnoopedNetwork {
    /// heddle's own port there.
    pub host: PortId,
    /// The other ports, and whether another host is behind them.
    pub ports: BTreeMap<PortId, PortKind>,
}

/// Whether a port leads to an endpoint or to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortKind {
    /// An endpoint of this host.
    Endpoint,
    /// Another host.
    Peer,
}

/// Membership changes that are not in the tables yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupUpdates {
    /// Who wants a group, in the order of their numbers.
    pub groups: BTreeMap<(SegmentId, IpAddr), Vec<PortId>>,
    /// Who gets every group of a network, in the order of their numbers.
    pub open: BTreeMap<SegmentId, Vec<PortId>>,
}

/// A frame that is to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// heddle's own port in the network.
    pub host: PortId,
    /// By which port; `None` is by all of the network.
    pub to: Option<Egress>,
    /// The frame.
    pub frame: Arc<[u8]>,
}

/// Something that is known of listeners.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    /// The network.
    pub segment: SegmentId,
    /// The group; `None` is every group.
    pub group: Option<IpAddr>,
    /// The port.
    pub port: PortId,
    /// When that is forgotten, unless it is heard again.
    pub until: Option<Duration>,
    /// Why the port gets it.
    pub why: ForwardReason,
}

/// Why a port receives a group, or every group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardReason {
    /// Somebody behind it listens.
    Member,
    /// Somebody has left, and others are asked for.
    Leaving,
    /// Somebody behind it asks for listeners.
    Router,
    /// It has not been asked, or had no time to answer.
    Unknown,
    /// More groups are wanted there than are kept.
    TooMany,
}

impl GroupUpdates {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.open.is_empty()
    }
}

/// What a network needs beside itself, for one step.
struct Context<'a> {
    now: Duration,
    agenda: &'a mut TimerQueue,
    outbox: &'a mut Vec<Outgoing>,
    random: &'a mut Random,
    /// How many groups all networks have together.
    groups: &'a mut usize,
}

impl Snooper {
    /// Nobody yet. `seed` says at which moments questions of others are answered.
    pub fn new(seed: u64) -> Self {
        Self { random: Random(seed | 1), ..Self::default() }
    }

    /// Takes up which networks and ports there are.
    pub fn follow(&mut self, sites: &BTreeMap<SegmentId, SnoopedNetwork>, now: Duration) {
        let stays =
            |segment, network: &Network| sites.get(segment).is_some_and(|site| network.is_at(site));
        let gone = self.networks.iter().filter(|(segment, network)| !stays(*segment, network));
        let gone: Vec<SegmentId> = gone.map(|(segment, _)| *segment).collect();
        for segment in gone {
            self.step(segment, now, Network::clear);
            self.networks.remove(&segment);
            // Its row goes with it.
            self.news.open.remove(&segment);
        }
        self.hosts = sites.iter().map(|(segment, site)| (site.host, *segment)).collect();
        for (&segment, site) in sites {
            let network = || Network::new(segment, site.host);
            self.networks.entry(segment).or_insert_with(network);
            self.step(segment, now, |network, cx| network.follow(&site.ports, cx));
        }
    }

    /// Takes up which ports are served: how often each was, `None` for one that is not. A port that
    /// is served anew may have somebody else behind it.
    pub fn attend(
        &mut self,
        underlay: Option<u32>,
        served: impl Fn(PortId, PortKind) -> Option<u32>,
        now: Duration,
    ) {
        let anew = std::mem::replace(&mut self.underlay, underlay) != underlay;
        let segments: Vec<SegmentId> = self.networks.keys().copied().collect();
        for segment in segments {
            self.step(segment, now, |network, cx| network.attend(anew, &served, cx));
        }
    }

    /// Takes up what somebody behind a port says, in the network where heddle has this port.
    pub fn hear(&mut self, host: PortId, from: PortId, heard: &ReceivedMessage, now: Duration) {
        let Some(&segment) = self.hosts.get(&host) else { return };
        self.step(segment, now, |network, cx| network.hear(from, heard, cx));
    }

    /// Whether a membership expires or is queried before `time`. General queries are less urgent, and
    /// with many peers one is always about to be sent.
    pub fn has_member_timer_before(&self, time: Duration) -> bool {
        self.agenda.before(time).any(|timer| matches!(timer, Timer::Member(..)))
    }

    /// Does what is due.
    pub fn tend(&mut self, now: Duration) {
        while let Some(timer) = self.agenda.next(now) {
            self.step(timer.segment(), now, |network, cx| match timer {
                Timer::Network(_) => network.tend(cx),
                Timer::Port(_, port) => network.tend_port(port, cx),
                Timer::Member(_, port, group) => network.tend_member(port, group, cx),
            });
        }
    }

    /// What is to be sent, in order.
    pub fn outgoing(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.outbox)
    }

    /// What the tables don't know yet.
    pub fn news(&mut self) -> GroupUpdates {
        std::mem::take(&mut self.news)
    }

    /// All that is known.
    pub fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        self.networks.values().flat_map(Network::rows)
    }

    fn step<R>(
        &mut self,
        segment: SegmentId,
        now: Duration,
        work: impl FnOnce(&mut Network, &mut Context<'_>) -> R,
    ) {
        let Self { networks, groups, agenda, news, outbox, random, .. } = self;
        let Some(network) = networks.get_mut(&segment) else { return };
        work(network, &mut Context { now, agenda, outbox, random, groups });
        network.tell(news);
    }
}

/// Numbers that spread what would otherwise come at once (Marsaglia, *Xorshift RNGs*, 2003).
#[derive(Debug)]
struct Random(u64);

impl Default for Random {
    fn default() -> Self {
        Self(1)
    }
}

impl Random {
    /// A time below `most`.
    fn below(&mut self, most: Duration) -> Duration {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        let micros = u64::try_from(most.as_micros()).unwrap_or(u64::MAX).max(1);
        Duration::from_micros(self.0 % micros)
    }
}
