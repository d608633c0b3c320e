//! Floods from a container and abuse of the API, while other containers exchange traffic.
//!
//! `heddle perf limits` measures how much throughput the others lose.

use perf::lab::traffic::inject::Injector;
use tests::hostile::Generator;
use tests::prelude::*;

use super::bridge::resolve_mac;

/// The rate limit of the flooding container. It is low enough for a busy machine to exceed it.
const LIMIT_PPS: f64 = 500.0;
/// The number of packets that the rate limiter admits at once: its minimum burst size plus one.
const BURST_PACKETS: f64 = 65.0;

/// A flood has a bounded cost for other containers, because frames above the limit are dropped
/// before the pipeline.
#[test]
fn a_flood_is_dropped_at_the_limit_while_others_communicate() {
    let limits = format!("limits = {{ rate = [\"1Gbps\", \"{LIMIT_PPS}pps\"] }}");
    let testbed = Testbed::start(Plan::pair("").port("x", &limits));
    let injector = Injector::open(testbed.netns("x"), DEVICE).unwrap();
    for (name, frames) in flood_frames(&testbed) {
        let started = Instant::now();
        let (old_packets, old_drops) = (testbed.port("x").rx_packets, testbed.drops("over_limit"));
        let send_flood = || frames.iter().for_each(|frame| injector.send(frame));
        run_during(send_flood, || {
            wait_until("the limit drops frames", || testbed.drops("over_limit") > old_drops + 1000);
            transfer(&testbed.pair("a", "b", V4), 1, 4 << 20, Direction::ClientSends);
            assert_eq!(testbed.ping("a", "b", V4).lost(), 0, "{name}");
        });
        let admitted = (testbed.port("x").rx_packets - old_packets) as f64;
        // The bound has slack, because the previous flood may have left a burst and 50 ms of frames
        // in the queue.
        let max_admitted =
            LIMIT_PPS * (started.elapsed().as_secs_f64() + 0.05) + 2.0 * BURST_PACKETS;
        assert!(admitted <= max_admitted, "{name}: {admitted} admitted, {max_admitted:.0} allowed");
    }
}

/// One API client holds a hundred idle connections and another sends invalid requests; valid
/// requests and forwarding must still work.
#[test]
fn invalid_api_requests_block_neither_clients_nor_traffic() {
    let testbed = Testbed::start(Plan::pair(""));

    let _idle_connections: Vec<_> =
        (0..100).map(|_| UnixStream::connect(testbed.socket()).unwrap()).collect();
    let invalid_body = json!({ "network": [67], "name": "\u{0}" });
    let send_invalid = || _ = testbed.create("endpoints", &invalid_body).unwrap_err();
    run_during(send_invalid, || {
        transfer(&testbed.pair("a", "b", V4), 1, 16 << 20, Direction::ClientSends);
        assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
        assert_eq!(testbed.port("b").name, "b");
    });
}

/// Runs `work`, and repeats `background` until it has finished.
fn run_during<T: Send>(background: impl Fn(), work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            background();
        }
        work.join().unwrap()
    })
}

/// The sets of frames that container `x` floods, each with a label for failure messages.
fn flood_frames(testbed: &Testbed) -> Vec<(&'static str, Vec<Vec<u8>>)> {
    let address = |port| testbed.address(port, V4);
    let gateway = testbed.plan().gateway(1, V4);
    assert_eq!(testbed.ping("a", "x", V4).lost(), 0);
    let sender = testbed.mac_and_ip("x", V4);
    let [neighbour, router] = [address("b"), gateway].map(|ip| (resolve_mac(testbed, "x", ip), ip));
    let udp_frames =
        |from, to, port: u16, payload: &[u8]| vec![udp_frame(from, to, [4000, port], payload)];
    let dns_query = b"\0\x43\x01\0\0\x01\0\0\0\0\0\0\x04none\x04test\0\0\x01\0\x01";
    let mut generator = Generator::new(67);
    let broadcast = (MacAddr::BROADCAST, "255.255.255.255".parse().unwrap());
    vec![
        ("small datagrams", udp_frames(sender, neighbour, 9, &[0; 18])),
        ("spoofed source", udp_frames(neighbour, router, 9, &[0; 18])),
        ("broadcast", udp_frames(sender, broadcast, 9, &[0; 18])),
        ("malformed frames", (0..1000).map(|_| generator.next_frame().frame).collect()),
        ("DNS queries", udp_frames(sender, router, 53, dns_query)),
    ]
}
