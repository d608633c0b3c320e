//! ACLs: the first matching rule decides, and an allowed flow passes in both directions.

use std::collections::HashSet;

use pipelines::packet::class::Codepoint;
use pipelines::packet::rewrite::Ends;
use pipelines::tables::policy::{Flow, Ranges};
use proptest::prelude::*;

use crate::prelude::*;
use crate::services::request;
use crate::{service_errors, vlan};

pub(crate) const ANY: Rule =
    Rule { allows: true, direction: None, protocol: None, from: None, to: None, ports: None };
pub(crate) const OUTBOUND_ONLY: Rule = Rule { direction: Some(Direction::Sent), ..ANY };

fn host_range(address: impl Into<IpAddr>) -> Option<Ranges> {
    let address = address.into();
    Some(Ranges::new([(address, if address.is_ipv4() { 32 } else { 128 })]))
}

/// Sets an endpoint's ACL. An empty one denies everything.
pub(crate) fn set_acl(tables: &mut Tables, port: u8, rules: &[Rule]) {
    let rules = Some(Arc::new(Rules::new(rules.to_vec())));
    tables.port_mut(port.into()).policy = Some(Arc::new(Policy { rules, marking: None }));
}

pub(crate) fn set_dscp(tables: &mut Tables, port: u8, dscp: u8) {
    let policy = Policy { rules: None, marking: Codepoint::new(dscp) };
    tables.port_mut(port.into()).policy = Some(Arc::new(policy));
}

fn datagram(from: u8, source: u16, to: u8, destination: u16, is_v6: bool) -> Vec<u8> {
    let tuple = [(ip_of(from, is_v6), source), (ip_of(to, is_v6), destination)];
    packet([mac(from), mac(to)], tuple, UDP, &[7; 67])
}

#[test]
fn outbound_only_acl_admits_only_replies_of_allowed_flows() {
    let outbound_dns = [Rule { protocol: Some(UDP), ports: Some(53..=53), ..OUTBOUND_ONLY }];
    for is_v6 in [false, true] {
        let mut bench = Bench::with(|tables| set_acl(tables, 0, &outbound_dns));
        let request = datagram(0, 67, 1, 53, is_v6);
        let reply = datagram(1, 53, 0, 67, is_v6);
        assert_eq!(bench.send(1, &reply).dropped, ["denied"], "there was no request");
        assert_eq!(bench.send(0, &request).ports(), [1]);
        for _ in 0..3 {
            assert_eq!(bench.send(1, &reply).ports(), [0]);
        }
        for (port, frame) in [
            (0, datagram(0, 67, 1, 54, is_v6)),
            (1, datagram(1, 54, 0, 67, is_v6)),
            (1, datagram(1, 53, 0, 68, is_v6)),
            (2, datagram(2, 53, 0, 67, is_v6)),
        ] {
            bench.send(port, &frame).assert_dropped("denied");
        }
        bench.assert_traced(0, &request, TraceEvent::Followed);
        let unrelated = datagram(1, 1, 2, 2, is_v6);
        assert_eq!(bench.send(1, &unrelated).ports(), [2], "other endpoints have no ACL");
    }
}

#[test]
fn endpoint_rules_take_precedence_over_network_rules() {
    let deny_rule = Rule { allows: false, to: host_range(v4(1)), ..ANY };
    let mut bench = Bench::with(|tables| {
        (0..3).for_each(|port| tables.port_mut(port).policy = Some(Arc::default()));
        *tables.rules.row_mut(SECURED.index()) = Some(Arc::new(Rules::new(vec![deny_rule, ANY])));
    });
    assert_eq!(bench.send(0, &datagram(0, 1, 1, 2, false)).dropped, ["denied"]);
    assert_eq!(bench.send(0, &datagram(0, 1, 2, 2, false)).ports(), [2]);
    bench.change(|tables| (0..2).for_each(|port| set_acl(tables, port, &[ANY])));
    assert_eq!(bench.send(0, &datagram(0, 1, 1, 2, false)).ports(), [1]);
    assert_eq!(bench.send(2, &datagram(2, 1, 1, 2, false)).dropped, ["denied"]);
}

#[test]
fn acl_never_blocks_arp_or_packets_for_the_gateway() {
    let mut bench = Bench::with(|tables| set_acl(tables, 0, &[]));
    assert_eq!(bench.send(0, &arp_request(0, v4(1))).ports(), [1, 2]);
    assert_eq!(bench.send(1, &arp_request(1, v4(0))).ports(), [0, 2]);
    assert_eq!(bench.send(0, &ping_gateway(0, 67)).ports(), [0], "the gateway answers");
    let echo = ping4(mac(0), mac(1), (v4(0), v4(1)), 67);
    assert_eq!(bench.send(0, &echo).dropped, ["denied"]);
    let non_ip = non_ip_frame(0, 1, 67);
    assert_eq!(bench.send(0, &non_ip).dropped, ["denied"]);
    bench.change(|tables| set_acl(tables, 0, &[ANY]));
    assert_eq!(bench.send(0, &non_ip).ports(), [1]);
}

#[test]
fn icmp_errors_about_allowed_flows_pass() {
    let mut bench = Bench::with(|tables| set_acl(tables, 0, &[OUTBOUND_ONLY]));
    let request = datagram(0, 67, 1, 53, false);
    let addrs = [ip_of(1, false), ip_of(0, false)];
    let error_about =
        |original: &[u8]| service_errors::error([mac(1), mac(0)], addrs, original, 28);
    assert_eq!(bench.send(1, &error_about(&request)).dropped, ["denied"]);
    assert_eq!(bench.send(0, &request).ports(), [1]);
    assert_eq!(bench.send(1, &error_about(&request)).ports(), [0]);
    let other_flow = datagram(0, 67, 1, 54, false);
    assert_eq!(bench.send(1, &error_about(&other_flow)).dropped, ["denied"]);
    // ICMP errors also pass for an allowed flow of a protocol without ports.
    let ip = ethernet(mac(0), mac(1)).ipv4(v4(0), v4(1), 64);
    let gre_packet = build(|frame| ip.write(frame, 47.into(), &[7; 67]));
    assert_eq!(bench.send(1, &error_about(&gre_packet)).dropped, ["denied"]);
    assert_eq!(bench.send(0, &gre_packet).ports(), [1]);
    assert_eq!(bench.send(1, &error_about(&gre_packet)).ports(), [0]);
    // Errors pass as long as the current rules allow the flow.
    bench.change(|tables| set_acl(tables, 0, &[Rule { protocol: Some(UDP), ..OUTBOUND_ONLY }]));
    assert_eq!(bench.send(1, &error_about(&request)).ports(), [0]);
    assert_eq!(bench.send(1, &error_about(&gre_packet)).dropped, ["denied"]);
}

#[test]
fn rule_changes_apply_to_the_next_packet() {
    let mut bench = Bench::with(|tables| set_acl(tables, 0, &[ANY]));
    let (request, reply) = (datagram(0, 67, 1, 53, false), datagram(1, 53, 0, 67, false));
    assert_eq!(bench.send(0, &request).ports(), [1]);
    // The endpoint initiated the flow, so replies still pass.
    bench.change(|tables| set_acl(tables, 0, &[OUTBOUND_ONLY]));
    assert_eq!(bench.send(1, &reply).ports(), [0]);
    bench.change(|tables| set_acl(tables, 0, &[]));
    assert_eq!(bench.send(1, &reply).dropped, ["denied"]);
    bench.change(|tables| set_acl(tables, 0, &[OUTBOUND_ONLY]));
    assert_eq!(bench.send(1, &reply).ports(), [0], "it is the same flow");
}

/// A segment between a client at port 0 and an SSH server at port 1.
fn ssh_segment(to_server: bool, payload: &[u8]) -> Vec<u8> {
    let (client, server) = (v4_sock(0, 40_000), v4_sock(1, 22));
    match to_server {
        true => packet([mac(0), mac(1)], [client, server], TCP, payload),
        false => packet([mac(1), mac(0)], [server, client], TCP, payload),
    }
}

#[test]
fn new_acl_evaluates_an_existing_connection_in_its_original_direction() {
    let no_ssh = Rule { allows: false, protocol: Some(TCP), ports: Some(22..=22), ..ANY };
    let outbound_ssh = [Rule { protocol: Some(TCP), ports: Some(22..=22), ..OUTBOUND_ONLY }];
    for mut bench in [Bench::with(|tables| set_acl(tables, 0, &[ANY])), Bench::new()] {
        assert_eq!(bench.send(0, &ssh_segment(true, b"")).ports(), [1]);
        assert_eq!(bench.send(1, &ssh_segment(false, b"hello")).ports(), [0]);
        // Both directions are denied, whichever sends first.
        bench.change(|tables| set_acl(tables, 0, &[no_ssh.clone(), ANY]));
        for _ in 0..2 {
            assert_eq!(bench.send(1, &ssh_segment(false, b"hello")).dropped, ["denied"]);
            assert_eq!(bench.send(0, &ssh_segment(true, b"hello")).dropped, ["denied"]);
        }
        // Once the rules allow the outbound connection, its mid-stream replies pass, although
        // conntrack has no entry for it.
        bench.change(|tables| set_acl(tables, 0, &outbound_ssh));
        assert_eq!(bench.send(1, &ssh_segment(false, b"hello")).ports(), [0]);
        assert_eq!(bench.send(0, &ssh_segment(true, b"hello")).ports(), [1]);
    }
    // A SYN from the server's port is not taken for a reply.
    let mut bench = Bench::with(|tables| set_acl(tables, 0, &outbound_ssh));
    assert_eq!(bench.send(1, &ssh_segment(false, b"")).dropped, ["denied"]);
}

/// A mid-stream segment from the lower port counts as a reply of an untracked connection, which
/// must not let a SYN through.
#[test]
fn mid_stream_segment_does_not_let_a_later_syn_pass_the_acl() {
    for is_v6 in [false, true] {
        let mut bench = Bench::with(|tables| set_acl(tables, 0, &[OUTBOUND_ONLY]));
        let tuple = [(ip_of(1, is_v6), 1), (ip_of(0, is_v6), 22)];
        let [syn, ack] =
            [&b""[..], b"odd"].map(|payload| packet([mac(1), mac(0)], tuple, TCP, payload));
        assert_eq!(bench.send(1, &ack).ports(), [0]);
        // Two evasions: a SYN in a first fragment, and a first fragment that ends before the TCP
        // flags but has an ACK flag in its padding.
        let evasive_frames = [first_fragment(&syn, 20), first_fragment(&ack, 8)];
        for frame in [&syn].into_iter().chain(&evasive_frames) {
            assert_eq!(bench.send(1, frame).dropped, ["denied"], "{frame:02x?}");
        }
        assert_eq!(bench.send(1, &first_fragment(&ack, 20)).ports(), [0]);
    }
}

/// A host behind an uplink can spoof the endpoint's own address as the source.
#[test]
fn spoofed_reply_does_not_admit_a_later_syn() {
    let mut bench = vlan::bench().and(|tables| set_acl(tables, 4, &[OUTBOUND_ONLY]));
    let [attacker, victim] = [v4_sock(88, 40_000), v4_sock(4, 22)];
    let mut is_delivered = |ends, payload: &[u8]| {
        let frame = packet([mac(88), mac(67)], ends, TCP, payload);
        bench.send(vlan::UPLINK, &vlan::tagged(&frame, 257)).ports().contains(&vlan::VM)
    };
    assert!(is_delivered([victim, attacker], b"odd"));
    assert!(!is_delivered([attacker, victim], b""));
}

/// Turns a packet into a first fragment with `bytes` bytes of payload. The rest stays in the frame
/// as padding.
fn first_fragment(original: &[u8], bytes: u8) -> Vec<u8> {
    let mut frame = original.to_vec();
    if original[12] == 8 {
        (frame[17], frame[20]) = (20 + bytes, 0x20);
    } else {
        frame.splice(54..54, [original[20], 0, 0, 1, 0, 0, 0, 67]);
        (frame[19], frame[20]) = (8 + bytes, protocol::FRAGMENT);
    }
    frame
}

#[test]
fn ipv6_extension_headers_cannot_hide_ports_from_an_acl() {
    let deny_rule = Rule { allows: false, ports: Some(2..=2), protocol: Some(UDP), ..ANY };
    for rules in [vec![], vec![deny_rule, ANY]] {
        let mut bench = Bench::with(|tables| set_acl(tables, 1, &rules));
        let original = datagram(0, 1, 1, 2, true);
        assert_eq!(bench.send(0, &original).dropped, ["denied"]);
        // The padding looks like the fragment header of a non-first fragment.
        let fragment_header = [protocol::DESTINATION_OPTIONS, 0, 0, 1, 0, 0, 0, 67];
        let options = [UDP, 0, 1, 4, 0, 0, 0, 0];
        let mut evasive_frame =
            [&original[..54], &fragment_header, &options, &original[54..]].concat();
        evasive_frame[19] += 16;
        evasive_frame[20] = protocol::FRAGMENT;
        assert_eq!(bench.send(0, &evasive_frame).dropped, ["denied"]);
    }
}

#[test]
fn acl_applies_to_a_trunk_endpoint() {
    let mut bench = vlan::bench().and(|tables| set_acl(tables, 4, &[]));
    let mut to_vm = datagram(0, 1, 1, 2, false);
    to_vm[..6].copy_from_slice(&mac(67).0);
    // The destination is unknown, so the frame is flooded, but the VM's ACL denies its copy.
    bench.send(0, &to_vm).assert_ports(&[1, 2, vlan::UPLINK], &["denied"]);
    bench.change(|tables| set_acl(tables, 4, &[ANY]));
    assert_eq!(bench.send(0, &to_vm).ports(), [1, 2, vlan::VM, vlan::UPLINK]);
}

/// The ACL allows only requests to the VIP, and the hairpinned request must pass too.
#[test]
fn backend_with_an_acl_reaches_itself_through_its_vip() {
    for protocol in [TCP, UDP] {
        let (to, ports) = (host_range(ip(VIPS[0])), Some(80..=80));
        let allow_vip = Rule { protocol: Some(protocol), to, ports, ..OUTBOUND_ONLY };
        let mut bench = Bench::with(|tables| set_acl(tables, 0, &[allow_vip]));
        bench.change(|tables| set_services(tables, [service(VIPS[0], protocol, &[(0, 1)])]));
        let backend = v4_sock(0, 8080);
        for payload in [&b""[..], b"odd"] {
            assert_eq!(bench.send(0, &request(1_000, VIPS[0], protocol, payload)).ports(), [0]);
            let reply = packet([mac(0), GATEWAY], [backend, (VIP.0, 1_000)], protocol, b"answer");
            assert_eq!(bench.send(0, &reply).ports(), [0]);
        }
        let other_flow = packet([mac(0), mac(1)], [backend, v4_sock(1, 1)], protocol, b"");
        assert_eq!(bench.send(0, &other_flow).dropped, ["denied"]);
    }
}

#[test]
fn dscp_is_set_on_the_endpoints_packets() {
    let mut bench = Bench::with(|tables| set_dscp(tables, 0, 46));
    let marked_v4 = bench.send(0, &datagram(0, 1, 1, 2, false)).only(1);
    assert_eq!(marked_v4[15], 46 << 2);
    let marked_v6 = bench.send(0, &datagram(0, 1, 1, 2, true)).only(1);
    assert_eq!(u16::from_be_bytes([marked_v6[14], marked_v6[15]]) >> 4 & 0xff, 46 << 2);
    let reply = bench.send(1, &datagram(1, 2, 0, 1, false)).only(0);
    assert_eq!(reply[15], 0);
}

#[derive(Debug, Clone)]
enum Event {
    Rules(u8, Vec<Rule>),
    Packet((u8, u16), (u8, u16), PacketKind),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PacketKind {
    Datagram,
    Syn,
    Ack,
}

impl PacketKind {
    fn protocol(self) -> u8 {
        if self == Self::Datagram { UDP } else { TCP }
    }
}

fn any_event() -> impl Strategy<Value = Event> {
    let any_port = || 0u8..3;
    let any_host = || prop::option::of(any_port().prop_map(|port| host_range(v4(port)).unwrap()));
    let direction = prop_oneof![Just(Direction::Sent), Just(Direction::Received)];
    let ports = prop::option::of((1u16..3).prop_map(|port| port..=port));
    let any_kind =
        || prop::sample::select(&[PacketKind::Datagram, PacketKind::Syn, PacketKind::Ack][..]);
    let rule =
        (any::<bool>(), prop::option::of(direction), any_host(), any_host(), ports, any_kind());
    let rule = rule.prop_map(|(allows, direction, from, to, ports, kind)| {
        let protocol = ports.is_some().then_some(kind.protocol());
        Rule { allows, direction, protocol, from, to, ports }
    });
    let rules = (any_port(), prop::collection::vec(rule, 0..4));
    let any_socket = || (any_port(), 1u16..3);
    prop_oneof![
        1 => rules.prop_map(|(port, rules)| Event::Rules(port, rules)),
        8 => (any_socket(), any_socket(), any_kind()).prop_map(|(from, to, kind)| Event::Packet(from, to, kind)),
    ]
}

type ModelFlow = (Direction, u8, [Socket; 2]);

/// The reference model: a list of rules and a set of allowed flows.
#[derive(Default)]
struct Model {
    rules: Vec<Rule>,
    flows: HashSet<ModelFlow>,
}

impl Model {
    fn allows(&self, (direction, protocol, [source, destination]): ModelFlow) -> bool {
        let matches = |rule: &&Rule| {
            let contains = |ranges: &Option<Ranges>, end: Socket| {
                ranges.as_ref().is_none_or(|ranges| ranges.contains(end.address))
            };
            rule.direction.is_none_or(|expected| expected == direction)
                && rule.protocol.is_none_or(|expected| expected == protocol)
                && contains(&rule.from, source)
                && contains(&rule.to, destination)
                && rule.ports.as_ref().is_none_or(|ports| ports.contains(&destination.port))
        };
        self.rules.iter().find(matches).is_some_and(|rule| rule.allows)
    }

    fn check_packet(&mut self, direction: Direction, kind: PacketKind, ends: [Socket; 2]) -> bool {
        let [source, destination] = ends;
        let forward = (direction, kind.protocol(), [source, destination]);
        let backward = (direction.opposite(), kind.protocol(), [destination, source]);
        let is_reply = match kind {
            PacketKind::Syn => false,
            _ if self.flows.contains(&backward) => true,
            PacketKind::Ack => !self.flows.contains(&forward) && source.port < destination.port,
            PacketKind::Datagram => false,
        };
        let (flow, reverse) = if is_reply { (backward, forward) } else { (forward, backward) };
        let passes = self.allows(flow);
        if passes {
            self.flows.remove(&reverse);
            self.flows.insert(flow);
        }
        passes
    }
}

proptest! {
    /// For any order of rule changes and packets, the result equals a linear scan of the rules for
    /// each packet.
    #[test]
    fn acl_agrees_with_a_reference_model(events in prop::collection::vec(any_event(), 1..257)) {
        let mut endpoints: [Model; 3] = Default::default();
        let mut bench = Bench::with(|tables| (0..3).for_each(|port| set_acl(tables, port, &[])));
        for event in events {
            match event {
                Event::Rules(port, rules) => {
                    bench.change(|tables| set_acl(tables, port, &rules));
                    endpoints[usize::from(port)].rules = rules;
                }
                Event::Packet(from, to, _) if from.0 == to.0 => {}
                Event::Packet(from, to, kind) => {
                    let sockets = [from, to].map(|(port, number)| v4_sock(port, number));
                    let tuple = sockets.map(socket);
                    let passes = endpoints[usize::from(from.0)].check_packet(Direction::Sent, kind, tuple)
                        && endpoints[usize::from(to.0)].check_packet(Direction::Received, kind, tuple);
                    let payload = if kind == PacketKind::Syn { &b""[..] } else { b"odd" };
                    let frame = packet([mac(from.0), mac(to.0)], sockets, kind.protocol(), payload);
                    let outcome = bench.send(from.0.into(), &frame);
                    prop_assert_eq!(outcome.ports(), if passes { vec![u16::from(to.0)] } else { vec![] });
                }
            }
        }
    }
}

#[test]
fn icmp_rule_matches_icmpv6_but_not_tcp() {
    let tuple = Ends { source: socket(v4_sock(0, 1)), destination: socket(v4_sock(1, 80)) };
    let rules = Rules::new(vec![Rule { protocol: Some(protocol::ICMP), ..ANY }]);
    assert_eq!(rules.judge(&Flow::new(Direction::Sent, protocol::ICMPV6, &tuple)), Some((0, true)));
    assert_eq!(rules.judge(&Flow::new(Direction::Sent, TCP, &tuple)), None);
}
