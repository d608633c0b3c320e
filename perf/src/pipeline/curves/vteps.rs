//! Cost against the number of VTEPs: table memory, the lookups for one tunnelled packet, and moving
//! one endpoint between VTEPs.

use std::hint::black_box;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use dataplane::ids::PortId;
use pipelines::tables::fdb::Key;
use pipelines::tables::maps::{Neighbor, Neighbors, Peers};
use pipelines::tables::static_fdb::StaticFdb;
use pipelines::tables::{Port, Tables};

use super::super::Error;
use super::super::measure::measure_repeatedly;
use super::super::overlay::{self, TUNNEL};
use super::super::workload::{SEEDS, SEGMENT, insert_mac, ipv4, mac};
use super::{REPEATS, Repeats, time_per_endpoint};

/// The cost at one number of VTEPs, each with 50 endpoints.
#[derive(Clone, PartialEq, Debug)]
pub struct Point {
    /// The number of VTEPs.
    pub peers: u16,
    /// The number of endpoints on all VTEPs.
    pub remotes: u32,
    /// The size of the MAC, neighbour and peer tables, in bytes.
    pub bytes: usize,
    /// Nanoseconds for the peer, MAC and neighbour lookups of one random packet, without a
    /// prefetch.
    pub lookup_ns: Repeats,
    /// Microseconds to rebuild the tables after one remote endpoint has moved to another VTEP.
    pub move_us: Repeats,
}

const ENDPOINTS_PER_VTEP: u32 = 50;

/// The curve's table name in reports.
pub(in crate::pipeline) const TITLE: &str = "other hosts";

pub(super) const HEADINGS: [&str; 5] = ["VTEPs", "remotes", "KiB", "lookup ns", "move µs"];

pub(in crate::pipeline) const DESCRIPTION: &str = "\
    VTEPs with 50 endpoints each in one network. Lookup: outer source, inner source MAC and inner \
    source IP of one packet, without the pipeline's prefetch. Move: building the new tables after \
    one endpoint moves.";

impl Point {
    pub(super) fn cells(&self) -> [String; 5] {
        [
            self.peers.to_string(),
            self.remotes.to_string(),
            (self.bytes >> 10).to_string(),
            self.lookup_ns.spread.to_string(),
            self.move_us.spread.to_string(),
        ]
    }
}

pub(super) const VTEP_COUNTS: [u16; 4] = [2, 20, 200, 2000];

pub(super) fn measure_point(peers: u16, lookups: u32) -> Result<Point, Error> {
    let mut tables = build_tables(peers);
    let remote_count = u32::from(peers) * ENDPOINTS_PER_VTEP;
    let lookup_ns = time_per_endpoint(remote_count, lookups, |endpoint| {
        let neighbor = Neighbor { segment: SEGMENT, address: IpAddr::V4(ipv4(endpoint)).into() };
        black_box(tables.peers.find(peer_address(peer_of(endpoint, peers)).into()));
        black_box(Key::new(SEGMENT, mac(endpoint)).and_then(|key| tables.static_macs.find(key)));
        black_box(tables.neighbors.find(neighbor));
    })?;
    let mut endpoint = 0;
    let [move_us] = measure_repeatedly(REPEATS, || {
        endpoint += 67;
        let started = Instant::now();
        let new_tables = with_endpoint_moved(&tables, endpoint % remote_count, peers);
        let elapsed = started.elapsed();
        tables = new_tables;
        Ok([elapsed.as_secs_f64() * 1e6])
    })?;
    Ok(Point { peers, remotes: remote_count, bytes: size_in_bytes(&tables), lookup_ns, move_us })
}

fn build_tables(peers: u16) -> Tables {
    let mut tables = Tables::new(SEEDS[0]);
    for peer in 0..peers {
        let port = Port { role: overlay::role(TUNNEL), ..Port::default() };
        *tables.ports.row_mut(peer_port(peer).index()) = port;
        tables.peers.insert(peer_address(peer).into(), peer_port(peer));
    }
    let members = (0..peers).map(peer_port).collect();
    tables.segments.row_mut(SEGMENT.index()).members = Arc::new(members);
    for endpoint in 0..u32::from(peers) * ENDPOINTS_PER_VTEP {
        insert_mac(&mut tables, endpoint, peer_port(peer_of(endpoint, peers)));
        let address = IpAddr::V4(ipv4(endpoint)).into();
        tables.neighbors.insert(Neighbor { segment: SEGMENT, address }, mac(endpoint));
    }
    tables
}

fn with_endpoint_moved(tables: &Tables, endpoint: u32, peers: u16) -> Tables {
    let mut tables = tables.clone();
    insert_mac(&mut tables, endpoint, peer_port(peer_of(endpoint + 1, peers)));
    tables
}

fn size_in_bytes(tables: &Tables) -> usize {
    (StaticFdb::BUCKET << tables.static_macs.bits())
        + (Neighbors::BUCKET << tables.neighbors.bits())
        + (Peers::BUCKET << tables.peers.bits())
}

fn peer_port(peer: u16) -> PortId {
    PortId(TUNNEL.0 + peer)
}

fn peer_of(endpoint: u32, peers: u16) -> u16 {
    u16::try_from(endpoint % u32::from(peers)).unwrap_or(0)
}

fn peer_address(peer: u16) -> IpAddr {
    Ipv4Addr::from((172 << 24) + (16 << 16) + 1 + u32::from(peer)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moving_a_remote_leaves_the_old_tables_unchanged() {
        let old_tables = build_tables(67);
        let new_tables = with_endpoint_moved(&old_tables, 257, 67);
        let key = Key::new(SEGMENT, mac(257)).unwrap();
        assert_eq!(old_tables.static_macs.find(key), Some(peer_port(56)));
        assert_eq!(new_tables.static_macs.find(key), Some(peer_port(57)));
        let sizes =
            [new_tables.static_macs.len(), new_tables.neighbors.len(), new_tables.peers.len()];
        assert_eq!(sizes, [3350, 3350, 67]);
    }

    #[test]
    fn vtep_benchmark_reports_positive_times_and_table_size() {
        let point = measure_point(2, 257).unwrap();
        let times = [&point.lookup_ns, &point.move_us].map(|time| time.spread.low);
        assert!(times[0] > 0.0 && times[1] > 0.0 && point.bytes > 0, "{point:?}");
    }
}
