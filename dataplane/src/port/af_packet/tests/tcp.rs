//! Kernel TCP with checked contents across two ports and a worker between them.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, thread};

use netdev::ethtool;
use netdev::netlink::Netlink;

use super::*;
use crate::drops;
use crate::engine::{Placement, Rings};
use crate::ids::{PortId, SegmentId, WorkerId};
use crate::memory::{Arena, Geometry, Packet};
use crate::pipeline::{Egress, List, Pipeline, Step, Trace, Verdict};
use crate::test_netns::Guard;
use crate::worker::{Handle, Policy, WorkerSlot};

/// Bytes in each direction: a few hundred GSO packets.
const STREAM_LEN: usize = 8 << 20;

/// Cross-connects two ports.
struct CrossConnect;

impl Pipeline for CrossConnect {
    fn begin(&mut self, _now: Nanos) {}

    fn tracing(&self) -> bool {
        false
    }

    fn decide<T: Trace>(&mut self, part: &mut [Packet], verdicts: &mut Vec<Verdict>) {
        let peer_port = |packet: &Packet| PortId(1 - packet.in_port.0);
        let forward = |port| Verdict::Forward(Egress { port, segment: SegmentId(1) });
        verdicts.extend(part.iter().map(|packet| forward(peer_port(packet))));
    }

    fn emit<T: Trace>(&mut self, _egress: Egress, _packet: &mut Packet) -> Step {
        ControlFlow::Continue(())
    }

    fn copies(&self, _flood: (SegmentId, List)) -> usize {
        0
    }

    fn copy(&self, _flood: (SegmentId, List), _index: usize, _packet: &Packet) -> Option<Egress> {
        None
    }

    fn offline<R>(&mut self, wait: impl FnOnce() -> R) -> R {
        wait()
    }
}

/// Two containers on veths, connected by a worker.
struct Fixture {
    containers: [Guard; 2],
    counters: [Arc<PortCounters>; 2],
    /// Dropped before the namespace of its devices.
    _worker: Handle<CrossConnect>,
    _switch: Guard,
}

const V4: [IpAddr; 2] = [
    IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 9, 1)),
    IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 9, 2)),
];

const V6: [IpAddr; 2] = [
    IpAddr::V6(std::net::Ipv6Addr::new(0xfd00, 9, 0, 0, 0, 0, 0, 1)),
    IpAddr::V6(std::net::Ipv6Addr::new(0xfd00, 9, 0, 0, 0, 0, 0, 2)),
];

impl Fixture {
    fn new(mtu: u32, offloads: bool) -> Self {
        let (switch, containers) = (Guard::new(), [Guard::new(), Guard::new()]);
        let geometry = Geometry { owners: 1, small: 4096, runs: 257 };
        let pool = Arena::create(geometry).unwrap().remove(0);
        let worker_slot = WorkerSlot::new(WorkerId(0)).unwrap();
        let (rings, policy) = (Rings::default(), Policy::default());
        let worker =
            Handle::start(worker_slot, CrossConnect, pool, rings, policy, Instant::now()).unwrap();
        let counters: [Arc<PortCounters>; 2] = Default::default();
        for number in 0..2 {
            let container = &containers[usize::from(number)];
            let near = format!("near{number}");
            let index = switch.netns.run(|| add_veth(&near, "eth0", &container.netns)).unwrap();
            switch.netns.run(|| set_up(index, mtu)).unwrap();
            container.netns.run(|| set_up_container(usize::from(number), mtu, offloads)).unwrap();
            let open = || socket::open(index, &Options::default()).unwrap().remove(0);
            let queue = Queue::new(PortId(number), switch.netns.run(open).unwrap());
            let counters = Arc::clone(&counters[usize::from(number)]);
            worker.attach(PortId(number), Placement::Here(Box::new(queue)), counters).unwrap();
        }
        Self { containers, counters, _worker: worker, _switch: switch }
    }

    /// Opens a connection, and transfers checked data in both directions.
    fn transfer(&self, addresses: [IpAddr; 2]) {
        let [client, server] = &self.containers;
        let bind = || TcpListener::bind((addresses[1], 0)).unwrap();
        let listener = server.netns.run(bind).unwrap();
        let address = listener.local_addr().unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                let (mut stream, _) = listener.accept().unwrap();
                set_timeouts(&stream);
                check_data(&mut stream, 1);
                send_data(&mut stream, 2);
            });
            let mut stream = client.netns.run(|| connect(address)).unwrap();
            send_data(&mut stream, 1);
            check_data(&mut stream, 2);
        });
    }

    fn frames(&self) -> u64 {
        self.counters.iter().map(|counters| counters.rx_packets.read()).sum()
    }

    /// Frames that heddle dropped. On a busy machine the kernel may drop more.
    fn lost(&self) -> u64 {
        let drops_of = |counters: &Arc<PortCounters>| {
            counters.drops.total() - counters.drops.of(drops::QUEUE_FULL).read()
        };
        self.counters.iter().map(drops_of).sum()
    }
}

fn set_up(index: u32, mtu: u32) {
    let mut netlink = Netlink::open().unwrap();
    netlink.set_mtu(index, mtu).unwrap();
    netlink.set_up(index).unwrap();
}

fn set_up_container(number: usize, mtu: u32, offloads: bool) {
    let index = index_of("eth0");
    ethtool::set_offloads("eth0", offloads).unwrap();
    set_up(index, mtu);
    let mut netlink = Netlink::open().unwrap();
    netlink.add_address(index, prefix(V4[number])).unwrap();
    netlink.add_address(index, prefix(V6[number])).unwrap();
    until(|| is_running(index));
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT).unwrap();
    set_timeouts(&stream);
    stream
}

fn set_timeouts(stream: &TcpStream) {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
}

/// Pseudo-random data, so that a lost or duplicated segment is detected.
fn test_data(salt: u8) -> Vec<u8> {
    let word = |n: usize| (n as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    let bytes = (0..STREAM_LEN / 8).flat_map(|n| word(n).to_ne_bytes());
    bytes.map(|byte| byte ^ salt).collect()
}

fn send_data(stream: &mut TcpStream, salt: u8) {
    stream.write_all(&test_data(salt)).unwrap();
}

fn check_data(stream: &mut TcpStream, salt: u8) {
    let mut received = vec![0; STREAM_LEN];
    stream.read_exact(&mut received).unwrap();
    let mismatch =
        received.iter().zip(test_data(salt)).position(|(received, sent)| *received != sent);
    assert_eq!(mismatch, None, "the first byte that is wrong");
}

/// TCP segments that the kernel rejected, for example for their checksum (`/proc/net/snmp`).
fn bad_segments() -> u64 {
    let table = fs::read_to_string("/proc/thread-self/net/snmp").unwrap();
    let mut rows = table.lines().filter(|row| row.starts_with("Tcp:"));
    let (names, values) = (rows.next().unwrap(), rows.next().unwrap());
    let fields = names.split(' ').zip(values.split(' '));
    let errors = fields.filter(|(name, _)| ["InErrs", "InCsumErrors"].contains(name));
    errors.map(|(_, value)| value.parse::<u64>().unwrap()).sum()
}

/// Runs IPv4 and IPv6 transfers at one MTU, with or without the containers' offloads.
fn check_tcp(mtu: u32, offloads: bool) {
    let fixture = Fixture::new(mtu, offloads);
    // Frames that a container sent before the other port was attached.
    let lost = fixture.lost();
    for addresses in [V4, V6] {
        let old_frames = fixture.frames();
        fixture.transfer(addresses);
        let segments = 2 * STREAM_LEN / usize::try_from(mtu).unwrap();
        let is_unsegmented = fixture.frames() - old_frames < segments as u64 / 2;
        assert_eq!(
            is_unsegmented,
            offloads,
            "{} frames for {segments} segments",
            fixture.frames() - old_frames
        );
    }
    for container in &fixture.containers {
        assert_eq!(container.netns.run(bad_segments).unwrap(), 0);
    }
    assert_eq!(fixture.lost(), lost);
}

#[test]
fn tcp_with_gso_is_forwarded_unsegmented_at_mtu_1500() {
    check_tcp(1500, true);
}

#[test]
fn tcp_with_gso_is_forwarded_unsegmented_at_mtu_9000() {
    check_tcp(9000, true);
}

#[test]
fn tcp_without_offloads_is_forwarded_at_mtu_1500() {
    check_tcp(1500, false);
}

#[test]
fn tcp_without_offloads_is_forwarded_at_mtu_9000() {
    check_tcp(9000, false);
}
