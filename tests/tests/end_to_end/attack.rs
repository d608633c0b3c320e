//! A container that does its worst, beside others that only want to talk: what they lose by it is a stated share.
//!
//! What it costs to make packets is the container's own affair, and any other program could use up the CPU as well. So the
//! others' traffic is compared with what they have while the same packets go nowhere.

use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use dataplane::ids::MacAddr;
use etherparse::PacketBuilder;
use perf::lab::traffic::inject::Injector;
use perf::lab::traffic::ping::ping;
use perf::lab::traffic::tcp::{self, Bulk};
use tests::hostile::Generator;
use tests::{DEVICE, Family, Plan, World};

use super::bridge::neighbour_of;

/// What others may lose at most while the container has a limit.
const SHARE: f64 = 0.25;
/// Comparisons with each attack: more where the share is judged, since on few cores one differs from the next by half.
const TIMES: [usize; 2] = [5, 49];
/// By how much the median of so many may be off: while it is nearer to the share than that, more rounds of them are made.
const DOUBT: f64 = 0.08;
const ROUNDS: u8 = 10;
const TIME: Duration = Duration::from_millis(300);
const LIMITS: &str = "limits = { rate = [\"1Gbps\", \"20kpps\"] }";

/// Frames that are sent over and over.
type Frames = Vec<Vec<u8>>;

#[test]
#[ignore = "it judges speed, so tests/run has it try the release build"]
fn who_floods_takes_no_more_than_a_share() {
    for (limits, times) in ["", LIMITS].into_iter().zip(TIMES) {
        let plan = Plan::new().network("web", "").port("a", "").port("b", "").port("x", limits);
        let world = World::start(plan);
        for (name, frames) in attacks(&world) {
            let mut shares = Vec::new();
            for round in 1..=ROUNDS {
                shares.extend((0..times).map(|_| share(&world, &frames)));
                shares.sort_by(f64::total_cmp);
                let doubt = DOUBT / f64::from(round).sqrt();
                if limits.is_empty() || shares[shares.len() / 2] + doubt < SHARE {
                    break;
                }
            }
            let (median, most) = (shares[shares.len() / 2], shares[shares.len() - 1]);
            let limited = if limits.is_empty() { "without limits" } else { "at 20 kpps" };
            println!(
                "figure: {name}, {limited}: others lose {:.0} % ({:.0} to {:.0} %)",
                median * 100.0,
                shares[0] * 100.0,
                most * 100.0
            );
            assert!(limits.is_empty() || median < SHARE, "{name}: {shares:?}");
        }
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

/// The part of their throughput that `a` and `b` lose when these frames come to heddle rather than to nobody.
fn share(world: &World, frames: &Frames) -> f64 {
    let [nowhere, there] = ["lo", DEVICE].map(|device| {
        let injector = Injector::open(world.netns("x"), device).unwrap();
        beside(|| frames.iter().for_each(|frame| injector.send(frame)), || throughput(world))
    });
    1.0 - there / nowhere
}

/// By one stream, in bits per second.
fn throughput(world: &World) -> f64 {
    let pair = world.pair("a", "b", Family::V4);
    tcp::bulk(&pair, &Bulk::throughput(1, TIME), world.cancel()).unwrap().bits_per_second()
}
