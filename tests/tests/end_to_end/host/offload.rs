//! Flow offload between containers, through a service, and to and from the host.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use dataplane::offload::{Checksum, Offload};
use etherparse::PacketBuilder;
use serde_json::{Value, json};
use tests::raw::Raw;
use tests::{DEVICE, End, Family, Kind, PATIENCE, Paced, Plan, World, eventually, greeter};

use super::site::{HOST, OUTSIDE, Site, address};

const VIPS: [&str; 2] = ["10.200.1.200", "fd00:200:1::200"];
const ECHO: u16 = 7001;
const PUBLISHED: u16 = 8080;

/// The containers `a` and `b` on veths, with the settings of `b`, which is a service's backend.
fn plan(of_b: &str) -> Plan {
    let service = format!(
        "{of_b}\n[[service]]\nname = \"echo\"\nnetwork = \"web\"\nvip = {VIPS:?}\n\
         ports = [{{ target = {ECHO}, published = {PUBLISHED} }}]\nbackends = [{{ endpoint = \"b\" }}]"
    );
    Plan::new().network("web", "").port("a", "").port("b", &service).all_of(Kind::VethPacket)
}

fn start(plan: Plan) -> Site {
    let site = Site::start(plan);
    ["b", "outside"].into_iter().for_each(|name| greeter::serve(site.netns(name), ECHO, 0));
    site
}

/// The client, address and port of each path, over both IP versions.
fn paths() -> Vec<(&'static str, String, u16)> {
    let b = address(1, 3);
    let rows =
        [("a", b, ECHO), ("host", b, ECHO), ("a", OUTSIDE, ECHO), ("outside", HOST, PUBLISHED)];
    let rows =
        rows.into_iter().flat_map(|(client, to, port)| to.map(|to| (client, to.to_string(), port)));
    rows.chain(VIPS.map(|vip| ("a", vip.to_owned(), ECHO))).collect()
}

fn connect(site: &Site, (client, address, port): &(&str, String, u16)) -> TcpStream {
    let mut stream = greeter::connect(site.netns(client), (address, *port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    greeter::greeted(&mut stream);
    stream
}

/// One connection on each path, with both of its directions in the kernel.
fn offloaded_streams(site: &Site) -> Vec<TcpStream> {
    let mut streams: Vec<_> = paths().iter().map(|path| connect(site, path)).collect();
    eventually("all connections are offloaded", PATIENCE, || {
        streams.iter_mut().for_each(greeter::speak);
        let shown = site.world.show("flows");
        let flows = shown["flows"].as_array().unwrap();
        let used = flows.iter().filter(|flow| flow["packets"].as_u64() > Some(0));
        (used.count() >= 2 * streams.len()).then_some(())
    });
    streams
}

/// Returns when heddle has acknowledged the change.
fn reload(site: &mut Site, plan: Plan) {
    site.world.reload(plan);
    site.world.call(&["reload"]).unwrap();
}

fn total(shown: &Value, list: &str, key: &str) -> u64 {
    shown[list].as_array().unwrap().iter().filter_map(|row| row[key].as_u64()).sum()
}

#[test]
fn the_kernel_forwards_on_every_local_path_and_ports_count_it() {
    const EXCHANGES: u64 = 500;
    let site = start(plan(""));
    let by_workers = || total(&site.world.show("workers"), "workers", "packets");
    let received = || total(&site.world.show("ports"), "ports", "rx_packets");
    for path @ (client, address, port) in &paths() {
        greeter::carry(site.netns(client), (address, *port));
        let mut stream = connect(&site, path);
        let before = (by_workers(), received());
        (0..EXCHANGES).for_each(|_| greeter::speak(&mut stream));
        assert!(by_workers() - before.0 < EXCHANGES, "{path:?}: {}", site.world.show("flows"));
        assert!(received() - before.1 >= 2 * EXCHANGES, "{path:?}");
    }
    let _streams = offloaded_streams(&site);
    assert!(site.world.call(&["show", "flows"]).unwrap().contains(&format!("{}:{ECHO}", VIPS[0])));
}

#[test]
fn big_tcp_crosses_every_path_with_and_without_offload() {
    for setting in ["auto", "off"] {
        let site = start(plan("").host(&format!("big_tcp = true\noffload = \"{setting}\"")));
        assert!(site.run("a", "ip -details link show").contains("gso_max_size 196608"));
        for (client, address, port) in &paths() {
            greeter::carry(site.netns(client), (address, *port));
        }
        assert_eq!(["oversized", "bad_offload"].map(|reason| site.world.drops(reason)), [0, 0]);
    }
}

#[test]
fn explain_says_whether_a_flow_is_offloaded() {
    let mut site = start(plan(""));
    let explain =
        |site: &Site, protocol, to| site.world.call(&["explain", protocol, "a", to]).unwrap();
    assert!(explain(&site, "tcp", "b:80").contains("offload  yes"));
    assert!(explain(&site, "icmp", "b").contains("offload  no: it is not a whole"));
    reload(&mut site, plan("limits = { egress = { rate = \"100Mbps\" } }"));
    assert!(explain(&site, "tcp", "b:80").contains("offload  no: b is rate-limited"));
}

#[test]
fn workers_forward_everything_with_offload_off() {
    let mut site = start(plan(""));
    let mut streams = offloaded_streams(&site);
    site.world.end(End::Killed);
    site.world.launch_with(plan("").host("offload = \"off\""));
    streams.iter_mut().for_each(greeter::speak);
    let shown = site.world.show("flows");
    assert_eq!((&shown["total"], shown["unavailable"].is_string()), (&json!(0), true));
    assert_eq!(site.run("host", "ip -brief link show type veth").lines().count(), 1, "only `wan`");
}

#[test]
fn offloaded_connections_go_on_while_heddle_is_down_and_after_it_starts() {
    let mut site = start(plan(""));
    let mut streams = offloaded_streams(&site);
    site.world.end(End::Killed);
    streams.iter_mut().for_each(greeter::speak);
    site.world.launch();
    streams.iter_mut().for_each(greeter::speak);
    assert_eq!(site.world.upgrade(&[]).unwrap()["anew"], json!([]));
    streams.iter_mut().for_each(greeter::speak);
    offloaded_streams(&site);
}

#[test]
fn an_offloaded_flow_is_neither_lost_nor_reordered_by_restarts() {
    let mut site = start(Plan::pair("").all_of(Kind::VethPacket));
    let flow = Paced::start(&site.world.pair("a", "b", Family::V4), Duration::from_micros(500));
    eventually("the flow is offloaded", PATIENCE, || {
        (total(&site.world.show("flows"), "flows", "packets") > 0).then_some(())
    });
    site.world.restart(End::Killed);
    site.world.upgrade(&[]).unwrap();
    site.world.restart(End::Stopped);
    let arrivals = flow.stop();
    assert_eq!(arrivals.lost(), [0; 0]);
    assert!(arrivals.received.is_sorted_by(|one, next| one.0 < next.0));
}

#[test]
fn a_new_acl_is_in_force_when_it_is_acknowledged() {
    let mut site = start(plan(""));
    let mut streams = offloaded_streams(&site);
    reload(&mut site, plan("acl = [\"deny any\"]"));
    for (stream, path) in streams.iter_mut().zip(paths()) {
        if OUTSIDE.iter().any(|outside| outside.to_string() == path.1) {
            greeter::speak(stream);
        } else {
            stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
            stream.write_all(b"still there?").unwrap();
            assert!(stream.read(&mut [0]).is_err(), "{path:?}");
        }
    }
}

#[test]
fn flows_that_an_acl_allows_are_offloaded_on_every_path() {
    const EXCHANGES: u64 = 200;
    let site = start(plan("acl = [\"allow any\"]"));
    let by_workers = || total(&site.world.show("workers"), "workers", "packets");
    for path in paths().into_iter().chain(OUTSIDE.map(|to| ("b", to.to_string(), ECHO))) {
        let (mut stream, before) = (connect(&site, &path), by_workers());
        (0..EXCHANGES).for_each(|_| greeter::speak(&mut stream));
        assert!(by_workers() - before < EXCHANGES, "{path:?}");
    }
}

#[test]
fn a_misplaced_partial_checksum_is_dropped_in_an_offloaded_flow() {
    let world = World::start(Plan::pair("").all_of(Kind::VethPacket));
    let [a, b] = ["a", "b"].map(|port| world.link(port).unwrap().mac.0);
    let sender = Raw::open(world.netns("a"), DEVICE);
    let hits = || total(&world.show("flows"), "flows", "packets");
    for (family, is_tcp) in Family::BOTH.into_iter().flat_map(|own| [(own, true), (own, false)]) {
        let (ethernet, mut frame) = (PacketBuilder::ethernet2(a, b), Vec::new());
        // Nobody has the destination address, so nobody answers.
        let (ip, transport) = match [2, 99].map(|member| Plan::address_of(1, member, family)) {
            [IpAddr::V4(from), IpAddr::V4(to)] => {
                (ethernet.ipv4(from.octets(), to.octets(), 64), 34)
            }
            [IpAddr::V6(from), IpAddr::V6(to)] => {
                (ethernet.ipv6(from.octets(), to.octets(), 64), 54)
            }
            _ => unreachable!(),
        };
        let field = if is_tcp {
            ip.tcp(67, 80, 1, 2).ack(1).write(&mut frame, &[7; 67]).map(|()| 16).unwrap()
        } else {
            ip.udp(67, 80).write(&mut frame, &[7; 67]).map(|()| 6).unwrap()
        };
        let partial = |start: u16, csum_offset| Offload {
            checksum: Checksum::Partial,
            csum_start: transport + start,
            csum_offset,
            ..Offload::PLAIN
        };
        for valid in [partial(0, field), Offload::PLAIN] {
            let before = hits();
            eventually("the flow is offloaded", PATIENCE, || {
                sender.send(&frame, valid);
                (hits() > before).then_some(())
            });
        }
        let before = world.drops("bad_offload");
        [partial(0, 2), partial(2, field)].into_iter().for_each(|bad| sender.send(&frame, bad));
        eventually("both are dropped", PATIENCE, || {
            (world.drops("bad_offload") == before + 2).then_some(())
        });
    }
}

#[test]
fn a_limited_or_mirrored_port_stays_with_the_workers() {
    let mut site = start(plan(""));
    for settings in ["limits = { egress = { rate = \"100Mbps\" } }", "mirror_to = { port = \"a\" }"]
    {
        let mut streams = offloaded_streams(&site);
        reload(&mut site, plan(settings));
        streams.iter_mut().for_each(greeter::speak);
        let shown = site.world.show("flows");
        assert!(!shown.to_string().contains("\"b\""), "{settings}: {shown}");
        reload(&mut site, plan(""));
    }
}

#[test]
fn a_deleted_transit_veth_is_made_again() {
    let site = start(plan(""));
    let mut streams = offloaded_streams(&site);
    site.run(
        "host",
        "ip link delete $(ip -brief link show type veth | grep -o '^heddle-[0-9a-f]*')",
    );
    streams.iter_mut().for_each(greeter::speak);
    offloaded_streams(&site);
}
