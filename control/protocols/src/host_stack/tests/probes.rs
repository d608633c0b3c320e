//! Tests of health checks against scripted backends.

use config::service::{BackendTarget, ServiceConfig};
use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use pipelines::tables::conntrack::snat::SnatAddress;

use super::frames::{CLIENT_IP, CLIENT_MAC, GATEWAY_MAC};
use super::*;
use crate::health::{CheckFailure, CheckPath, CheckResult, CheckResults, Target};
use crate::host_stack::HealthWatch;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Backend {
    Accepts(&'static str),
    /// Also closes its end after the check has.
    Closes(&'static str),
    Refuses,
    Silent,
}

fn check_target(host: u8, health: serde_json::Value) -> Target {
    let service = serde_json::json!({
        "name": "s", "network": "web", "ports": [{ "target": 80 }], "health": health,
    });
    let [a, b, c, _] = CLIENT_IP;
    Target {
        backend: BackendTarget::Endpoint(format!("e{host}")),
        at: ([a, b, c, host], 80).into(),
        mac: MacAddr(CLIENT_MAC),
        rule: ServiceConfig::from_json(service).unwrap().health.unwrap(),
    }
}

fn backend_reply(frame: &[u8], backend: Backend) -> Option<Vec<u8>> {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let Some(TransportSlice::Tcp(tcp)) = packet.transport else { return None };
    let Some(NetSlice::Ipv4(ip)) = packet.net else { return None };
    let backend_ip = ip.header().destination();
    let builder =
        PacketBuilder::ethernet2(CLIENT_MAC, GATEWAY_MAC).ipv4(backend_ip, frames::GATEWAY_IP, 64);
    let ack_number = tcp.sequence_number().wrapping_add(1);
    let tcp_reply = |sequence| builder.tcp(80, tcp.source_port(), sequence, 65_535);
    let (reply, text) = match backend {
        Backend::Silent => return None,
        Backend::Refuses => (tcp_reply(0).rst().ack(ack_number), ""),
        Backend::Accepts(_) | Backend::Closes(_) if tcp.syn() => {
            (tcp_reply(67).syn().ack(ack_number), "")
        }
        Backend::Accepts(text) | Backend::Closes(text) if !tcp.payload().is_empty() => {
            let length = u32::try_from(tcp.payload().len()).unwrap();
            (tcp_reply(68).ack(tcp.sequence_number().wrapping_add(length)), text)
        }
        Backend::Closes(_) if tcp.fin() => {
            (tcp_reply(tcp.acknowledgment_number()).fin().ack(ack_number), "")
        }
        Backend::Accepts(_) | Backend::Closes(_) => return None,
    };
    Some(frames::build(|frame| reply.write(frame, text.as_bytes())))
}

/// Runs health checks against a scripted backend. Returns each SYN's time and the last byte of its
/// destination address.
fn run_checks(rig: &mut Rig, backend: Backend, milliseconds: u64) -> Vec<(u64, u8)> {
    run_checks_of(rig, |_| backend, milliseconds)
}

/// Like [`run_checks`], with a backend for the last byte of each address.
fn run_checks_of(
    rig: &mut Rig,
    backend_at: impl Fn(u8) -> Backend,
    milliseconds: u64,
) -> Vec<(u64, u8)> {
    let mut syns = Vec::new();
    for now in 0..milliseconds {
        rig.now = Nanos(rig.now.0 + 1_000_000);
        for (port, frame) in rig.take_sent() {
            assert_eq!(port, GATEWAY);
            let host = frame[frames::L3_OFFSET + 19];
            if let Some(syn) = frames::tcp_header(&frame).filter(|tcp| tcp.syn) {
                assert!(!SnatAddress::Own.has(syn.source_port), "that port is for client SNAT");
                syns.push((now, host));
            }
            if let Some(backend_reply) = backend_reply(&frame, backend_at(host)) {
                rig.punt(GATEWAY, &backend_reply, Offload::PLAIN);
            }
        }
    }
    syns
}

fn watch(rig: &Rig, targets: Vec<Target>, results: &CheckResults) {
    let targets = targets.into_iter().map(|target| (target, true)).collect();
    let watch = HealthWatch { service: "s".to_owned(), targets, findings: results.clone() };
    rig.commands.send(Command::Watch(GATEWAY, watch.into_checks(&Default::default()))).unwrap();
}

#[test]
fn tcp_and_http_checks_report_each_kind_of_failure() {
    let tcp_check = || serde_json::json!({ "check": "tcp" });
    let http_check = || serde_json::json!({ "check": "http", "path": "/up" });
    let cases = [
        (tcp_check(), Backend::Accepts(""), None),
        (tcp_check(), Backend::Refuses, Some(CheckFailure::Refused)),
        (tcp_check(), Backend::Silent, Some(CheckFailure::Silent)),
        (http_check(), Backend::Accepts("HTTP/1.1 204 No Content\r\n"), None),
        (http_check(), Backend::Accepts("HTTP/1.1 503 Later\r\n"), Some(CheckFailure::Status(503))),
        (http_check(), Backend::Accepts("HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 200 OK\r\n"), None),
        (http_check(), Backend::Accepts("SSH-2.0-server"), Some(CheckFailure::NotHttp)),
        (http_check(), Backend::Accepts("HTTP"), Some(CheckFailure::Silent)),
        (http_check(), Backend::Refuses, Some(CheckFailure::Refused)),
    ];
    for (health, backend, ailment) in cases {
        let (mut rig, results) = (Rig::new(), CheckResults::default());
        let target = check_target(CLIENT_IP[3], health);
        watch(&rig, vec![target.clone()], &results);
        let syns = run_checks(&mut rig, backend, 10_000);
        assert!((4..=5).contains(&syns.len()), "{backend:?}: {syns:?}");
        let key = ("s".to_owned(), target.backend.clone());
        let first_result = results.take().remove(&key);
        let is_up = ailment.is_none();
        assert_eq!(first_result, Some(CheckResult { is_up, ailment }), "{backend:?}");
        // A recovered backend is reported, and a removed one is no longer checked.
        run_checks(&mut rig, Backend::Accepts("HTTP/1.1 200 Fine\r\n"), 6000);
        let second_result = results.take().remove(&key);
        assert_eq!(second_result.is_some(), !is_up, "{backend:?}");
        assert!(second_result.is_none_or(|result| result.is_up), "{backend:?}");
        watch(&rig, Vec::new(), &results);
        assert_eq!(run_checks(&mut rig, backend, 6000), []);
    }
}

#[test]
fn checks_are_spread_evenly_over_the_interval() {
    let (mut rig, results) = (Rig::new(), CheckResults::default());
    let health = serde_json::json!({ "check": "tcp", "interval": "1s" });
    watch(&rig, (2..=250).map(|host| check_target(host, health.clone())).collect(), &results);
    let syns = run_checks(&mut rig, Backend::Accepts(""), 1000);
    assert_eq!(syns.len(), 249, "one check per backend");
    for tenth in 0..10 {
        let check_count = syns.iter().filter(|(now, _)| now / 100 == tenth).count();
        assert!((23..=27).contains(&check_count), "{check_count} in tenth {tenth}");
    }
}

#[test]
fn health_check_timeouts_are_ignored_while_the_gateway_is_flooded() {
    let (mut rig, results) = (Rig::new(), CheckResults::default());
    let health = serde_json::json!({ "check": "tcp", "interval": "100ms", "fall": 1 });
    watch(&rig, vec![check_target(CLIENT_IP[3], health)], &results);
    for _ in 0..1000 {
        rig.now = Nanos(rig.now.0 + 1_000_000);
        for _ in 0..5 {
            rig.punt(GATEWAY, &frames::syn(4), Offload::PLAIN);
        }
        rig.take_sent();
    }
    assert!(results.take().is_empty());
    run_checks(&mut rig, Backend::Silent, 1000);
    assert_eq!(results.take().len(), 1);
}

/// A card passes a flood at the sender's limit, unless the flood has the backend's address.
#[test]
fn external_backend_fails_in_a_flood_unless_that_can_displace_its_replies() {
    for (packets_per_ms, has_result) in [(2, true), (40, false)] {
        let (mut rig, findings) = (Rig::new(), CheckResults::default());
        let health = serde_json::json!({ "check": "tcp", "interval": "100ms", "timeout": "100ms" });
        let targets = vec![(check_target(CLIENT_IP[3], health), true)];
        let path = CheckPath { source: frames::GATEWAY_IP.into(), next_hop: CLIENT_IP.into() };
        let watch = HealthWatch { service: "s".to_owned(), targets, findings: findings.clone() };
        let checks = watch.into_checks(&[(CLIENT_IP.into(), path)].into());
        let flood = |rig: &mut Rig| {
            for _ in 0..300 {
                rig.now.0 += 1_000_000;
                for _ in 0..packets_per_ms {
                    rig.punt(GATEWAY, &frames::datagram(4, b""), Offload::PLAIN);
                }
                rig.take_sent();
            }
        };
        flood(&mut rig);
        assert!(rig.drop_count(pipelines::drops::PUNT_LIMIT) > 0);
        rig.commands.send(Command::Watch(GATEWAY, checks)).unwrap();
        flood(&mut rig);
        assert_eq!(!findings.take().is_empty(), has_result, "{packets_per_ms}");
    }
}

#[test]
fn replies_to_checks_have_their_own_quota_and_hide_no_dead_backend() {
    let (mut rig, results) = (Rig::new(), CheckResults::default());
    let health = serde_json::json!({ "check": "http", "interval": "100ms", "timeout": "100ms" });
    watch(&rig, (2..=250).map(|host| check_target(host, health.clone())).collect(), &results);
    let backend_at = |host| match host {
        67 => Backend::Silent,
        _ => Backend::Closes("HTTP/1.1 200 OK\r\n\r\n"),
    };
    let syns = run_checks_of(&mut rig, backend_at, 1000);
    assert!((1900..=2101).contains(&syns.len()), "{} checks", syns.len());
    assert_eq!(rig.drop_count(pipelines::drops::PUNT_LIMIT), 0);
    let down = results.take().into_iter().filter(|(_, result)| !result.is_up);
    let expected = BackendTarget::Endpoint("e67".to_owned());
    assert_eq!(Vec::from_iter(down.map(|((_, backend), _)| backend)), [expected]);
}

#[test]
fn connection_that_the_backend_keeps_open_is_reset() {
    type Event = fn(&mut Rig);
    let events: [(&str, &str, Event); 3] = [
        ("the close times out", "HTTP/1.1 200 OK\r\n\r\n", |rig| rig.now.0 += 1_000_000_000),
        ("the network changes", "HTTP", |rig| rig.add_network(GATEWAY)),
        ("the backend is removed", "HTTP", |rig| {
            watch(rig, Vec::new(), &CheckResults::default());
            rig.now.0 += 1_000_000_000;
        }),
    ];
    for (name, response, event) in events {
        let mut rig = Rig::new();
        let health = serde_json::json!({ "check": "http" });
        watch(&rig, vec![check_target(CLIENT_IP[3], health)], &CheckResults::default());
        while run_checks(&mut rig, Backend::Accepts(response), 1).is_empty() {}
        run_checks(&mut rig, Backend::Accepts(response), 5);
        event(&mut rig);
        let sent = rig.take_sent();
        let segments = sent.iter().filter_map(|(_, frame)| frames::tcp_header(frame));
        assert_eq!(segments.filter(|tcp| tcp.rst).count(), 1, "{name}");
    }
}
