//! The claims that workers record for address conflict detection.

use pipelines::bridge::address_conflicts::SHARED_MARK;
use pipelines::tables::Features;

use crate::prelude::*;
use crate::service_lan::card;

const MACHINE: MacAddr = MacAddr([2, 0, 0, 0, 0, 111]);
const FOREIGN: [u8; 4] = [10, 0, 9, 111];
/// The offset of the target hardware address in an ARP frame.
const TARGET_MAC_OFFSET: usize = 32;

fn bench() -> Bench {
    Bench::with(|tables| tables.port_mut(card()).features = Features::CARD)
}

fn message(operation: ArpOperation, mac: MacAddr, sender: [u8; 4], target: [u8; 4]) -> Vec<u8> {
    arp(operation, mac, (mac, sender), target)
}

fn marked(mut frame: Vec<u8>) -> Vec<u8> {
    frame[TARGET_MAC_OFFSET..][..6].copy_from_slice(&SHARED_MARK.0);
    frame
}

#[test]
fn answers_announcements_and_claims_of_the_gateway_are_recorded() {
    let [request, reply] = [ArpOperation::REQUEST, ArpOperation::REPLY];
    let mut bench = bench();
    for (frame, claimed) in [
        (message(reply, MACHINE, FOREIGN, [0; 4]), Some(FOREIGN)),
        (message(request, MACHINE, FOREIGN, FOREIGN), Some(FOREIGN)),
        (message(request, MACHINE, V4_GATEWAY, FOREIGN), Some(V4_GATEWAY)),
        (message(request, MACHINE, FOREIGN, V4_GATEWAY), None),
        (message(request, MACHINE, [0; 4], V4_GATEWAY), None),
        (message(reply, GATEWAY, V4_GATEWAY, [0; 4]), None),
        (marked(message(request, MACHINE, V4_GATEWAY, V4_GATEWAY)), None),
    ] {
        bench.send(card(), &frame);
        let claims = bench
            .switch()
            .state()
            .duplicates
            .take_ip_claims()
            .map(|it| (it.address, it.mac))
            .collect::<Vec<_>>();
        assert_eq!(claims, Vec::from_iter(claimed.map(|ip| (ip.into(), MACHINE))), "{frame:02x?}");
    }
    bench.assert_no_allocation(card(), &message(reply, MACHINE, FOREIGN, [0; 4]), 67);
}

#[test]
fn only_the_probe_of_another_heddle_for_a_shared_address_gets_no_answer() {
    let mut bench = bench();
    let probe = |target| message(ArpOperation::REQUEST, MACHINE, [0; 4], target);
    bench.send(card(), &probe(V4_GATEWAY)).only(card());
    bench.send(card(), &marked(probe(V4_GATEWAY))).assert_dropped("shared_probe");
    assert_eq!(bench.send(card(), &marked(probe(FOREIGN))).dropped, [""; 0]);
    let from_shared_gateway = marked(message(ArpOperation::REQUEST, GATEWAY, [0; 4], FOREIGN));
    bench.send(card(), &from_shared_gateway).assert_dropped("shared_probe");
    assert_eq!(bench.switch().state().duplicates.iter().count(), 0);
}
