//! Tests of the limits and timeouts of DNS connections to the gateway.

use dataplane::time::Nanos;
use etherparse::{PacketBuilder, PacketBuilderStep, TcpHeader};

use super::Rig;
use super::frames::{GATEWAY_IP, GATEWAY_MAC, build, tcp_header};

pub(super) const QUERY: &[u8] = b"\0\x05query";

/// The client's side of a connection. `host` is the last byte of its MAC and IP addresses.
pub(super) struct Connection {
    ip_octet: u8,
    port: u16,
    sequence: u32,
    ack_number: u32,
}

impl Connection {
    /// Opens a connection with a SYN, after advancing the clock a few milliseconds to stay within
    /// the rate limit.
    pub(super) fn open(rig: &mut Rig, ip_octet: u8, port: u16) -> Self {
        rig.now.0 += 2_000_000;
        let mut connection = Self { ip_octet, port, sequence: 100, ack_number: 0 };
        let replies = exchange(rig, connection.segment().syn(), &[]);
        let syn_ack = replies.iter().find(|tcp| tcp.syn && tcp.destination_port == port).unwrap();
        connection.ack_number = syn_ack.sequence_number.wrapping_add(1);
        connection.sequence += 1;
        connection
    }

    /// Sends data. Returns whether the connection is still open.
    pub(super) fn send(&mut self, rig: &mut Rig, data: &[u8]) -> bool {
        let replies = exchange(rig, self.segment().ack(self.ack_number), data);
        self.sequence += u32::try_from(data.len()).unwrap();
        !replies.iter().any(|tcp| tcp.rst && tcp.destination_port == self.port)
    }

    fn segment(&self) -> PacketBuilderStep<TcpHeader> {
        let ethernet = PacketBuilder::ethernet2([2, 0x42, 10, 0, 9, self.ip_octet], GATEWAY_MAC);
        let ip = ethernet.ipv4([10, 0, 9, self.ip_octet], GATEWAY_IP, 64);
        ip.tcp(self.port, 53, self.sequence, 65_535)
    }
}

fn exchange(rig: &mut Rig, segment: PacketBuilderStep<TcpHeader>, data: &[u8]) -> Vec<TcpHeader> {
    let frame = build(|frame| segment.write(frame, data));
    rig.exchange(&frame).iter().filter_map(|reply| tcp_header(reply)).collect()
}

#[test]
fn connections_with_incomplete_queries_do_not_evict_other_clients() {
    // Test with connection counts below and above the network's limit.
    for hosts in [1, 5] {
        let mut rig = Rig::new();
        let mut idle_client = Connection::open(&mut rig, 2, 1000);
        assert!(idle_client.send(&mut rig, &[]));
        let mut connecting_client = Connection::open(&mut rig, 3, 1001);
        for (port, host) in (2000..2257).zip((10..10 + hosts).cycle()) {
            assert!(Connection::open(&mut rig, host, port).send(&mut rig, &QUERY[..3]));
        }
        let mut new_client = Connection::open(&mut rig, 4, 1002);
        for connection in [&mut idle_client, &mut connecting_client, &mut new_client] {
            assert!(connection.send(&mut rig, QUERY), "host {}", connection.ip_octet);
            assert_eq!(rig.dns.questions.pop().unwrap().visitor.client.port(), connection.port);
        }
    }
}

#[test]
fn a_client_at_its_limit_loses_its_oldest_connection() {
    let mut rig = Rig::new();
    let mut connections: Vec<_> =
        (2000..2033).map(|port| Connection::open(&mut rig, 2, port)).collect();
    let is_open: Vec<bool> =
        connections.iter_mut().map(|connection| connection.send(&mut rig, &[0])).collect();
    assert_eq!(is_open, [&[false][..], &[true; 32]].concat());
}

#[test]
fn half_open_connections_time_out_and_do_not_block_new_ones() {
    let mut rig = Rig::new();
    (2000..2067).for_each(|port| _ = Connection::open(&mut rig, 2, port));
    rig.now.0 += 60 * Nanos::SECOND.0;
    rig.take_sent();
    rig.now.0 += 60 * Nanos::SECOND.0;
    assert_eq!(rig.take_sent(), []);
}

#[test]
fn a_repeated_syn_opens_no_second_connection() {
    let mut rig = Rig::new();
    let mut first_client = Connection::open(&mut rig, 2, 2000);
    let second_client = Connection { sequence: 100, ..Connection::open(&mut rig, 2, 2001) };
    for _ in 0..67 {
        exchange(&mut rig, second_client.segment().syn(), &[]);
    }
    assert!(first_client.send(&mut rig, QUERY));
}

#[test]
fn only_complete_queries_extend_the_idle_timeout() {
    let mut rig = Rig::new();
    let [mut slow_client, mut active_client] =
        [2000, 2001].map(|port| Connection::open(&mut rig, 2, port));
    for second in 0..12 {
        assert_eq!(slow_client.send(&mut rig, &[1]), second < 10, "after {second} s");
        assert!(active_client.send(&mut rig, QUERY));
        rig.now.0 += Nanos::SECOND.0;
        rig.take_sent();
    }
}

#[test]
fn pipelined_queries_wait_for_earlier_responses() {
    let mut rig = Rig::new();
    assert!(Connection::open(&mut rig, 2, 2000).send(&mut rig, &QUERY.repeat(67)));
    assert_eq!(rig.dns.questions.slots(), 16);
    for _ in 0..67 {
        rig.dns.answers.push(rig.dns.questions.pop().unwrap()).unwrap();
        rig.take_sent();
    }
    assert!(rig.dns.questions.is_empty());
}
