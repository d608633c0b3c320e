//! Changes on a host with many peers and remote endpoints lose no packet. Their durations are printed.
//!
//! `HEDDLE_PEERS` and `HEDDLE_REMOTES` set the sizes, and `HEDDLE_CHANGES` the number of changes of each kind. The
//! defaults take a few seconds.

use std::fmt::Write;
use std::time::{Duration, Instant};

use netdev::netlink::Netlink;
use perf::lab::host::{Container, Lab};
use perf::lab::switch::Switch;
use perf::lab::traffic::Pair;
use serde_json::{Value, json};
use tests::{Client, Memory, Namespace, Paced, TIMEOUT, Testbed, env_number, heddle};

const PEERS: usize = 67;
const REMOTES: usize = 5003;
const CHANGES: usize = 31;

/// The interval between the datagrams of the background flow.
const INTERVAL: Duration = Duration::from_micros(500);

const UNDERLAY_DEVICE: &str = "wire0";
const HOST_ADDRESS: &str = "172.31.0.1";
/// The names and addresses of the containers of the background flow.
const CONTAINERS: [(&str, &str); 2] = [("a", "10.255.0.2"), ("b", "10.255.0.3")];

#[test]
fn changes_with_thousands_of_remotes_lose_no_packet() {
    let (peers, remotes) =
        (env_number("HEDDLE_PEERS", PEERS), env_number("HEDDLE_REMOTES", REMOTES));
    let host = LargeHost::start(peers, remotes);
    let (api, changes) = (host.client(), env_number("HEDDLE_CHANGES", CHANGES));
    let flow = Paced::start(&host.pair(), INTERVAL);
    for (what, times) in time_changes(&api, peers, changes) {
        let [p50, p99, max] = [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
        let count = times.len();
        println!("figure: {what}: p50 {p50:.2?}, p99 {p99:.2?}, max {max:.2?} ({count})");
    }
    let reload = host.reload_with_one_moved();
    let arrivals = flow.stop();
    println!("figure: one remote moved by a reload of the whole file: {reload:.1?}");
    println!(
        "figure: {} datagrams, {INTERVAL:?} apart, {} lost",
        arrivals.sent,
        arrivals.lost().len()
    );
    assert_eq!(arrivals.lost(), [0; 0], "of {}", arrivals.sent);
}

/// Makes each kind of change `changes` times, and returns the sorted durations.
fn time_changes(api: &Client, peers: usize, changes: usize) -> Vec<(&'static str, Vec<Duration>)> {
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
        ("peer added", timed(numbers(), |n| create("peers", host(n)))),
        (
            "peer address changed",
            timed(numbers(), |n| {
                update("peers", format!("new-{n}"), json!({ "address": address(&[172, 29], n) }));
            }),
        ),
        ("remote added", timed(numbers(), |n| create("remotes", remote(n)))),
        (
            "remote moved",
            timed(numbers(), |n| {
                update("remotes", format!("r{n}"), json!({ "peer": peer(n + 1) }));
            }),
        ),
        (
            "remote moved to a new peer",
            timed(numbers(), |n| {
                update("remotes", format!("r{n}"), json!({ "peer": format!("new-{n}") }));
            }),
        ),
        ("endpoint added", timed(numbers(), |n| create("endpoints", endpoint(n)))),
        ("endpoint removed", timed(numbers(), |n| remove("endpoints", format!("e{n}")))),
        ("remote removed", timed(numbers(), |n| remove("remotes", format!("r{n}")))),
        ("peer removed", timed(numbers(), |n| remove("peers", format!("new-{n}")))),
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

/// The address with this index in the range that starts with the two given bytes.
fn address([a, b]: &[u8; 2], number: usize) -> String {
    let number = number + 2;
    let (first, second) = (number / 250 % 250, 2 + number % 250);
    format!("{a}.{}.{first}.{second}", usize::from(*b) + number / 62_500)
}

/// A host with two containers, and configured peers that do not exist.
struct LargeHost {
    switch: Switch,
    containers: Vec<Container>,
    bed: Testbed<()>,
    text: String,
}

impl LargeHost {
    fn start(peers: usize, remotes: usize) -> Self {
        let bed = Testbed::empty();
        let lab = bed.lab();
        let containers = ["host", "a", "b", "outside"].map(|name| lab.container(name).unwrap());
        let [host, _, _, outside] = &containers;
        connect(host, outside);
        let text = configuration(lab, &containers, peers, remotes);
        let started = Instant::now();
        let switch = Switch::start(lab, host, &heddle(), &text).unwrap();
        let start_time = started.elapsed();
        for container in &containers[1..3] {
            container.wait_until_running("eth0", TIMEOUT, lab.cancel()).unwrap();
        }
        let memory = Memory::of(switch.pid());
        println!(
            "figure: {peers} peers and {remotes} remotes in {} KiB of configuration: ready after \
             {start_time:.1?}, {} KiB of its own memory",
            text.len() >> 10,
            memory.anonymous >> 10
        );
        Self { switch, containers: containers.into(), bed, text }
    }

    fn client(&self) -> Client {
        Client::new(self.bed.directory().join("api.sock"))
    }

    fn pair(&self) -> Pair<'_> {
        let [client, server] = [1, 2].map(|number| self.containers[number].netns());
        Pair { client, server, address: CONTAINERS[1].1.parse().unwrap() }
    }

    fn reload_with_one_moved(&self) -> Duration {
        let text =
            self.text.replacen("peer = \"host-0\"\naddress", "peer = \"host-1\"\naddress", 1);
        self.switch.configure(&text).unwrap();
        let started = Instant::now();
        let reply = self.client().request("POST", "/v1/reload", "").unwrap();
        let time = started.elapsed();
        assert!(reply["changed"].as_u64() >= Some(1), "{reply}");
        time
    }
}

/// Creates the underlay link, on which nothing replies.
fn connect(host: &Container, outside: &Container) {
    host.netlink(|netlink| {
        netlink.add_veth(UNDERLAY_DEVICE, UNDERLAY_DEVICE, 1, Some(outside.netns()))
    })
    .unwrap();
    host.change_link(UNDERLAY_DEVICE, |netlink, index| {
        netlink.set_up(index)?;
        netlink.add_address(index, (HOST_ADDRESS.parse().unwrap(), 12))
    });
    outside.set_sysctl(&format!("ipv6/conf/{UNDERLAY_DEVICE}/disable_ipv6"), "1");
    outside.change_link(UNDERLAY_DEVICE, Netlink::set_up);
}

fn configuration(lab: &Lab, containers: &[Container], peers: usize, remotes: usize) -> String {
    let (directory, private_netns) = (lab.directory().display(), containers[0].own_netns());
    let mut text = format!(
        "[host]\nname = \"host\"\nmemory = \"256MiB\"\nstate = \"{directory}/state\"\n\
         api = \"{directory}/api.sock\"\nnetns = \"{private_netns}\"\n\
         [underlay]\ndevice = \"{UNDERLAY_DEVICE}\"\naddress = \"{HOST_ADDRESS}\"\nio = \"udp\"\n\
         [[network]]\nname = \"web\"\ndriver = \"overlay\"\nsubnets = [\"10.0.0.0/8\"]\n"
    );
    for (number, (name, address)) in (1..).zip(CONTAINERS) {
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
