//! Finds the ports and tunnels that drop nearly all that they receive, from their counters.
//!
//! Each has a leaky bucket, which dropped frames fill, and which forwarded frames and time drain.
//! A port is reported from when its bucket reaches a threshold until that is empty. Drops that a
//! healthy host has too count neither way.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::PortCounters;
use dataplane::drops::{self as engine, Explanation, Reason};
use dataplane::ids::PortId;
use dataplane::time::Tick;
use model::objects::Model;
use pipelines::drops::{self, explanations};

use crate::plane::{Plane, PortOwner, Ports, sum};

/// What a dropped frame adds to the bucket, which drains by one per second. So router solicitations
/// never fill it: they are at least four seconds apart (RFC 4861, section 10).
const DROP_WEIGHT: u64 = 4;
/// What a forwarded frame takes out. The level rises only while more than 90 % are dropped.
const FORWARD_WEIGHT: u64 = 9 * DROP_WEIGHT;
/// The level of eight dropped frames.
const THRESHOLD: u64 = 8 * DROP_WEIGHT;
/// A full bucket is empty after two forwarded frames, or a minute without traffic.
const CAPACITY: u64 = 60;

/// Drops that do not indicate a fault of the receiving port.
const EXPECTED: [Reason; 24] = [
    // The configuration asks for them.
    drops::DENIED,
    drops::ISOLATED,
    drops::NO_ROUTE,
    drops::ROGUE_DHCP,
    drops::ROGUE_ROUTER,
    drops::STORM,
    drops::PUNT_LIMIT,
    drops::CLIENT_LIMIT,
    engine::OVER_LIMIT,
    // Path MTU discovery causes them.
    drops::MTU_EXCEEDED,
    // The frame has no receiver here.
    drops::HAIRPIN,
    drops::RESERVED_GROUP,
    drops::UNKNOWN_NEIGHBOR,
    drops::NOT_TUNNELED,
    drops::AWAITING_RECORDS,
    drops::VIP_STANDBY,
    drops::STALE_EGRESS,
    engine::NO_RECEIVER,
    // Loops, unrouted LANs, services and egress ports have their own findings. A guest that is
    // stopped is no fault.
    drops::LOOP,
    drops::LAN_NOT_ROUTED,
    drops::NO_BACKEND,
    engine::NO_QUEUE,
    engine::PORT_FAILED,
    engine::PORT_FULL,
];
/// A parent also receives the LAN's frames for other machines.
const EXPECTED_ON_PARENTS: [Reason; 5] =
    [drops::UNKNOWN_VLAN, drops::UNTAGGED, drops::MALFORMED, drops::GROUP_SOURCE, drops::TOO_BIG];

/// The drops that are reported even if the port forwards other frames. Of the frames above an MTU,
/// only those had a known receiver: a card also receives large frames for other machines.
const ALWAYS_REPORTED: [Reason; 4] = [
    drops::MTU_EXCEEDED,
    drops::LAN_NOT_ROUTED,
    drops::UNLISTED_SOURCE,
    drops::UNLISTED_DESTINATION,
];
/// How long a port is reported after the last of its [`Recent`] drops, in seconds.
const RECENT_SECS: u32 = 60;

/// A port, or the tunnel from a peer, that drops nearly all that it receives.
#[derive(Debug, Clone, Copy)]
pub struct Finding {
    /// The port or the peer.
    pub port: PortId,
    /// The frames that it has dropped since that began.
    pub frames: u64,
    /// The most frequent reason of the recent ones.
    pub cause: &'static Explanation,
}

#[derive(Debug, Default)]
pub(crate) struct Dropping {
    records: BTreeMap<PortId, Record>,
    last_sample: Option<Tick>,
}

#[derive(Debug)]
struct Record {
    /// The first worker's counters. They identify the port, whose number may be reused.
    identity: Arc<PortCounters>,
    /// The frames that the port has received, with their copies and segments.
    frames: u64,
    /// The port's drop counters that are not zero.
    drops: BTreeMap<Reason, u64>,
    bucket: Bucket,
    /// In the order of [`ALWAYS_REPORTED`].
    recent: [Recent; ALWAYS_REPORTED.len()],
}

/// The drops of one reason, since the last quiet period.
#[derive(Debug, Default)]
struct Recent {
    frames: u64,
    quiet_secs: u32,
}

#[derive(Debug, Default)]
struct Bucket {
    level: u64,
    has_reached_threshold: bool,
    dropped: u64,
    /// The drops by reason. Each sample with drops halves the weight of the earlier ones.
    weights: BTreeMap<Reason, u64>,
}

impl Dropping {
    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.records.iter().filter_map(|(port, record)| record.bucket.finding(*port))
    }

    /// The ports that have recently dropped frames for one of [`ALWAYS_REPORTED`], with the number
    /// of those.
    pub(crate) fn recent(&self, reason: Reason) -> impl Iterator<Item = (PortId, u64)> {
        let counts = self.records.iter().map(move |(port, record)| (*port, record.recent(reason)));
        counts.filter(|(_, frames)| *frames > 0)
    }

    /// Reads the counters. Call it about once per second.
    pub(crate) fn sample(&mut self, plane: &Plane, ports: &Ports, model: &Model) {
        let now = plane.now().tick();
        let elapsed_secs = self.last_sample.replace(now).map_or(0, |last| last.age(now));
        let devices = ports
            .iter()
            .map(|(id, port)| (*id, &port.counters, matches!(port.owner(), PortOwner::Uplink(_))));
        let peers = model.peers.values();
        let tunnels =
            peers.filter_map(|peer| Some((peer.id, plane.tunnel_counters(peer.id)?, false)));
        let mut old_records = std::mem::take(&mut self.records);
        for (id, counters, is_parent) in devices.chain(tunnels) {
            let Some(identity) = counters.first() else { continue };
            let old = old_records.remove(&id).filter(|old| Arc::ptr_eq(&old.identity, identity));
            let mut record = old.unwrap_or_else(|| Record::new(identity));
            record.update(counters, is_parent, elapsed_secs);
            self.records.insert(id, record);
        }
    }

    /// Ignores what has been counted so far. The age of the counts from a hot restart is unknown.
    pub(crate) fn skip_counted(&mut self, plane: &Plane, ports: &Ports, model: &Model) {
        self.sample(plane, ports, model);
        for record in self.records.values_mut() {
            record.bucket = Bucket::default();
            record.recent = Default::default();
        }
    }
}

impl Record {
    fn new(identity: &Arc<PortCounters>) -> Self {
        let (frames, drops, bucket, recent) = Default::default();
        Self { identity: Arc::clone(identity), frames, drops, bucket, recent }
    }

    fn recent(&self, reason: Reason) -> u64 {
        let index = ALWAYS_REPORTED.iter().position(|reported| *reported == reason);
        index.map_or(0, |index| self.recent[index].frames)
    }

    fn update(&mut self, counters: &[Arc<PortCounters>], is_parent: bool, elapsed_secs: u32) {
        let frames = sum(counters, |c| c.rx_packets.read() + c.copies.read() + c.segments.read());
        let new_frames = frames.saturating_sub(std::mem::replace(&mut self.frames, frames));
        // An idle port's drop counters are not read: there may be thousands of ports.
        let mut new_drops = if new_frames == 0 { Vec::new() } else { self.read_drops(counters) };
        let forwarded = new_frames.saturating_sub(new_drops.iter().map(|(_, count)| count).sum());
        let count_of = |wanted| {
            new_drops.iter().find(|(reason, _)| *reason == wanted).map_or(0, |(_, count)| *count)
        };
        for (recent, reason) in self.recent.iter_mut().zip(ALWAYS_REPORTED) {
            recent.add(count_of(reason), elapsed_secs);
        }
        new_drops.retain(|(reason, _)| !is_expected(*reason, is_parent));
        self.bucket.add(&new_drops, forwarded, elapsed_secs);
    }

    /// The drops since the last call, by reason.
    fn read_drops(&mut self, counters: &[Arc<PortCounters>]) -> Vec<(Reason, u64)> {
        let mut new_drops = Vec::new();
        for &Explanation { reason, .. } in explanations() {
            let count = sum(counters, |c| c.drops.of(reason).read());
            let old_count = self.drops.get(&reason).copied().unwrap_or(0);
            if count > old_count {
                self.drops.insert(reason, count);
                new_drops.push((reason, count - old_count));
            }
        }
        new_drops
    }
}

impl Recent {
    fn add(&mut self, frames: u64, elapsed_secs: u32) {
        self.frames += frames;
        self.quiet_secs = if frames > 0 { 0 } else { self.quiet_secs.saturating_add(elapsed_secs) };
        if self.quiet_secs >= RECENT_SECS {
            self.frames = 0;
        }
    }
}

impl Bucket {
    fn add(&mut self, drops: &[(Reason, u64)], forwarded: u64, elapsed_secs: u32) {
        let dropped: u64 = drops.iter().map(|(_, count)| count).sum();
        let level = self.level.saturating_sub(elapsed_secs.into()) + dropped * DROP_WEIGHT;
        self.level = level.saturating_sub(forwarded * FORWARD_WEIGHT).min(CAPACITY);
        if self.level == 0 {
            *self = Self::default();
        } else if dropped > 0 {
            self.has_reached_threshold |= self.level >= THRESHOLD;
            self.dropped += dropped;
            for weight in self.weights.values_mut() {
                *weight /= 2;
            }
            for (reason, count) in drops {
                *self.weights.entry(*reason).or_default() += count * DROP_WEIGHT;
            }
        }
    }

    fn finding(&self, port: PortId) -> Option<Finding> {
        let (reason, _) = self.weights.iter().max_by_key(|(_, weight)| **weight)?;
        let cause = explanations().find(|explanation| explanation.reason == *reason)?;
        self.has_reached_threshold.then_some(Finding { port, frames: self.dropped, cause })
    }
}

fn is_expected(reason: Reason, is_parent: bool) -> bool {
    EXPECTED.contains(&reason) || is_parent && EXPECTED_ON_PARENTS.contains(&reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Port {
        counters: [Arc<PortCounters>; 1],
        record: Record,
        is_parent: bool,
    }

    impl Port {
        fn new(is_parent: bool) -> Self {
            let counters: [Arc<PortCounters>; 1] = Default::default();
            Self { record: Record::new(&counters[0]), counters, is_parent }
        }

        /// One second of traffic. Returns the reported reason.
        fn second(&mut self, reason: Reason, dropped: u64, forwarded: u64) -> Option<Reason> {
            self.counters[0].count_rx_drops(reason, dropped);
            self.counters[0].rx_packets.add(forwarded);
            self.record.update(&self.counters, self.is_parent, 1);
            self.record.bucket.finding(PortId(1)).map(|finding| finding.cause.reason)
        }
    }

    #[test]
    fn a_finding_has_the_recent_reason_and_ends_with_forwarded_frames_or_after_a_minute() {
        let mut port = Port::new(false);
        assert_eq!(port.second(drops::NO_SA, 0, 1_000_000), None);
        assert_eq!(port.second(drops::NO_SA, 1_000_000, 67), Some(drops::NO_SA));
        assert_eq!(port.second(drops::NO_SA, 0, 2), None);

        let pings: Vec<_> = (0..67).map(|_| port.second(drops::NO_SA, 1, 0)).collect();
        assert_eq!(pings.iter().position(Option::is_some), Some(10));
        assert_eq!(port.second(drops::TOO_BIG, 2, 0), Some(drops::TOO_BIG));
        let idle: Vec<_> = (0..67).map(|_| port.second(drops::NO_SA, 0, 0)).collect();
        assert_eq!(idle.iter().position(Option::is_none), Some(59));
    }

    #[test]
    fn frames_above_an_mtu_are_reported_for_a_minute() {
        let mut port = Port::new(true);
        port.second(drops::TOO_BIG, 67, 1000);
        assert_eq!(port.record.recent(drops::MTU_EXCEEDED), 0);
        port.second(drops::MTU_EXCEEDED, 3, 1000);
        let counts = (0..67).map(|_| {
            port.second(drops::MTU_EXCEEDED, 0, 1000);
            port.record.recent(drops::MTU_EXCEEDED)
        });
        assert_eq!(counts.take_while(|frames| *frames == 3).count(), 59);
    }

    #[test]
    fn solicitations_partial_loss_and_expected_drops_are_no_finding() {
        let [mut idle, mut lossy, mut denied, mut parent] =
            [false, false, false, true].map(Port::new);
        for second in 0..257 {
            assert_eq!(idle.second(drops::SPOOFED_IP, u64::from(second % 4 == 0), 0), None);
            assert_eq!(lossy.second(engine::QUEUE_FULL, 8000, 1000), None);
            assert_eq!(denied.second(drops::DENIED, 1000, 0), None);
            assert_eq!(parent.second(drops::UNKNOWN_VLAN, 1000, 0), None);
        }
        assert_eq!(denied.second(drops::UNKNOWN_VLAN, 67, 0), Some(drops::UNKNOWN_VLAN));
    }
}
