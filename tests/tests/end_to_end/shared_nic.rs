//! A NIC that heddle shares with the host: a veth whose other end is in a namespace that stands for
//! the world. The host keeps its own traffic on it whatever heddle does, while containers talk to
//! the world on the same wire.

use std::net::{IpAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use perf::lab::host::Container;
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction};
use perf::lab::traffic::{Pair, ping};
use tests::{End, Family, Kind, NIC, PATIENCE, Plan, Session, World, assign, eventually};

/// The world's device.
const WIRE: &str = "wire0";

/// The last parts of the host's and the world's addresses.
const HOST: u8 = 201;
const OUTSIDE: u8 = 202;
/// Those that each finds anew now and then. What is found anew may lose a packet, so that the
/// session is between the others.
const ANEW: [u8; 2] = [203, 204];

#[test]
fn the_host_keeps_its_network_beside_packet_sockets() {
    share(Kind::Tap, "af_packet", "af_packet");
}

#[test]
fn the_host_keeps_its_network_beside_af_xdp() {
    share(Kind::default(), "af_xdp", "af_xdp, driver mode, copy");
}

#[test]
fn a_parent_is_driven_by_what_suits_it() {
    share(
        Kind::default(),
        "auto",
        "af_packet (auto: only sockets receive GSO packets from a veth unsegmented)",
    );
}

/// What is heddle's and what is the host's is counted where the program tells them apart.
#[test]
fn what_is_taken_and_what_is_passed_is_counted() {
    const TRIPS: u16 = 67;
    let settings = format!("parent = \"{NIC}\"\nio = \"af_xdp\"");
    let mut world = World::prepare(Plan::new().network("lan", &settings).port("a", ""));
    let outside = wire(&world);
    world.launch();
    world.wait_until_running();
    check_host(&world, &outside);
    let reach = |to| ping::ping(outside.netns(), to, TRIPS, 56, world.cancel()).unwrap();
    let count = |to| {
        let before = taken_and_passed(&world);
        assert_eq!(reach(to).lost(), 0, "{to}");
        let now = taken_and_passed(&world);
        [now[0] - before[0], now[1] - before[1]]
    };
    let inside = world.plan().address("a", Family::V4);
    eventually("a first answer", PATIENCE, || (reach(inside).lost() == 0).then_some(()));
    // Neighbours that are asked for on the way are a few frames more.
    let trips = u64::from(TRIPS);
    let [taken, passed] = count(address(Family::V4, HOST));
    assert!(passed >= trips && taken < trips / 2, "the host's: {taken} taken, {passed} passed");
    let [taken, passed] = count(inside);
    assert!(taken >= trips && passed < trips / 2, "heddle's: {taken} taken, {passed} passed");
    let text = world.call(&["show", "counters"]).unwrap();
    for line in [
        format!("port.{NIC}.xdp.taken "),
        format!("port.{NIC}.xdp.passed "),
        "  Frames that the XDP program passed to the kernel".to_owned(),
    ] {
        assert!(text.contains(&line), "{text}");
    }
    for defect in ["tx_invalid", "foreign", "quarantined"] {
        assert_eq!(world.show("counters")["ports"][NIC]["af_xdp"][defect], 0, "{defect}");
    }
}

/// What the parent's program says.
fn taken_and_passed(world: &World) -> [u64; 2] {
    let counters = world.show("counters");
    let program = &counters["ports"][NIC]["xdp"];
    ["taken", "passed"].map(|name| program[name].as_u64().unwrap_or_else(|| panic!("{counters:#}")))
}

fn share(kind: Kind, io: &str, shown: &str) {
    let lan = |ports: &[&str]| {
        let settings = format!("parent = \"{NIC}\"\nio = \"{io}\"");
        ports
            .iter()
            .fold(Plan::new().network("lan", &settings), |plan, port| plan.port(port, "").of(kind))
    };
    let mut world = World::prepare(lan(&["a", "b"]));
    let outside = wire(&world);
    let session =
        Session::start(world.host().netns(), outside.netns(), address(Family::V4, OUTSIDE));
    let mut launch = || {
        world.launch();
        eventually("the parent is driven", PATIENCE, || world.driven().filter(|io| io == shown));
        world.wait_until_running();
    };
    // For offload the parent gets a `clsact` qdisc, and the kernel drops what it sends meanwhile.
    if kind == Kind::VethPacket && shown.starts_with("af_packet") {
        session.between(launch);
    } else {
        launch();
    }
    check_containers(&world, &outside);
    check_host(&world, &outside);

    world.reload(lan(&["a", "b", "c"]));
    check_containers(&world, &outside);
    check_host(&world, &outside);

    world.end(End::Killed);
    check_host(&world, &outside);
    let plan = world.plan().clone();
    world.launch_with(plan);
    world.wait_until_running();
    check_containers(&world, &outside);
    check_host(&world, &outside);

    world.end(End::Stopped);
    check_host(&world, &outside);
    session.check();
}

/// Connects the host with the world, and gives both ends addresses of the network.
fn wire(world: &World) -> Container {
    let outside = world.lab().container("outside").unwrap();
    world.connect(&outside, WIRE, 1500);
    let ends = [(world.host(), NIC, [HOST, ANEW[0]]), (&outside, WIRE, [OUTSIDE, ANEW[1]])];
    for (container, device, numbers) in ends {
        let both = numbers
            .into_iter()
            .flat_map(|number| Family::BOTH.map(|family| address(family, number)));
        assign(container, device, &both.collect::<Vec<_>>());
    }
    outside
}

fn address(family: Family, number: u8) -> IpAddr {
    Plan::address_of(1, number, family)
}

/// Containers and the world reach each other: TCP with checked contents, both ways.
fn check_containers(world: &World, outside: &Container) {
    for family in Family::BOTH {
        let inside = world.plan().address("a", family);
        let pairs = [
            (world.netns("a"), outside.netns(), address(family, OUTSIDE)),
            (outside.netns(), world.netns("a"), inside),
            (world.netns("a"), world.netns("b"), world.plan().address("b", family)),
        ];
        for (client, server, address) in pairs {
            let pair = Pair { client, server, address };
            eventually("a first answer", PATIENCE, || {
                tcp::reaches(&pair, Duration::from_secs(1)).ok().filter(|reached| *reached)
            });
            let (amount, direction) = (Amount::BytesPerStream(1 << 20), Direction::ClientSends);
            let plan = Bulk { streams: 2, amount, direction, verify: Some(67) };
            let done = tcp::bulk(&pair, &plan, world.cancel());
            let done = done.unwrap_or_else(|error| panic!("{family:?} to {address}: {error}"));
            assert_eq!((done.bytes, done.checksum_errors()), (2 << 20, 0), "{address}");
        }
    }
}

/// The host and the world find each other anew, and the host hears broadcasts, as DHCP needs.
fn check_host(world: &World, outside: &Container) {
    for family in Family::BOTH {
        let [host, world_end] = ANEW.map(|number| address(family, number));
        for (container, to) in [(world.host(), world_end), (outside, host)] {
            let forget = || Command::new("ip").args(["neigh", "flush", &to.to_string()]).status();
            assert!(container.netns().run(forget).unwrap().unwrap().success());
            let trips = ping::ping(container.netns(), to, 3, 67, world.cancel()).unwrap();
            assert_eq!(trips.lost(), 0, "{to}");
        }
    }
    let listen = || UdpSocket::bind(("0.0.0.0", 68)).unwrap();
    let client = world.host().netns().run(listen).unwrap();
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    let broadcast = || {
        let server = UdpSocket::bind((address(Family::V4, OUTSIDE), 67)).unwrap();
        server.set_broadcast(true).unwrap();
        server.send_to(b"DHCPOFFER", ("255.255.255.255", 68)).unwrap();
    };
    outside.netns().run(broadcast).unwrap();
    let mut offer = [0; 67];
    let (length, from) = client.recv_from(&mut offer).expect("the host hears broadcasts");
    assert_eq!((&offer[..length], from.ip()), (&b"DHCPOFFER"[..], address(Family::V4, OUTSIDE)));
}
