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

use rand::Rng;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::{JoinSet, LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use super::HostId;
use super::fuzz::signer_for;
use super::node::lifecycle::NodeEvent;
use super::node::record_sync::SyncTasks;
use super::pki::certificate::Authority;
use super::raft::types::{self, Random};
use super::records::relays::{RELAY_THRESHOLD, sources};
use super::records::replica::{ReplicaStore, SyncRequest, SyncResponse, SyncTransport};
use super::records::{
    EndpointRecord, Item, LocalRecords, LocalRecordsWatch, Records, RemoteRecords,
};
use super::simulation::{SeedReporter, each, seeds};
use super::state::network_members::NetworkMembers;

/// How many there are.
#[derive(Debug, Clone, Copy)]
struct Size {
    hosts: u64,
    networks: u32,
    /// Networks that a host is on.
    each: usize,
    /// Where there are more others than this, they are relays.
    many: usize,
    endpoints: usize,
    /// Changes per second, and for how long there are any.
    pace: u64,
    time: Duration,
    /// Of a hundred of them, so many have a host change its networks.
    renewals: u32,
    /// How long nothing happens afterwards.
    silence: Duration,
}

const SMALL: Size = Size {
    hosts: 12,
    networks: 6,
    each: 3,
    many: RELAY_THRESHOLD,
    endpoints: 120,
    pace: 50,
    renewals: 1,
    // Longer than anybody remembers what does not count.
    silence: Duration::from_secs(70),
    time: Duration::from_secs(10),
};
/// Little of everything, so that there can be thousands of histories.
const BRIEF: Size = Size {
    networks: 4,
    each: 1,
    many: 2,
    endpoints: 12,
    pace: 8,
    renewals: 20,
    time: Duration::from_secs(1),
    silence: Duration::ZERO,
    ..SMALL
};
const RELAYED: Size = Size { hosts: 40, many: 8, networks: 3, each: 2, ..SMALL };
const FULL: Size =
    Size { hosts: 1_000, networks: 200, each: 5, endpoints: 100_000, pace: 500, ..SMALL };

/// Of a thousand questions, so many break off; as many answers are repeated, and forged.
const BROKEN: u32 = 5;
/// The fault-free time at the end: longer than one request and the start of the next.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// What there is of a host, and since when. An endpoint's number counts its changes.
type Endpoints = BTreeMap<(u32, String), (u32, Instant)>;

/// A former endpoint: its host, name and MAC address.
type RemovedEndpoint = (HostId, String, String);

struct World {
    authority: Authority,
    programs: RefCell<BTreeMap<HostId, Program>>,
    endpoints: RefCell<BTreeMap<HostId, Endpoints>>,
    networks: RefCell<BTreeMap<HostId, BTreeSet<u32>>>,
    presence: RefCell<NetworkMembers>,
    /// What hosts know of others.
    known: RefCell<BTreeMap<(HostId, HostId), Records>>,
    /// What each has seen go since it last came to other networks.
    buried: RefCell<BTreeMap<HostId, BTreeSet<RemovedEndpoint>>>,
    /// The host of every endpoint that there has been, by name.
    owners: RefCell<BTreeMap<String, HostId>>,
    /// Who has heard of such a one again, or of one from another host. It is found in tasks, whose panics nobody would see.
    risen: RefCell<Vec<(HostId, EndpointRecord)>>,
    /// Those beyond a cut in the wire.
    far: RefCell<BTreeSet<HostId>>,
    /// When hosts last came to other networks, where they find what there has been for long.
    renewed: RefCell<BTreeMap<HostId, Instant>>,
    /// How long it took until somebody knew of a change.
    delays: RefCell<Vec<Duration>>,
    /// Octets that were sent, but for their headers.
    sent: Cell<usize>,
    breaks: Cell<u32>,
    /// Counts starts.
    starts: Cell<u64>,
    size: Size,
}

/// What runs on a host, from one start to the next.
struct Program {
    library: Rc<ReplicaStore>,
    board: Rc<LocalRecordsWatch>,
    listeners: SyncTasks,
    /// Who follows what is heard.
    _follower: JoinSet<()>,
    /// Wakes those who wait for it when it ends.
    end: Rc<Notify>,
}

/// The way from one host to another.
struct Wire {
    own: HostId,
    to: HostId,
    world: Rc<World>,
    /// What was answered last.
    last: Option<SyncResponse>,
}

impl SyncTransport for Wire {
    async fn question(&mut self, question: &SyncRequest) -> Option<Option<SyncResponse>> {
        let passage = || sleep(Duration::from_micros(Random.gen_range(100..20_000)));
        passage().await;
        self.is_whole().then_some(())?;
        let (library, end) = {
            let programs = self.world.programs.borrow();
            let program = programs.get(&self.to)?;
            (Rc::clone(&program.library), Rc::clone(&program.end))
        };
        let answer = tokio::select! {
            biased;
            answer = library.answer(self.own, question) => answer,
            () = end.notified() => return None,
        };
        self.world.sent.set(self.world.sent.get() + octets(question) + octets(&answer));
        passage().await;
        (self.is_whole() && !self.goes_wrong()).then(|| answer.map(|answer| self.spoil(answer)))
    }
}

impl Wire {
    fn goes_wrong(&self) -> bool {
        Random.gen_range(0..1_000) < self.world.breaks.get()
    }

    /// Now and then the last answer comes once more instead, or one host's sheet as another one's besides.
    fn spoil(&mut self, mut answer: SyncResponse) -> SyncResponse {
        if self.goes_wrong()
            && let Some(last) = self.last.take()
        {
            return last;
        }
        if self.goes_wrong()
            && let Some(mut forged) = answer.sheets.last().cloned()
        {
            forged.source.host.0 += 1;
            (forged.edition.start, forged.is_whole) = (u64::MAX, false);
            answer.sheets.push(forged);
        }
        self.last = Some(answer.clone());
        answer
    }

    fn is_whole(&self) -> bool {
        let far = self.world.far.borrow();
        far.contains(&self.own) == far.contains(&self.to)
    }
}

fn octets(message: &impl Serialize) -> usize {
    serde_json::to_vec(message).unwrap().len()
}

fn record((vni, name): &(u32, String), number: u32) -> EndpointRecord {
    let [_, a, b, c] = number.to_be_bytes();
    let addresses = vec![format!("10.{a}.{b}.{c}/8").parse().unwrap()];
    EndpointRecord {
        vni: *vni,
        name: name.clone(),
        aliases: Vec::new(),
        addresses,
        mac: format!("02:42:0a:{a:02x}:{b:02x}:{c:02x}"),
    }
}

impl World {
    fn new(size: Size) -> Self {
        let hosts = || (1..=size.hosts).map(HostId);
        let (programs, presence, known, buried, risen, far, renewed, delays, sent) =
            Default::default();
        Self {
            authority: Authority::new().unwrap(),
            programs,
            endpoints: RefCell::new(hosts().map(|host| (host, Endpoints::new())).collect()),
            networks: RefCell::new(hosts().map(|host| (host, some_networks(size))).collect()),
            presence,
            known,
            buried,
            owners: RefCell::default(),
            risen,
            far,
            renewed,
            delays,
            sent,
            breaks: Cell::new(BROKEN),
            starts: Cell::new(0),
            size,
        }
    }

    /// Starts a host's program.
    fn start(self: &Rc<Self>, host: HostId) {
        if let Some(program) = self.programs.borrow_mut().remove(&host) {
            program.end.notify_waiters();
        }
        self.known.borrow_mut().retain(|(own, _), _| *own != host);
        let (authority, pen) = signer_for(&self.authority, host).unwrap();
        self.starts.set(self.starts.get() + 1);
        let library = Rc::new(ReplicaStore::new(host, authority, pen, self.starts.get()));
        // That much is on its disk.
        library.follow(None, self.presence.borrow().stays(host));
        let board = Rc::default();
        let (told, mut heard) = unbounded_channel();
        let listeners = SyncTasks::new(Rc::clone(&board), Rc::clone(&library), told);
        let (mut follower, world) = (JoinSet::new(), Rc::clone(self));
        follower.spawn_local(async move {
            while let Some(news) = heard.recv().await {
                if let NodeEvent::Said(other, said) = news {
                    world.hear((host, other), said);
                }
            }
        });
        let end = Rc::default();
        let program = Program { library, board, listeners, _follower: follower, end };
        self.programs.borrow_mut().insert(host, program);
        self.publish(host);
        self.attend(host);
    }

    /// Has a host say what it has.
    fn publish(&self, host: HostId) {
        let endpoints = self.endpoints.borrow();
        self.owners
            .borrow_mut()
            .extend(endpoints[&host].keys().map(|(_, name)| (name.clone(), host)));
        let records = endpoints[&host].iter().map(|(key, (number, _))| record(key, *number));
        let networks = self.networks.borrow()[&host].clone();
        let own = LocalRecords { records: records.collect(), networks };
        self.programs.borrow()[&host].board.put(own);
    }

    /// Has managers know on which networks a host is, and tell all who are there. Not all hear it at once.
    fn attend(self: &Rc<Self>, host: HostId) {
        let near =
            |world: &Self| world.presence.borrow().around(host).into_values().flatten().collect();
        let mut told: BTreeSet<_> = near(self);
        self.presence.borrow_mut().attend(host, self.networks.borrow()[&host].clone());
        told.extend::<BTreeSet<_>>(near(self));
        told.insert(host);
        for host in told {
            let world = Rc::clone(self);
            spawn_local(async move {
                sleep(Duration::from_millis(Random.gen_range(1..300))).await;
                world.follow(host);
            });
        }
    }

    /// Has a host know what managers say by now.
    fn follow(self: &Rc<Self>, host: HostId) {
        let present = self.presence.borrow().around(host);
        let mut programs = self.programs.borrow_mut();
        let Some(Program { library, listeners, .. }) = programs.get_mut(&host) else { return };
        let others = library.follow(Some(present.clone()), self.presence.borrow().stays(host));
        let sources = sources(host, &present, &BTreeSet::new(), self.size.many).into_iter();
        let sources = sources.map(|(host, wanted)| (host, (SocketAddr::from(([0; 4], 0)), wanted)));
        let wire = |to, _| Ok::<_, ()>(Wire { own: host, to, world: Rc::clone(self), last: None });
        listeners.attend(sources.collect(), wire).unwrap();
        let said: Vec<_> = others.into_iter().map(|other| (other, library.said(other))).collect();
        drop(programs);
        said.into_iter().for_each(|(other, said)| self.hear((host, other), said));
    }

    fn hear(&self, (own, to): (HostId, HostId), RemoteRecords { records, .. }: RemoteRecords) {
        let mut known = self.known.borrow_mut();
        let before = known.entry((own, to)).or_default();
        let there = &self.endpoints.borrow()[&to];
        let renewed = self.renewed.borrow();
        let is_new = |since| ![own, to].iter().any(|host| renewed.get(host) > Some(since));
        let since = |record: &EndpointRecord| {
            let key = (record.vni, record.name.clone());
            let (number, since) = there.get(&key)?;
            (self::record(&key, *number) == *record).then_some(since)
        };
        let mut buried = self.buried.borrow_mut();
        let buried = buried.entry(own).or_default();
        let grave = |record: &EndpointRecord| (to, record.name.clone(), record.mac.clone());
        for record in beyond(&records, before) {
            if buried.contains(&grave(record))
                || self.owners.borrow().get(&record.name) != Some(&to)
            {
                self.risen.borrow_mut().push((own, record.clone()));
            }
            let delay = since(record).filter(|since| is_new(*since)).map(Instant::elapsed);
            self.delays.borrow_mut().extend(delay);
        }
        let networks = &self.networks.borrow()[&own];
        let is_gone =
            |record: &&EndpointRecord| since(record).is_none() && networks.contains(&record.vni);
        buried.extend(beyond(before, &records).filter(is_gone).map(grave));
        *before = records;
    }

    /// Has things happen for a while.
    async fn go_on(self: &Rc<Self>, time: Duration) {
        let (begun, size) = (Instant::now(), self.size);
        while begun.elapsed() < time {
            sleep(Duration::from_secs(1) / u32::try_from(size.pace).unwrap()).await;
            if Random.gen_range(0..100) < size.renewals {
                self.renew(size)
            } else {
                self.change(size)
            }
        }
    }

    /// Something happens on a host.
    fn change(self: &Rc<Self>, size: Size) {
        let host = HostId(Random.gen_range(1..=size.hosts));
        let mut endpoints = self.endpoints.borrow_mut();
        let own = endpoints.get_mut(&host).unwrap();
        let networks: Vec<_> = self.networks.borrow()[&host].iter().copied().collect();
        let any =
            (!own.is_empty()).then(|| own.keys().nth(Random.gen_range(0..own.len())).cloned());
        match (Random.gen_range(0..3), any.flatten()) {
            (0, Some(key)) => _ = own.remove(&key),
            (1, Some(key)) => {
                let (number, _) = own[&key];
                own.insert(key, (number + 1, Instant::now()));
            }
            _ => {
                let vni = networks[Random.gen_range(0..networks.len())];
                own.insert((vni, format!("web-{}", Random.r#gen::<u32>())), (1, Instant::now()));
            }
        }
        drop(endpoints);
        self.publish(host);
    }

    /// A host is on other networks from now on, with nothing on them yet. It may just have started.
    fn renew(self: &Rc<Self>, size: Size) {
        let host = HostId(Random.gen_range(1..=size.hosts));
        let networks = some_networks(size);
        self.endpoints
            .borrow_mut()
            .get_mut(&host)
            .unwrap()
            .retain(|(vni, _), _| networks.contains(vni));
        self.networks.borrow_mut().insert(host, networks);
        self.renewed.borrow_mut().insert(host, Instant::now());
        self.buried.borrow_mut().remove(&host);
        if Random.r#gen() {
            self.start(host);
        } else {
            self.publish(host);
            self.attend(host);
        }
    }

    /// Fails unless everybody knows all that is in his networks, and nothing else.
    fn check(&self) {
        assert_eq!(*self.risen.borrow(), []);
        let (known, endpoints, networks) =
            (self.known.borrow(), self.endpoints.borrow(), self.networks.borrow());
        for &own in networks.keys() {
            for &to in networks.keys().filter(|to| **to != own) {
                let there =
                    endpoints[&to].iter().filter(|((vni, _), _)| networks[&own].contains(vni));
                let there: Records = there.map(|(key, (number, _))| record(key, *number)).collect();
                let known = known.get(&(own, to)).cloned().unwrap_or_default();
                assert_eq!(known, there, "{own} of {to}");
            }
        }
    }
}

/// The endpoints that are not among `others`.
fn beyond<'r>(
    records: &'r Records,
    others: &'r Records,
) -> impl Iterator<Item = &'r EndpointRecord> {
    records.changes(others).filter_map(|change| match change {
        (Item::Endpoint(record), true) => Some(record),
        _ => None,
    })
}

fn some_networks(size: Size) -> BTreeSet<u32> {
    let mut networks = BTreeSet::new();
    while networks.len() < size.each {
        networks.insert(Random.gen_range(0..size.networks));
    }
    networks
}

/// What it came to: how long 99 of 100 took to know of a change, and octets that each host sent in a second.
fn live(seed: u64, size: Size) -> (Duration, usize) {
    let _named = SeedReporter(seed);
    types::seed(seed);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(LocalSet::new().run_until(async {
        let world = Rc::new(World::new(size));
        let hosts: Vec<_> = world.networks.borrow().keys().copied().collect();
        for number in 0..size.endpoints {
            let host = hosts[number % hosts.len()];
            let networks: Vec<_> = world.networks.borrow()[&host].iter().copied().collect();
            let key = (networks[Random.gen_range(0..networks.len())], format!("web-{number}"));
            world.endpoints.borrow_mut().get_mut(&host).unwrap().insert(key, (0, Instant::now()));
        }
        hosts.iter().for_each(|host| world.start(*host));
        sleep(SETTLE_TIME).await;
        world.check();
        world.delays.take();
        world.sent.set(0);
        let begun = Instant::now();
        world.go_on(size.time).await;
        world.breaks.set(0);
        sleep(SETTLE_TIME).await;
        let sent =
            world.sent.get() / hosts.len() / usize::try_from(begun.elapsed().as_secs()).unwrap();
        world.check();
        let mut delays = world.delays.take();
        delays.sort_unstable();
        world.far.replace(hosts.iter().copied().filter(|_| Random.gen_range(0..3) == 0).collect());
        world.go_on(size.time / 3).await;
        world.far.take();
        sleep(SETTLE_TIME).await;
        world.check();
        sleep(size.silence).await;
        (0..10).for_each(|_| world.change(size));
        world.renew(size);
        sleep(SETTLE_TIME).await;
        world.check();
        (delays.get(delays.len() * 99 / 100).copied().unwrap_or_default(), sent)
    }))
}

#[test]
fn everybody_knows_what_is_in_his_networks() {
    for (size, seeds) in [(SMALL, seeds(6)), (RELAYED, seeds(2))] {
        let all: Vec<_> = seeds.clone().map(|seed| live(seed, size)).collect();
        let (slowest, sent) = all.iter().copied().max().unwrap();
        println!(
            "figure: {} hosts: 99 of 100 know of a change within {slowest:.0?}; a host sends {sent} B/s",
            size.hosts
        );
        assert!(slowest < Duration::from_secs(1), "{slowest:?}");
        if size.hosts == SMALL.hosts {
            // Seals are random, and so are their lengths.
            assert_eq!(all[0].0, live(seeds.start, size).0, "a seed repeats itself");
        }
    }
}

#[test]
fn no_endpoint_comes_back_whatever_goes_wrong() {
    let (seeds, heard) = (seeds(50), AtomicUsize::new(0));
    each(&seeds, |seed| {
        _ = heard.fetch_add(usize::from(live(seed, BRIEF).0 > Duration::ZERO), Ordering::Relaxed)
    });
    println!("figure: {} histories of records", seeds.clone().count());
    assert!(2 * heard.into_inner() >= seeds.count(), "hardly anything happens");
}

#[test]
fn what_a_host_sends_grows_with_its_networks_and_not_with_the_cluster() {
    let Size { hosts, networks, endpoints, pace, .. } = SMALL;
    let (hosts, networks, endpoints, pace) = (4 * hosts, 4 * networks, 4 * endpoints, 4 * pace);
    // Each network has as many hosts and changes, and each host as many networks.
    let larger = Size { hosts, networks, endpoints, pace, time: SMALL.time / 2, ..SMALL };
    let [small, large] = [Size { time: larger.time, ..SMALL }, larger].map(|size| live(67, size).1);
    println!("figure: a host sends {small} B/s, and {large} in four times the cluster");
    assert!(large < small * 2, "{large} of {small}");
}

#[test]
#[ignore = "it takes minutes, and gigabytes"]
fn a_thousand_hosts_know_what_is_in_their_networks() {
    let (delay, sent) = live(67, FULL);
    println!(
        "figure: {FULL:?}: 99 of 100 know of a change within {delay:.0?}; a host sends {sent} B/s"
    );
    assert!(delay < Duration::from_secs(1) && sent < 12_000, "{delay:?}, {sent} B/s");
}
