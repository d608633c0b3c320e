//! ACLs: the first matching rule decides, and an allowed flow passes in both directions.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::wire::protocol;
use etherparse::{ArpOperation, Icmpv4Type, PacketBuilder, icmpv4};
use pipelines::observe::trace::TraceEvent;
use pipelines::packet::address::Socket;
use pipelines::packet::class::Codepoint;
use pipelines::packet::rewrite::Ends;
use pipelines::tables::Tables;
use pipelines::tables::policy::Policy;
use pipelines::tables::policy::{Direction, Flow, Ranges, Rule, Rules};
use proptest::prelude::*;

use crate::bench::{Bench, GATEWAY, GUARDED, V4_GATEWAY, mac, v4, v6};
use crate::services::{VIPS, offer, own, packet, request, service};
use crate::{frames, vlan};

/// The reason that is met here.
pub(crate) const REASONS: [&str; 1] = ["denied"];

pub(crate) const ANY: Rule =
    Rule { allows: true, direction: None, protocol: None, from: None, to: None, ports: None };

fn host(address: impl Into<IpAddr>) -> Option<Ranges> {
    let address = address.into();
    Some(Ranges::new([(address, if address.is_ipv4() { 32 } else { 128 })]))
}

/// Gives a port's endpoint rules; with none of them nothing is allowed.
pub(crate) fn rule(tables: &mut Tables, port: u8, rules: &[Rule]) {
    let rules = Some(Arc::new(Rules::new(rules.to_vec())));
    tables.ports.row_mut(port.into()).policy = Some(Arc::new(Policy { rules, marking: None }));
}

/// A datagram from one port's endpoint to another's.
fn datagram((from, source): (u8, u16), (to, destination): (u8, u16), is_v6: bool) -> Vec<u8> {
    let ethernet = PacketBuilder::ethernet2(mac(from).0, mac(to).0);
    let mut frame = Vec::new();
    let ip = if is_v6 {
        ethernet.ipv6(v6(from), v6(to), 64)
    } else {
        ethernet.ipv4(v4(from), v4(to), 64)
    };
    ip.udp(source, destination).write(&mut frame, &[7; 67]).unwrap();
    frame
}

#[test]
fn answers_of_allowed_flows_pass_and_nothing_else() {
    let asks =
        Rule { direction: Some(Direction::Sent), protocol: Some(17), ports: Some(53..=53), ..ANY };
    for is_v6 in [false, true] {
        let mut bench = Bench::with(|tables| rule(tables, 0, std::slice::from_ref(&asks)));
        let question = datagram((0, 67), (1, 53), is_v6);
        let answer = datagram((1, 53), (0, 67), is_v6);
        assert_eq!(bench.send(1, &answer).dropped, ["denied"], "nobody has asked");
        assert_eq!(bench.send(0, &question).ports(), [1]);
        for _ in 0..3 {
            assert_eq!(bench.send(1, &answer).ports(), [0]);
        }
        for (port, frame) in [
            (0, datagram((0, 67), (1, 54), is_v6)),
            (1, datagram((1, 54), (0, 67), is_v6)),
            (1, datagram((1, 53), (0, 68), is_v6)),
            (2, datagram((2, 53), (0, 67), is_v6)),
        ] {
            let fate = bench.send(port, &frame);
            assert_eq!((fate.ports(), &fate.dropped[..]), (vec![], &["denied"][..]));
        }
        let told = bench.told(0, &question);
        assert!(told.contains(&TraceEvent::Followed), "{told:?}");
        assert_eq!(bench.send(1, &datagram((1, 1), (2, 2), is_v6)).ports(), [2], "others are free");
    }
}

#[test]
fn a_network_has_rules_for_all_and_an_endpoints_own_come_first() {
    let deny = Rule { allows: false, to: host(v4(1)), ..ANY };
    let mut bench = Bench::with(|tables| {
        for port in 0..3 {
            tables.ports.row_mut(port).policy = Some(Arc::default());
        }
        *tables.rules.row_mut(GUARDED.index()) = Some(Arc::new(Rules::new(vec![deny, ANY])));
    });
    assert_eq!(bench.send(0, &datagram((0, 1), (1, 2), false)).dropped, ["denied"]);
    assert_eq!(bench.send(0, &datagram((0, 1), (2, 2), false)).ports(), [2]);
    bench.change(|tables| {
        rule(tables, 0, std::slice::from_ref(&ANY));
        rule(tables, 1, std::slice::from_ref(&ANY));
    });
    assert_eq!(bench.send(0, &datagram((0, 1), (1, 2), false)).ports(), [1]);
    assert_eq!(bench.send(2, &datagram((2, 1), (1, 2), false)).dropped, ["denied"]);
}

#[test]
fn what_a_link_needs_and_heddle_itself_are_never_denied() {
    let mut bench = Bench::with(|tables| rule(tables, 0, &[]));
    let request = frames::arp(ArpOperation::REQUEST, mac(0), (mac(0), v4(0)), v4(1));
    assert_eq!(bench.send(0, &request).ports(), [1, 2]);
    let request = frames::arp(ArpOperation::REQUEST, mac(1), (mac(1), v4(1)), v4(0));
    assert_eq!(bench.send(1, &request).ports(), [0, 2]);
    let echo = frames::echo(mac(0), GATEWAY, (v4(0), V4_GATEWAY), 67);
    assert_eq!(bench.send(0, &echo).ports(), [0], "the gateway answers");
    let echo = frames::echo(mac(0), mac(1), (v4(0), v4(1)), 67);
    assert_eq!(bench.send(0, &echo).dropped, ["denied"]);
    // Some other protocol of the link.
    let mut foreign = echo;
    foreign[12..14].copy_from_slice(&[0x88, 0xb5]);
    assert_eq!(bench.send(0, &foreign).dropped, ["denied"]);
    bench.change(|tables| rule(tables, 0, std::slice::from_ref(&ANY)));
    assert_eq!(bench.send(0, &foreign).ports(), [1]);
}

#[test]
fn errors_about_allowed_flows_come_back() {
    let sends = Rule { direction: Some(Direction::Sent), ..ANY };
    let mut bench = Bench::with(|tables| rule(tables, 0, std::slice::from_ref(&sends)));
    let question = datagram((0, 67), (1, 53), false);
    let error = |quoted: &[u8]| {
        let header = icmpv4::DestUnreachableHeader::Port;
        let builder = PacketBuilder::ethernet2(mac(1).0, mac(0).0).ipv4(v4(1), v4(0), 64);
        let mut frame = Vec::new();
        let icmp = builder.icmpv4(Icmpv4Type::DestinationUnreachable(header));
        icmp.write(&mut frame, &quoted[14..42]).unwrap();
        frame
    };
    assert_eq!(bench.send(1, &error(&question)).dropped, ["denied"]);
    assert_eq!(bench.send(0, &question).ports(), [1]);
    assert_eq!(bench.send(1, &error(&question)).ports(), [0]);
    let other = datagram((0, 67), (1, 54), false);
    assert_eq!(bench.send(1, &error(&other)).dropped, ["denied"]);
    // Of a protocol without ports, too.
    let mut tunnelled = Vec::new();
    let ip = PacketBuilder::ethernet2(mac(0).0, mac(1).0).ipv4(v4(0), v4(1), 64);
    ip.write(&mut tunnelled, 47.into(), &[7; 67]).unwrap();
    assert_eq!(bench.send(1, &error(&tunnelled)).dropped, ["denied"]);
    assert_eq!(bench.send(0, &tunnelled).ports(), [1]);
    assert_eq!(bench.send(1, &error(&tunnelled)).ports(), [0]);
    // As long as the flow is allowed, by whichever rules.
    let datagrams = Rule { protocol: Some(protocol::UDP), ..sends.clone() };
    bench.change(|tables| rule(tables, 0, std::slice::from_ref(&datagrams)));
    assert_eq!(bench.send(1, &error(&question)).ports(), [0]);
    assert_eq!(bench.send(1, &error(&tunnelled)).dropped, ["denied"]);
}

#[test]
fn other_rules_count_from_the_next_packet_on() {
    let mut bench = Bench::with(|tables| rule(tables, 0, std::slice::from_ref(&ANY)));
    let (question, answer) = (datagram((0, 67), (1, 53), false), datagram((1, 53), (0, 67), false));
    assert_eq!(bench.send(0, &question).ports(), [1]);
    // The flow is the endpoint's own, so it may go on, and be answered.
    let sends = Rule { direction: Some(Direction::Sent), ..ANY };
    bench.change(|tables| rule(tables, 0, std::slice::from_ref(&sends)));
    assert_eq!(bench.send(1, &answer).ports(), [0]);
    bench.change(|tables| rule(tables, 0, &[]));
    assert_eq!(bench.send(1, &answer).dropped, ["denied"]);
    bench.change(|tables| rule(tables, 0, std::slice::from_ref(&sends)));
    assert_eq!(bench.send(1, &answer).ports(), [0], "it is the same flow");
}

/// A segment between port 0's endpoint and that of port 1, one of which has port 22.
fn segment(to_server: bool, payload: &[u8]) -> Vec<u8> {
    let ends = [(own(0, false), 40_000), (own(1, false), 22)];
    let (macs, ends) =
        if to_server { ([mac(0), mac(1)], ends) } else { ([mac(1), mac(0)], [ends[1], ends[0]]) };
    packet(macs, ends, protocol::TCP, payload)
}

#[test]
fn a_connection_that_others_have_begun_is_none_of_the_answering_side() {
    let no_ssh = Rule { allows: false, protocol: Some(protocol::TCP), ports: Some(22..=22), ..ANY };
    let asks = Rule { direction: Some(Direction::Sent), ..no_ssh.clone() };
    let asks = Rule { allows: true, ..asks };
    let was_there = [vec![ANY], vec![]];
    for before in was_there {
        let mut bench = Bench::new();
        if !before.is_empty() {
            bench.change(|tables| rule(tables, 0, &before));
        }
        assert_eq!(bench.send(0, &segment(true, b"")).ports(), [1]);
        assert_eq!(bench.send(1, &segment(false, b"hello")).ports(), [0]);
        // Neither side may go on, whoever speaks first.
        bench.change(|tables| rule(tables, 0, &[no_ssh.clone(), ANY]));
        for _ in 0..2 {
            assert_eq!(bench.send(1, &segment(false, b"hello")).dropped, ["denied"]);
            assert_eq!(bench.send(0, &segment(true, b"hello")).dropped, ["denied"]);
        }
        // Who may ask may be answered, also if nobody remembers that he did.
        bench.change(|tables| rule(tables, 0, std::slice::from_ref(&asks)));
        assert_eq!(bench.send(1, &segment(false, b"hello")).ports(), [0]);
        assert_eq!(bench.send(0, &segment(true, b"hello")).ports(), [1]);
    }
    // But nobody begins as if he answered.
    let mut bench = Bench::with(|tables| rule(tables, 0, std::slice::from_ref(&asks)));
    assert_eq!(bench.send(1, &segment(false, b"")).dropped, ["denied"]);
}

/// A segment from a port that is lower than the other one is taken for an answer, in a connection from before the rules.
#[test]
fn who_seems_to_answer_has_not_opened_a_way() {
    let sends = Rule { direction: Some(Direction::Sent), ..ANY };
    for is_v6 in [false, true] {
        let mut bench = Bench::with(|tables| rule(tables, 0, std::slice::from_ref(&sends)));
        let ends = [(own(1, is_v6), 1), (own(0, is_v6), 22)];
        let [syn, ack] =
            [&b""[..], b"odd"].map(|data| packet([mac(1), mac(0)], ends, protocol::TCP, data));
        assert_eq!(bench.send(1, &ack).ports(), [0]);
        // The first fragment has the flags, or ends before them and is padded with those of an answer.
        let hidden = [first_fragment(&syn, 20), first_fragment(&ack, 8)];
        for frame in [&syn].into_iter().chain(&hidden) {
            assert_eq!(bench.send(1, frame).dropped, ["denied"], "{frame:02x?}");
        }
        assert_eq!(bench.send(1, &first_fragment(&ack, 20)).ports(), [0]);
    }
}

/// Behind a parent there may be anybody, who sends the endpoint an answer in its own name.
#[test]
fn a_forged_answer_has_not_opened_a_way_either() {
    let sends = Rule { direction: Some(Direction::Sent), ..ANY };
    let mut bench = vlan::bench_with(|tables| rule(tables, 4, std::slice::from_ref(&sends)));
    let [stranger, victim] = [(own(88, false), 40_000), (own(4, false), 22)];
    let mut reaches = |ends, data: &[u8]| {
        let frame = packet([mac(88), mac(67)], ends, protocol::TCP, data);
        bench.send(vlan::UPLINK, &vlan::tagged(&frame, 257)).ports().contains(&vlan::MACHINE)
    };
    assert!(reaches([victim, stranger], b"odd"));
    assert!(!reaches([stranger, victim], b""));
}

/// A packet as a first fragment with so many bytes of layer 4. The others are still behind it in the frame.
fn first_fragment(whole: &[u8], bytes: u8) -> Vec<u8> {
    let mut frame = whole.to_vec();
    if whole[12] == 8 {
        (frame[17], frame[20]) = (20 + bytes, 0x20);
    } else {
        frame.splice(54..54, [whole[20], 0, 0, 1, 0, 0, 0, 67]);
        (frame[19], frame[20]) = (8 + bytes, protocol::FRAGMENT);
    }
    frame
}

#[test]
fn no_extension_header_hides_ports() {
    let open = Rule { allows: false, ports: Some(2..=2), protocol: Some(protocol::UDP), ..ANY };
    for rules in [vec![], vec![open, ANY]] {
        let mut bench = Bench::with(|tables| rule(tables, 1, &rules));
        let whole = datagram((0, 1), (1, 2), true);
        assert_eq!(bench.send(0, &whole).dropped, ["denied"]);
        // The padding looks like the fragment header of a later piece.
        let fragment = [protocol::DESTINATION_OPTIONS, 0, 0, 1, 0, 0, 0, 67];
        let options = [protocol::UDP, 0, 1, 4, 0, 0, 0, 0];
        let mut hidden = [&whole[..54], &fragment, &options, &whole[54..]].concat();
        hidden[19] += 16;
        hidden[20] = protocol::FRAGMENT;
        assert_eq!(bench.send(0, &hidden).dropped, ["denied"]);
    }
}

#[test]
fn rules_hold_for_what_gets_vlans() {
    let mut bench = vlan::bench_with(|tables| rule(tables, 4, &[]));
    let frame = datagram((0, 1), (1, 2), false);
    let mut to_machine = frame;
    to_machine[..6].copy_from_slice(&mac(67).0);
    // Nobody knows this station, so it goes to all: ports 1, 2, the uplink, and not to the machine.
    let fate = bench.send(0, &to_machine);
    assert_eq!((fate.ports(), &fate.dropped[..]), (vec![1, 2, vlan::UPLINK], &["denied"][..]));
    bench.change(|tables| rule(tables, 4, std::slice::from_ref(&ANY)));
    assert_eq!(bench.send(0, &to_machine).ports(), [1, 2, vlan::MACHINE, vlan::UPLINK]);
}

/// It may ask the service, and the service's backend, which it is itself, is asked by nobody else.
#[test]
fn a_backend_with_rules_reaches_itself_by_its_service() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let asks = Rule {
            direction: Some(Direction::Sent),
            protocol: Some(protocol),
            to: host(VIPS[0].parse::<IpAddr>().unwrap()),
            ports: Some(80..=80),
            ..ANY
        };
        let mut bench = Bench::with(|tables| {
            offer(tables, [service(VIPS[0], protocol, &[(0, 1)])]);
            rule(tables, 0, &[asks]);
        });
        let (me, it) = (own(0, false), VIPS[0].parse().unwrap());
        for payload in [&b""[..], b"odd"] {
            assert_eq!(bench.send(0, &request(1_000, VIPS[0], protocol, payload)).ports(), [0]);
            let answer = packet([mac(0), GATEWAY], [(me, 8080), (it, 1_000)], protocol, b"answer");
            assert_eq!(bench.send(0, &answer).ports(), [0]);
        }
        let other = packet([mac(0), mac(1)], [(me, 8080), (own(1, false), 1)], protocol, b"");
        assert_eq!(bench.send(0, &other).dropped, ["denied"]);
    }
}

#[test]
fn packets_are_marked_as_their_endpoint_is() {
    let marking = Codepoint::new(46);
    let mut bench = Bench::with(|tables| {
        tables.ports.row_mut(0).policy = Some(Arc::new(Policy { rules: None, marking }));
    });
    let v4 = bench.send(0, &datagram((0, 1), (1, 2), false)).only(1);
    assert_eq!(v4[15], 46 << 2);
    let v6 = bench.send(0, &datagram((0, 1), (1, 2), true)).only(1);
    assert_eq!(u16::from_be_bytes([v6[14], v6[15]]) >> 4 & 0xff, 46 << 2);
    let back = bench.send(1, &datagram((1, 2), (0, 1), false)).only(0);
    assert_eq!(back[15], 0);
}

/// What happens to a switch with rules: an endpoint gets others, or a packet comes.
#[derive(Debug, Clone)]
enum Event {
    Rules(u8, Vec<Rule>),
    Packet((u8, u16), (u8, u16), Sort),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sort {
    Datagram,
    Syn,
    Ack,
}

impl Sort {
    fn protocol(self) -> u8 {
        if self == Self::Datagram { protocol::UDP } else { protocol::TCP }
    }
}

fn event() -> impl Strategy<Value = Event> {
    let port = || 0u8..3;
    let peer = || prop::option::of(port().prop_map(|port| host(v4(port)).unwrap()));
    let direction = prop_oneof![Just(Direction::Sent), Just(Direction::Received)];
    let ports = prop::option::of((1u16..3).prop_map(|port| port..=port));
    let sort = || prop::sample::select(&[Sort::Datagram, Sort::Syn, Sort::Ack][..]);
    let one = (any::<bool>(), prop::option::of(direction), peer(), peer(), ports, sort());
    let one = one.prop_map(|(allows, direction, from, to, ports, sort)| {
        let protocol = ports.is_some().then_some(sort.protocol());
        Rule { allows, direction, protocol, from, to, ports }
    });
    let rules = (port(), prop::collection::vec(one, 0..4));
    let end = || (port(), 1u16..3);
    prop_oneof![
        1 => rules.prop_map(|(port, rules)| Event::Rules(port, rules)),
        8 => (end(), end(), sort()).prop_map(|(from, to, sort)| Event::Packet(from, to, sort)),
    ]
}

/// Rules, and the flows that they have allowed, as a list and a set.
#[derive(Default)]
struct Naive {
    rules: Vec<Rule>,
    flows: HashSet<(Direction, u8, [Socket; 2])>,
}

impl Naive {
    fn allows(
        &self,
        (direction, protocol, [source, destination]): (Direction, u8, [Socket; 2]),
    ) -> bool {
        let meets = |rule: &&Rule| {
            let within = |ranges: &Option<Ranges>, end: Socket| {
                ranges.as_ref().is_none_or(|ranges| ranges.contains(end.address))
            };
            rule.direction.is_none_or(|own| own == direction)
                && rule.protocol.is_none_or(|own| own == protocol)
                && within(&rule.from, source)
                && within(&rule.to, destination)
                && rule.ports.as_ref().is_none_or(|ports| ports.contains(&destination.port))
        };
        self.rules.iter().find(meets).is_some_and(|rule| rule.allows)
    }

    fn passes(
        &mut self,
        direction: Direction,
        sort: Sort,
        [source, destination]: [Socket; 2],
    ) -> bool {
        let own = (direction, sort.protocol(), [source, destination]);
        let other = (direction.opposite(), sort.protocol(), [destination, source]);
        let is_answer = match sort {
            Sort::Syn => false,
            _ if self.flows.contains(&other) => true,
            Sort::Ack => !self.flows.contains(&own) && source.port < destination.port,
            Sort::Datagram => false,
        };
        let (flow, reverse) = if is_answer { (other, own) } else { (own, other) };
        let passes = self.allows(flow);
        if passes {
            self.flows.remove(&reverse);
            self.flows.insert(flow);
        }
        passes
    }
}

proptest! {
    /// Rules and packets in any order: what passes is what passes if all rules are asked in turn for each packet.
    #[test]
    fn flows_agree_with_a_naive_model(events in prop::collection::vec(event(), 1..257)) {
        let mut endpoints: [Naive; 3] = Default::default();
        let mut bench = Bench::with(|tables| (0..3).for_each(|port| rule(tables, port, &[])));
        for event in events {
            match event {
                Event::Rules(port, rules) => {
                    bench.change(|tables| rule(tables, port, &rules));
                    endpoints[usize::from(port)].rules = rules;
                }
                Event::Packet(from, to, _) if from.0 == to.0 => {}
                Event::Packet(from, to, sort) => {
                    let ends = [from, to].map(|(port, number)| Socket {
                        address: IpAddr::from(v4(port)).into(),
                        port: number,
                    });
                    let passes = endpoints[usize::from(from.0)].passes(Direction::Sent, sort, ends)
                        && endpoints[usize::from(to.0)].passes(Direction::Received, sort, ends);
                    let sockets = [from, to].map(|(port, number)| (own(port, false), number));
                    let data = if sort == Sort::Syn { &b""[..] } else { b"odd" };
                    let frame = packet([mac(from.0), mac(to.0)], sockets, sort.protocol(), data);
                    let fate = bench.send(from.0.into(), &frame);
                    prop_assert_eq!(fate.ports(), if passes { vec![u16::from(to.0)] } else { vec![] });
                }
            }
        }
    }
}

#[test]
fn a_flow_is_judged_by_its_first_packet() {
    let ends = Ends {
        source: Socket { address: IpAddr::from(v4(0)).into(), port: 1 },
        destination: Socket { address: IpAddr::from(v4(1)).into(), port: 80 },
    };
    let rules = Rules::new(vec![Rule { protocol: Some(protocol::ICMP), ..ANY }]);
    assert_eq!(rules.judge(&Flow::new(Direction::Sent, protocol::ICMPV6, &ends)), Some((0, true)));
    assert_eq!(rules.judge(&Flow::new(Direction::Sent, protocol::TCP, &ends)), None);
}
