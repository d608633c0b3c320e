//! A simulation of record sync among many hosts and networks in virtual time. Endpoints are
//! created, moved and removed, connections break, the network partitions, and hosts change networks
//! and restart.
//!
//! It checks that a removed record never reappears, that forged records are rejected, and that each
//! host converges on exactly the records of its networks. It measures convergence time and traffic.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rand::RngExt;
use rand::seq::IteratorRandom;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep};

use super::HostId;
use super::fuzz::new_replica;
use super::node::event::NodeEvent;
use super::node::record_sync::SyncTasks;
use super::node::spawn_owned;
use super::raft::types::Random;
use super::records::relays::{RELAY_THRESHOLD, sync_sources};
use super::records::replica::{ReplicaStore, SyncRequest, SyncResponse, SyncTransport};
use super::records::{EndpointRecord, Item, LocalRecords, LocalRecordsWatch, Records};
use super::simulation::{for_each_seed, run_seeded, seeds};
use super::state::network_members::NetworkMembers;
use super::testing::{AUTHORITY, record};

#[derive(Debug, Clone, Copy, Default)]
struct Scenario {
    hosts: u64,
    networks: u32,
    networks_per_host: usize,
    /// A network with more other hosts than this uses relays.
    relay_threshold: usize,
    endpoints: u32,
    /// The rate of endpoint changes, and for how long they are made.
    changes_per_second: u64,
    time: Duration,
    /// The percentage of simulated changes that move a host to other networks. The rest change
    /// endpoints.
    network_change_percent: u32,
    idle_time: Duration,
}

const SMALL_SCENARIO: Scenario = Scenario {
    hosts: 12,
    networks: 6,
    networks_per_host: 3,
    relay_threshold: RELAY_THRESHOLD,
    endpoints: 120,
    changes_per_second: 50,
    network_change_percent: 1,
    // The idle period is longer than the time for which inactive record sets are kept.
    idle_time: Duration::from_secs(70),
    time: Duration::from_secs(10),
};
/// A scenario that is small enough to be run with thousands of seeds.
const BRIEF_SCENARIO: Scenario = Scenario {
    networks: 4,
    networks_per_host: 1,
    relay_threshold: 2,
    endpoints: 12,
    changes_per_second: 8,
    network_change_percent: 20,
    time: Duration::from_secs(1),
    idle_time: Duration::ZERO,
    ..SMALL_SCENARIO
};
const RELAYED_SCENARIO: Scenario =
    Scenario { hosts: 40, relay_threshold: 8, networks: 3, networks_per_host: 2, ..SMALL_SCENARIO };
const FULL_SCENARIO: Scenario = Scenario {
    hosts: 1_000,
    networks: 200,
    networks_per_host: 5,
    endpoints: 100_000,
    changes_per_second: 500,
    ..SMALL_SCENARIO
};

/// The share of requests that fail, and of responses that are replayed or forged, per thousand.
const FAULTS_PER_THOUSAND: u32 = 5;
/// The fault-free period at the end of a run. It is long enough for one sync request to finish and
/// the next to start.
const SETTLE_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
struct World {
    daemons: RefCell<BTreeMap<HostId, Daemon>>,
    hosts: BTreeMap<HostId, RefCell<Host>>,
    network_members: RefCell<NetworkMembers>,
    /// The owner of every endpoint so far, by name.
    owners: RefCell<BTreeMap<String, HostId>>,
    /// The removed or forged endpoints that hosts wrongly accepted. They are collected here,
    /// because a panic in a task would go unnoticed.
    violations: RefCell<Vec<(HostId, EndpointRecord)>>,
    partitioned: RefCell<BTreeSet<HostId>>,
    /// The propagation delay of each change to each host.
    delays: RefCell<Vec<Duration>>,
    /// The bytes of all sync messages, without protocol headers.
    bytes_sent: Cell<usize>,
    faults_per_thousand: Cell<u32>,
    last_boot_epoch: Cell<u64>,
    scenario: Scenario,
}

#[derive(Default)]
struct Host {
    /// The host's endpoints by VNI and name, each with a change count and the time of its last
    /// change.
    endpoints: BTreeMap<(u32, String), (u32, Instant)>,
    networks: BTreeSet<u32>,
    /// When the host last changed its networks. Records from before then are left out of the
    /// propagation delay.
    networks_changed_at: Option<Instant>,
    remote_records: BTreeMap<HostId, Records>,
    /// The owner, name and MAC address of each endpoint whose removal this host has seen in its
    /// current networks.
    seen_removed: BTreeSet<(HostId, String, String)>,
}

impl Host {
    fn records(&self) -> impl Iterator<Item = EndpointRecord> {
        self.endpoints.iter().map(|((vni, name), (number, _))| record(*vni, name, *number))
    }

    /// When `endpoint` was last changed; `None` if the record is outdated or the endpoint was
    /// removed.
    fn changed_at(&self, endpoint: &EndpointRecord) -> Option<Instant> {
        let (number, time) = self.endpoints.get(&(endpoint.vni, endpoint.name.clone()))?;
        (record(endpoint.vni, &endpoint.name, *number) == *endpoint).then_some(*time)
    }

    fn add_endpoint(&mut self, id: u32) {
        let vni = *self.networks.iter().choose(&mut Random).unwrap();
        self.endpoints.insert((vni, format!("web-{id}")), (0, Instant::now()));
    }
}

struct Daemon {
    replica: Rc<ReplicaStore>,
    local_records: Rc<LocalRecordsWatch>,
    sync_tasks: SyncTasks,
    _event_task: JoinSet<()>,
    /// Ends the pending long polls when the daemon stops.
    shutdown: Rc<Notify>,
}

struct SimulatedTransport {
    local: HostId,
    to: HostId,
    world: Rc<World>,
    /// The previous response, for replays.
    last: Option<SyncResponse>,
}

impl SyncTransport for SimulatedTransport {
    async fn sync_request(&mut self, request: &SyncRequest) -> Option<Option<SyncResponse>> {
        let latency = || sleep(Duration::from_micros(Random.random_range(100..20_000)));
        latency().await;
        self.is_connected().then_some(())?;
        let (replica, end) = {
            let daemons = self.world.daemons.borrow();
            let daemon = daemons.get(&self.to)?;
            (Rc::clone(&daemon.replica), Rc::clone(&daemon.shutdown))
        };
        let response = tokio::select! {
            biased;
            response = replica.long_poll(self.local, request) => response,
            () = end.notified() => return None,
        };
        self.world.bytes_sent.update(|bytes| bytes + encoded_len(request) + encoded_len(&response));
        latency().await;
        (self.is_connected() && !self.should_inject_fault())
            .then(|| response.map(|response| self.corrupt(response)))
    }
}

impl SimulatedTransport {
    fn should_inject_fault(&self) -> bool {
        Random.random_range(0..1_000) < self.world.faults_per_thousand.get()
    }

    /// Occasionally replaces the response with the previous one, or adds a record set with a forged
    /// origin.
    fn corrupt(&mut self, mut response: SyncResponse) -> SyncResponse {
        if self.should_inject_fault()
            && let Some(last) = self.last.take()
        {
            return last;
        }
        if self.should_inject_fault()
            && let Some(mut forged) = response.sets.last().cloned()
        {
            forged.source.host.0 += 1;
            (forged.version.boot_epoch, forged.is_whole) = (u64::MAX, false);
            response.sets.push(forged);
        }
        self.last = Some(response.clone());
        response
    }

    fn is_connected(&self) -> bool {
        let partitioned = self.world.partitioned.borrow();
        partitioned.contains(&self.local) == partitioned.contains(&self.to)
    }
}

fn encoded_len(message: &impl Serialize) -> usize {
    serde_json::to_vec(message).unwrap().len()
}

impl World {
    fn new(scenario: Scenario) -> Self {
        let new_host =
            || RefCell::new(Host { networks: random_networks(scenario), ..Host::default() });
        let hosts = (1..=scenario.hosts).map(|id| (HostId(id), new_host())).collect();
        let faults_per_thousand = Cell::new(FAULTS_PER_THOUSAND);
        Self { hosts, faults_per_thousand, scenario, ..Self::default() }
    }

    fn restart_host(self: &Rc<Self>, host: HostId) {
        if let Some(daemon) = self.daemons.borrow_mut().remove(&host) {
            daemon.shutdown.notify_waiters();
        }
        self.hosts[&host].borrow_mut().remote_records.clear();
        self.last_boot_epoch.update(|epoch| epoch + 1);
        let replica = Rc::new(new_replica(&AUTHORITY, host, self.last_boot_epoch.get()));
        // A real host stores its membership epochs on disk, so they are restored after a restart.
        replica.set_peers(None, self.network_members.borrow().stays(host));
        let local_records = Rc::default();
        let (sender, mut events) = unbounded_channel();
        let sync_tasks = SyncTasks::new(Rc::clone(&local_records), Rc::clone(&replica), sender);
        let world = Rc::clone(self);
        let event_task = spawn_owned(async move {
            while let Some(event) = events.recv().await {
                if let NodeEvent::Records(other, remote) = event {
                    world.apply_records(host, other, remote.records);
                }
            }
        });
        let shutdown = Rc::default();
        let daemon =
            Daemon { replica, local_records, sync_tasks, _event_task: event_task, shutdown };
        self.daemons.borrow_mut().insert(host, daemon);
        self.publish(host);
        self.report_networks(host);
    }

    fn publish(&self, host: HostId) {
        let state = self.hosts[&host].borrow();
        self.owners.borrow_mut().extend(state.endpoints.keys().map(|key| (key.1.clone(), host)));
        let records =
            LocalRecords { records: state.records().collect(), networks: state.networks.clone() };
        self.daemons.borrow()[&host].local_records.publish(records);
    }

    /// Reports a host's networks to the managers, which notify its peers after random delays.
    fn report_networks(self: &Rc<Self>, host: HostId) {
        let mut members = self.network_members.borrow_mut();
        let mut to_notify: BTreeSet<_> = members.around(host).into_values().flatten().collect();
        members.attend(host, self.hosts[&host].borrow().networks.clone());
        to_notify.extend(members.around(host).into_values().flatten().chain([host]));
        for host in to_notify {
            let world = Rc::clone(self);
            spawn_local(async move {
                sleep(Duration::from_millis(Random.random_range(1..300))).await;
                world.deliver_view(host);
            });
        }
    }

    fn deliver_view(self: &Rc<Self>, host: HostId) {
        let members = self.network_members.borrow();
        let peers = members.around(host);
        let mut daemons = self.daemons.borrow_mut();
        let Some(Daemon { replica, sync_tasks, .. }) = daemons.get_mut(&host) else { return };
        let changed_hosts = replica.set_peers(Some(peers.clone()), members.stays(host));
        let sources =
            sync_sources(host, &peers, &BTreeSet::new(), self.scenario.relay_threshold).into_iter();
        let sources = sources.map(|(host, scopes)| (host, (SocketAddr::from(([0; 4], 0)), scopes)));
        let connect = |to, _| {
            Ok::<_, ()>(SimulatedTransport { local: host, to, world: Rc::clone(self), last: None })
        };
        sync_tasks.set_sources(sources.collect(), connect).unwrap();
        for owner in changed_hosts {
            self.apply_records(host, owner, replica.records_of(owner).records);
        }
    }

    fn apply_records(&self, local: HostId, owner: HostId, records: Records) {
        let (mut host, origin) = (self.hosts[&local].borrow_mut(), self.hosts[&owner].borrow());
        let old_records = host.remote_records.insert(owner, records.clone()).unwrap_or_default();
        let measure_since = host.networks_changed_at.max(origin.networks_changed_at);
        let removal_key =
            |record: &EndpointRecord| (owner, record.name.clone(), record.mac.clone());
        for record in added_in(&records, &old_records) {
            let is_forged = self.owners.borrow().get(&record.name) != Some(&owner);
            if is_forged || host.seen_removed.contains(&removal_key(record)) {
                self.violations.borrow_mut().push((local, record.clone()));
            }
            let changed_at = origin.changed_at(record).filter(|time| Some(*time) >= measure_since);
            self.delays.borrow_mut().extend(changed_at.map(|time| time.elapsed()));
        }
        for record in added_in(&old_records, &records) {
            if origin.changed_at(record).is_none() && host.networks.contains(&record.vni) {
                host.seen_removed.insert(removal_key(record));
            }
        }
    }

    async fn run_changes(self: &Rc<Self>, time: Duration) {
        let (started, scenario) = (Instant::now(), self.scenario);
        while started.elapsed() < time {
            sleep(Duration::from_secs(1) / u32::try_from(scenario.changes_per_second).unwrap())
                .await;
            if Random.random_range(0..100) < scenario.network_change_percent {
                self.change_networks()
            } else {
                self.change_endpoint()
            }
        }
    }

    /// Adds, changes or removes an endpoint of a random host.
    fn change_endpoint(self: &Rc<Self>) {
        let host = HostId(Random.random_range(1..=self.scenario.hosts));
        let mut state = self.hosts[&host].borrow_mut();
        match (Random.random_range(0..3), state.endpoints.keys().choose(&mut Random).cloned()) {
            (0, Some(key)) => _ = state.endpoints.remove(&key),
            (1, Some(key)) => {
                let (number, _) = state.endpoints[&key];
                state.endpoints.insert(key, (number + 1, Instant::now()));
            }
            _ => state.add_endpoint(Random.random()),
        }
        drop(state);
        self.publish(host);
    }

    /// Moves a random host to other networks, and sometimes restarts it.
    fn change_networks(self: &Rc<Self>) {
        let host = HostId(Random.random_range(1..=self.scenario.hosts));
        let (networks, mut state) =
            (random_networks(self.scenario), self.hosts[&host].borrow_mut());
        state.endpoints.retain(|(vni, _), _| networks.contains(vni));
        (state.networks, state.networks_changed_at) = (networks, Some(Instant::now()));
        state.seen_removed.clear();
        drop(state);
        if Random.random() {
            self.restart_host(host);
        } else {
            self.publish(host);
            self.report_networks(host);
        }
    }

    /// Checks that each host has exactly the records of its networks.
    fn check_records(&self) {
        assert_eq!(*self.violations.borrow(), []);
        for (local, host) in &self.hosts {
            let Host { networks, remote_records, .. } = &*host.borrow();
            for (owner, origin) in self.hosts.iter().filter(|(owner, _)| *owner != local) {
                let expected: Records =
                    origin.borrow().records().filter(|r| networks.contains(&r.vni)).collect();
                let received = remote_records.get(owner).cloned().unwrap_or_default();
                assert_eq!(received, expected, "{local} of {owner}");
            }
        }
    }
}

/// The endpoints that `new` adds to `old` or changes.
fn added_in<'r>(new: &'r Records, old: &'r Records) -> impl Iterator<Item = &'r EndpointRecord> {
    new.changes(old).filter_map(|change| match change {
        (Item::Endpoint(record), true) => Some(record),
        _ => None,
    })
}

fn random_networks(Scenario { networks, networks_per_host, .. }: Scenario) -> BTreeSet<u32> {
    (0..networks).sample(&mut Random, networks_per_host).into_iter().collect()
}

/// Runs one simulation. Returns the 99th percentile of the propagation delay, and the bytes per
/// second that a host sent.
fn simulate(seed: u64, scenario: Scenario) -> (Duration, usize) {
    run_seeded(seed, async {
        let world = Rc::new(World::new(scenario));
        let hosts: Vec<_> = world.hosts.keys().copied().collect();
        for (number, host) in (0..scenario.endpoints).zip(world.hosts.values().cycle()) {
            host.borrow_mut().add_endpoint(number);
        }
        hosts.iter().for_each(|host| world.restart_host(*host));
        sleep(SETTLE_TIME).await;
        world.check_records();
        world.delays.take();
        world.bytes_sent.set(0);
        let started = Instant::now();
        world.run_changes(scenario.time).await;
        world.faults_per_thousand.set(0);
        sleep(SETTLE_TIME).await;
        let seconds = usize::try_from(started.elapsed().as_secs()).unwrap();
        let bytes_per_second = world.bytes_sent.get() / hosts.len() / seconds;
        world.check_records();
        let mut delays = world.delays.take();
        delays.sort_unstable();
        world
            .partitioned
            .borrow_mut()
            .extend(hosts.iter().filter(|_| Random.random_range(0..3) == 0));
        world.run_changes(scenario.time / 3).await;
        world.partitioned.take();
        sleep(SETTLE_TIME).await;
        world.check_records();
        sleep(scenario.idle_time).await;
        (0..10).for_each(|_| world.change_endpoint());
        world.change_networks();
        sleep(SETTLE_TIME).await;
        world.check_records();
        (delays.get(delays.len() * 99 / 100).copied().unwrap_or_default(), bytes_per_second)
    })
}

#[test]
fn every_host_ends_up_with_exactly_the_endpoint_records_of_its_networks() {
    for (scenario, seeds) in [(SMALL_SCENARIO, seeds(6)), (RELAYED_SCENARIO, seeds(2))] {
        let results: Vec<_> = seeds.clone().map(|seed| simulate(seed, scenario)).collect();
        let (slowest, sent) = results.iter().copied().max().unwrap();
        println!(
            "figure: {} hosts: 99 % of changes arrive within {slowest:.0?}; a host sends {sent} B/s",
            scenario.hosts
        );
        assert!(slowest < Duration::from_secs(1), "{slowest:?}");
        if scenario.hosts == SMALL_SCENARIO.hosts {
            // Signatures are random and vary in length, so only the delays are compared.
            assert_eq!(results[0].0, simulate(seeds.start, scenario).0, "a seed is reproducible");
        }
    }
}

#[test]
fn removed_endpoints_never_reappear_under_faults() {
    let (seeds, active_runs) = (seeds(50), AtomicUsize::new(0));
    for_each_seed(&seeds, |seed| {
        let has_propagated = simulate(seed, BRIEF_SCENARIO).0 > Duration::ZERO;
        active_runs.fetch_add(has_propagated.into(), Ordering::Relaxed);
    });
    println!("figure: {} histories of records", seeds.clone().count());
    assert!(2 * active_runs.into_inner() >= seeds.count(), "too little activity");
}

#[test]
fn sync_traffic_per_host_is_independent_of_cluster_size() {
    let small = Scenario { time: SMALL_SCENARIO.time / 2, ..SMALL_SCENARIO };
    // The large cluster has four times the hosts, networks and changes, so the load per network is
    // the same.
    let large = Scenario {
        hosts: 4 * small.hosts,
        networks: 4 * small.networks,
        endpoints: 4 * small.endpoints,
        changes_per_second: 4 * small.changes_per_second,
        ..small
    };
    let [small, large] = [small, large].map(|scenario| simulate(67, scenario).1);
    println!("figure: a host sends {small} B/s, and {large} in four times the cluster");
    assert!(large < small * 2, "{large} of {small}");
}

#[test]
#[ignore = "it takes minutes, and gigabytes"]
fn records_converge_among_a_thousand_hosts() {
    let (delay, sent) = simulate(67, FULL_SCENARIO);
    println!(
        "figure: {FULL_SCENARIO:?}: 99 % of changes arrive within {delay:.0?}; a host sends {sent} B/s"
    );
    assert!(delay < Duration::from_secs(1) && sent < 12_000, "{delay:?}, {sent} B/s");
}
