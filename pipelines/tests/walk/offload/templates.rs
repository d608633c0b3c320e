//! Templates, from which the kernel creates the flows of new connections.

use dataplane::flows::SLOTS;
use dataplane::wire::protocol::TCP;
use dataplane::wire::tcp::{ACK, FIN, RST, SYN};
use pipelines::tables::conntrack::Phase;

use super::harness::Offloaded;
use super::{TICK, reply_to, request_from, segment, with_backends};
use crate::bench::{Bench, mac};
use crate::policy::{ANY, rule};
use crate::services::{VIPS, offer, own, service};

const NEW: u16 = 50_000;

#[test]
fn the_copies_of_a_template_translate_as_the_pipeline_does() {
    let (mut offloaded, mut reference) = (busy(with_backends(&[(1, 1)])), with_backends(&[(1, 1)]));
    for port in [1, 255, 256, NEW, u16::MAX] {
        let frames = [
            request_from(port, SYN),
            reply_to(port, SYN | ACK),
            request_from(port, ACK),
            reply_to(port, ACK),
        ];
        for (from, frame) in [0, 1, 0, 1].into_iter().zip(frames) {
            let expected = reference.send(from, &frame).only(1 - from).to_vec();
            assert_eq!(offloaded.run(from, &frame), Some(expected), "port {port}");
        }
    }
    offloaded.sweep_after(TICK);
    assert_eq!((count(&mut offloaded, Phase::Open), offloaded.counts()[0][0]), (5, 10));
    assert!(
        offloaded.send(0, &request_from(NEW, FIN | ACK))
            && offloaded.send(1, &reply_to(NEW, FIN | ACK))
    );
    offloaded.sweep_after(TICK);
    assert_eq!(count(&mut offloaded, Phase::Closing), 1);
}

#[test]
fn a_template_admits_only_a_syn_from_a_port() {
    let offloaded = busy(with_backends(&[(1, 1)]));
    for flags in [ACK, SYN | ACK, SYN | FIN, SYN | RST, RST] {
        assert_eq!(
            [offloaded.run(0, &request_from(NEW, flags)), offloaded.run(1, &reply_to(NEW, flags))],
            [None, None]
        );
    }
    assert_eq!(
        [offloaded.run(0, &request_from(0, SYN)), offloaded.run(1, &reply_to(0, SYN))],
        [None, None]
    );
}

#[test]
fn there_is_no_template_where_the_source_port_can_matter() {
    let mut ruled = with_backends(&[(1, 1)]);
    ruled.change(|tables| rule(tables, 1, &[ANY]));
    for bench in [with_backends(&[(1, u16::MAX), (2, 1)]), ruled] {
        assert_eq!(busy(bench).run(0, &request_from(NEW, SYN)), None);
    }
}

#[test]
fn a_connection_keeps_its_backend_through_a_change_before_the_next_sweep() {
    let mut offloaded = busy(with_backends(&[(1, 1)]));
    assert!(offloaded.send(0, &request_from(NEW, SYN)));
    offloaded.change(|tables| offer(tables, [service(VIPS[0], TCP, &[(1, 0), (2, 1)])]));
    assert_eq!(offloaded.run(0, &request_from(NEW + 1, SYN)), None);
    assert_eq!(offloaded.bench.send(0, &request_from(NEW, ACK)).ports(), [1]);
}

#[test]
fn a_worker_translates_a_reply_before_the_next_sweep() {
    for is_traced in [false, true] {
        let mut offloaded = busy(with_backends(&[(1, 1)]));
        assert!(offloaded.send(0, &request_from(NEW, SYN)));
        let translated = offloaded.run(1, &reply_to(NEW, SYN | ACK)).unwrap();
        if is_traced {
            offloaded.bench.told(0, &request_from(40_000, ACK));
        }
        assert_eq!(offloaded.run(1, &reply_to(NEW, SYN | ACK)), None);
        assert_eq!(offloaded.bench.send(1, &reply_to(NEW, SYN | ACK)).only(0), translated);
    }
}

#[test]
fn a_client_that_also_reaches_the_backend_directly_has_no_template() {
    let ends = [(own(0, false), NEW), (own(1, false), 8080)];
    let direct = segment([mac(0), mac(1)], ends, Some(SYN), 0);
    let mut bench = with_backends(&[(1, 1)]);
    bench.send(0, &direct);
    assert_eq!(busy(bench).run(0, &request_from(NEW, SYN)), None);

    let mut offloaded = busy(with_backends(&[(1, 1)]));
    assert!(!offloaded.send(0, &direct));
    assert_eq!(offloaded.run(0, &request_from(NEW + 1, SYN)), None);
}

#[test]
fn a_syn_flood_through_a_template_keeps_to_its_share() {
    let mut offloaded = busy(with_backends(&[(1, 1)]));
    let admitted = (1..30_000).filter(|port| offloaded.run(0, &request_from(*port, SYN)).is_some());
    assert!((SLOTS / 5..=SLOTS / 4).contains(&admitted.count()));
    assert!(offloaded.flows() <= SLOTS / 2 + 10 && offloaded.send(0, &request_from(40_000, ACK)));
}

/// A client that has opened several connections between two sweeps.
fn busy(bench: Bench) -> Offloaded {
    let mut offloaded = Offloaded::new(bench);
    for port in 40_000..40_004 {
        assert!(!offloaded.send(0, &request_from(port, SYN)));
    }
    offloaded.sweep_after(TICK);
    offloaded
}

fn count(offloaded: &mut Offloaded, wanted: Phase) -> usize {
    offloaded.phases().into_iter().filter(|phase| *phase == wanted).count()
}
