//! Tests of duplicate MAC address rows and warnings.

use std::time::Duration;

use config::Config;
use dataplane::ids::MacAddr;
use model::ipam::Ipam;
use model::{Desired, Inventory};
use pipelines::tables::duplicates::DuplicateEvent;

use super::*;

fn model() -> Inventory {
    let text = "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n\
                [[port]]\nnetwork = \"web\"\nname = \"a\"\nkind = \"memory\"\n\
                [[port]]\nnetwork = \"web\"\nname = \"b\"\nkind = \"memory\"\n";
    let (desired, _) = Desired::new(&Config::parse(text, "test").unwrap(), &[]);
    Inventory::new(Ipam::default()).plan(&desired, Duration::ZERO).unwrap().next
}

fn key(model: &Model, station: u32) -> Key {
    let [a, b, c, d] = station.to_be_bytes();
    Key::new(model.networks["web"].id, MacAddr([2, 0, a, b, c, d])).unwrap()
}

fn seen(model: &Model, station: u32, outcome: Outcome) -> DuplicateEvent {
    let (belongs, seen_at) = (Some(model.endpoints["a"].id), model.endpoints["b"].id);
    DuplicateEvent { key: key(model, station), seen_at, belongs, outcome }
}

fn sentences(duplicates: &Duplicates) -> Vec<String> {
    duplicates.rows().map(Row::sentence).collect()
}

#[test]
fn what_was_seen_is_told_by_name() {
    let (inventory, notes, mut duplicates) =
        (model(), DuplicateLog::default(), Duplicates::default());
    let model = inventory.model();
    notes.note(seen(model, 1, Outcome::Misplaced), Tick(5));
    notes.note(DuplicateEvent { belongs: None, ..seen(model, 2, Outcome::Misplaced) }, Tick(5));
    notes.note(seen(model, 3, Outcome::Damped(Tick(35))), Tick(5));
    let gateway = Some(model.networks["web"].host);
    notes.note(DuplicateEvent { belongs: gateway, ..seen(model, 4, Outcome::Misplaced) }, Tick(5));
    let gone = PortId(257);
    notes.note(DuplicateEvent { seen_at: gone, ..seen(model, 5, Outcome::Moved) }, Tick(5));
    duplicates.follow([&notes].into_iter(), model, Tick(5));
    let expected = [
        "MAC 02:00:00:00:00:01 of endpoint `a` (network `web`) was seen at endpoint `b`: dropped",
        "MAC 02:00:00:00:00:02, which no endpoint of network `web` has, was seen at endpoint `b`: \
         dropped",
        "MAC 02:00:00:00:00:03 (network `web`) is flapping, last seen at endpoint `b`: it is held \
         at endpoint `a` for 30 s, and its frames from other ports are dropped",
        "MAC 02:00:00:00:00:04 of the gateway (network `web`) was seen at endpoint `b`: dropped",
        "MAC 02:00:00:00:00:05 (network `web`) moved to a removed port",
    ];
    assert_eq!(sentences(&duplicates), expected);
    assert_eq!(duplicates.warnings.count, 4, "a move alone is no reason to warn");
}

#[test]
fn sightings_are_counted_once_over_workers_and_rounds() {
    let (inventory, mut duplicates) = (model(), Duplicates::default());
    let model = inventory.model();
    let workers = [DuplicateLog::default(), DuplicateLog::default()];
    for round in 0..67 {
        workers[0].note(seen(model, 1, Outcome::Misplaced), Tick(round));
        workers[1].note(seen(model, 1, Outcome::Moved), Tick(round + 1));
        workers[1].note(seen(model, 1, Outcome::Misplaced), Tick(round + 1));
        duplicates.follow(workers.iter(), model, Tick(round + 1));
        duplicates.follow(workers.iter(), model, Tick(round + 1));
    }
    let row = duplicates.rows().next().unwrap();
    assert_eq!((row.count, row.last), (3 * 67, Tick(67)));
    assert_eq!(duplicates.warnings.count, 1, "a new minute has a new warning");
    duplicates.follow(workers.iter(), model, Tick(68 + ROW_TTL_SECS));
    assert_eq!(duplicates.rows().count(), 0, "it is long ago");
}

#[test]
fn a_flood_of_addresses_is_bounded_in_memory_and_in_words() {
    let (inventory, notes, mut duplicates) =
        (model(), DuplicateLog::default(), Duplicates::default());
    let model = inventory.model();
    let mut warned = 0;
    for second in 0..59 {
        // Places are free again after three seconds.
        let now = Tick(1000 + 4 * second);
        (0..1000).for_each(|n| {
            notes.note(seen(model, second * 1000 + n, Outcome::Misplaced), now);
        });
        let before = duplicates.warnings.count;
        duplicates.follow([&notes].into_iter(), model, now);
        warned += duplicates.warnings.count.saturating_sub(before);
        assert!(duplicates.rows().count() <= MAX_ROWS);
        assert!(duplicates.warnings.given.len() <= 2 * usize::try_from(MAX_WARNINGS).unwrap());
        assert!(duplicates.read.len() <= 256);
    }
    assert_eq!(duplicates.rows().count(), MAX_ROWS);
    assert!(warned <= 5 * MAX_WARNINGS, "{warned} in four minutes");
}
