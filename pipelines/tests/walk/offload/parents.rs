//! Flows to and from a station that the FDB has learned behind a parent.

use std::time::Duration;

use dataplane::wire::tcp::ACK;
use pipelines::tables::trunk::Tagging;

use super::harness::Offloaded;
use super::{TICK, segment};
use crate::bench::{AGEING, Bench, GUARDED, mac};
use crate::services::own;
use crate::vlan::{plug, trunk};

const STATION: u8 = 67;

/// Port 1 is the parent, and port 4 another trunk. Returns a frame from the station and one to it.
fn connected() -> (Offloaded, Vec<u8>, Vec<u8>) {
    let mut offloaded = Offloaded::new(Bench::with(|tables| {
        [1, 4]
            .into_iter()
            .for_each(|port| plug(tables, port, trunk([(GUARDED, Tagging::Native(None))])));
    }));
    let [inbound, outbound] = [[STATION, 0], [0, STATION]]
        .map(|ends| segment(ends.map(mac), ends.map(|end| (own(end, false), 443)), Some(ACK), 0));
    for (port, frame) in [(1, &inbound), (0, &outbound)] {
        assert!(!offloaded.send(port, frame));
        assert_eq!(offloaded.run(port, frame).as_ref(), Some(frame));
    }
    (offloaded, inbound, outbound)
}

#[test]
fn offloaded_packets_keep_a_station_learned_and_its_flows_end_with_it() {
    let (mut offloaded, inbound, outbound) = connected();
    for _ in 0..2 * AGEING {
        assert!(offloaded.send(1, &inbound));
        offloaded.sweep_after(Duration::from_secs(1));
    }
    assert_eq!(offloaded.bench.send(0, &outbound).ports(), [1]);
    offloaded.sweep_after(Duration::from_secs(AGEING + 2));
    assert_eq!(offloaded.flows(), 0);
}

#[test]
fn a_station_that_moves_loses_its_flows_and_is_not_moved_back() {
    let (mut offloaded, inbound, outbound) = connected();
    offloaded.bench.send(4, &inbound);
    offloaded.sweep_after(TICK);
    assert_eq!(offloaded.flows(), 0);
    assert_eq!(offloaded.bench.send(0, &outbound).ports(), [4]);
}
