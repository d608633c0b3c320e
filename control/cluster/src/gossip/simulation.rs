//! A simulation of the failure detector in virtual time, with message loss and hosts that stall or
//! stop. Each seed gives one reproducible run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use rand::RngExt;

use super::tests::SECOND;
use super::*;
use crate::raft::types::{Random, seed};
use crate::simulation::seeds;

const LATENCY_US: Range<u64> = 100..5_000;
const FIRST_BOOT_EPOCH: u64 = 1_000;
/// How many messages are queued for a stalled host, which is about the capacity of a socket buffer.
const SOCKET_QUEUE_LENGTH: usize = 128;

#[derive(Default)]
struct World {
    now: Duration,
    hosts: BTreeMap<HostId, SimulatedHost>,
    events: BTreeMap<(Duration, u64), Event>,
    /// A counter that breaks ties between events scheduled for the same time.
    event_sequence: u64,
    loss_per_mille: u32,
    isolated_hosts: BTreeSet<HostId>,
    /// A sender and a receiver between which all messages are lost, in that direction only.
    broken_path: Option<(HostId, HostId)>,
    /// Each liveness change, with its time and the host that observed it.
    observations: Vec<(Duration, HostId, LivenessChange)>,
    messages_sent: u64,
    wakeups: u64,
}

struct SimulatedHost {
    detector: Detector,
    stalled_until: Duration,
    socket_queue: VecDeque<Vec<u8>>,
}

enum Event {
    Arrival(HostId, Vec<u8>),
    /// A host's failure detector timer fires. The event is ignored if the host's deadline has
    /// changed since it was scheduled.
    Wake(HostId),
}

impl World {
    /// A cluster of hosts that all consider each other alive. `run` is the seed.
    fn new(run: u64, host_count: u64, loss_per_mille: u32) -> Self {
        seed(run);
        let mut world = Self { loss_per_mille, ..Self::default() };
        let ids: BTreeSet<_> = (1..=host_count).map(HostId).collect();
        for &id in &ids {
            // The hosts start at different times.
            let start_time = Duration::from_micros(Random.random_range(0..200_000));
            let mut detector = Detector::new(id, FIRST_BOOT_EPOCH, start_time);
            detector.set_members(&ids, start_time);
            // In a large cluster, the last three hosts stand in for the managers, which probe less
            // often.
            detector.set_slow_probing(host_count >= 19 && id.0 > host_count - 3);
            let peers = ids.iter().filter(|&&other| other != id);
            let peers = peers.map(|&other| Member::alive(GossipId::new(other, FIRST_BOOT_EPOCH)));
            detector.foca.apply_many(peers, false, &mut detector.runtime).unwrap();
            detector.flush_changes();
            detector.take_changes();
            world.add_host(id, detector);
        }
        world
    }

    fn restart_host(&mut self, id: HostId, boot_epoch: u64) {
        let mut detector = Detector::new(id, boot_epoch, self.now);
        let ids = self.hosts.keys().copied().chain([id]).collect();
        detector.set_members(&ids, self.now);
        self.add_host(id, detector);
    }

    fn add_host(&mut self, id: HostId, detector: Detector) {
        let (stalled_until, socket_queue) = Default::default();
        self.hosts.insert(id, SimulatedHost { detector, stalled_until, socket_queue });
        self.flush_host(id);
    }

    /// Stalls a host. `Duration::MAX` stops it permanently.
    fn stall_host(&mut self, id: HostId, time: Duration) {
        let now = self.now;
        self.hosts.entry(id).and_modify(|host| host.stalled_until = now.saturating_add(time));
        if time != Duration::MAX {
            self.schedule(now + time, Event::Wake(id));
        }
    }

    fn schedule(&mut self, time: Duration, event: Event) {
        self.event_sequence += 1;
        self.events.insert((time, self.event_sequence), event);
    }

    fn advance(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((event_time, _), event) = entry.remove_entry();
            self.now = event_time;
            self.dispatch(event);
        }
        self.now = end;
    }

    fn dispatch(&mut self, event: Event) {
        let now = self.now;
        let (Event::Arrival(id, _) | Event::Wake(id)) = event;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let is_stalled = host.stalled_until > now;
        if let Event::Arrival(_, message) = event
            && host.socket_queue.len() < SOCKET_QUEUE_LENGTH
        {
            host.socket_queue.push_back(message);
        }
        if is_stalled || host.socket_queue.is_empty() && host.detector.next_deadline() > now {
            return;
        }
        self.wakeups += 1;
        for message in host.socket_queue.drain(..) {
            let _ = host.detector.receive(&message, now);
        }
        host.detector.handle_timeout(now);
        self.flush_host(id);
    }

    /// Delivers a host's messages, records its changes and schedules its timer.
    fn flush_host(&mut self, id: HostId) {
        let detector = &mut self.hosts.get_mut(&id).unwrap().detector;
        let (outgoing, changes, due) =
            (detector.take_outgoing(), detector.take_changes(), detector.next_deadline());
        self.observations.extend(changes.into_iter().map(|change| (self.now, id, change)));
        self.schedule(due.max(self.now), Event::Wake(id));
        for (to, message) in outgoing {
            assert!(message.len() <= MAX_MESSAGE_BYTES);
            self.messages_sent += 1;
            let is_path_blocked = self.isolated_hosts.contains(&id)
                != self.isolated_hosts.contains(&to)
                || self.broken_path == Some((id, to));
            if !is_path_blocked && Random.random_range(0..1_000) >= self.loss_per_mille {
                let latency = Duration::from_micros(Random.random_range(LATENCY_US));
                self.schedule(self.now + latency, Event::Arrival(to, message));
            }
        }
    }

    /// For each other host, the time from `since` until it first reported `liveness` for `host`.
    fn detection_delays(&self, host: HostId, liveness: Liveness, since: Duration) -> Vec<Duration> {
        let mut detection_delays = BTreeMap::new();
        for (time, observer, change) in &self.observations {
            if *time >= since && change.host == host && change.liveness == liveness {
                detection_delays.entry(*observer).or_insert(*time - since);
            }
        }
        detection_delays.into_values().collect()
    }

    /// Whether no host was declared dead or had to take a new boot epoch.
    fn has_no_false_deaths(&self) -> bool {
        let any_revived = self.observations.iter().any(|(.., change)| change.has_returned);
        self.count_changes(Liveness::Dead) == 0 && !any_revived
    }

    fn count_changes(&self, liveness: Liveness) -> usize {
        self.observations.iter().filter(|(_, _, change)| change.liveness == liveness).count()
    }
}

/// Stops hosts in quick succession. For each stopped host, returns the time until all others
/// declared it dead.
fn death_detection_times(host_count: u64, dead_count: u64, seeds: Range<u64>) -> Vec<Duration> {
    let mut latencies = Vec::new();
    for run in seeds {
        let mut world = World::new(run, host_count, 10);
        world.advance(SECOND);
        let stop_times = (1..=dead_count).map(HostId).map(|id| {
            world.advance(Duration::from_micros(Random.random_range(0..400_000)));
            world.stall_host(id, Duration::MAX);
            (id, world.now)
        });
        let stop_times: Vec<_> = stop_times.collect();
        world.advance(10 * SECOND);
        for (id, died_at) in stop_times {
            let mut delays = world.detection_delays(id, Liveness::Dead, died_at);
            delays.sort();
            let survivors = usize::try_from(host_count - dead_count).unwrap();
            assert!(delays.len() >= survivors, "seed {run}: only {} know it", delays.len());
            latencies.push(delays[survivors - 1]);
        }
        for (.., LivenessChange { host, liveness, .. }) in &world.observations {
            assert!(host.0 <= dead_count || *liveness != Liveness::Dead, "seed {run}: {host}");
        }
    }
    latencies
}

/// Prints the percentiles, and checks the 99th.
fn assert_p99_below(limit: Duration, label: &str, mut times: Vec<Duration>) {
    times.sort();
    let at_percentile =
        |percentile: usize| times[(times.len() * percentile / 100).min(times.len() - 1)];
    let (median, p99, max) = (at_percentile(50), at_percentile(99), at_percentile(100));
    println!("figure: {label}: half within {median:.2?}, 99 % {p99:.2?}, all {max:.2?}");
    assert!(p99 < limit, "{label}: {p99:?}");
}

/// `HEDDLE_HOSTS` sets the size of the large cluster. A thousand hosts take minutes without
/// optimisation.
#[test]
fn all_hosts_detect_a_dead_host_within_five_seconds() {
    let large_host_count = std::env::var("HEDDLE_HOSTS").map_or(257, |text| text.parse().unwrap());
    let small_clusters = [(2, 1, 300), (3, 1, 300), (12, 2, 200), (19, 2, 100), (67, 5, 8)];
    let small_clusters = small_clusters.map(|(hosts, dead, runs)| (hosts, dead, seeds(runs)));
    let large_cluster = (large_host_count, large_host_count / 20, 0..1);
    for (hosts, dead, seeds) in small_clusters.into_iter().chain([large_cluster]) {
        let times = death_detection_times(hosts, dead, seeds);
        assert_p99_below(5 * SECOND, &format!("a dead host of {hosts} is known to all"), times);
    }
}

/// A probe causes three wake-ups: two on the sender and one on the receiver. Large clusters save
/// some by deferring probes.
#[test]
fn idle_failure_detector_wakes_only_for_swim_probes() {
    for (hosts, is_slow, expected) in
        [(12, false, 147..=153), (12, true, 27..=33), (33, false, 60..=75)]
    {
        let mut world = World::new(0, hosts, 0);
        world.hosts.values_mut().for_each(|host| host.detector.set_slow_probing(is_slow));
        world.advance(10 * SECOND);
        world.wakeups = 0;
        world.advance(10 * SECOND);
        assert!(expected.contains(&(world.wakeups / hosts)), "{hosts} hosts: {}", world.wakeups);
        assert!(world.hosts.values().all(|host| host.detector.stall_time.is_zero()));
    }
}

#[test]
fn host_that_stalls_for_two_seconds_is_not_declared_dead() {
    let mut suspect_runs = 0;
    for (hosts, runs) in [(2, 100), (3, 100), (12, 90), (19, 10)] {
        for run in 0..runs {
            let mut world = World::new(run, hosts, 10);
            world.advance(SECOND + Duration::from_micros(Random.random_range(0..400_000)));
            world.stall_host(HostId(1), 2 * SECOND);
            world.advance(8 * SECOND);
            assert!(world.has_no_false_deaths(), "{hosts} hosts, seed {run}");
            suspect_runs += usize::from(world.count_changes(Liveness::Suspect) > 0);
        }
    }
    println!(
        "figure: 300 hosts that stopped for 2 s: {suspect_runs} suspected, none declared dead"
    );
    assert!(suspect_runs > 290, "the stalls go undetected");
}

#[test]
fn host_partitioned_for_two_seconds_is_not_declared_dead() {
    for hosts in [2, 3, 12] {
        for run in seeds(100) {
            let mut world = World::new(run, hosts, 10);
            world.advance(SECOND + Duration::from_micros(Random.random_range(0..400_000)));
            world.isolated_hosts.insert(HostId(1));
            world.advance(2 * SECOND);
            world.isolated_hosts.clear();
            world.advance(6 * SECOND);
            assert!(world.has_no_false_deaths(), "{hosts} hosts, seed {run}");
            // The message count is bounded: a refuted suspicion must not trigger a storm of further
            // gossip.
            let sent_count = world.messages_sent;
            assert!(sent_count < hosts * 9 * 100, "{hosts} hosts: {sent_count} messages");
        }
    }
}

#[test]
fn broken_path_between_two_hosts_makes_only_those_two_suspect_each_other() {
    for (hosts, loss_per_mille) in [(3, 0), (12, 10)] {
        let probe_cycle = PROBE_INTERVAL * u32::try_from(hosts).unwrap();
        for run in 0..20 {
            let mut world = World::new(run, hosts, loss_per_mille);
            world.hosts.get_mut(&HostId(1)).unwrap().detector.set_slow_probing(hosts > 3);
            let pairs = [[1, 2], [2, 1], [3, 1], [1, 3]].map(|pair| pair.map(HostId));
            let pair_liveness =
                |world: &World| pairs.map(|[by, of]| world.hosts[&by].detector.hosts[&of].liveness);
            world.advance(SECOND);
            world.broken_path = Some((HostId(1), HostId(2)));
            world.advance(2 * probe_cycle + 2 * SECOND);
            let (suspect, alive) = (Liveness::Suspect, Liveness::Alive);
            for _ in 0..10 {
                assert_eq!(pair_liveness(&world), [suspect, suspect, alive, alive], "seed {run}");
                world.advance(SECOND);
            }
            world.broken_path = None;
            world.advance(3 * SECOND);
            assert_eq!(pair_liveness(&world), [alive; 4], "seed {run}");
            assert!(world.has_no_false_deaths(), "{hosts} hosts, seed {run}");
        }
    }
}

#[test]
fn cpu_starved_hosts_are_not_declared_dead() {
    for run in seeds(20) {
        let mut world = World::new(run, 12, 10);
        // Two hosts are starved of CPU, and the others stall occasionally.
        for _ in 0..600 {
            world.advance(Duration::from_millis(100));
            let id = if Random.random() {
                1 + Random.random_range(0..2)
            } else {
                Random.random_range(1..=12)
            };
            if world.hosts[&HostId(id)].stalled_until <= world.now {
                world.stall_host(HostId(id), Duration::from_millis(Random.random_range(0..1_500)));
            }
        }
        assert!(world.has_no_false_deaths(), "seed {run}");
    }
}

#[test]
fn no_host_is_declared_dead_at_twenty_percent_packet_loss() {
    for hosts in [2, 3, 12] {
        let (mut suspected, minutes) = (0, seeds(20).count());
        for run in seeds(20) {
            let mut world = World::new(run, hosts, 200);
            world.advance(60 * SECOND);
            assert!(world.has_no_false_deaths(), "{hosts} hosts, seed {run}");
            suspected += world.count_changes(Liveness::Suspect);
        }
        println!(
            "figure: {hosts} hosts, every fifth message lost, {minutes} minutes: {suspected} suspicions, none declared dead"
        );
    }
}

#[test]
fn restarted_host_is_seen_alive_within_a_second() {
    let mut delays = Vec::new();
    for run in 0..50 {
        let mut world = World::new(run, 12, 10);
        world.stall_host(HostId(1), Duration::MAX);
        world.advance(10 * SECOND);
        let restarted_at = world.now;
        // If the host's clock was set back, it restarts with a lower boot epoch than its peers
        // remember.
        let boot_epoch = run % 3 * FIRST_BOOT_EPOCH;
        world.restart_host(HostId(1), boot_epoch);
        world.advance(3 * SECOND);
        let detection_delays = world.detection_delays(HostId(1), Liveness::Alive, restarted_at);
        assert_eq!(detection_delays.len(), 11, "seed {run}");
        delays.extend(detection_delays);
        assert_eq!(world.hosts[&HostId(1)].detector.alive_count(), 11, "seed {run}");
    }
    assert_p99_below(SECOND, "a host that starts again is alive for each other one", delays);
}

#[test]
fn hosts_are_seen_alive_after_a_partition_heals() {
    let mut delays = Vec::new();
    for run in 0..20 {
        let mut world = World::new(run, 12, 10);
        world.isolated_hosts = (1..=5).map(HostId).collect();
        world.advance(10 * SECOND);
        for (id, host) in &world.hosts {
            let peer_count = if world.isolated_hosts.contains(id) { 4 } else { 6 };
            assert_eq!(host.detector.alive_count(), peer_count, "{id}, seed {run}");
        }
        world.isolated_hosts.clear();
        let healed_at = world.now;
        world.advance(5 * SECOND);
        assert!(world.hosts.values().all(|host| host.detector.alive_count() == 11), "seed {run}");
        let detection_delays = |id| world.detection_delays(HostId(id), Liveness::Alive, healed_at);
        delays.extend((1..=12).flat_map(detection_delays));
    }
    assert_p99_below(3 * SECOND, "after a partition, a host is alive for each other one", delays);
}
