//! The host's macvlan devices reach the endpoints on the same parent, as they reach the kernel's.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use dataplane::device::netns::Netns;
use perf::lab::host::Container;
use tests::greeter::{carry, connect, serve};
use tests::{End, Family, Kind, NIC, PATIENCE, Plan, World, assign, eventually};

const WIRE: &str = "wire0";
const SHIM: &str = "shim";
/// The last parts of the addresses of the host's macvlan device, and of a station on the LAN.
const HOST: u8 = 201;
const STATION: u8 = 202;
const PORT: u16 = 6767;

#[test]
fn the_host_reaches_offloaded_endpoints() {
    let world = reach(Kind::VethPacket);
    let flows = world.call(&["show", "flows"]).unwrap();
    assert!(flows.contains(&format!("\n{NIC} ")) && flows.contains("\na "), "{flows}");
}

#[test]
fn the_host_reaches_endpoints_through_workers() {
    reach(Kind::Tap);
}

#[test]
fn the_filters_exist_only_with_a_macvlan_device() {
    let (mut world, _station) = start(Kind::Tap, "af_packet");
    wait_for_filters(&world, true);
    run(world.host(), &format!("ip link delete {SHIM}"));
    wait_for_filters(&world, false);
    add_shim(&world);
    wait_for_filters(&world, true);
    world.end(End::Killed);
    run(world.host(), &format!("ip link set {SHIM} type macvlan mode private"));
    world.launch();
    wait_for_filters(&world, false);
}

#[test]
fn a_parent_with_af_xdp_says_why_it_has_no_filters() {
    let (mut world, _station) = start(Kind::Tap, "af_xdp");
    eventually("the warning", PATIENCE, || {
        world.switch().log_tail().contains("while the parent uses AF_XDP").then_some(())
    });
    wait_for_filters(&world, false);
}

fn reach(kind: Kind) -> World {
    let (world, station) = start(kind, "af_packet");
    wait_for_filters(&world, true);
    let (host, endpoint) = (world.host().netns(), world.netns("a"));
    // Otherwise the host gets the LAN's broadcasts from the card too.
    run(world.host(), &format!("echo 1 > /proc/sys/net/ipv4/conf/{NIC}/rp_filter"));
    check_broadcasts(&[host, endpoint, station.netns()]);
    [host, endpoint].iter().for_each(|netns| serve(netns, PORT, 0));
    let on_wire = || {
        let counters = run(&station, "cat /proc/thread-self/net/dev");
        let line = counters.lines().find(|line| line.contains(WIRE)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    let before = on_wire();
    for family in Family::BOTH {
        let ways = [(host, world.plan().address("a", family)), (endpoint, address(family, HOST))];
        for (client, server) in ways {
            // Each side has to resolve the other.
            for side in [world.host(), world.container("a")] {
                run(side, "ip neighbour flush all");
            }
            let server = (&*server.to_string(), PORT);
            eventually("a first answer", PATIENCE, || connect(client, server).ok());
            carry(client, server);
        }
    }
    assert!(on_wire() - before < 1 << 16, "only multicast leaves the card");
    world
}

/// Each of `members` sends a broadcast, and all receive it once: the sender by its own loopback.
fn check_broadcasts(members: &[&Netns; 3]) {
    let sockets = members.map(|netns| netns.run(|| UdpSocket::bind(("0.0.0.0", PORT + 1))));
    let sockets = sockets.map(|socket| socket.unwrap().unwrap());
    let IpAddr::V4(own) = address(Family::V4, HOST) else { panic!("an IPv4 address") };
    let everyone = Ipv4Addr::from(own.to_bits() | 0xff);
    // The kernel drops an IP packet with a local source anyway, unless it is told otherwise.
    let accept_local = || std::fs::write("/proc/sys/net/ipv4/conf/all/accept_local", "1");
    members.iter().for_each(|netns| netns.run(accept_local).unwrap().unwrap());
    for (number, sender) in (0..).zip(&sockets) {
        sender.set_broadcast(true).unwrap();
        sender.send_to(&[number], (everyone, PORT + 1)).unwrap();
    }
    for (member, socket) in sockets.iter().enumerate() {
        let next = |patience| {
            let mut number = [0];
            socket.set_read_timeout(Some(patience)).unwrap();
            socket.recv(&mut number).ok().map(|_| number[0])
        };
        let mut heard = [PATIENCE; 3].map(next);
        heard.sort_unstable();
        assert_eq!(heard, [0, 1, 2].map(Some), "member {member}");
        assert_eq!(next(Duration::from_millis(200)), None, "a duplicate for member {member}");
    }
}

/// A host with an endpoint and a macvlan device on its card, and a station at the other end of the wire.
fn start(kind: Kind, io: &str) -> (World, Container) {
    let settings = format!("parent = \"{NIC}\"\nio = \"{io}\"");
    let mut world = World::prepare(Plan::new().network("lan", &settings).port("a", "").of(kind));
    let station = world.lab().container("station").unwrap();
    world.connect(&station, WIRE, 1500);
    assign(&station, WIRE, &Family::BOTH.map(|family| address(family, STATION)));
    world.launch();
    world.wait_until_running();
    add_shim(&world);
    (world, station)
}

fn add_shim(world: &World) {
    run(world.host(), &format!("ip link add {SHIM} link {NIC} up type macvlan mode bridge"));
    assign(world.host(), SHIM, &Family::BOTH.map(|family| address(family, HOST)));
}

fn wait_for_filters(world: &World, are_there: bool) {
    eventually("the tc filters follow the macvlan device", PATIENCE, || {
        let has = |(hook, name)| {
            run(world.host(), &format!("tc filter show dev {NIC} {hook}")).contains(name)
        };
        let found = [("egress", "heddle_macvlan"), ("ingress", "heddle_no_echo")].map(has);
        (found == [are_there; 2]).then_some(())
    });
}

fn address(family: Family, number: u8) -> IpAddr {
    Plan::address_of(1, number, family)
}

fn run(container: &Container, line: &str) -> String {
    let output = container.netns().run(|| Command::new("sh").args(["-c", line]).output());
    let output = output.unwrap().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}
