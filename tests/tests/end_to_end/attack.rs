//! Floods from a container and abuse of the API, while other containers exchange traffic.
//!
//! `heddle perf limits` measures how much throughput the others lose.

use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use dataplane::ids::MacAddr;
use etherparse::PacketBuilder;
use perf::lab::traffic::inject::Injector;
use perf::lab::traffic::ping::ping;
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction};
use tests::hostile::Generator;
use tests::{DEVICE, Family, PATIENCE, Plan, World, eventually};

use super::bridge::neighbour_of;

const TIME: Duration = Duration::from_millis(300);
/// The flooding container's limit in packets per second: low enough for a busy machine to exceed it.
const LIMIT: f64 = 500.0;
/// Packets that a limit admits at once: the minimum burst, and one more.
const BURST: f64 = 65.0;

/// Frames that are sent over and over.
type Frames = Vec<Vec<u8>>;

/// What a flood costs other containers is bounded because frames above the limit are dropped before the pipeline.
#[test]
fn a_flood_is_dropped_at_the_limit_while_others_communicate() {
    let limits = format!("limits = {{ rate = [\"1Gbps\", \"{LIMIT}pps\"] }}");
    let world =
        World::start(Plan::new().network("web", "").port("a", "").port("b", "").port("x", &limits));
    let injector = Injector::open(world.netns("x"), DEVICE).unwrap();
    for (name, frames) in attacks(&world) {
        let started = Instant::now();
        let (admitted, dropped) = (received(&world, "x"), world.drops("over_limit"));
        let flood = || frames.iter().for_each(|frame| injector.send(frame));
        beside(flood, || {
            eventually("the limit drops frames", PATIENCE, || {
                (world.drops("over_limit") > dropped + 1000).then_some(())
            });
            let (amount, direction) = (Amount::BytesPerStream(4 << 20), Direction::ClientSends);
            let plan = Bulk { streams: 1, amount, direction, verify: Some(67) };
            tcp::bulk(&world.pair("a", "b", Family::V4), &plan, world.cancel()).unwrap();
            assert_eq!(world.ping("a", "b", Family::V4).lost(), 0, "{name}");
        });
        let admitted = (received(&world, "x") - admitted) as f64;
        // The previous flood may have left a burst and 50 ms of frames in the queue.
        let allowed = LIMIT * (started.elapsed().as_secs_f64() + 0.05) + 2.0 * BURST;
        assert!(admitted <= allowed, "{name}: {admitted} frames admitted, {allowed:.0} allowed");
    }
}

/// Whoever holds a hundred connections to the API, and talks nonsense, keeps nobody else from it, and no packet from its way.
#[test]
fn who_abuses_the_api_stops_nobody() {
    let world = World::start(Plan::pair(""));
    let api = world.api();
    let _held: Vec<_> = (0..100).map(|_| UnixStream::connect(&api.0).unwrap()).collect();
    let before = throughput(&world);
    let nonsense = serde_json::json!({ "network": [67], "name": "\u{0}" });
    let talk = || _ = api.create("endpoints", &nonsense).unwrap_err();
    beside(talk, || {
        let beside = throughput(&world);
        println!("figure: TCP beside nonsense for the API: {:.2} of what it was", beside / before);
        assert_eq!(world.ping("a", "b", Family::V4).lost(), 0);
        assert!(world.call(&["show", "ports"]).unwrap().contains('b'));
    });
}

/// What comes of `work` while something else is done over and over.
fn beside<T: Send>(again: impl Fn(), work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            again();
        }
        work.join().unwrap()
    })
}

/// What container `x` sends, by what it is after.
fn attacks(world: &World) -> Vec<(&'static str, Frames)> {
    let address = |port| world.plan().address(port, Family::V4);
    let gateway = world.plan().gateway(1, Family::V4);
    let to = |at| {
        // Who was never asked for is not known.
        assert_eq!(ping(world.netns("x"), at, 1, 56, world.cancel()).unwrap().lost(), 0);
        neighbour_of(world, "x", at)
    };
    assert_eq!(world.ping("a", "x", Family::V4).lost(), 0);
    let own = (neighbour_of(world, "a", address("x")), address("x"));
    let [victim, router] = [address("b"), gateway].map(|at| (to(at), at));
    let datagram = |from, to, port: u16, payload: &[u8]| vec![udp(from, to, port, payload)];
    let question = b"\0\x43\x01\0\0\x01\0\0\0\0\0\0\x04none\x04test\0\0\x01\0\x01";
    let mut generator = Generator::new(67);
    let everybody = (MacAddr::BROADCAST, "255.255.255.255".parse().unwrap());
    vec![
        ("small datagrams", datagram(own, victim, 9, &[0; 18])),
        ("another's address", datagram(victim, router, 9, &[0; 18])),
        ("broadcast", datagram(own, everybody, 9, &[0; 18])),
        ("nonsense", (0..1000).map(|_| generator.shot().frame).collect()),
        ("questions for names", datagram(own, router, 53, question)),
    ]
}

fn udp(from: (MacAddr, IpAddr), to: (MacAddr, IpAddr), port: u16, payload: &[u8]) -> Vec<u8> {
    let (IpAddr::V4(source), IpAddr::V4(destination)) = (from.1, to.1) else { unreachable!() };
    let builder = PacketBuilder::ethernet2(from.0.0, to.0.0)
        .ipv4(source.octets(), destination.octets(), 64)
        .udp(4000, port);
    let mut frame = Vec::new();
    builder.write(&mut frame, payload).unwrap();
    frame
}

/// Packets that the pipeline has received from a port.
fn received(world: &World, port: &str) -> u64 {
    let shown = world.show("ports");
    let port = shown["ports"].as_array().unwrap().iter().find(|one| one["name"] == port);
    port.unwrap()["rx_packets"].as_u64().unwrap()
}

/// By one stream, in bits per second.
fn throughput(world: &World) -> f64 {
    let pair = world.pair("a", "b", Family::V4);
    tcp::bulk(&pair, &Bulk::throughput(1, TIME), world.cancel()).unwrap().bits_per_second()
}
