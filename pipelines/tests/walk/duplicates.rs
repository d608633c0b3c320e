//! Duplicate MAC addresses: flapping ones are held, misplaced ones are dropped, both are recorded.

use std::time::Duration;

use dataplane::ids::{MacAddr, PortId};
use dataplane::time::Tick;
use pipelines::tables::duplicates::Outcome;
use pipelines::tables::fdb::{HOLD, Key};

use crate::bench::{Bench, GATEWAY, HOST, OPEN, mac, v4};
use crate::frames::udp;

/// From one station of the open network to another.
fn between(from: u8, to: u8) -> Vec<u8> {
    udp(mac(from), mac(to), v4(3), 67)
}

/// What is noted: the address, where it was seen, where it belongs, what became of it, how often.
fn noted(bench: &Bench) -> Vec<(MacAddr, u16, Option<u16>, Outcome, u64)> {
    let mut noted: Vec<_> = bench
        .duplicates
        .iter()
        .map(|(_, noted)| {
            let sighting = noted.sighting;
            let belongs = sighting.belongs.map(|port| port.0);
            (sighting.key.mac(), sighting.seen_at.0, belongs, sighting.outcome, noted.count)
        })
        .collect();
    noted.sort_by_key(|&(mac, seen_at, ..)| (mac.to_u64(), seen_at));
    noted
}

/// A loop of ports 4 and 5, behind which what port 3 floods comes back.
#[test]
fn a_station_whose_frames_come_back_stays_reachable() {
    let mut bench = Bench::new();
    bench.send(5, &between(71, 99));
    for _ in 0..67 {
        bench.send(3, &between(70, 98));
        bench.send(4, &between(70, 98));
        bench.send(5, &between(70, 98));
    }
    assert_eq!(bench.send(3, &between(70, 71)).ports(), [5], "it may send");
    assert_eq!(bench.send(5, &between(71, 70)).ports(), [3], "and is found");
    assert_eq!(bench.send(4, &between(70, 71)).dropped, ["damped"]);
    assert_eq!(bench.learning.moved.read(), 4);
    let damped = Outcome::Damped(Tick(1 + HOLD));
    assert_eq!(
        noted(&bench),
        [
            (mac(70), 3, Some(5), Outcome::Moved, 1),
            (mac(70), 4, Some(3), damped, 68),
            (mac(70), 5, Some(3), damped, 67),
        ]
    );

    // By itself it is free again.
    bench.wait(Duration::from_secs(u64::from(HOLD) - 1));
    assert_eq!(bench.send(3, &between(70, 71)).dropped, [] as [&str; 0]);
    assert_eq!(bench.send(4, &between(70, 71)).dropped, ["damped"]);
    bench.wait(Duration::from_secs(1));
    assert_eq!(bench.send(4, &between(70, 71)).dropped, [] as [&str; 0]);
    assert_eq!(bench.send(5, &between(71, 70)).ports(), [4]);
}

/// In the network that learns, behind port 5.
#[test]
fn a_configured_station_is_nowhere_else() {
    let mut bench = Bench::with(|tables| {
        tables.stations.insert(Key::new(OPEN, mac(77)).unwrap(), PortId(5));
    });
    for source in [mac(77), GATEWAY] {
        let fate = bench.send(3, &udp(source, mac(98), v4(3), 67));
        assert_eq!(fate.dropped, ["misplaced"], "{source}");
    }
    assert_eq!(bench.send(5, &between(77, 98)).dropped, [] as [&str; 0]);
    let mut expected = [
        (mac(77), 3, Some(5), Outcome::Misplaced, 1),
        (GATEWAY, 3, Some(HOST.0), Outcome::Misplaced, 1),
    ];
    expected.sort_by_key(|&(mac, ..)| mac.to_u64());
    assert_eq!(noted(&bench), expected);
}

/// Of an endpoint that has but one address it is told when it takes another's, not what it makes up.
#[test]
fn an_endpoint_that_takes_the_address_of_another_is_noted() {
    let mut bench = Bench::new();
    for source in [mac(1), mac(99), mac(3)] {
        assert_eq!(bench.send(0, &udp(source, mac(2), v4(0), 67)).dropped, ["spoofed_mac"]);
    }
    assert_eq!(noted(&bench), [(mac(1), 0, Some(1), Outcome::Misplaced, 1)]);
}
