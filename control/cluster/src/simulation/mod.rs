//! A deterministic simulation of managers and hosts in virtual time, with fault injection: lost,
//! late and duplicated messages, partitions, crashes, power loss during a write, full disks, role
//! changes and clock steps.
//!
//! It checks that no address or port belongs to two hosts or two containers at once; that every
//! started container survives a restart of its host; that replies are [linearizable](linearizability); and
//! that managers and hosts converge on the same state. Each seed gives one reproducible run.

mod disk;
mod host;
mod invariants;
mod linearizability;
mod model;
mod scale;
mod world;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use config::{CLUSTER_PORT, Fingerprint};
use rand::Rng;
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use super::HostId;
use super::ipam::allocator::Grant;
use super::pki::certificate::Authority;
use super::raft::types::{self, Random};
use super::state::RaftOperation;
use super::state::members::{Change, Member};
use crate::Role;
use host::{Host, sorted};
use invariants::{History, InvariantChecker};
use linearizability::Calls;
use world::World;

const MANAGERS: u64 = 5;
const HOSTS: u64 = 7;
/// How long faults are injected.
const FAULT_PERIOD: Duration = Duration::from_secs(20);
/// How long a host waits for a manager.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const NETWORKS: [&str; 3] = ["web", "db", "cache"];

/// A published port, as managers say that a host has it.
fn published(port: u16) -> Grant {
    Grant::Port { protocol: 6, port, service: "web".to_owned(), network: "web".to_owned() }
}

/// Has things go wrong for a while, and then nothing more.
async fn trouble(world: &Rc<World>) {
    let any = || HostId(Random.gen_range(1..=MANAGERS));
    while world.age() < FAULT_PERIOD {
        sleep(Duration::from_millis(Random.gen_range(100..2_000))).await;
        match Random.gen_range(0..11) {
            0 | 1 => {
                let id = any();
                if Random.r#gen() {
                    // Its last write is not done.
                    world.fill(id);
                    sleep(Duration::from_millis(Random.gen_range(0..500))).await;
                }
                world.crash(id);
            }
            10 => world.fill(HostId(Random.gen_range(1..=MANAGERS + HOSTS))),
            2..=4 => world.restore(),
            5 => {
                let all = || (1..=MANAGERS + HOSTS).map(HostId);
                let far: Vec<_> = all().filter(|_| Random.gen_range(0..3) == 0).collect();
                let is_cut = |(a, b): &(HostId, HostId)| far.contains(a) != far.contains(b);
                let links = all().flat_map(|from| all().map(move |to| (from, to)));
                // Sometimes in one direction alone.
                let whole = Random.r#gen::<bool>();
                world.cut(links.filter(is_cut).filter(|(from, _)| whole || far.contains(from)));
            }
            6 => {
                world.loss.set(Random.gen_range(0..300));
                world.repeats.set(Random.gen_range(0..300));
            }
            7 => {
                let time = Duration::from_secs(Random.gen_range(0..1_000));
                world.clocks.borrow_mut().insert(any(), time);
            }
            _ => {
                let role = if Random.r#gen() { Role::Manager } else { Role::Worker };
                let change = RaftOperation::Change(Change::Appoint { host: any(), role });
                // Whoever hears it, and whether or not that one leads.
                let _ = timeout(REPLY_TIMEOUT, world.submit((any(), any()), change)).await;
            }
        }
    }
    world.cut([]);
    world.loss.set(0);
    world.repeats.set(0);
    world.restore();
}

/// A host that may be a manager.
fn member(number: u64) -> Member {
    let octet = u8::try_from(number).unwrap();
    let address = IpAddr::from([192, 0, 2, octet]);
    Member {
        name: format!("host-{number}"),
        role: Role::Manager,
        address: (address, CLUSTER_PORT).into(),
        underlay: vec![address],
        fingerprint: Fingerprint([octet; 32]),
        version: 1,
    }
}

/// One host begins a cluster, in which others are managers, too.
async fn found(world: &Rc<World>) {
    let first = HostId(1);
    world.start(first).await;
    let (authority, secrets) = (Authority::new().unwrap(), BTreeMap::new());
    let found = Change::Found { authority, member: member(1), secrets };
    let manager = world.manager(first).unwrap();
    manager.begin(member(1).address, found).await.unwrap();
    for number in 2..=MANAGERS {
        let admit = RaftOperation::Change(Change::Admit(member(number)));
        world.submit((first, first), admit).await.unwrap().unwrap();
    }
}

/// One history from its seed on.
fn history(seed: u64) -> History {
    types::seed(seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(LocalSet::new().run_until(async {
        let world = Rc::new(World::new());
        let referee = Rc::new(InvariantChecker::new(Rc::clone(&world)));
        let calls = Rc::new(Calls::new(Rc::clone(&world)));
        found(&world).await;
        let attend = |id| {
            let world = Rc::clone(&world);
            spawn_local(async move {
                loop {
                    world.attend(id).await;
                    sleep(Duration::from_secs(1)).await;
                }
            })
        };
        let managers: Vec<JoinHandle<()>> = (1..=MANAGERS).map(HostId).map(attend).collect();
        let ids = || (MANAGERS + 1..=MANAGERS + HOSTS).map(HostId);
        let host = |id| {
            let (world, referee, calls) =
                (Rc::clone(&world), Rc::clone(&referee), Rc::clone(&calls));
            Host { id, world, referee, calls, known: Rc::default() }
        };
        let hosts: Vec<_> = ids().map(|id| spawn_local(host(id).live())).collect();
        trouble(&world).await;
        let end = async {
            for host in hosts {
                host.await.unwrap();
            }
            let knows = |id| world.given_to(id) == Some(sorted(referee.held_by(id)));
            while !ids().all(knows) {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let end = timeout(Duration::from_secs(300), end).await;
        end.expect("all are answered, and managers and hosts know the same in the end");
        assert!(!managers.iter().any(JoinHandle::is_finished), "a manager has failed");
        calls.check();
        referee.history.take()
    }))
}

/// The seeds from the first up to, but without, the last one that `HEDDLE_SEEDS` names, as in `67..68`; or else so many.
/// With `HEDDLE_FEW_SEEDS` set, it is a fifth of them.
pub(crate) fn seeds(count: u64) -> Range<u64> {
    let is_short = std::env::var_os("HEDDLE_FEW_SEEDS").is_some();
    let count = if is_short { count.div_ceil(5) } else { count };
    let Ok(text) = std::env::var("HEDDLE_SEEDS") else { return 0..count };
    let (first, end) = text.split_once("..").expect("HEDDLE_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

/// Prints the seed that reproduces a failure.
pub(crate) struct SeedReporter(pub(crate) u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let seed = self.0;
            eprintln!("seed {seed}: it fails again with HEDDLE_SEEDS={seed}..{}", seed + 1);
        }
    }
}

/// Lives through a history for each seed, on all cores.
pub(crate) fn each(seeds: &Range<u64>, live: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(seeds.start);
    let all = || std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
    let work = || all().take_while(|seed| seeds.contains(seed)).for_each(&live);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| _ = scope.spawn(work)));
}

#[test]
fn nothing_is_given_twice_whatever_goes_wrong() {
    let (seeds, heard, containers) = (seeds(100), AtomicUsize::new(0), AtomicUsize::new(0));
    each(&seeds, |seed| {
        let _named = SeedReporter(seed);
        let history = history(seed);
        heard.fetch_add(history.heard.len(), Ordering::Relaxed);
        containers.fetch_add(history.containers, Ordering::Relaxed);
    });
    let (count, heard, containers) = (seeds.count(), heard.into_inner(), containers.into_inner());
    println!("figure: {count} histories, {heard} requests, {containers} containers");
    assert!(heard > 5 * count && containers > 5 * count, "hardly anything happens");
}

/// Runs a scenario with managers that all vote, of which the first one leads.
fn with_voters(seed: u64, scenario: impl AsyncFnOnce(&World)) {
    let _named = SeedReporter(seed);
    types::seed(seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(LocalSet::new().run_until(async {
        let world = Rc::new(World::new());
        found(&world).await;
        for id in (2..=MANAGERS).map(HostId) {
            world.start(id).await;
        }
        sleep(Duration::from_millis(20_000 + Random.gen_range(0..1_000))).await;
        assert_eq!(leader_and_term(&world, HostId(2)).0, Some(HostId(1)));
        scenario(&world).await;
    }));
}

fn leader_and_term(world: &World, id: HostId) -> (Option<HostId>, u64) {
    let metrics = world.manager(id).unwrap().raft.metrics().borrow().clone();
    (metrics.current_leader, metrics.current_term)
}

#[test]
fn a_new_leader_is_elected_within_three_simulated_seconds() {
    each(&seeds(50), |seed| {
        with_voters(seed, async |world| {
            world.crash(HostId(1));
            sleep(Duration::from_secs(3)).await;
            let (leader, _) = leader_and_term(world, HostId(2));
            assert!(leader.is_some_and(|leader| leader != HostId(1)), "{leader:?}");
        });
    });
}

#[test]
fn losses_and_an_isolated_follower_cause_no_election() {
    each(&seeds(20), |seed| {
        with_voters(seed, async |world| {
            let before = leader_and_term(world, HostId(2));
            let others = (1..=MANAGERS).map(HostId);
            world.cut(others.flat_map(|other| [(HostId(2), other), (other, HostId(2))]));
            sleep(Duration::from_secs(8)).await;
            world.cut([]);
            sleep(Duration::from_secs(3)).await;
            world.loss.set(20);
            sleep(Duration::from_secs(60)).await;
            assert_eq!(leader_and_term(world, HostId(2)), before);
        });
    });
}

#[test]
fn one_seed_is_one_history() {
    assert_eq!(history(67), history(67));
}
