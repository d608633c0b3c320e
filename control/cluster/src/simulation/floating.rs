//! The election of a floating address's holder, on a simulated LAN with loss, partitions, crashes
//! and stalls.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::RngExt;

use super::{FAULT_PERIOD, for_each_seed, run_seeded, seeds};
use crate::HostId;
use crate::floating::{Claim, Election, Fitness};
use crate::raft::types::Random;

const HOST_COUNT: usize = 5;
const TICK: Duration = Duration::from_millis(10);
/// The daemon polls after each frame, and otherwise this often.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MOVE_LIMIT: Duration = Duration::from_secs(3);
const STRANGER: [u8; 6] = [6; 6];
const REMOTE: Fitness = Fitness { served: 1, has_backend: false };
const LOCAL: Fitness = Fitness { served: 1, has_backend: true };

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
}

impl Lan {
    fn new() -> Self {
        let now = Instant::now();
        let new_host = |index| Host {
            election: Election::new(HostId(index), false, now),
            fitness: Some(REMOTE),
            is_running: true,
            next_poll: now + Random.random_range(Duration::ZERO..POLL_INTERVAL),
        };
        let hosts = (0..HOST_COUNT as u64).map(new_host).collect();
        let (frames, blocked) = Default::default();
        Self { now, hosts, frames, blocked, loss_percent: 0, has_stranger: false, announced: None }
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
        host.next_poll = self.now + POLL_INTERVAL;
        host.election.set_fitness(host.fitness);
        let actions = host.election.poll(self.now);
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
                let fitness =
                    Fitness { served: Random.random_range(0..3), has_backend: Random.random() };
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

fn for_each_lan(scenario: impl Fn(&mut Lan) + Sync) {
    for_each_seed(&seeds(500), |seed| run_seeded(seed, async { scenario(&mut Lan::new()) }));
}

#[test]
fn an_address_has_one_holder_once_the_faults_have_ended() {
    for_each_lan(|lan| {
        let end = lan.now + FAULT_PERIOD;
        while lan.now < end {
            lan.run(Duration::from_millis(Random.random_range(100..2_000)));
            lan.inject_fault();
        }
        (lan.blocked, lan.loss_percent) = Default::default();
        for host in &mut lan.hosts {
            (host.fitness, host.is_running) = (Some(REMOTE), true);
        }
        lan.run(MOVE_LIMIT);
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
    for_each_lan(|lan| {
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
    for_each_lan(|lan| {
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
