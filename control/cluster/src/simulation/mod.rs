//! A deterministic simulation of managers and hosts in virtual time, with fault injection: lost,
//! late and duplicated messages, partitions, crashes, power loss during a write, full disks, role
//! changes and clock steps.
//!
//! It checks that no address or port belongs to two hosts or two containers at once; that every
//! started container survives a restart of its host; that replies are
//! [linearizable](linearizability); and that managers and hosts converge on the same state. Each
//! seed gives one reproducible run.

mod disk;
mod election;
mod host;
mod invariants;
mod linearizability;
mod model;
mod scale;
pub(crate) mod watch;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use openraft::rt::WatchReceiver;
use rand::RngExt;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::HostId;
use super::ipam::allocator::Grant;
use super::pki::certificate::Authority;
use super::raft::types::{self, Random};
use super::state::RaftOperation;
use super::state::members::{Change, Member};
use crate::{Role, testing};
use host::{Host, sort_grants};
use invariants::History;
use world::World;

const MANAGER_COUNT: u64 = 5;
const WORKER_COUNT: u64 = 7;
const FAULT_PERIOD: Duration = Duration::from_secs(20);
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const NETWORKS: [&str; 3] = ["web", "db", "cache"];

fn port_grant(port: u16) -> Grant {
    Grant::Port { protocol: 6, port, service: "web".to_owned(), network: "web".to_owned() }
}

/// Injects random faults during the fault period, and then repairs everything.
async fn inject_faults(world: &Rc<World>) {
    let random_manager = || HostId(Random.random_range(1..=MANAGER_COUNT));
    while world.elapsed() < FAULT_PERIOD {
        sleep(Duration::from_millis(Random.random_range(100..2_000))).await;
        match Random.random_range(0..11) {
            0 | 1 => {
                let id = random_manager();
                world.prepare_crash(id).await;
                world.cut_power(id);
            }
            10 => world.fill_disk(HostId(Random.random_range(1..=MANAGER_COUNT + WORKER_COUNT))),
            2..=4 => world.repair_hosts(),
            5 => {
                let hosts = || (1..=MANAGER_COUNT + WORKER_COUNT).map(HostId);
                let partitioned: Vec<_> =
                    hosts().filter(|_| Random.random_range(0..3) == 0).collect();
                // Some partitions are one-way.
                let is_two_way = Random.random::<bool>();
                let is_blocked = |(from, to): &(HostId, HostId)| {
                    let is_partitioned = partitioned.contains(from);
                    is_partitioned != partitioned.contains(to) && (is_two_way || is_partitioned)
                };
                let links = hosts().flat_map(|from| hosts().map(move |to| (from, to)));
                world.block_paths(links.filter(is_blocked));
            }
            6 => {
                world.loss_per_mille.set(Random.random_range(0..300));
                world.duplicates_per_mille.set(Random.random_range(0..300));
            }
            7 => {
                let offset = Duration::from_secs(Random.random_range(0..1_000));
                world.clock_offsets.borrow_mut().insert(random_manager(), offset);
            }
            _ => {
                let role = if Random.random() { Role::Manager } else { Role::Worker };
                let change =
                    RaftOperation::Change(Change::Appoint { host: random_manager(), role });
                // The request goes to a random manager, which may not be the leader.
                let link = (random_manager(), random_manager());
                let _ = timeout(REPLY_TIMEOUT, world.submit(link, change)).await;
            }
        }
    }
    world.block_paths([]);
    world.loss_per_mille.set(0);
    world.duplicates_per_mille.set(0);
    world.repair_hosts();
}

fn member(number: u64) -> Member {
    testing::member(u16::try_from(number).unwrap(), Role::Manager)
}

async fn init_cluster() -> Rc<World> {
    let (world, leader) = (Rc::new(World::default()), HostId(1));
    world.start_manager(leader).await;
    let (authority, secrets) = (Authority::new().unwrap(), BTreeMap::new());
    let init_change = Change::Found { authority, member: member(1), secrets };
    let manager = world.manager(leader).unwrap();
    manager.initialize(member(1).address, init_change).await.unwrap();
    for number in 2..=MANAGER_COUNT {
        let admit_op = RaftOperation::Change(Change::Admit(member(number)));
        world.submit((leader, leader), admit_op).await.unwrap().unwrap();
    }
    world
}

fn simulate(seed: u64) -> History {
    run_seeded(seed, async {
        let world = init_cluster().await;
        let reconcile_role = |id| {
            let world = Rc::clone(&world);
            spawn_local(async move {
                loop {
                    world.reconcile_role(id).await;
                    sleep(Duration::from_secs(1)).await;
                }
            })
        };
        let managers: Vec<JoinHandle<()>> =
            (1..=MANAGER_COUNT).map(HostId).map(reconcile_role).collect();
        let worker_ids = || (MANAGER_COUNT + 1..=MANAGER_COUNT + WORKER_COUNT).map(HostId);
        let new_host = |id| Host { id, world: Rc::clone(&world), view_cache: Rc::default() };
        let hosts: Vec<_> =
            worker_ids().map(|id| spawn_local(new_host(id).run_with_faults())).collect();
        inject_faults(&world).await;
        let convergence = async {
            for host in hosts {
                host.await.unwrap();
            }
            let held_by = |id| sort_grants(world.checker.borrow().grants[&id].borrow().clone());
            let has_converged = |id| world.grants_of(id) == Some(held_by(id));
            while !worker_ids().all(has_converged) {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let outcome = timeout(Duration::from_secs(300), convergence).await;
        outcome.expect("all requests complete, and managers and hosts converge");
        assert!(!managers.iter().any(JoinHandle::is_finished), "a manager has failed");
        world.calls.borrow().assert_linearizable();
        world.checker.take().history
    })
}

/// The seeds to simulate: the range in `HEDDLE_SEEDS`, such as `67..68`, or else `0..count`.
/// Without `HEDDLE_FULL`, `count` is divided by five.
pub(crate) fn seeds(count: u64) -> Range<u64> {
    let has_few_seeds = std::env::var_os("HEDDLE_FULL").is_none();
    let count = if has_few_seeds { count.div_ceil(5) } else { count };
    let Ok(text) = std::env::var("HEDDLE_SEEDS") else { return 0..count };
    let (first, end) = text.split_once("..").expect("HEDDLE_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

/// Runs a simulation in virtual time, and prints the seed that reproduces a failure.
pub(crate) fn run_seeded<T>(seed: u64, simulation: impl Future<Output = T>) -> T {
    types::seed(seed);
    catch_unwind(AssertUnwindSafe(|| testing::run_paused(simulation))).unwrap_or_else(|panic| {
        eprintln!("seed {seed}: it fails again with HEDDLE_SEEDS={seed}..{}", seed + 1);
        resume_unwind(panic)
    })
}

/// Runs a simulation for each seed, on all cores.
pub(crate) fn for_each_seed(seeds: &Range<u64>, run: impl Fn(u64) + Sync) {
    let seed_counter = AtomicU64::new(seeds.start);
    let next_seeds = || std::iter::repeat_with(|| seed_counter.fetch_add(1, Ordering::Relaxed));
    let run_seeds = || next_seeds().take_while(|seed| seeds.contains(seed)).for_each(&run);
    let thread_count = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..thread_count).for_each(|_| _ = scope.spawn(run_seeds)));
}

#[test]
fn address_and_port_allocations_stay_unique_and_linearizable_under_faults() {
    let (seeds, replies, containers) = (seeds(100), AtomicUsize::new(0), AtomicUsize::new(0));
    for_each_seed(&seeds, |seed| {
        let history = simulate(seed);
        replies.fetch_add(history.replies.len(), Ordering::Relaxed);
        containers.fetch_add(history.container_count, Ordering::Relaxed);
    });
    let (count, replies, containers) =
        (seeds.count(), replies.into_inner(), containers.into_inner());
    println!("figure: {count} histories, {replies} requests, {containers} containers");
    assert!(replies > 5 * count && containers > 5 * count, "too little activity");
}

/// Runs a scenario in a cluster where all managers are Raft voters and the first manager is the
/// leader.
fn run_raft_scenario(seed: u64, scenario: impl AsyncFnOnce(&World)) {
    run_seeded(seed, async {
        let world = init_cluster().await;
        for id in (2..=MANAGER_COUNT).map(HostId) {
            world.start_manager(id).await;
        }
        sleep(Duration::from_millis(20_000 + Random.random_range(0..1_000))).await;
        assert_eq!(leader_and_term(&world, HostId(2)).0, Some(HostId(1)));
        scenario(&world).await;
    });
}

fn leader_and_term(world: &World, id: HostId) -> (Option<HostId>, u64) {
    let metrics = world.manager(id).unwrap().raft.metrics().borrow_watched().clone();
    (metrics.current_leader, metrics.current_term)
}

#[test]
fn a_new_leader_is_elected_within_three_simulated_seconds() {
    for_each_seed(&seeds(50), |seed| {
        run_raft_scenario(seed, async |world| {
            world.cut_power(HostId(1));
            sleep(Duration::from_secs(3)).await;
            let (leader, _) = leader_and_term(world, HostId(2));
            assert!(leader.is_some_and(|leader| leader != HostId(1)), "{leader:?}");
        });
    });
}

#[test]
fn packet_loss_and_an_isolated_raft_follower_cause_no_election() {
    for_each_seed(&seeds(20), |seed| {
        run_raft_scenario(seed, async |world| {
            let initial_leader = leader_and_term(world, HostId(2));
            let managers = (1..=MANAGER_COUNT).map(HostId);
            world.block_paths(managers.flat_map(|other| [(HostId(2), other), (other, HostId(2))]));
            sleep(Duration::from_secs(8)).await;
            world.block_paths([]);
            sleep(Duration::from_secs(3)).await;
            world.loss_per_mille.set(20);
            sleep(Duration::from_secs(60)).await;
            assert_eq!(leader_and_term(world, HostId(2)), initial_leader);
        });
    });
}

#[test]
fn a_demoted_leader_steps_down() {
    run_raft_scenario(67, async |world| {
        let demotion = Change::Appoint { host: HostId(1), role: Role::Worker };
        let link = (HostId(1), HostId(1));
        world.submit(link, RaftOperation::Change(demotion)).await.unwrap().unwrap();
        sleep(Duration::from_secs(8)).await;
        assert!(
            !world.manager(HostId(1)).unwrap().raft.metrics().borrow_watched().state.is_leader()
        );
        assert!(leader_and_term(world, HostId(2)).0.is_some_and(|leader| leader != HostId(1)));
    });
}

#[test]
fn simulation_is_reproducible_from_its_seed() {
    assert_eq!(simulate(67), simulate(67));
}
