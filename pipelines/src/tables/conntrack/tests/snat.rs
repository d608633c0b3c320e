//! Tests of SNAT connections to external hosts.

use std::collections::HashSet;

use super::*;
use crate::tables::conntrack::snat::SnatAddress::{self, Own, Shared};
use crate::tables::conntrack::snat::SnatLookup;

const SNAT_HOST: u8 = 200;
const NOW: Tick = Tick(9);

/// The SNAT key of a connection from an endpoint to one fixed external address and port.
fn flow(host: u8, port: u16) -> SnatLookup {
    let (own, remote) = (socket(host, port), socket(9, 443));
    SnatLookup { segment: SegmentId(1), protocol: protocol::TCP, own, remote }
}

fn insert(table: &Table, flow: &SnatLookup, address: SnatAddress, now: Tick) -> Inserted {
    let entry = flow.new_entry(socket(SNAT_HOST, 0).address, MacAddr([2; 6]), IdleTimeout::TCP);
    table.insert_outbound(&entry, address, now)
}

/// Looks up a connection in both directions, and checks that the results agree.
fn find(table: &Table, flow: &SnatLookup, address: SnatAddress, now: Tick) -> Option<Connection> {
    let forward = table.find_outbound(flow, address, now)?.connection;
    let reverse =
        table.find_inbound(forward.protocol, forward.client, (forward.service, address), now);
    assert_eq!(reverse.map(|found| found.connection), Some(forward), "the reply's connection");
    Some(forward)
}

/// Adds a connection, records `events` for it and returns its SNAT port; `None` if it is refused.
fn open(table: &Table, flow: &SnatLookup, address: SnatAddress, events: &[Event]) -> Option<u16> {
    let Inserted::New(entry) = insert(table, flow, address, NOW) else { return None };
    events
        .iter()
        .for_each(|event| table.find_outbound(flow, address, NOW).unwrap().update(*event, NOW));
    assert_eq!(find(table, flow, address, NOW), Some(entry));
    assert_eq!(insert(table, flow, address, NOW), Inserted::Known(entry));
    Some(entry.service.port)
}

/// Returns how many connections fit, and how many of them keep their source ports.
fn fill_with_flows(address: SnatAddress, flows: impl Iterator<Item = SnatLookup>) -> [usize; 2] {
    let (table, mut used_ports, mut kept_ports) = (table(1 << 17), HashSet::new(), 0);
    for flow in flows {
        let Some(port) = open(&table, &flow, address, HANDSHAKE) else { break };
        assert!(used_ports.insert(port) && port >= 1024);
        kept_ports += usize::from(port == flow.own.port);
    }
    [used_ports.len(), kept_ports]
}

/// Asserts that no two live SNAT connections look the same to an external host.
fn assert_unique_tuples(table: &Table, now: Tick) {
    let mut tuples = HashSet::new();
    for (Connection { client, service, .. }, _) in table.iter(now) {
        let is_snat = service.address == socket(SNAT_HOST, 0).address;
        assert!(!is_snat || tuples.insert((client, service)), "{service:?} is used twice");
    }
}

#[test]
fn snat_fits_thousands_of_connections_to_one_destination() {
    let [count, _] = fill_with_flows(Shared, (10_000..14_096).map(|port| flow(5, port)));
    assert!(count > 1_000, "{count}");
    // A full ephemeral port range, from one endpoint and from two that use the same ports.
    assert_eq!(fill_with_flows(Own, (32_768..61_000).map(|port| flow(5, port))), [28_232; 2]);
    let interleaved = (32_768..61_000).step_by(2).flat_map(|port| [flow(5, port), flow(6, port)]);
    assert_eq!(fill_with_flows(Own, interleaved), [28_232, 14_116]);
    // A whole subnet of hosts that use one source port, as NTP clients do.
    assert_eq!(fill_with_flows(Own, (0..=255).map(|host| flow(host, 1123))), [256, 1]);
}

#[test]
fn snat_port_of_an_evicted_connection_is_reused() {
    for address in [Shared, Own] {
        // With two buckets, all connections compete for the same slots.
        let table = Table::new(SharedLines::heap(2 * BUCKET_LINES), SEED);
        for port in 1..500 {
            open(&table, &flow(5, port), address, &[]).expect("half-open connections are evicted");
        }
        assert_unique_tuples(&table, NOW);
    }
}

/// The server may still have the previous connection in TIME-WAIT.
#[test]
fn snat_avoids_ports_of_recently_closed_connections() {
    let table = table(1 << 17);
    let open_and_reset = |host| open(&table, &flow(host, 5060), Own, &[ClientReset]).unwrap();
    assert_eq!((0..=255).map(open_and_reset).collect::<HashSet<_>>().len(), 256);
}

#[test]
fn snat_ports_stay_taken_until_closed_connections_expire() {
    let table = Table::new(SharedLines::heap(2 * BUCKET_LINES), SEED);
    let has_port = |port, now| table.has_port(&flow(5, port), Shared, now);
    for port in 0..16 {
        assert!(has_port(port, NOW));
        open(&table, &flow(5, port), Shared, &[ClientReset]).unwrap();
    }
    assert!(!has_port(16, Tick(60)));
    assert!(has_port(16, Tick(80)));
}

proptest! {
    #[test]
    fn snat_tuples_are_unique(
        steps in prop::collection::vec((1u16..4, 1u8..4, 1u16..67, 0u8..4, 0u32..40), 0..500),
        address in prop::sample::select(&[Shared, Own][..]),
    ) {
        let (table, mut now) = (Table::new(SharedLines::heap(3 * BUCKET_LINES), SEED), NOW);
        for (segment, host, port, operation, pause) in steps {
            now = now.after(pause / 8);
            // A few values of the low port bits, each with several high parts.
            let port = (port % 8) | ((port / 8) << 12);
            let flow = SnatLookup { segment: SegmentId(segment), ..flow(host, port) };
            match operation {
                0 => _ = table.insert(&connection(flow.own, 1, 2), now),
                1 => if let Some(found) = table.find_outbound(&flow, address, now) {
                    HANDSHAKE.iter().for_each(|event| found.update(*event, now));
                },
                _ => if let Inserted::New(entry) | Inserted::Known(entry) = insert(&table, &flow, address, now) {
                    prop_assert_eq!(find(&table, &flow, address, now), Some(entry));
                    let Connection { segment, protocol, client: remote, backend: own, .. } = entry;
                    prop_assert_eq!(SnatLookup { segment, protocol, own, remote }, flow);
                },
            }
            assert_unique_tuples(&table, now);
        }
    }
}
