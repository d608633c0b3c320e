//! A simulation of the failure detector in virtual time, with message loss and hosts that stall or
//! stop. Each seed gives one reproducible run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use rand::Rng;

use super::*;
use crate::raft::types::{Random, seed};

/// The latency of a message.
const LATENCY_US: Range<u64> = 100..5_000;
/// The number of each host's first start.
const START: u64 = 1_000;
/// Messages queued for a stalled host: about what a socket buffer holds.
const SOCKET_QUEUE_LENGTH: usize = 128;

const SECOND: Duration = Duration::from_secs(1);

struct World {
    now: Duration,
    hosts: BTreeMap<HostId, Machine>,
    events: BTreeMap<(Duration, u64), Event>,
    /// Counts events.
    serial: u64,
    /// Of a thousand messages, how many are lost.
    loss: u32,
    /// Between these hosts and the others, nothing passes.
    island: BTreeSet<HostId>,
    /// Nothing passes from the first of these hosts to the second.
    broken: Option<(HostId, HostId)>,
    /// When, who, and of whom.
    noticed: Vec<(Duration, HostId, Change)>,
    sent: u64,
}

struct Machine {
    detector: Detector,
    /// It does not run before that.
    until: Duration,
    waiting: VecDeque<Vec<u8>>,
}

enum Event {
    Arrival(HostId, Vec<u8>),
    /// It has something to do, if that is still when it is due.
    Wake(HostId),
}

impl World {
    /// As many hosts, who know each other.
    fn new(number: u64, loss: u32) -> Self {
        let (events, island, broken, noticed) = Default::default();
        let (now, hosts) = (Duration::ZERO, BTreeMap::new());
        let mut world =
            Self { now, hosts, events, serial: 0, loss, island, broken, noticed, sent: 0 };
        let ids: BTreeSet<_> = (1..=number).map(HostId).collect();
        for &id in &ids {
            // They have not started at the same time.
            let begun = Duration::from_micros(Random.gen_range(0..200_000));
            let mut detector = Detector::new(id, START, begun);
            detector.know(&ids, begun);
            // As three managers among enough workers do.
            detector.set_slow_probing(number >= 19 && id.0 > number - 3);
            let others = ids.iter().filter(|&&other| other != id);
            let others = others.map(|&other| Member::alive(GossipId::new(other, START)));
            detector.foca.apply_many(others, false, &mut detector.effects).unwrap();
            detector.settle();
            detector.changes();
            world.put(id, detector);
        }
        world
    }

    /// One that has just been started.
    fn start(&mut self, id: HostId, start: u64) {
        let mut detector = Detector::new(id, start, self.now);
        let ids = self.hosts.keys().copied().chain([id]).collect();
        detector.know(&ids, self.now);
        self.put(id, detector);
    }

    fn put(&mut self, id: HostId, detector: Detector) {
        let machine = Machine { detector, until: Duration::ZERO, waiting: VecDeque::new() };
        self.hosts.insert(id, machine);
        self.follow(id);
    }

    /// A host stops running, for a while or for good.
    fn stop(&mut self, id: HostId, time: Duration) {
        let now = self.now;
        self.hosts.entry(id).and_modify(|host| host.until = now.saturating_add(time));
        if time != Duration::MAX {
            self.add(now + time, Event::Wake(id));
        }
    }

    fn add(&mut self, at: Duration, event: Event) {
        self.serial += 1;
        self.events.insert((at, self.serial), event);
    }

    /// Lets time pass.
    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(first) = self.events.first_entry().filter(|first| first.key().0 <= end) {
            let ((at, _), event) = first.remove_entry();
            self.now = at;
            self.happen(event);
        }
        self.now = end;
    }

    fn happen(&mut self, event: Event) {
        let now = self.now;
        let (Event::Arrival(id, _) | Event::Wake(id)) = event;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.until > now {
            if let Event::Arrival(_, message) = event
                && host.waiting.len() < SOCKET_QUEUE_LENGTH
            {
                host.waiting.push_back(message);
            }
            return;
        }
        if let Event::Arrival(_, message) = event {
            host.waiting.push_back(message);
        } else if host.waiting.is_empty() && host.detector.due() > now {
            return;
        }
        for message in host.waiting.drain(..) {
            let _ = host.detector.hear(&message, now);
        }
        host.detector.pass(now);
        self.follow(id);
    }

    /// Sees to what a host wants.
    fn follow(&mut self, id: HostId) {
        let detector = &mut self.hosts.get_mut(&id).unwrap().detector;
        let (sent, changes, due) = (detector.sent(), detector.changes(), detector.due());
        self.noticed.extend(changes.into_iter().map(|change| (self.now, id, change)));
        self.add(due.max(self.now), Event::Wake(id));
        for (to, message) in sent {
            assert!(message.len() <= MAX_MESSAGE_BYTES);
            self.sent += 1;
            let is_cut = self.island.contains(&id) != self.island.contains(&to);
            if !is_cut && self.broken != Some((id, to)) && Random.gen_range(0..1_000) >= self.loss {
                let way = Duration::from_micros(Random.gen_range(LATENCY_US));
                self.add(self.now + way, Event::Arrival(to, message));
            }
        }
    }

    /// How long after a time the others knew what became of a host, each of them.
    fn known(&self, of: HostId, liveness: Liveness, since: Duration) -> Vec<Duration> {
        let mut known = BTreeMap::new();
        for (at, by, change) in &self.noticed {
            if *at >= since && change.host == of && change.liveness == liveness {
                known.entry(*by).or_insert(*at - since);
            }
        }
        known.into_values().collect()
    }

    /// Whether nobody was taken for dead, or has come back as another start to be heard.
    fn has_lost_nobody(&self) -> bool {
        let is_lost = |change: &Change| change.liveness == Liveness::Dead || change.is_back;
        !self.noticed.iter().any(|(_, _, change)| is_lost(change))
    }

    fn count(&self, liveness: Liveness) -> usize {
        self.noticed.iter().filter(|(_, _, change)| change.liveness == liveness).count()
    }
}

/// For each of some hosts that die one soon after the other, how long it took until all others knew it.
fn deaths(number: u64, dead: u64, seeds: Range<u64>) -> Vec<Duration> {
    let mut all = Vec::new();
    for history in seeds {
        seed(history);
        let mut world = World::new(number, 10);
        world.pass(SECOND);
        let died = (1..=dead).map(HostId).map(|id| {
            world.pass(Duration::from_micros(Random.gen_range(0..400_000)));
            world.stop(id, Duration::MAX);
            (id, world.now)
        });
        let died: Vec<_> = died.collect();
        world.pass(10 * SECOND);
        for (id, at) in died {
            let mut known = world.known(id, Liveness::Dead, at);
            known.sort();
            let living = usize::try_from(number - dead).unwrap();
            assert!(known.len() >= living, "seed {history}: only {} know it", known.len());
            all.push(known[living - 1]);
        }
        let is_false = |(_, _, change): &&(_, _, Change)| change.host.0 > dead;
        let mistaken = world.noticed.iter().filter(is_false);
        assert_eq!(mistaken.filter(|(_, _, one)| one.liveness == Liveness::Dead).count(), 0);
    }
    all.sort();
    all
}

/// Prints what there is to know of some times, and answers how long 99 of 100 take.
fn told(what: &str, times: &[Duration]) -> Duration {
    let of = |hundredth: usize| times[(times.len() * hundredth / 100).min(times.len() - 1)];
    let (half, most, last) = (of(50), of(99), of(100));
    println!("figure: {what}: half within {half:.2?}, 99 % {most:.2?}, all {last:.2?}");
    most
}

#[test]
fn all_know_of_a_dead_host_within_five_seconds() {
    for (number, dead, seeds) in
        [(2, 1, 0..300), (3, 1, 0..300), (12, 2, 0..200), (19, 2, 0..100), (67, 5, 0..8)]
    {
        let times = deaths(number, dead, seeds);
        let most = told(&format!("a dead host of {number} is known to all"), &times);
        assert!(most < 5 * SECOND, "{number} hosts: {most:?}");
    }
}

/// A thousand hosts take minutes without optimisation: `HEDDLE_HOSTS` says how many there are.
#[test]
fn all_of_many_hosts_know_it_too() {
    let number = std::env::var("HEDDLE_HOSTS").map_or(257, |text| text.parse().unwrap());
    let times = deaths(number, number / 20, 0..1);
    let most = told(&format!("a dead host of {number} is known to all"), &times);
    assert!(most < 5 * SECOND, "{most:?}");
}

#[test]
fn a_host_that_stops_for_two_seconds_is_not_dead() {
    let mut suspected = 0;
    for number in [2, 3, 12] {
        for history in 0..100 {
            seed(history);
            let mut world = World::new(number, 10);
            world.pass(SECOND + Duration::from_micros(Random.gen_range(0..400_000)));
            world.stop(HostId(1), 2 * SECOND);
            world.pass(8 * SECOND);
            assert!(world.has_lost_nobody(), "{number} hosts, seed {history}");
            suspected += usize::from(world.count(Liveness::Suspect) > 0);
        }
    }
    println!("figure: 300 hosts that stopped for 2 s: {suspected} suspected, none taken for dead");
    assert!(suspected > 290, "nobody notices it");
}

#[test]
fn a_link_that_is_cut_for_two_seconds_kills_nobody() {
    for number in [2, 3, 12] {
        for history in 0..100 {
            seed(history);
            let mut world = World::new(number, 10);
            world.pass(SECOND + Duration::from_micros(Random.gen_range(0..400_000)));
            world.island.insert(HostId(1));
            world.pass(2 * SECOND);
            world.island.clear();
            world.pass(6 * SECOND);
            assert!(world.has_lost_nobody(), "{number} hosts, seed {history}");
            // Hosts that object make others object.
            assert!(world.sent < number * 9 * 100, "{number} hosts: {} messages", world.sent);
        }
    }
}

#[test]
fn only_the_ends_of_a_broken_path_keep_suspecting_each_other() {
    for (number, loss) in [(3, 0), (12, 10)] {
        let round = PROBE_INTERVAL * u32::try_from(number).unwrap();
        for history in 0..20 {
            seed(history);
            let mut world = World::new(number, loss);
            world.hosts.get_mut(&HostId(1)).unwrap().detector.set_slow_probing(number > 3);
            let liveness = |world: &World| {
                let of = |host, other| {
                    world.hosts[&HostId(host)].detector.hosts[&HostId(other)].liveness
                };
                [of(1, 2), of(2, 1), of(3, 1), of(1, 3)]
            };
            world.pass(SECOND);
            world.broken = Some((HostId(1), HostId(2)));
            world.pass(2 * round + 2 * SECOND);
            let (suspect, alive) = (Liveness::Suspect, Liveness::Alive);
            for _ in 0..10 {
                assert_eq!(liveness(&world), [suspect, suspect, alive, alive], "seed {history}");
                world.pass(SECOND);
            }
            world.broken = None;
            world.pass(3 * SECOND);
            assert_eq!(liveness(&world), [alive; 4], "seed {history}");
            assert!(world.has_lost_nobody(), "{number} hosts, seed {history}");
        }
    }
}

#[test]
fn a_slow_host_is_not_dead() {
    for history in 0..20 {
        seed(history);
        let mut world = World::new(12, 10);
        // Two get a processor now and then, and all others have to wait for a while sometimes.
        for _ in 0..600 {
            world.pass(Duration::from_millis(100));
            let id =
                if Random.r#gen() { 1 + Random.gen_range(0..2) } else { Random.gen_range(1..=12) };
            if world.hosts[&HostId(id)].until <= world.now {
                world.stop(HostId(id), Duration::from_millis(Random.gen_range(0..1_500)));
            }
        }
        assert!(world.has_lost_nobody(), "seed {history}");
    }
}

#[test]
fn nobody_dies_of_a_network_that_loses_every_fifth_message() {
    for (number, seeds) in [(2, 0..20), (3, 0..20), (12, 0..20)] {
        let (mut suspected, minutes) = (0, seeds.end);
        for history in seeds {
            seed(history);
            let mut world = World::new(number, 200);
            world.pass(60 * SECOND);
            assert!(world.has_lost_nobody(), "{number} hosts, seed {history}");
            suspected += world.count(Liveness::Suspect);
        }
        println!(
            "figure: {number} hosts, every fifth message lost, {minutes} minutes: {suspected} suspicions, none taken for dead"
        );
    }
}

#[test]
fn whoever_comes_back_is_alive_at_once() {
    let mut times = Vec::new();
    for history in 0..50 {
        seed(history);
        let mut world = World::new(12, 10);
        world.stop(HostId(1), Duration::MAX);
        world.pass(10 * SECOND);
        let at = world.now;
        // A clock that was set back: the others know of a later start.
        world.start(HostId(1), [0, START, 2 * START][usize::try_from(history % 3).unwrap()]);
        world.pass(3 * SECOND);
        let known = world.known(HostId(1), Liveness::Alive, at);
        assert_eq!(known.len(), 11, "seed {history}");
        times.extend(known);
        assert_eq!(world.hosts[&HostId(1)].detector.alive(), 11, "seed {history}");
    }
    times.sort();
    assert!(told("a host that starts again is alive for each other one", &times) < SECOND);
}

#[test]
fn two_halves_find_each_other_again() {
    let mut times = Vec::new();
    for history in 0..20 {
        seed(history);
        let mut world = World::new(12, 10);
        world.island = (1..=5).map(HostId).collect();
        world.pass(10 * SECOND);
        for (id, host) in &world.hosts {
            let others = if world.island.contains(id) { 4 } else { 6 };
            assert_eq!(host.detector.alive(), others, "{id}, seed {history}");
        }
        world.island.clear();
        let at = world.now;
        world.pass(5 * SECOND);
        assert!(world.hosts.values().all(|host| host.detector.alive() == 11), "seed {history}");
        times.extend((1..=12).flat_map(|id| world.known(HostId(id), Liveness::Alive, at)));
    }
    times.sort();
    assert!(told("after a partition, a host is alive for each other one", &times) < 3 * SECOND);
}
