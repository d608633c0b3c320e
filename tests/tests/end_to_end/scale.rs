//! Many other hosts with many endpoints: no change loses a packet. The costs are printed.
//!
//! `HEDDLE_PEERS`, `HEDDLE_REMOTES` and `HEDDLE_CHANGES` say how many there are, and how often each
//! kind of change is made; the defaults take some seconds.

use std::fmt::Write;
use std::fs;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use dataplane::device::netlink::Netlink;
use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use perf::lab::switch::Switch;
use perf::lab::traffic::Pair;
use serde_json::{Value, json};
use tests::{Api, Memory, PATIENCE, Paced, Turn, heddle};

/// Peers, unless the environment says otherwise.
const PEERS: usize = 67;
/// Remotes, unless the environment says otherwise.
const REMOTES: usize = 5003;
/// Changes of each kind, unless the environment says otherwise.
const CHANGES: usize = 31;

/// Between two datagrams of the flow that is to lose none.
const PACE: Duration = Duration::from_micros(500);

/// The device that leads to the peers, and this host's address on it.
const WIRE: &str = "wire0";
const OWN: &str = "172.31.0.1";
/// The containers that talk meanwhile.
const TALKERS: [(&str, &str); 2] = [("a", "10.255.0.2"), ("b", "10.255.0.3")];

#[test]
fn one_change_among_many_loses_nothing() {
    let count = |name: &str, usual| {
        std::env::var(name).map_or(usual, |count| count.parse().expect("a number"))
    };
    let (peers, remotes) = (count("HEDDLE_PEERS", PEERS), count("HEDDLE_REMOTES", REMOTES));
    let site = Site::start(peers, remotes);
    let (api, changes) = (site.api(), count("HEDDLE_CHANGES", CHANGES));
    let flow = Paced::start(&site.pair(), PACE);
    for (what, times) in every_kind(&api, peers, changes) {
        let [middle, late, most] = [50, 99, 100].map(|part| times[(times.len() - 1) * part / 100]);
        let of = times.len();
        println!(
            "figure: {what}: {middle:.2?} in the middle, 99 % by {late:.2?}, all by {most:.2?} ({of})"
        );
    }
    let reload = site.reload_with_one_moved();
    let arrivals = flow.stop();
    println!("figure: one remote moved by a reload of the whole file: {reload:.1?}");
    println!("figure: {} datagrams, {PACE:?} apart, {} lost", arrivals.sent, arrivals.lost().len());
    assert_eq!(arrivals.lost(), [0; 0], "of {}", arrivals.sent);
}

/// The times that changes of each kind take, in order.
fn every_kind(api: &Api, peers: usize, changes: usize) -> Vec<(&'static str, Vec<Duration>)> {
    let numbers = || 0..changes;
    let peer = |number: usize| format!("host-{}", number % peers);
    let remote = |n: usize| {
        json!({ "name": format!("r{n}"), "network": "web", "peer": peer(n),
                "address": address(&[10, 254], n) })
    };
    let host = |n: usize| json!({ "name": format!("new-{n}"), "address": address(&[172, 30], n) });
    let endpoint =
        |n: usize| json!({ "name": format!("e{n}"), "network": "web", "kind": "memory" });
    let create = |objects: &str, body: Value| drop(api.create(objects, &body).unwrap());
    let update =
        |objects: &str, name: String, keys| drop(api.update(objects, &name, &keys).unwrap());
    let remove = |objects: &str, name: String| api.remove(objects, &name).unwrap();
    vec![
        ("a peer comes", timed(numbers(), |n| create("peers", host(n)))),
        (
            "a peer's new address",
            timed(numbers(), |n| {
                update("peers", format!("new-{n}"), json!({ "address": address(&[172, 29], n) }));
            }),
        ),
        ("a remote comes", timed(numbers(), |n| create("remotes", remote(n)))),
        (
            "a remote moves",
            timed(numbers(), |n| {
                update("remotes", format!("r{n}"), json!({ "peer": peer(n + 1) }));
            }),
        ),
        (
            "a remote moves where none was",
            timed(numbers(), |n| {
                update("remotes", format!("r{n}"), json!({ "peer": format!("new-{n}") }));
            }),
        ),
        ("an endpoint comes", timed(numbers(), |n| create("endpoints", endpoint(n)))),
        ("an endpoint goes", timed(numbers(), |n| remove("endpoints", format!("e{n}")))),
        ("a remote goes", timed(numbers(), |n| remove("remotes", format!("r{n}")))),
        ("a peer goes", timed(numbers(), |n| remove("peers", format!("new-{n}")))),
    ]
}

fn timed(numbers: impl Iterator<Item = usize>, mut change: impl FnMut(usize)) -> Vec<Duration> {
    let mut time = |number| {
        let started = Instant::now();
        change(number);
        started.elapsed()
    };
    let mut times: Vec<Duration> = numbers.map(&mut time).collect();
    times.sort_unstable();
    times
}

/// The address with this number, counted from 2, of those that begin so.
fn address([a, b]: &[u8; 2], number: usize) -> String {
    let number = number + 2;
    let (first, second) = (number / 250 % 250, 2 + number % 250);
    format!("{a}.{}.{first}.{second}", usize::from(*b) + number / 62_500)
}

/// A host with two containers and the configured peers, of which none is there.
struct Site {
    switch: Switch,
    containers: Vec<Container>,
    lab: Lab,
    text: String,
    _turn: Turn,
}

impl Site {
    fn start(peers: usize, remotes: usize) -> Self {
        let turn = Turn::take();
        let lab = Lab::new(Cancel::new()).unwrap();
        let containers = ["host", "a", "b", "outside"].map(|name| lab.container(name).unwrap());
        let [host, _, _, outside] = &containers;
        connect(host, outside);
        let text = configuration(&lab, &containers, peers, remotes);
        let started = Instant::now();
        let switch = Switch::start(&lab, host, &heddle(), &text).unwrap();
        let start = started.elapsed();
        for container in &containers[1..3] {
            container.wait_until_running("eth0", PATIENCE, lab.cancel()).unwrap();
        }
        let memory = Memory::of(switch.pid());
        println!(
            "figure: {peers} peers and {remotes} remotes in {} KiB of configuration: ready after \
             {start:.1?}, {} KiB of its own memory",
            text.len() >> 10,
            memory.anonymous >> 10
        );
        Self { switch, containers: containers.into(), lab, text, _turn: turn }
    }

    fn api(&self) -> Api {
        Api(self.lab.directory().join("api.sock"))
    }

    fn pair(&self) -> Pair<'_> {
        let [client, server] = [1, 2].map(|number| self.containers[number].netns());
        Pair { client, server, address: TALKERS[1].1.parse().unwrap() }
    }

    fn reload_with_one_moved(&self) -> Duration {
        let moved =
            self.text.replacen("peer = \"host-0\"\naddress", "peer = \"host-1\"\naddress", 1);
        self.switch.configure(&moved).unwrap();
        let started = Instant::now();
        let reloaded = self.api().reload().unwrap();
        let time = started.elapsed();
        assert!(reloaded["changed"].as_u64() >= Some(1), "{reloaded}");
        time
    }
}

/// A wire on which nobody answers.
fn connect(host: &Container, outside: &Container) {
    let make = |netlink: &mut Netlink| {
        netlink.add_veth(WIRE, WIRE, 1, Some(outside.netns()))?;
        let index = netlink.link(WIRE)?.expect("it was made").index;
        netlink.set_up(index)?;
        netlink.add_address(index, (OWN.parse::<IpAddr>().unwrap(), 12))
    };
    host.netlink(make).unwrap();
    let set_up = |netlink: &mut Netlink| {
        let index = netlink.link(WIRE)?.expect("it was made").index;
        netlink.set_up(index)
    };
    outside
        .netns()
        .run(|| fs::write("/proc/sys/net/ipv6/conf/wire0/disable_ipv6", "1"))
        .unwrap()
        .unwrap();
    outside.netlink(set_up).unwrap();
}

fn configuration(lab: &Lab, containers: &[Container], peers: usize, remotes: usize) -> String {
    let (directory, own) = (lab.directory().display(), containers[0].own_netns());
    let mut text = format!(
        "[host]\nname = \"host\"\nmemory = \"256MiB\"\nstate = \"{directory}/state\"\n\
         api = \"{directory}/api.sock\"\nnetns = \"{own}\"\n\
         [underlay]\ndevice = \"{WIRE}\"\naddress = \"{OWN}\"\nio = \"udp\"\n\
         [[network]]\nname = \"web\"\ndriver = \"overlay\"\nsubnets = [\"10.0.0.0/8\"]\n"
    );
    // Writing to a string can't fail.
    for (number, (name, address)) in (1..).zip(TALKERS) {
        let netns = containers[number].netns_name();
        let _ = write!(
            text,
            "[[port]]\nnetwork = \"web\"\nname = \"{name}\"\nkind = \"tap\"\nnetns = \"{netns}\"\n\
             device = \"eth0\"\naddress = \"{address}\"\n"
        );
    }
    for number in 0..peers {
        let address = address(&[172, 16], number);
        let _ = write!(text, "[[peer]]\nname = \"host-{number}\"\naddress = \"{address}\"\n");
    }
    for number in 0..remotes {
        let (peer, address) = (number % peers, address(&[10, 1], number));
        let _ = write!(
            text,
            "[[remote]]\nnetwork = \"web\"\npeer = \"host-{peer}\"\naddress = \"{address}\"\n"
        );
    }
    text
}
