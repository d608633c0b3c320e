//! ACLs that answer a denied packet.

use pipelines::tables::policy::Binding;

use crate::policy::{ANY, OUTBOUND_ONLY, set_acl};
use crate::prelude::*;
use crate::services::{VIP, VIPS, request, set_backends, with_backends};

const DENY: Rule = Rule { allows: false, ..ANY };

fn set_rules(tables: &mut Tables, port: u8, rules: Rules) {
    let policy = Policy { rules: Some(Arc::new(rules)), marking: None };
    tables.port_mut(port.into()).policy = Some(Arc::new(policy));
}

fn reject_all(tables: &mut Tables, port: u8) {
    set_rules(tables, port, Rules::new(vec![DENY]).with_rejecting(vec![0]));
}

fn from_0_to_1(protocol: u8, is_v6: bool, payload: &[u8]) -> Vec<u8> {
    let ends = [(ip_of(0, is_v6), 6700), (ip_of(1, is_v6), 80)];
    packet([mac(0), mac(1)], ends, protocol, payload)
}

/// The reset for endpoint 0's SYN.
fn reset(source: MacAddr, (address, port): (IpAddr, u16)) -> Vec<u8> {
    let ip = ip_headers([source, mac(0)], [address, ip_of(0, address.is_ipv6())]);
    build(|frame| ip.tcp(port, 6700, 0, 0).rst().ack(2).write(frame, &[]))
}

#[test]
fn either_end_rejects_as_a_closed_port_does() {
    for (port, is_v6) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut bench = Bench::with(|tables| reject_all(tables, port));
        let server = ip_of(1, is_v6);
        for _ in 0..2 {
            let answer = bench.send(0, &from_0_to_1(TCP, is_v6, b"")).only(0);
            assert_eq!(answer, reset(mac(1), (server, 80)));
            let datagram = from_0_to_1(UDP, is_v6, b"?");
            let answer = bench.send(0, &datagram).only(0);
            let error = Icmp::parse(&answer);
            assert_eq!(error.addresses, [server, ip_of(0, is_v6)]);
            assert_eq!(error.type_and_code, if is_v6 { (1, 4) } else { (3, 3) });
            assert_eq!(error.body, &datagram[14..]);
        }
        // No entry remains that would pass the endpoint's own resets.
        bench.send(1, &reset(mac(1), (server, 80))).assert_dropped("denied");
    }
}

#[test]
fn a_backends_rejection_comes_from_the_vip() {
    let mut bench = with_backends(&[(1, 1)]).and(|tables| reject_all(tables, 1));
    assert_eq!(bench.send(0, &request(6700, VIPS[0], TCP, b"")).only(0), reset(GATEWAY, VIP));
}

#[test]
fn nothing_is_rejected_while_records_are_awaited() {
    for port in [0, 1] {
        let mut bench = Bench::with(|tables| {
            reject_all(tables, port);
            let subnets = vec![Subnet::new((ip("10.0.9.0"), 24), Some(V4_GATEWAY.into()))];
            let routes = Routes { subnets, has_egress: false };
            tables.segment_mut(SECURED).routes = Some(Arc::new(routes));
            tables.set_incomplete(SECURED, true);
        });
        bench.send(0, &from_0_to_1(TCP, false, b"")).assert_dropped("denied");
    }
}

#[test]
fn the_final_denial_rejects_only_new_outgoing_flows() {
    let bench_with = |port, rules: &[Rule]| {
        let binding = Binding { rejects_outgoing: true, ..Binding::default() };
        let rules = Rules::new(rules.to_vec()).bind(Vec::new(), binding);
        Bench::with(|tables| set_rules(tables, port, rules))
    };
    let syn = from_0_to_1(TCP, false, b"");
    for rules in [&[][..], &[DENY]] {
        assert_eq!(bench_with(0, rules).send(0, &syn).ports(), [0]);
        bench_with(0, rules).send(0, &from_0_to_1(TCP, false, b"data")).assert_dropped("denied");
        bench_with(1, rules).send(0, &syn).assert_dropped("denied");
    }
    let explicit = [Rule { allows: false, ..OUTBOUND_ONLY }];
    bench_with(0, &explicit).send(0, &syn).assert_dropped("denied");
}

#[test]
fn a_denied_client_is_reset_once_its_connection_to_a_vip_has_ended() {
    let mut bench = with_backends(&[(1, 1)]).and(|tables| set_acl(tables, 0, &[ANY]));
    let data = request(6700, VIPS[0], TCP, b"data");
    assert_eq!(bench.send(0, &request(6700, VIPS[0], TCP, b"")).ports(), [1]);
    bench.change(|tables| {
        set_backends(tables, &[]);
        set_acl(tables, 0, &[]);
    });
    bench.send(0, &data).assert_dropped("denied");
    bench.abort_nat(|_| false);
    bench.assert_traced(0, &data, TraceEvent::Reset);
    bench.send(0, &request(6701, VIPS[0], TCP, b"data")).assert_dropped("denied");
}
