//! Everything at once, for as long as one likes: containers come and go, services, rules and configurations change, keys
//! are renewed all the time, packets are captured and traced, and others talk meanwhile and lose nothing. Memory stays as
//! it is, and what was counted adds up.
//!
//! `HEDDLE_SOAK` says for how many seconds; the default is for CI.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use dataplane::device::netns::Netns;
use dataplane::ids::MacAddr;
use perf::lab::host::Container;
use perf::lab::overlay::{Encryption, Family, HostKind, Plan};
use perf::lab::traffic::ping::ping;
use perf::lab::underlay::Underlay;
use serde_json::json;
use tests::greeter::{connect, greeted, serve};
use tests::raw::Raw;
use tests::{Api, DEVICE, DeviceCounters, Memory, PATIENCE, Paced, Sites, eventually};

/// Seconds, unless the environment says otherwise.
const SECONDS: u64 = 20;
/// From one datagram of a flow to the next.
const PACE: Duration = Duration::from_millis(2);
/// From one connection to a service to the next.
const VISITS: Duration = Duration::from_millis(10);
/// Of heddle's own memory, from the end of the first quarter on: how much of what is free in it is given back is the
/// allocator's choice.
const GROWTH: u64 = 2 << 20;
/// Rounds from one reload, and from one capture, to the next.
const RELOAD: usize = 8;

const VIP: &str = "10.200.1.200";
const PORT: u16 = 80;
const GUEST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 200, 1, 101));
const GUEST_MAC: MacAddr = MacAddr([0x02, 0x42, 10, 200, 1, 101]);

#[test]
fn everything_at_once_for_long() {
    let seconds = std::env::var("HEDDLE_SOAK")
        .map_or(SECONDS, |seconds| seconds.parse().expect("HEDDLE_SOAK is a number of seconds"));
    let long = Duration::from_secs(seconds);
    let mut sites = Sites::start(plan(long));
    for member in [1, 2] {
        serve(sites.container(member).netns(), PORT, member);
    }
    sites.wait_for_keys();
    // Until then, what kernels say to everybody in the network does not leave.
    let early = [0, 1].map(|host| dropped(&sites, host));
    let pairs = [[0, 2], [2, 0], [1, 0]];
    for [from, to] in pairs {
        assert_eq!(sites.lost([from, to], Family::V4, 56), 0);
    }
    let before: Vec<_> = (0..3).map(|member| Counted::of(&sites, member)).collect();
    let flows =
        pairs.map(|[from, to]| Paced::start(&sites.topology().pair(from, to, Family::V4), PACE));
    let visitor = Visitor::start(sites.container(0).netns());
    let guest = sites.lone_container("guest");
    let peer = sites.topology().plan().host_name(0);
    let remote = json!({ "network": "web", "name": "guest", "peer": peer, "address": GUEST });
    Api(sites.topology().api(1).to_owned()).create("remotes", &remote).unwrap();

    let (started, mut rounds) = (Instant::now(), 0);
    let mut memory: Vec<[u64; 2]> = Vec::new();
    let mut keys = BTreeMap::new();
    let mut probes = Probes::watch(&sites);
    while started.elapsed() < long {
        round(&mut sites, &guest, rounds);
        rounds += 1;
        memory.push([0, 1].map(|host| anonymous(&mut sites, host)));
        let spi = sites.show(0, "sas")["sas"][0]["spi"].to_string();
        keys.entry(spi).or_insert(rounds);
        probes.count();
    }

    let visits = visitor.stop();
    let arrivals = flows.map(Paced::stop);
    let sent: u64 = arrivals.iter().map(|flow| flow.sent).sum();
    let lost: usize = arrivals.iter().map(|flow| flow.lost().len()).sum();
    let grown = [0, 1].map(|host| grown(&memory, host));
    println!(
        "figure: {:?}, {rounds} rounds, keys {} times: {lost} of {sent} datagrams lost, {visits} visits of a service, \
         memory grew by {grown:?} KiB to {:?}",
        started.elapsed(),
        keys.len(),
        memory.last().map(|both| both.map(|bytes| bytes >> 10)),
    );
    assert_eq!(lost, 0, "of {sent}");
    assert!(visits > rounds && rounds > 5, "{visits} visits, {rounds} rounds");
    assert!(keys.len() > 2, "{keys:?}");
    assert!(grown.into_iter().all(|grown| grown < GROWTH >> 10), "{memory:?}");
    for (member, before) in before.iter().enumerate() {
        // What the kernels of containers say by themselves goes on.
        eventually("what was counted adds up", PATIENCE, || {
            Counted::of(&sites, member).agrees_since(before).then_some(())
        });
    }
    println!("figure: {} probes for the guest while it was away", probes.count());
    Probes::provoke(&sites);
    eventually("the other host has dropped the probes, and no more", PATIENCE, || {
        let count = probes.count();
        (count > 0 && count == sites.drops(1, "hairpin")).then_some(())
    });
    for (host, (early, more)) in early.iter().zip([None, Some("hairpin")]).enumerate() {
        are_expected(early, &dropped(&sites, host), more);
    }
}

/// Two containers on the one host and one on the other, whose network is encrypted by keys that last for a minute, or
/// for less in a short run.
fn plan(long: Duration) -> Plan {
    let plan =
        Plan::new("", Underlay::default()).host(HostKind::Heddle, 2).host(HostKind::Heddle, 1);
    let mut plan = Plan { encryption: Some(Encryption::Agreed), ..plan };
    let age = (long / 5).clamp(Duration::from_secs(2), Duration::from_secs(60)).as_secs();
    let backends = [1, 2].map(|member| {
        let [address, _] = plan.addresses(member);
        format!("{{ address = \"{address}:{PORT}\" }}")
    });
    plan.settings.network = rules(0);
    plan.settings.more = format!(
        "\n[encryption]\nrotate = {{ time = \"{age}s\" }}\n\
         \n[[service]]\nname = \"frontend\"\nnetwork = \"web\"\nvip = \"{VIP}\"\n\
         ports = [{{ target = {PORT} }}]\nbackends = [{}]\n",
        backends.join(", ")
    );
    plan
}

/// Others each time, which let everybody talk that does.
fn rules(number: usize) -> String {
    format!("acl = [\"deny tcp to any port {}\", \"allow any\"]\n", 1000 + number)
}

/// A container comes and goes, and so does a service that it is behind; now and then more.
fn round(sites: &mut Sites, guest: &Container, number: usize) {
    let api = Api(sites.topology().api(0).to_owned());
    let kind = ["tap", "veth"][number % 2];
    let endpoint = json!({
        "network": "web", "name": "guest", "netns": guest.netns_name(), "address": GUEST,
        "kind": kind, "limits": { "rate": "1Gbps" }, "dscp": "af41",
    });
    api.create("endpoints", &endpoint).unwrap();
    guest.wait_until_running(DEVICE, PATIENCE, sites.cancel()).unwrap();
    let service = json!({
        "name": "short", "network": "web", "vip": "10.200.1.201", "ports": [{ "target": 81 }],
        "backends": [{ "endpoint": "guest" }],
    });
    api.create("services", &service).unwrap();
    let client = sites.container(0).netns();
    assert_eq!(ping(client, GUEST, 1, 56, sites.cancel()).unwrap().lost(), 0, "round {number}");
    let vip = "10.200.1.201".parse().unwrap();
    assert_eq!(ping(client, vip, 1, 56, sites.cancel()).unwrap().lost(), 0, "round {number}");
    match number % RELOAD {
        0 => {
            let (old, new) = (rules(0), rules(number + 1));
            (0..2).for_each(|host| sites.reconfigure(host, |text| text.replace(&old, &new)));
        }
        4 => watch(sites),
        _ => {}
    }
    api.remove("services", "short").unwrap();
    api.remove("endpoints", "guest").unwrap();
}

/// Captures packets on one host, and traces them on the other.
fn watch(sites: &Sites) {
    let capture = &["capture", "all", "--count", "100", "-w", "/dev/null"];
    for (host, arguments) in [(0, &capture[..]), (1, &["trace", "--count", "10", "--json"])] {
        let output = sites.command(host, arguments).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

fn anonymous(sites: &mut Sites, host: usize) -> u64 {
    Memory::of(sites.pid(host)).anonymous
}

/// By how many KiB the median of the last quarter is more than that of the second.
fn grown(memory: &[[u64; 2]], host: usize) -> u64 {
    let quarter = memory.len() / 4;
    let median = |from: usize| {
        let mut some: Vec<u64> =
            memory[from..from + quarter].iter().map(|both| both[host]).collect();
        some.sort_unstable();
        some[quarter / 2]
    };
    median(memory.len() - quarter).saturating_sub(median(quarter)) >> 10
}

/// Frames at a container's device: what its kernel has counted, and what heddle has.
#[derive(Debug)]
struct Counted {
    kernel: DeviceCounters,
    received: u64,
    sent: u64,
}

impl Counted {
    fn of(sites: &Sites, member: usize) -> Self {
        let container = sites.container(member);
        eventually("the container is silent for a moment", PATIENCE, || {
            let kernel = DeviceCounters::of(container.netns());
            let ports = sites.show(sites.topology().plan().places[member], "ports");
            let mut rows = ports["ports"].as_array().unwrap().iter();
            let row = rows.find(|row| row["name"] == container.name()).unwrap();
            let [received, sent] =
                ["rx_packets", "tx_packets"].map(|key| row[key].as_u64().unwrap());
            let since = DeviceCounters::of(container.netns()) - kernel;
            (since.tx_packets + since.rx_packets == 0).then_some(Self { kernel, received, sent })
        })
    }

    /// Whether heddle has had all that the container has sent since then, and the container all that heddle has: what is
    /// written as one super-packet is one to its kernel.
    fn agrees_since(&self, before: &Self) -> bool {
        let kernel = self.kernel - before.kernel;
        let [received, sent] = [self.received - before.received, self.sent - before.sent];
        received == kernel.tx_packets && sent >= kernel.rx_packets && kernel.rx_lost == 0
    }
}

/// A client that connects to the service time and again.
struct Visitor {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Visitor {
    fn start(netns: &Netns) -> Self {
        let (stop, client) = (Arc::new(AtomicBool::new(false)), Netns::open(netns.path()).unwrap());
        let stopped = Arc::clone(&stop);
        let visit = move || {
            let mut visits = 0;
            while !stopped.load(Ordering::Relaxed) {
                greeted(&mut connect(&client, (VIP, PORT)).unwrap());
                visits += 1;
                thread::sleep(VISITS);
            }
            visits
        };
        Self { stop, thread: thread::spawn(visit) }
    }

    /// Ends it. Answers how often it was served.
    fn stop(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// A kernel asks its neighbours now and then whether they are still there, by ARP to their own MAC addresses (RFC 1122,
/// 2.3.2.1). While the guest is away that is flooded: to the client's neighbour, where it is counted, and to the other
/// host, whose remote says that the guest is where the frame comes from.
struct Probes {
    neighbor: Raw,
    count: u64,
}

impl Probes {
    fn watch(sites: &Sites) -> Self {
        Self { neighbor: Raw::open(sites.container(1).netns(), DEVICE), count: 0 }
    }

    /// Has the client's kernel ask now: in a short run it does not by itself.
    fn provoke(sites: &Sites) {
        let words = format!("neighbour replace {GUEST} lladdr {GUEST_MAC} dev {DEVICE} nud probe");
        let ip = || Command::new("ip").args(words.split(' ')).status();
        assert!(sites.container(0).netns().run(ip).unwrap().unwrap().success());
    }

    /// How many there were so far.
    fn count(&mut self) -> u64 {
        for (frame, _) in self.neighbor.take(&[]) {
            if frame.starts_with(&GUEST_MAC.0) {
                assert_eq!(frame[12..14], [0x08, 0x06], "not ARP: {frame:02x?}");
                self.count += 1;
            }
        }
        self.count
    }
}

/// How many packets a host has dropped, by reason.
fn dropped(sites: &Sites, host: usize) -> BTreeMap<String, u64> {
    let shown = sites.show(host, "drops");
    let drops = shown["drops"].as_array().unwrap().iter();
    drops
        .map(|d| (d["reason"].as_str().unwrap().to_owned(), d["count"].as_u64().unwrap()))
        .collect()
}

/// Every drop since then has a reason that this test gives, or the one whose drops are `counted` one by one.
fn are_expected(
    before: &BTreeMap<String, u64>,
    dropped: &BTreeMap<String, u64>,
    counted: Option<&str>,
) {
    let earlier = |reason| before.get(reason).copied().unwrap_or_default();
    let met = dropped.iter().map(|(reason, count)| (reason.as_str(), count - earlier(reason)));
    let met: BTreeMap<_, _> = met.filter(|(_, count)| *count > 0).collect();
    println!("figure: dropped: {met:?}");
    let unexpected =
        met.keys().find(|&&reason| !EXPECTED.contains(&reason) && Some(reason) != counted);
    assert_eq!(unexpected, None, "{met:?}");
}

/// Kernels speak as soon as a device comes, before its port is in a network and to multicast groups that nobody else is in;
/// and they look after the addresses of services that are gone.
const EXPECTED: [&str; 3] = ["no_network", "no_receiver", "no_route"];
