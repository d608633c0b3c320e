//! Duplicate MAC addresses: flapping ones are held, misplaced ones are dropped, both are recorded.

use dataplane::time::Tick;
use pipelines::tables::duplicates::Outcome;
use pipelines::tables::fdb::HOLD;

use crate::prelude::*;

/// The recorded events: MAC address, ingress port, owning port, action and count.
fn duplicate_records(bench: &mut Bench) -> Vec<(MacAddr, u16, Option<u16>, Outcome, u64)> {
    let records = bench.switch().state().duplicates.iter().map(|(_, record)| {
        let event = record.sighting;
        let owner = event.belongs.map(|port| port.0);
        (event.key.mac(), event.seen_at.0, owner, event.outcome, record.count)
    });
    let mut records: Vec<_> = records.collect();
    records.sort_by_key(|&(mac, seen_at, ..)| (mac.to_u64(), seen_at));
    records
}

/// A loop between ports 4 and 5 sends the frames that port 3 floods back into the switch.
#[test]
fn mac_flapping_in_a_loop_stays_reachable_at_its_original_port() {
    let mut bench = Bench::new();
    bench.send(5, &udp_l2(71, 99));
    for _ in 0..67 {
        bench.send(3, &udp_l2(70, 98));
        bench.send(4, &udp_l2(70, 98));
        bench.send(5, &udp_l2(70, 98));
    }
    assert_eq!(bench.send(3, &udp_l2(70, 71)).ports(), [5], "the original port can still send");
    assert_eq!(bench.send(5, &udp_l2(71, 70)).ports(), [3], "the address has not moved");
    assert_eq!(bench.send(4, &udp_l2(70, 71)).dropped, ["damped"]);
    assert_eq!(bench.learning.moved.read(), 4);
    let damped = Outcome::Damped(Tick(1 + HOLD));
    let expected = [
        (mac(70), 3, Some(5), Outcome::Moved, 1),
        (mac(70), 4, Some(3), damped, 68),
        (mac(70), 5, Some(3), damped, 67),
    ];
    assert_eq!(duplicate_records(&mut bench), expected);

    // The damping hold ends after `HOLD` seconds without intervention.
    bench.advance_clock(Duration::from_secs(u64::from(HOLD) - 1));
    assert_eq!(bench.send(3, &udp_l2(70, 71)).dropped, [] as [&str; 0]);
    assert_eq!(bench.send(4, &udp_l2(70, 71)).dropped, ["damped"]);
    bench.advance_clock(Duration::from_secs(1));
    assert_eq!(bench.send(4, &udp_l2(70, 71)).dropped, [] as [&str; 0]);
    assert_eq!(bench.send(5, &udp_l2(71, 70)).ports(), [4]);
}

#[test]
fn frame_from_a_static_mac_is_dropped_on_other_ports() {
    let mut bench = Bench::with(|tables| tables.add_mac(LEARNING, mac(77), PortId(5)));
    for source in [mac(77), GATEWAY] {
        let outcome = bench.send(3, &udp(source, mac(98), v4(3), 67));
        assert_eq!(outcome.dropped, ["misplaced"], "{source}");
    }
    assert_eq!(bench.send(5, &udp_l2(77, 98)).dropped, [] as [&str; 0]);
    let expected = [
        (mac(77), 3, Some(5), Outcome::Misplaced, 1),
        (GATEWAY, 3, Some(HOST_STACK.0), Outcome::Misplaced, 1),
    ];
    assert_eq!(duplicate_records(&mut bench), expected);
}

/// Spoofing another endpoint's address is recorded; an unknown address is not.
#[test]
fn spoofing_another_endpoints_mac_is_recorded() {
    let mut bench = Bench::new();
    for source in [mac(1), mac(99), mac(3)] {
        assert_eq!(bench.send(0, &udp(source, mac(2), v4(0), 67)).dropped, ["spoofed_mac"]);
    }
    assert_eq!(duplicate_records(&mut bench), [(mac(1), 0, Some(1), Outcome::Misplaced, 1)]);
}
