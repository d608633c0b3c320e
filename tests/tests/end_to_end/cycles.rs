//! Ports of each kind come and go under load: nothing is left of them, and the others lose nothing.
//!
//! `HEDDLE_CYCLES` says how often each comes and goes; the default takes some seconds.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use model::store::Store;
use perf::lab::host::Container;
use perf::lab::traffic::ping::ping;
use serde_json::{Value, json};
use tests::{
    Arrivals, DEVICE, End, Family, Holdings, Kind, Load, Loaded, Memory, PATIENCE, Paced, Plan,
    World, eventually, far_mac, near_end, plug,
};

/// Times that a port of each kind comes and goes, unless the environment says otherwise.
const CYCLES: usize = 10;

/// Before the first look: what is made once is made then.
const WARM_UP: usize = 2;

/// Of heddle's own memory: how much of what is free in it is given back is the allocator's choice.
const GROWTH: u64 = 2 << 20;

#[test]
fn ports_of_each_kind_come_and_go() {
    let cycles = std::env::var("HEDDLE_CYCLES")
        .map_or(CYCLES, |cycles| cycles.parse().expect("HEDDLE_CYCLES is a number"));
    let mut world = World::start(untouched());
    let flow = Paced::start(&world.pair("a", "b", Family::V4), Duration::from_millis(1));
    let load = Load::start(&world, "c", "d");
    let guests: Vec<Guest> = Kind::ALL
        .into_iter()
        .zip(101..)
        .map(|(kind, host)| Guest::new(&world, kind, host))
        .collect();
    let mut times = vec![Times::default(); guests.len()];
    come_and_go(&world, &guests, WARM_UP, &mut times, || {});
    let containers: Vec<&str> = guests.iter().map(|guest| guest.container.netns_name()).collect();
    let pid = world.switch().pid();
    let holds = at_rest(|| Holdings::of(&mut world, &containers));
    let mut loaded = Loaded::default();
    loaded.record(pid);
    let (programs, maps) = loaded.remaining();
    let memory = Memory::of(pid);
    times.fill(Times::default());
    come_and_go(&world, &guests, cycles, &mut times, || loaded.record(pid));
    assert!(loaded.programs.len() > programs && loaded.maps.len() > maps, "{loaded:?}");
    let grown = Memory::of(pid).anonymous.saturating_sub(memory.anonymous);
    println!("figure: heddle's own memory grew by {} KiB of {memory:?}", grown >> 10);
    assert!(grown < GROWTH, "{grown} bytes more than {memory:?}");
    // The kernel gives sockets and programs back when nobody can be using them any more.
    settle(&holds, || Holdings::of(&mut world, &containers));
    eventually("programs and maps end", PATIENCE, || {
        let now = loaded.remaining();
        (now.0 <= programs && now.1 <= maps).then_some(())
    });
    let (arrivals, moved) = (flow.stop(), load.stop());
    for (guest, times) in guests.iter().zip(&times) {
        println!("figure: {:?}, {cycles} times: {}", guest.kind, times.spread(&arrivals));
    }
    println!("figure: {} datagrams passed while {} MB of TCP did", arrivals.sent, moved >> 20);
    assert_eq!(arrivals.lost(), [0; 0], "of {}", arrivals.sent);
    assert!(moved > 1 << 20);
    is_forgotten(&mut world);
}

/// `a` and `b` are TAPs, so that workers forward their flow.
fn untouched() -> Plan {
    Plan::pair("").all_of(Kind::Tap).host("workers = [0, 1]").port("c", "").port("d", "")
}

/// A port that comes and goes.
struct Guest {
    kind: Kind,
    name: String,
    container: Container,
    address: IpAddr,
}

impl Guest {
    fn new(world: &World, kind: Kind, host: u8) -> Self {
        let (name, address) = (format!("guest{host}"), [10, 200, 1, host].into());
        let container = world.lab().container(&name).unwrap();
        if kind.is_existing() {
            plug(world.host(), &name, &container, &[address]);
        }
        Self { kind, name, container, address }
    }

    fn body(&self) -> Value {
        let mut body = json!({
            "network": "web",
            "name": self.name,
            "kind": self.kind.word(),
            "address": [format!("{}/24", self.address)],
        });
        if let Some(io) = self.kind.io() {
            body["io"] = io.into();
        }
        if self.kind.is_existing() {
            body["device"] = near_end(&self.name).into();
            body["mac"] = far_mac(&self.name).to_string().into();
        } else {
            body["netns"] = self.container.netns_name().into();
        }
        body
    }
}

/// When requests began and ended.
#[derive(Clone, Debug, Default)]
struct Times {
    added: Vec<(Instant, Instant)>,
    removed: Vec<(Instant, Instant)>,
}

impl Times {
    /// What requests took, and how long at most the flow beside them stood still while ports went.
    fn spread(&self, flow: &Arrivals) -> String {
        let took =
            |times: &[(Instant, Instant)]| times.iter().map(|(from, to)| *to - *from).collect();
        let gaps = self.removed.iter().filter_map(|&(from, to)| flow.longest_gap(from, to));
        let all: [(_, Vec<Duration>); 3] = [
            ("added in", took(&self.added)),
            ("removed in", took(&self.removed)),
            ("longest gap then", gaps.collect()),
        ];
        let spread = all.map(|(what, mut times)| {
            times.sort_unstable();
            let (median, most) = (times[times.len() / 2], times[times.len() - 1]);
            format!("{what} {median:.1?} (p50), {most:.1?} (most)")
        });
        spread.join("; ")
    }
}

/// Calls `inspect` whenever a port has been added.
fn come_and_go(
    world: &World,
    guests: &[Guest],
    cycles: usize,
    times: &mut [Times],
    mut inspect: impl FnMut(),
) {
    let api = world.api();
    for cycle in 0..cycles {
        for (guest, times) in guests.iter().zip(times.iter_mut()) {
            let started = Instant::now();
            api.create("endpoints", &guest.body()).unwrap();
            times.added.push((started, Instant::now()));
            guest.container.wait_until_running(DEVICE, PATIENCE, world.cancel()).unwrap();
            let trips = ping(world.netns("a"), guest.address, 1, 56, world.cancel()).unwrap();
            assert_eq!(trips.lost(), 0, "{:?} does not answer in cycle {cycle}", guest.kind);
            inspect();
            let started = Instant::now();
            api.remove("endpoints", &guest.name).unwrap();
            times.removed.push((started, Instant::now()));
        }
    }
}

/// What heddle holds when two looks in a row find the same: a connection ends some time after its
/// answer.
fn at_rest(mut look: impl FnMut() -> Holdings) -> Holdings {
    let mut before = look();
    eventually("heddle comes to rest", PATIENCE, || {
        thread::sleep(Duration::from_millis(50));
        let now = look();
        (std::mem::replace(&mut before, now.clone()) == now).then_some(now)
    })
}

/// Waits until heddle holds what it held before.
fn settle(before: &Holdings, mut now: impl FnMut() -> Holdings) {
    let deadline = Instant::now() + PATIENCE;
    // The matching sample is the result: a later one can include a periodic check's socket.
    let mut held = now();
    while held != *before && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(20));
        held = now();
    }
    assert_eq!(held, *before);
}

/// The store knows nothing of the guests any more but which addresses they had, since these rest.
fn is_forgotten(world: &mut World) {
    world.end(End::Stopped);
    let state = Store::open(&world.lab().directory().join("state")).unwrap().load().unwrap();
    assert!(state.objects.is_empty(), "{:?}", state.objects);
    let mut devices: Vec<&str> = state.sites.iter().map(|site| &*site.alias).collect();
    devices.sort_unstable();
    let ports: Vec<&str> = devices.iter().filter_map(|alias| alias.rsplit(':').next()).collect();
    let ours = ["_host.web", "_outside"].into_iter().chain(world.plan().ports());
    assert_eq!(ports, ours.collect::<Vec<_>>(), "with the host's ports");
    // The network's host port has no address of its own.
    let held = state.leases.iter().filter_map(|record| record.lease.as_ref());
    let held = held.filter(|lease| lease.rests_until.is_none()).count();
    assert_eq!(held, Family::BOTH.len() * (ports.len() - 1), "{:?}", state.leases);
}
