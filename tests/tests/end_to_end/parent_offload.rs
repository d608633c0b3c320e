//! Flow offload between containers and the LAN behind a parent.

use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use dataplane::device::netlink::Netlink;
use dataplane::offload::Offload;
use etherparse::PacketBuilder;
use perf::lab::host::Container;
use perf::lab::traffic::Pair;
use tests::raw::{CUSTOMER, Raw, SERVICE, Tag, tagged};
use tests::{
    DEVICE, End, Family, Kind, NIC, PATIENCE, Paced, Plan, World, assign, eventually, greeter,
};

const WIRE: &str = "wire0";
const ECHO: u16 = 7001;
const EXCHANGES: u64 = 200;

/// The container `a` on the untagged LAN, and `b` in VLAN 10.
fn plan() -> Plan {
    let parent = format!("parent = \"{NIC}\"");
    let plan = Plan::new().network("house", &parent).port("a", "");
    plan.vlan("lan10", &format!("{parent}\nvlan = 10")).port("b", "").all_of(Kind::VethPacket)
}

fn start() -> (World, Container) {
    let mut world = World::prepare(plan());
    let outside = world.lab().container("outside").unwrap();
    world.connect(&outside, WIRE, 1500);
    assign(&outside, WIRE, &Family::BOTH.map(|family| Plan::address_of(1, 100, family)));
    greeter::serve(outside.netns(), ECHO, 0);
    world.launch();
    eventually("the parent is driven", PATIENCE, || world.driven());
    world.wait_until_running();
    (world, outside)
}

fn total(world: &World, list: &str, key: &str) -> u64 {
    world.show(list)[list].as_array().unwrap().iter().filter_map(|row| row[key].as_u64()).sum()
}

/// The packets that workers see of some exchanges.
fn misses(world: &World, stream: &mut TcpStream) -> u64 {
    let before = total(world, "workers", "packets");
    (0..EXCHANGES).for_each(|_| greeter::speak(stream));
    total(world, "workers", "packets") - before
}

/// A connection from `a` to the LAN, with both directions in the kernel.
fn offloaded(world: &World, family: Family) -> TcpStream {
    let server = Plan::address_of(1, 100, family).to_string();
    let mut stream = greeter::connect(world.netns("a"), (&server, ECHO)).unwrap();
    greeter::greeted(&mut stream);
    eventually("the connection is offloaded", PATIENCE, || {
        (misses(world, &mut stream) < EXCHANGES / 4).then_some(())
    });
    stream
}

fn on_host(world: &World, script: &str) -> String {
    let output = world.host().netns().run(|| Command::new("sh").args(["-ec", script]).output());
    let output = output.unwrap().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_kernel_forwards_to_and_from_the_lan_and_the_parent_is_restored() {
    let (mut world, _outside) = start();
    for family in Family::BOTH {
        let mut stream = offloaded(&world, family);
        let before = total(&world, "ports", "rx_packets");
        misses(&world, &mut stream);
        assert!(total(&world, "ports", "rx_packets") - before >= 2 * EXCHANGES);
        greeter::carry(world.netns("a"), (&Plan::address_of(1, 100, family).to_string(), ECHO));
    }
    let state = |world: &World| {
        let shown = on_host(world, &format!("ip link show {NIC}; tc qdisc show dev {NIC}"));
        ["PROMISC", "clsact"].map(|word| shown.contains(word))
    };
    assert_eq!(state(&world), [true; 2]);
    world.restart(End::Killed);
    world.reload(Plan::new());
    eventually("the parent is restored", PATIENCE, || (state(&world) == [false; 2]).then_some(()));
}

#[test]
fn workers_take_over_when_the_tc_program_of_the_parent_is_removed() {
    let (world, _outside) = start();
    let mut stream = offloaded(&world, Family::V4);
    on_host(&world, &format!("tc qdisc delete dev {NIC} clsact"));
    assert!(misses(&world, &mut stream) >= EXCHANGES);
}

#[test]
fn flows_of_the_lan_go_on_through_a_crash_and_an_upgrade() {
    let (mut world, outside) = start();
    let mut stream = offloaded(&world, Family::V4);
    world.end(End::Killed);
    greeter::speak(&mut stream);
    world.launch();
    let address = world.plan().address("a", Family::V4);
    let pair = Pair { client: outside.netns(), server: world.netns("a"), address };
    offloaded(&world, Family::V4);
    let flow = Paced::start(&pair, Duration::from_millis(2));
    eventually("the flow is offloaded", PATIENCE, || {
        world.show("flows").to_string().contains("udp").then_some(())
    });
    world.upgrade(&[]).unwrap();
    assert_eq!(flow.stop().lost(), [0; 0]);
    offloaded(&world, Family::V6);
}

#[test]
fn tags_are_removed_and_added_as_workers_do() {
    let (world, outside) = start();
    let (own, other) = (world.link("b").unwrap().mac.0, [2, 0, 0, 0, 0, 0x67]);
    let std::net::IpAddr::V4(address) = world.plan().address("b", Family::V4) else { panic!() };
    let frame = |is_inbound: bool, tags: &[Tag]| {
        let mut ends = [(own, address.octets()), (other, [192, 0, 2, 67])];
        ends.rotate_left(is_inbound.into());
        let ip = PacketBuilder::ethernet2(ends[0].0, ends[1].0).ipv4(ends[0].1, ends[1].1, 64);
        let mut frame = Vec::new();
        ip.udp(40_000, 40_001).write(&mut frame, b"padded").unwrap();
        frame.resize(if is_inbound { 56 } else { frame.len() }, 0);
        tagged(&frame[..12], tags, &frame[12..])
    };
    let mut ends = [Raw::open(world.netns("b"), DEVICE), Raw::open(outside.netns(), WIRE)];
    let mut check = |is_inbound: bool, sent: &[Tag], received: &[Tag]| {
        let (from, source) = if is_inbound { (1, other) } else { (0, own) };
        let (expected, before) = (frame(is_inbound, received), total(&world, "flows", "packets"));
        eventually("the flow is offloaded", PATIENCE, || {
            ends[from].send(&frame(is_inbound, sent), Offload::PLAIN);
            (total(&world, "flows", "packets") > before).then_some(())
        });
        while !ends[1 - from].take(&source).is_empty() {}
        ends[from].send(&frame(is_inbound, sent), Offload::PLAIN);
        let is_own = |(frame, _): &(Vec<u8>, _)| frame.windows(6).any(|part| part == b"padded");
        let got = ends[1 - from].gather(&source, |all| all.iter().any(is_own));
        assert_eq!(got.into_iter().rfind(is_own).map(|(frame, _)| frame), Some(expected));
    };
    check(true, &[(CUSTOMER, 10)], &[]);
    check(true, &[(SERVICE, 0xe00a)], &[]);
    check(false, &[], &[(CUSTOMER, 10)]);
    // The same flow in another VLAN is not the container's.
    ends[1].send(&frame(true, &[(CUSTOMER, 30)]), Offload::PLAIN);
    eventually("it is dropped", PATIENCE, || (world.drops("unknown_vlan") == 1).then_some(()));
}

#[test]
fn stations_that_were_learned_on_a_parent_go_with_its_device() {
    let (world, outside) = start();
    let find = || Netlink::open().unwrap().link(WIRE).unwrap().unwrap().mac.to_string();
    let station = outside.netns().run(find).unwrap();
    let is_learned = || world.show("fdb").to_string().contains(&station);
    drop(offloaded(&world, Family::V4));
    assert!(is_learned());
    on_host(&world, &format!("ip link delete {NIC}"));
    eventually("the station is forgotten", PATIENCE, || (!is_learned()).then_some(()));
}
