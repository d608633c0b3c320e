//! The election of an address's holder, on a simulated LAN with loss, partitions, crashes, stalls,
//! drains and edits of `failover_hosts`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::SliceRandom;

use super::{FAULT_PERIOD, for_each_seed, run_seeded, seeds};
use crate::HostId;
use crate::election::{Claim, Election, Fitness, Health};
use crate::raft::types::Random;

const HOST_COUNT: usize = 5;
const TICK: Duration = Duration::from_millis(10);
/// The daemon polls after each frame, and otherwise this often.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(2);
const MOVE_LIMIT: Duration = Duration::from_secs(3);
const STRANGER: [u8; 6] = [6; 6];
const REMOTE: Fitness = Fitness {
    served: 1,
    has_backend: false,
    is_leaving: false,
    place: None,
    health: Health { is_pending: false, count: 0, digest: 0 },
};
const LOCAL: Fitness = Fitness { has_backend: true, ..REMOTE };

/// A host of `failover_hosts`, with a set of two backends.
fn listed(place: usize, healthy: u8) -> Fitness {
    let health = Health { is_pending: false, count: healthy.count_ones(), digest: healthy.into() };
    Fitness { served: (healthy > 0).into(), place: place.try_into().ok(), health, ..REMOTE }
}

#[derive(Clone, Copy)]
enum Frame {
    Claim(Claim),
    Probe,
    Answer,
    Announcement,
}

struct Host {
    election: Election,
    fitness: Option<Fitness>,
    is_running: bool,
    next_poll: Instant,
    next_announcement: Instant,
}

struct Lan {
    now: Instant,
    hosts: Vec<Host>,
    /// Each with its arrival, its sender and its receiver.
    frames: Vec<(Instant, usize, usize, Frame)>,
    blocked: BTreeSet<(usize, usize)>,
    loss_percent: u32,
    has_stranger: bool,
    /// The sender of the latest announcement, to which clients send.
    announced: Option<usize>,
    /// Whether the address is a VIP, and no floating address.
    has_places: bool,
    /// How long clients have sent to a host that does not hold the address.
    gap: Duration,
}

impl Lan {
    fn new(has_places: bool) -> Self {
        let now = Instant::now();
        let new_host = |index| Host {
            election: Election::new(HostId(index as u64), has_places, now),
            fitness: Some(if has_places { listed(index, 0b11) } else { REMOTE }),
            is_running: true,
            next_announcement: now,
            next_poll: now + Random.random_range(Duration::ZERO..POLL_INTERVAL),
        };
        let hosts = (0..HOST_COUNT).map(new_host).collect();
        let (frames, blocked, loss_percent, has_stranger, announced, gap) = Default::default();
        Self { now, hosts, frames, blocked, loss_percent, has_stranger, announced, has_places, gap }
    }

    fn holders(&self) -> Vec<usize> {
        let holds =
            |index: &usize| self.hosts[*index].is_running && self.hosts[*index].election.is_held();
        (0..HOST_COUNT).filter(holds).collect()
    }

    #[track_caller]
    fn holder(&self) -> usize {
        let [holder] = self.holders()[..] else { panic!("holders: {:?}", self.holders()) };
        assert_eq!(self.announced, Some(holder));
        holder
    }

    fn restart(&mut self, index: usize) {
        let (Host { election, is_running, .. }, id) =
            (&mut self.hosts[index], HostId(index as u64));
        *election = match election.is_claimed() {
            true => Election::resumed(id, self.now),
            false => Election::new(id, election.is_in_service(), self.now),
        };
        *is_running = true;
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            let now = self.now;
            for (_, from, to, frame) in Vec::from_iter(self.frames.extract_if(.., |it| it.0 <= now))
            {
                self.receive(from, to, frame);
            }
            (0..HOST_COUNT)
                .filter(|it| self.hosts[*it].next_poll <= now)
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|it| self.poll(it));
            if self.announced.is_none_or(|host| !self.hosts[host].election.is_held()) {
                self.gap += TICK;
            }
        }
    }

    fn receive(&mut self, from: usize, to: usize, frame: Frame) {
        if !self.hosts[to].is_running {
            return;
        }
        self.poll(to);
        let election = &mut self.hosts[to].election;
        match frame {
            Frame::Claim(claim) => election.on_claim(claim, self.now),
            Frame::Probe if election.is_held() => self.send(to, [from], Frame::Answer),
            Frame::Probe => {}
            Frame::Answer | Frame::Announcement => election.on_owner([2; 6], true, self.now),
        }
        self.poll(to);
    }

    fn poll(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        if !host.is_running {
            return;
        }
        host.election.set_fitness(host.fitness);
        let mut actions = host.election.poll(self.now);
        actions.announces |= host.election.is_held() && self.now >= host.next_announcement;
        if actions.announces {
            host.next_announcement = self.now + ANNOUNCEMENT_INTERVAL;
        }
        let deadline = host.election.deadline(self.now).filter(|_| self.has_places);
        assert!(deadline.is_none_or(|due| due > self.now), "the control thread would spin");
        let tick = self.now + if self.has_places { 4 * POLL_INTERVAL } else { POLL_INTERVAL };
        host.next_poll = deadline.map_or(tick, |due| due.min(tick));
        if actions.probes && self.has_stranger {
            host.election.on_owner(STRANGER, false, self.now);
        }
        self.announced = actions.announces.then_some(index).or(self.announced);
        let frames = [(actions.probes, Frame::Probe), (actions.announces, Frame::Announcement)];
        let frames = frames.into_iter().filter_map(|(is_due, frame)| is_due.then_some(frame));
        for frame in actions.claim.map(Frame::Claim).into_iter().chain(frames) {
            self.send(index, (0..HOST_COUNT).filter(|to| *to != index), frame);
        }
    }

    fn send(&mut self, from: usize, receivers: impl IntoIterator<Item = usize>, frame: Frame) {
        let arrival = self.now + TICK * Random.random_range(1..3);
        for to in receivers {
            if !self.blocked.contains(&(from, to))
                && Random.random_range(0..100) >= self.loss_percent
            {
                self.frames.push((arrival, from, to, frame));
            }
        }
    }

    fn inject_fault(&mut self) {
        let index = Random.random_range(0..HOST_COUNT);
        match Random.random_range(0..7) {
            0 => self.holders().into_iter().for_each(|it| self.hosts[it].is_running = false),
            1 => self.hosts[index].is_running ^= true,
            2 => self.restart(index),
            3 => self.loss_percent = Random.random_range(0..90),
            4 => {
                let (served, has_backend) = (Random.random_range(0..3), Random.random());
                let mut fitness = match self.has_places {
                    true => listed(Random.random_range(0..HOST_COUNT), Random.random_range(0..4)),
                    false => Fitness { served, has_backend, ..REMOTE },
                };
                fitness.is_leaving = Random.random_range(0..4) == 0;
                self.hosts[index].fitness = (Random.random_range(0..4) > 0).then_some(fitness);
            }
            _ => {
                let (sides, is_two_way): ([bool; HOST_COUNT], bool) = Random.random();
                let links =
                    (0..HOST_COUNT).flat_map(|from| (0..HOST_COUNT).map(move |to| (from, to)));
                let is_blocked = |&(from, to): &(usize, usize)| {
                    sides[from] != sides[to] && (is_two_way || sides[from])
                };
                self.blocked = links.filter(is_blocked).collect();
            }
        }
    }
}

const FLOATING: &[bool] = &[false];
const VIP: &[bool] = &[true];
const BOTH_KINDS: &[bool] = &[false, true];

fn for_each_lan(kinds: &[bool], scenario: impl Fn(&mut Lan) + Sync) {
    let run = || kinds.iter().for_each(|has_places| scenario(&mut Lan::new(*has_places)));
    for_each_seed(&seeds(500), |seed| run_seeded(seed, async { run() }));
}

#[test]
fn an_address_has_one_holder_once_the_faults_have_ended() {
    for_each_lan(BOTH_KINDS, |lan| {
        let end = lan.now + FAULT_PERIOD;
        while lan.now < end {
            lan.run(Duration::from_millis(Random.random_range(100..2_000)));
            lan.inject_fault();
        }
        (lan.blocked, lan.loss_percent) = Default::default();
        for (host, healthy) in lan.hosts.iter_mut().zip(Lan::new(lan.has_places).hosts) {
            (host.fitness, host.is_running) = (healthy.fitness, true);
        }
        // The first host of the list may have to replace the holder that a takeover has left.
        lan.run(MOVE_LIMIT + if lan.has_places { Duration::from_secs(1) } else { Duration::ZERO });
        let holder = lan.holder();
        for _ in 0..15 {
            lan.run(Duration::from_secs(1));
            assert!(
                lan.hosts
                    .iter()
                    .all(|it| it.election.holder(lan.now) == Some(HostId(holder as u64)))
            );
        }
    });
}

#[test]
fn an_address_moves_in_time_and_only_for_a_cause() {
    for_each_lan(FLOATING, |lan| {
        lan.hosts[3].fitness = Some(LOCAL);
        lan.run(MOVE_LIMIT + Random.random_range(Duration::ZERO..MOVE_LIMIT));
        assert_eq!(lan.holder(), 3, "a host with a backend is preferred");

        (lan.hosts[3].fitness, lan.hosts[2].fitness) = (Some(REMOTE), Some(LOCAL));
        lan.hosts[3].is_running = false;
        lan.run(Duration::from_secs(1));
        lan.restart(3);
        lan.run(5 * MOVE_LIMIT);
        assert_eq!(lan.holder(), 3, "neither a backend nor a restart moves it");

        lan.hosts[3].is_running = false;
        lan.run(MOVE_LIMIT);
        lan.restart(3);
        lan.run(MOVE_LIMIT);
        assert_eq!(lan.holder(), 2, "a host that returns does not take it back");

        lan.hosts[2].fitness = None;
        lan.run(Duration::from_millis(800));
        let holder = lan.holder();
        lan.hosts[holder].fitness = Some(Fitness::default());
        lan.run(2 * MOVE_LIMIT);
        assert!(![2, holder].contains(&lan.holder()), "a holder needs a backend");
    });
}

#[test]
fn an_address_is_left_to_its_owner_until_that_is_gone() {
    for_each_lan(FLOATING, |lan| {
        lan.has_stranger = true;
        lan.run(MOVE_LIMIT);
        for _ in 0..15 {
            lan.run(Duration::from_secs(1));
            let is_left = |it: &Host| {
                !it.election.is_in_service() && it.election.owner(lan.now) == Some(STRANGER)
            };
            assert!(lan.hosts.iter().all(is_left) && lan.announced.is_none());
        }
        lan.has_stranger = false;
        lan.run(MOVE_LIMIT);
        lan.holder();
    });
}

#[test]
fn a_drained_host_hands_over_without_a_gap_and_holds_only_while_no_other_can() {
    for_each_lan(BOTH_KINDS, |lan| {
        lan.run(MOVE_LIMIT + Random.random_range(Duration::ZERO..MOVE_LIMIT));
        let mut drained = BTreeSet::new();
        for _ in 0..HOST_COUNT {
            let holder = lan.holder();
            assert!(drained.insert(holder), "a drained host has the address");
            lan.hosts[holder].fitness.as_mut().unwrap().is_leaving = true;
            lan.gap = Duration::ZERO;
            lan.run(Duration::from_secs(1));
            // Equally fit hosts may all take a floating address, until they hear each other.
            assert!(lan.gap <= if lan.has_places { Duration::ZERO } else { 5 * TICK });
        }
        let last = lan.holder();
        lan.hosts[last].is_running = false;
        lan.run(2 * MOVE_LIMIT);
        assert_ne!(lan.holder(), last);
    });
}

#[test]
fn a_vip_has_a_holder_throughout_edits_of_the_list_in_any_order() {
    for_each_lan(VIP, |lan| {
        lan.run(MOVE_LIMIT);
        assert_eq!(lan.holder(), 0);
        for _ in 0..3 {
            let [mut list, mut order] = [(); 2].map(|()| Vec::from_iter(0..HOST_COUNT));
            list.shuffle(&mut Random);
            order.shuffle(&mut Random);
            for index in order {
                let place = list.iter().position(|host| *host == index).unwrap();
                lan.hosts[index].fitness = Some(listed(place, 0b11));
                lan.gap = Duration::ZERO;
                lan.run(Duration::from_secs(2));
                lan.holder();
                assert!(lan.gap <= 5 * TICK, "{:?}", lan.gap);
            }
            assert_eq!(lan.holder(), list[0]);
        }
    });
}

#[test]
fn a_vip_moves_only_to_a_host_with_the_holders_backends_or_with_the_only_ones() {
    for_each_lan(VIP, |lan| {
        lan.hosts.iter_mut().skip(2).for_each(|host| host.fitness = None);
        let (returning, held) = (Random.random_range(0..4), Random.random_range(0..4));
        (lan.hosts[0].fitness, lan.hosts[1].fitness) = (None, Some(listed(1, held)));
        lan.run(MOVE_LIMIT);
        let mut fitness = listed(0, returning);
        for is_pending in [true, false] {
            assert_eq!(lan.holder(), 1);
            fitness.health.is_pending = is_pending;
            (lan.hosts[0].fitness, lan.gap) = (Some(fitness), Duration::ZERO);
            lan.run(MOVE_LIMIT);
            assert_eq!(lan.gap, Duration::ZERO);
        }
        assert_eq!(lan.holder(), usize::from(returning != held && held != 0));
    });
}
