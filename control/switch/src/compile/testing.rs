//! Forwarding tables as text, so that tests can compare two sets of them.

use std::fmt::Write;

use pipelines::tables::{Role, Tables};

/// A fixed hash seed, so that equal models give equal tables.
pub const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// The tables as text, one line per row that is in use.
pub fn print_tables(tables: &Tables) -> String {
    let mut text = String::new();
    for (number, row) in tables.segments.iter().enumerate().filter(|(_, row)| row.ageing > 0) {
        let gateway = row.gateway.as_deref();
        writeln!(text, "segment {number}: ageing {}, members {:?}", row.ageing, row.members)
            .unwrap();
        let host = row.host.as_ref().map(|host| host.port);
        writeln!(text, "  gateway {gateway:?}, host stack {host:?}").unwrap();
        if let Some(snooping) = &row.snooping {
            writeln!(text, "  {snooping:?}").unwrap();
        }
    }
    for services in tables.segments.iter().filter_map(|row| row.services.as_ref()) {
        writeln!(text, "{services:?}").unwrap();
    }
    for (segment, rules) in tables.rules.iter().enumerate().filter(|(_, row)| row.is_some()) {
        writeln!(text, "rules of segment {segment}: {rules:?}").unwrap();
    }
    for (number, row) in tables.ports.iter().enumerate() {
        if row.role != Role::Vacant {
            writeln!(text, "port {number}: {row:?}").unwrap();
        }
    }
    let mut stations: Vec<_> = tables.stations.iter().collect();
    stations.sort_by_key(|(key, _)| key.word());
    for (key, port) in stations {
        writeln!(text, "station {} in {}: {port:?}", key.mac(), key.segment()).unwrap();
    }
    print_overlays(&mut text, tables);
    text
}

fn print_overlays(text: &mut String, tables: &Tables) {
    let mut neighbors: Vec<_> = tables.neighbors.iter().collect();
    neighbors.sort();
    for (neighbor, mac) in neighbors {
        let address = std::net::IpAddr::from(neighbor.address);
        writeln!(text, "neighbor {address} in {}: {mac}", neighbor.segment).unwrap();
    }
    let mut peers: Vec<_> = tables.peers.iter().collect();
    peers.sort();
    for (address, port) in peers {
        writeln!(text, "peer {}: {port:?}", std::net::IpAddr::from(address)).unwrap();
    }
    let mut inbound: Vec<_> = tables.inbound.iter().map(|sa| (sa.spi, sa.peer)).collect();
    inbound.sort();
    for (spi, port) in inbound {
        writeln!(text, "association {spi}: {port:?}").unwrap();
    }
    let mut vnis: Vec<_> = tables.vnis.iter().collect();
    vnis.sort();
    for (vni, segment) in vnis {
        writeln!(text, "vni {vni:?}: {segment:?}").unwrap();
    }
}
