//! Tests of health checks against scripted backends.

use config::service::{BackendTarget, Service};
use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use pipelines::tables::conntrack::snat::SnatAddress;

use super::frames::{CLIENT, CLIENT_MAC, GATEWAY_MAC};
use super::*;
use crate::health::{CheckFailure, CheckResult, CheckResults, Target};
use crate::host_stack::HealthWatch;

/// What a backend does with what it is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Backend {
    Accepts(&'static str),
    Refuses,
    Sleeps,
}

fn target(host: u8, health: serde_json::Value) -> Target {
    let service = serde_json::json!({
        "name": "s", "network": "web", "ports": [{ "target": 80 }], "health": health,
    });
    let [a, b, c, _] = CLIENT;
    Target {
        backend: BackendTarget::Endpoint(format!("e{host}")),
        at: ([a, b, c, host], 80).into(),
        mac: MacAddr(CLIENT_MAC),
        rule: Service::from_json(service).unwrap().health.unwrap(),
    }
}

/// The answer to a frame, if it gets one.
fn answer(frame: &[u8], backend: Backend) -> Option<Vec<u8>> {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let Some(TransportSlice::Tcp(tcp)) = packet.transport else { return None };
    let Some(NetSlice::Ipv4(ip)) = packet.net else { return None };
    let own = ip.header().destination();
    let builder = PacketBuilder::ethernet2(CLIENT_MAC, GATEWAY_MAC).ipv4(own, frames::GATEWAY, 64);
    let next = tcp.sequence_number().wrapping_add(1);
    let reply = |sequence| builder.tcp(80, tcp.source_port(), sequence, 65_535);
    let (reply, text) = match backend {
        Backend::Sleeps => return None,
        Backend::Refuses => (reply(0).rst().ack(next), ""),
        Backend::Accepts(_) if tcp.syn() => (reply(67).syn().ack(next), ""),
        Backend::Accepts(text) if !tcp.payload().is_empty() => {
            let length = u32::try_from(tcp.payload().len()).unwrap();
            (reply(68).ack(tcp.sequence_number().wrapping_add(length)), text)
        }
        Backend::Accepts(_) => return None,
    };
    let mut frame = Vec::new();
    reply.write(&mut frame, text.as_bytes()).unwrap();
    Some(frame)
}

/// Has backends asked for a while, and answers how often, and what was found of the first.
fn examine(
    rig: &mut Rig,
    watch: Option<HealthWatch>,
    backend: Backend,
    milliseconds: u64,
) -> Vec<(u64, u8)> {
    if let Some(watch) = watch {
        rig.commands.send(Command::Watch(GATEWAY, watch)).unwrap();
    }
    let mut asked = Vec::new();
    for now in 0..milliseconds {
        rig.now = Nanos(rig.now.0 + 1_000_000);
        rig.pool.collect();
        for (port, frame) in rig.sent() {
            assert_eq!(port, GATEWAY);
            let packet = SlicedPacket::from_ethernet(&frame).unwrap();
            if let (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Tcp(tcp))) =
                (&packet.net, &packet.transport)
                && tcp.syn()
            {
                assert!(!SnatAddress::Own.has(tcp.source_port()), "backends may see clients there");
                asked.push((now, ip.header().destination()[3]));
            }
            if let Some(answer) = answer(&frame, backend) {
                rig.punt(GATEWAY, &answer, Offload::PLAIN);
            }
        }
    }
    asked
}

fn watch(targets: Vec<Target>, findings: &CheckResults) -> HealthWatch {
    let targets = targets.into_iter().map(|target| (target, true)).collect();
    HealthWatch { service: "s".to_owned(), targets, findings: findings.clone() }
}

#[test]
fn what_backends_answer_is_found() {
    let tcp = || serde_json::json!({ "check": "tcp" });
    let http = || serde_json::json!({ "check": "http", "path": "/up" });
    let cases = [
        (tcp(), Backend::Accepts(""), None),
        (tcp(), Backend::Refuses, Some(CheckFailure::Refused)),
        (tcp(), Backend::Sleeps, Some(CheckFailure::Silent)),
        (http(), Backend::Accepts("HTTP/1.1 204 No Content\r\n"), None),
        (http(), Backend::Accepts("HTTP/1.1 503 Later\r\n"), Some(CheckFailure::Status(503))),
        (http(), Backend::Accepts("SSH-2.0-somebody"), Some(CheckFailure::Strange)),
        (http(), Backend::Accepts("HTTP"), Some(CheckFailure::Silent)),
        (http(), Backend::Refuses, Some(CheckFailure::Refused)),
    ];
    for (health, backend, ailment) in cases {
        let (mut rig, findings) = (Rig::new(), CheckResults::default());
        let target = target(CLIENT[3], health);
        let first = watch(vec![target.clone()], &findings);
        let asked = examine(&mut rig, Some(first), backend, 10_000);
        assert!((4..=5).contains(&asked.len()), "{backend:?}: {asked:?}");
        let key = ("s".to_owned(), target.backend.clone());
        let found = findings.take().remove(&key);
        let is_up = ailment.is_none();
        assert_eq!(found, Some(CheckResult { is_up, ailment }), "{backend:?}");
        // One that comes back is told of, and one that isn't watched is left alone.
        examine(&mut rig, None, Backend::Accepts("HTTP/1.1 200 Fine\r\n"), 6000);
        let again = findings.take().remove(&key);
        assert_eq!(again.is_some(), !is_up, "{backend:?}");
        assert!(again.is_none_or(|finding| finding.is_up), "{backend:?}");
        let none = watch(Vec::new(), &findings);
        assert_eq!(examine(&mut rig, Some(none), backend, 6000), []);
        rig.all_home();
    }
}

#[test]
fn questions_are_spread_and_limited() {
    let (mut rig, findings) = (Rig::new(), CheckResults::default());
    let health = serde_json::json!({ "check": "tcp", "interval": "1s" });
    let targets: Vec<_> = (2..=250).map(|host| target(host, health.clone())).collect();
    let asked = examine(&mut rig, Some(watch(targets, &findings)), Backend::Accepts(""), 1000);
    assert_eq!(asked.len(), 249, "each once");
    for tenth in 0..10 {
        let count = asked.iter().filter(|(now, _)| now / 100 == tenth).count();
        assert!((23..=27).contains(&count), "{count} in tenth {tenth}");
    }
    rig.all_home();
}

#[test]
fn silence_means_nothing_while_somebody_floods_the_gateway() {
    let (mut rig, findings) = (Rig::new(), CheckResults::default());
    let health = serde_json::json!({ "check": "tcp", "interval": "100ms", "fall": 1 });
    let first = watch(vec![target(CLIENT[3], health)], &findings);
    rig.commands.send(Command::Watch(GATEWAY, first)).unwrap();
    for _ in 0..1000 {
        rig.now = Nanos(rig.now.0 + 1_000_000);
        for _ in 0..5 {
            rig.punt(GATEWAY, &frames::syn(4), Offload::PLAIN);
        }
        rig.sent();
        rig.pool.collect();
    }
    assert!(findings.take().is_empty());
    examine(&mut rig, None, Backend::Sleeps, 1000);
    assert_eq!(findings.take().len(), 1);
    rig.all_home();
}
