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
use super::super::overlay::{self, TUNNEL};
use super::super::traffic::Random;
use super::super::workload::{SEGMENT, ipv4, mac};
use super::{Repeats, repeated};

/// Tables with so many other hosts, each with fifty endpoints.
#[derive(Clone, PartialEq, Debug)]
pub struct Point {
    /// Other hosts.
    pub peers: u16,
    /// Endpoints on all of them.
    pub remotes: u32,
    /// Bytes of the tables of stations, neighbours and peers.
    pub bytes: usize,
    /// Nanoseconds to find the peer of an address and where a station is, and who has its IP
    /// address: at random, without a prefetch.
    pub lookup_ns: Repeats,
    /// Microseconds to make the tables in which one remote is at another peer.
    pub move_us: Repeats,
}

/// Endpoints of each host.
const ENDPOINTS_PER_VTEP: u32 = 50;

/// What a document calls the curve.
pub(in crate::pipeline) const TABLE: &str = "other hosts";

pub(super) const HEADINGS: [&str; 5] = ["VTEPs", "remotes", "KiB", "lookup ns", "move µs"];

pub(in crate::pipeline) const ABOUT: &str = "\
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

const SIZES: [u16; 4] = [2, 20, 200, 2000];
const LOOKUPS: u32 = 1 << 17;
const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

pub(super) fn draw() -> Result<Vec<Point>, Error> {
    SIZES.iter().map(|&peers| point(peers, LOOKUPS)).collect()
}

fn point(peers: u16, lookups: u32) -> Result<Point, Error> {
    let mut tables = loaded(peers);
    let remotes = u32::from(peers) * ENDPOINTS_PER_VTEP;
    let lookup_ns = repeated(|| Ok(lookup(&tables, peers, lookups)))?;
    let mut station = 0;
    let move_us = repeated(|| {
        station += 67;
        let begin = Instant::now();
        let moved = with_one_moved(&tables, station % remotes, peers);
        let time = begin.elapsed();
        tables = moved;
        Ok(time.as_secs_f64() * 1e6)
    })?;
    Ok(Point { peers, remotes, bytes: bytes(&tables), lookup_ns, move_us })
}

fn loaded(peers: u16) -> Tables {
    let mut tables = Tables::new(SEED);
    for peer in 0..peers {
        let port = Port { role: overlay::role(TUNNEL), ..Port::default() };
        *tables.ports.row_mut(at(peer).index()) = port;
        tables.peers.insert(address(peer).into(), at(peer));
    }
    let members = (0..peers).map(at).collect();
    tables.segments.row_mut(SEGMENT.index()).members = Arc::new(members);
    for station in 0..u32::from(peers) * ENDPOINTS_PER_VTEP {
        put(&mut tables, station, at(home(station, peers)));
        let address = IpAddr::V4(ipv4(station)).into();
        tables.neighbors.insert(Neighbor { segment: SEGMENT, address }, mac(station));
    }
    tables
}

fn with_one_moved(tables: &Tables, station: u32, peers: u16) -> Tables {
    let mut tables = tables.clone();
    put(&mut tables, station, at(home(station + 1, peers)));
    tables
}

fn put(tables: &mut Tables, station: u32, port: PortId) {
    if let Some(key) = Key::new(SEGMENT, mac(station)) {
        tables.stations.insert(key, port);
    }
}

/// Nanoseconds for each of random stations.
fn lookup(tables: &Tables, peers: u16, lookups: u32) -> f64 {
    let mut random = Random(0x5851_f42d_4c95_7f2d);
    let begin = Instant::now();
    for _ in 0..lookups {
        let station = random.below(u32::from(peers) * ENDPOINTS_PER_VTEP);
        let neighbor = Neighbor { segment: SEGMENT, address: IpAddr::V4(ipv4(station)).into() };
        black_box(tables.peers.find(address(home(station, peers)).into()));
        black_box(Key::new(SEGMENT, mac(station)).and_then(|key| tables.stations.find(key)));
        black_box(tables.neighbors.find(neighbor));
    }
    begin.elapsed().as_secs_f64() * 1e9 / f64::from(lookups)
}

fn bytes(tables: &Tables) -> usize {
    (StaticFdb::BUCKET << tables.stations.bits())
        + (Neighbors::BUCKET << tables.neighbors.bits())
        + (Peers::BUCKET << tables.peers.bits())
}

/// The port of a peer.
fn at(peer: u16) -> PortId {
    PortId(TUNNEL.0 + peer)
}

/// The peer that a station is at.
fn home(station: u32, peers: u16) -> u16 {
    u16::try_from(station % u32::from(peers)).unwrap_or(0)
}

fn address(peer: u16) -> IpAddr {
    Ipv4Addr::from((172 << 24) + (16 << 16) + 1 + u32::from(peer)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_is_in_the_new_tables_only() {
        let before = loaded(67);
        let after = with_one_moved(&before, 257, 67);
        let key = Key::new(SEGMENT, mac(257)).unwrap();
        assert_eq!(
            (before.stations.find(key), after.stations.find(key)),
            (Some(at(56)), Some(at(57)))
        );
        assert_eq!(
            (after.stations.len(), after.neighbors.len(), after.peers.len()),
            (3350, 3350, 67)
        );
    }

    #[test]
    fn a_point_is_measured() {
        let point = point(2, 257).unwrap();
        assert!(
            point.lookup_ns.spread.low > 0.0 && point.move_us.spread.low > 0.0 && point.bytes > 0,
            "{point:?}"
        );
    }
}
