//! IGMP and MLD snooping (RFC 4541): multicast group membership per port, in local and overlay
//! networks. A state machine without I/O, driven by the control thread.
//!
//! A [`Snooper`] takes each network's ports and the messages received on them, and returns frames
//! to send and table updates ([`GroupUpdates`]). heddle is a querier in every network (RFC 3376, 8;
//! RFC 3810, 9), and errs towards flooding: a new or reopened port receives every group until it
//! has been queried and had time to report. The one exception is a path between hosts that was down
//! for longer than the membership interval: that is not detected here, and the peer's groups are
//! relearned from its next report, at most 135 seconds after the outage. Towards peers heddle is an
//! IGMP/MLD proxy (RFC 4605): listeners' reports reach no other port.
//!
//! Source filters are ignored, and link-scoped groups are not snooped. A query from 0.0.0.0 or from
//! heddle's own MLD address comes from a switch; any other querier marks a router port, which
//! receives every group (RFC 4541, 2.1.1).
//!
//! Workers punt IGMP and MLD messages within a rate limit per port, and the host thread parses them
//! and passes them to control. Group membership is not part of the model.

mod frames;
mod network;
mod port;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::pipeline::Egress;
use dataplane::wire::membership::{Query, ReceivedMessage};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::deadlines::Deadlines;
use crate::guest::discovery::solicited_nodes;
pub use frames::listener_report;
use network::Network;

/// The interval between general queries (RFC 3376, 8.2).
const QUERY_INTERVAL: Duration = Duration::from_secs(125);
/// The maximum response time of a general query (RFC 3376, 8.3).
const QUERY_RESPONSE_INTERVAL: Duration = Duration::from_secs(10);
/// The robustness variable: how often a message that may be lost is sent (RFC 3376, 8.1).
const ROBUSTNESS: u8 = 2;
/// The time after which a membership without reports expires (RFC 3376, 8.4).
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(2 * 125 + 10);
/// The time after which another querier is considered gone (RFC 3376, 8.5).
const OTHER_QUERIER_INTERVAL: Duration = Duration::from_secs(2 * 125 + 5);
/// The maximum response time of the two queries that follow a leave, and of the startup queries on
/// a new port (RFC 3376, 8.8).
const LAST_MEMBER_INTERVAL: Duration = Duration::from_secs(1);
/// Extra time for a report that is in transit.
const REPORT_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Minimum interval between state-change reports, so that membership churn on one port does not
/// load all peers.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Groups tracked per port. A port with more receives every group.
pub const MAX_GROUPS_PER_PORT: usize = 256;
/// Groups tracked per network. All networks together are limited to
/// [`MAX_LISTS`](pipelines::tables::groups::MAX_LISTS).
pub const MAX_GROUPS_PER_NETWORK: usize = 4096;

/// The group memberships and query timers of all networks.
#[derive(Debug, Default)]
pub struct Snooper {
    networks: BTreeMap<SegmentId, Network>,
    /// The networks by their host stack port.
    segments_by_port: HashMap<PortId, SegmentId>,
    updates: GroupUpdates,
    cx: Context,
    /// The underlay port's open count, which changes when the port is reopened; `None` while it is
    /// closed.
    underlay_open_count: Option<u32>,
    /// When a query for one of heddle's own groups was last answered on a port.
    answers: BTreeMap<(SegmentId, PortId, Ipv6Addr), Duration>,
}

/// The ports of a network with snooping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnoopedNetwork {
    /// The host stack's port in the network.
    pub host: PortId,
    /// The other ports, each with its kind.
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
    /// The sorted member ports of each changed group.
    pub groups: BTreeMap<(SegmentId, IpAddr), Vec<PortId>>,
    /// The sorted ports that receive every group, for each changed network.
    pub open: BTreeMap<SegmentId, Vec<PortId>>,
}

/// A frame that is to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// The host stack's port in the network.
    pub host: PortId,
    /// The egress port; `None` floods the network.
    pub to: Option<Egress>,
    /// The frame.
    pub frame: Arc<[u8]>,
}

/// One group membership, or a port that receives every group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Row {
    /// The network.
    pub segment: SegmentId,
    /// The group; `None` is every group.
    pub group: Option<IpAddr>,
    /// The port.
    pub port: PortId,
    /// When the entry expires unless it is refreshed.
    pub until: Option<Duration>,
    /// Why the port receives the group.
    pub why: ForwardReason,
}

/// Why a port receives a group, or every group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardReason {
    /// The port has a listener.
    Member,
    /// A listener has left, and the port is being queried for others.
    Leaving,
    /// The port has a multicast router.
    Router,
    /// The port has not been queried yet, or has not had time to report.
    Unknown,
    /// The port has more groups than can be tracked.
    TooMany,
}

impl GroupUpdates {
    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.open.is_empty()
    }
}

#[derive(Debug)]
struct Context {
    now: Duration,
    timers: Deadlines<(Timer, SegmentId)>,
    outbox: Vec<Outgoing>,
    random: SmallRng,
    group_count: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Timer {
    Network,
    Port(PortId),
    /// A port's membership in a group.
    Member(PortId, IpAddr),
}

impl Snooper {
    /// Creates a snooper without networks. `seed` randomises the delays of its reports.
    pub fn new(seed: u64) -> Self {
        let cx = Context { random: SmallRng::seed_from_u64(seed), ..Context::default() };
        Self { cx, ..Self::default() }
    }

    /// Sets the networks and their ports.
    pub fn follow(&mut self, networks: &BTreeMap<SegmentId, SnoopedNetwork>, now: Duration) {
        let is_stale = |segment: &SegmentId, network: &mut Network| {
            networks.get(segment).is_none_or(|config| config.host != network.gateway_port)
        };
        self.cx.now = now;
        for (segment, mut network) in self.networks.extract_if(.., is_stale) {
            network.clear(&mut self.cx);
            network.take_updates(&mut self.updates);
            // No update is needed, because the network is removed from the forwarding tables
            // anyway.
            self.updates.open.remove(&segment);
        }
        self.segments_by_port =
            networks.iter().map(|(segment, config)| (config.host, *segment)).collect();
        for (&segment, config) in networks {
            let new_network = || Network::new(segment, config.host);
            self.networks.entry(segment).or_insert_with(new_network);
            self.with_network(segment, now, |network, cx| network.set_ports(&config.ports, cx));
        }
    }

    /// Updates which ports are open. `open_count` returns how often a port has been opened, or
    /// `None` if it is closed. A reopened port is queried again, because its listeners may have
    /// changed.
    pub fn attend(
        &mut self,
        underlay: Option<u32>,
        open_count: impl Fn(PortId, PortKind) -> Option<u32>,
        now: Duration,
    ) {
        let is_underlay_reopened =
            std::mem::replace(&mut self.underlay_open_count, underlay) != underlay;
        let segments: Vec<SegmentId> = self.networks.keys().copied().collect();
        for segment in segments {
            self.with_network(segment, now, |network, cx| {
                network.update_port_states(is_underlay_reopened, &open_count, cx)
            });
        }
    }

    /// Processes a message received on port `from`, in the network with host stack port `host`.
    pub fn hear(&mut self, host: PortId, from: PortId, message: &ReceivedMessage, now: Duration) {
        let Some(&segment) = self.segments_by_port.get(&host) else { return };
        self.with_network(segment, now, |network, cx| network.receive(from, message, cx));
    }

    /// Answers an MLD query for the solicited-node groups of heddle's own `addresses` (RFC 2710, 4).
    /// `host` is the host stack's port. Instead of a random delay, there is a minimum interval between
    /// the reports of a group.
    pub fn answer_query(
        &mut self,
        (host, to): (PortId, Egress),
        query: &Query,
        mac: MacAddr,
        addresses: impl Iterator<Item = Ipv6Addr>,
        now: Duration,
    ) {
        self.answers.retain(|_, sent| now < *sent + MIN_REPORT_INTERVAL);
        for address in addresses {
            let group = solicited_nodes(address);
            if query.group.is_none_or(|queried| queried == group) {
                self.answers.entry((to.segment, to.port, group)).or_insert_with(|| {
                    let frame = listener_report(mac, address).into();
                    self.cx.outbox.push(Outgoing { host, to: Some(to), frame });
                    now
                });
            }
        }
    }

    /// When the next membership expires or group-specific query is due, if that is before `limit`.
    /// General queries are ignored: they are less urgent, and with many peers one is always due soon.
    pub fn member_deadline(&self, limit: Duration) -> Option<Duration> {
        let mut timers = self.cx.timers.iter().take_while(|(due, _)| *due < limit);
        timers.find(|(_, (timer, _))| matches!(timer, Timer::Member(..))).map(|(due, _)| due)
    }

    /// Runs the expired timers.
    pub fn tend(&mut self, now: Duration) {
        while let Some((timer, segment)) = self.cx.timers.pop_expired(now) {
            self.with_network(segment, now, |network, cx| match timer {
                Timer::Network => network.on_timer(cx),
                Timer::Port(port) => network.on_port_timer(port, cx),
                Timer::Member(port, group) => network.on_member_timer(port, group, cx),
            });
        }
    }

    /// Takes the frames to send, in order.
    pub fn outgoing(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.cx.outbox)
    }

    /// Takes the pending table updates.
    pub fn news(&mut self) -> GroupUpdates {
        std::mem::take(&mut self.updates)
    }

    /// All memberships, and the ports that receive every group.
    pub fn rows(&self) -> impl Iterator<Item = Row> + '_ {
        self.networks.values().flat_map(Network::rows)
    }

    fn with_network(
        &mut self,
        segment: SegmentId,
        now: Duration,
        work: impl FnOnce(&mut Network, &mut Context),
    ) {
        let Some(network) = self.networks.get_mut(&segment) else { return };
        self.cx.now = now;
        work(network, &mut self.cx);
        network.take_updates(&mut self.updates);
    }
}

impl Default for Context {
    fn default() -> Self {
        let (now, timers, outbox, group_count) = Default::default();
        Self { now, timers, outbox, random: SmallRng::seed_from_u64(0), group_count }
    }
}

impl Context {
    fn random_deadline(&mut self, limit: Duration) -> Duration {
        self.now + self.random.random_range(Duration::ZERO..=limit)
    }
}
