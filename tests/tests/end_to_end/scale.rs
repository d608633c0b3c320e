//! Changes on a host with many peers and remote endpoints lose no packet. Their durations are
//! printed.
//!
//! `HEDDLE_PEERS` and `HEDDLE_REMOTES` set the sizes, and `HEDDLE_CHANGES` the number of changes of
//! each kind. The defaults take a few seconds.

use tests::prelude::*;

/// The interval between the datagrams of the background flow.
const INTERVAL: Duration = Duration::from_micros(500);

const HOST_ADDRESS: &str = "172.31.0.1";
/// The addresses of the containers of the background flow.
const CONTAINER_IPS: [&str; 2] = ["10.255.0.2", "10.255.0.3"];

#[test]
fn changes_with_thousands_of_remotes_lose_no_packet() {
    let (peers, remotes) = (env_number("HEDDLE_PEERS", 67), env_number("HEDDLE_REMOTES", 5003));
    let testbed = Testbed::empty();
    let [host, a, b, outside] =
        ["host", "a", "b", "outside"].map(|name| testbed.add_namespace(name));
    create_underlay(&host, &outside);
    let (tables, started) = (configuration([&a, &b], peers, remotes), Instant::now());
    let switch = testbed.start_heddle(&host, "256MiB", &tables);
    let startup_time = started.elapsed();
    for container in [&a, &b] {
        container.wait_until_running(DEVICE, TIMEOUT, testbed.cancel()).unwrap();
    }
    println!(
        "figure: {peers} peers and {remotes} remotes in {} KiB of configuration: ready after \
         {startup_time:.1?}, {} KiB of its own memory",
        tables.len() >> 10,
        Memory::of(switch.pid()).anon_bytes >> 10
    );
    let pair = Pair { client: a.netns(), server: b.netns(), address: ip(CONTAINER_IPS[1]) };
    let flow = Paced::start(&pair, INTERVAL);
    time_changes(&testbed.client(), peers, env_number("HEDDLE_CHANGES", 31));

    let text = fs::read_to_string(testbed.directory().join("host.toml")).unwrap();
    let text = text.replacen("peer = \"host-0\"\naddress", "peer = \"host-1\"\naddress", 1);
    switch.configure(&text).unwrap();
    let started = Instant::now();
    let reply = testbed.client().request("POST", "/v1/reload", "").unwrap();
    println!("figure: one remote moved by a reload of the whole file: {:.1?}", started.elapsed());
    assert!(reply["changed"].as_u64() >= Some(1), "{reply}");
    let arrivals = flow.stop();
    let (sent, lost) = (arrivals.sent, arrivals.lost().len());
    println!("figure: {sent} datagrams, {INTERVAL:?} apart, {lost} lost");
    arrivals.assert_no_loss();
}

fn time_changes(api: &Client, peers: usize, count: usize) {
    let peer_name = |number: usize| format!("host-{}", number % peers);
    let remote_body = |n: usize| {
        json!({ "name": format!("r{n}"), "network": "web", "peer": peer_name(n),
                "address": nth_address(&[10, 254], n) })
    };
    let peer_body =
        |n: usize| json!({ "name": format!("new-{n}"), "address": nth_address(&[172, 30], n) });
    let endpoint_body =
        |n: usize| json!({ "name": format!("e{n}"), "network": "web", "kind": "memory" });
    let create = |objects: &str, body: Value| drop(api.create(objects, &body).unwrap());
    let update =
        |objects: &str, name: String, keys| drop(api.update(objects, &name, &keys).unwrap());
    let remove = |objects: &str, name: String| api.remove(objects, &name).unwrap();
    let move_remote = |n, peer: String| update("remotes", format!("r{n}"), json!({ "peer": peer }));
    time_change("peer added", count, |n| create("peers", peer_body(n)));
    time_change("peer address changed", count, |n| {
        update("peers", format!("new-{n}"), json!({ "address": nth_address(&[172, 29], n) }));
    });
    time_change("remote added", count, |n| create("remotes", remote_body(n)));
    time_change("remote moved", count, |n| move_remote(n, peer_name(n + 1)));
    time_change("remote moved to a new peer", count, |n| move_remote(n, format!("new-{n}")));
    time_change("endpoint added", count, |n| create("endpoints", endpoint_body(n)));
    time_change("endpoint removed", count, |n| remove("endpoints", format!("e{n}")));
    time_change("remote removed", count, |n| remove("remotes", format!("r{n}")));
    time_change("peer removed", count, |n| remove("peers", format!("new-{n}")));
}

fn time_change(what: &str, count: usize, change: impl Fn(usize)) {
    let mut times = Vec::from_iter((0..count).map(|number| {
        let started = Instant::now();
        change(number);
        started.elapsed()
    }));
    times.sort_unstable();
    let [p50, p99, max] = [50, 99, 100].map(|percent| times[(count - 1) * percent / 100]);
    println!("figure: {what}: p50 {p50:.2?}, p99 {p99:.2?}, max {max:.2?} ({count})");
}

/// Returns the `number`th IPv4 address of the range that starts at `a.b.0.0`.
fn nth_address([a, b]: &[u8; 2], number: usize) -> String {
    let number = number + 2;
    let (first, second) = (number / 250 % 250, 2 + number % 250);
    format!("{a}.{}.{first}.{second}", usize::from(*b) + number / 62_500)
}

/// Creates the underlay veth. No host exists at its other end, so peers never reply.
fn create_underlay(host: &Container, outside: &Container) {
    host.with_netlink(|netlink| netlink.add_veth(NIC_PEER, NIC_PEER, 1, Some(outside.netns())));
    host.sh(&format!("ip link set {NIC_PEER} up; ip address add {HOST_ADDRESS}/12 dev {NIC_PEER}"));
    outside.set_sysctl(&format!("ipv6/conf/{NIC_PEER}/disable_ipv6"), "1");
    outside.change_link(NIC_PEER, Netlink::set_up);
}

/// The TOML configuration of a host with two containers and with peers that are configured but do
/// not exist.
fn configuration(containers: [&Container; 2], peers: usize, remotes: usize) -> String {
    let mut text = format!(
        "[underlay]\ndevice = \"{NIC_PEER}\"\naddress = \"{HOST_ADDRESS}\"\nio = \"udp\"\n\
         [[network]]\nname = \"web\"\ndriver = \"overlay\"\nvni = 4096\nsubnets = [\"10.0.0.0/8\"]\n"
    );
    for (container, address) in containers.into_iter().zip(CONTAINER_IPS) {
        let (name, netns) = (container.name(), container.netns_name());
        text += &format!(
            "[[port]]\nnetwork = \"web\"\nname = \"{name}\"\nkind = \"tap\"\nnetns = \"{netns}\"\n\
             device = \"eth0\"\naddress = \"{address}\"\n"
        );
    }
    for number in 0..peers {
        let address = nth_address(&[172, 16], number);
        text += &format!("[[peer]]\nname = \"host-{number}\"\naddress = \"{address}\"\n");
    }
    for number in 0..remotes {
        let (peer, address) = (number % peers, nth_address(&[10, 1], number));
        text += &format!(
            "[[remote]]\nnetwork = \"web\"\npeer = \"host-{peer}\"\naddress = \"{address}\"\n"
        );
    }
    text
}
