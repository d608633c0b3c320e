//! Forwarding tables as text, so that tests can compare two sets of them.

use std::net::IpAddr;

use pipelines::tables::{Role, Tables};

/// A fixed hash seed, so that equal models give equal tables.
pub const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

/// The tables as text, one line per row that is in use.
pub fn format_tables(tables: &Tables) -> String {
    let mut lines = Vec::new();
    for (number, row) in tables.segments.iter().enumerate().filter(|(_, row)| row.ageing > 0) {
        let (gateway, host) = (row.gateway.as_deref(), row.host.as_ref().map(|host| host.port));
        lines.push(format!("segment {number}: ageing {}, members {:?}", row.ageing, row.members));
        lines.push(format!("  gateway {gateway:?}, host stack {host:?}"));
        lines.extend(row.snooping.iter().map(|snooping| format!("  {snooping:?}")));
    }
    let services = tables.segments.iter().filter_map(|row| row.services.as_ref());
    lines.extend(services.map(|services| format!("{services:?}")));
    let rules = tables.rules.iter().enumerate().filter(|(_, row)| row.is_some());
    lines.extend(rules.map(|(segment, rules)| format!("rules of segment {segment}: {rules:?}")));
    let ports = tables.ports.iter().enumerate().filter(|(_, row)| row.role != Role::Vacant);
    lines.extend(ports.map(|(number, row)| format!("port {number}: {row:?}")));
    let mut mac_entries: Vec<_> = tables.static_macs.iter().collect();
    mac_entries.sort_by_key(|(key, _)| key.word());
    for (key, port) in mac_entries {
        lines.push(format!("mac {} in {}: {port:?}", key.mac(), key.segment()));
    }
    for (neighbor, mac) in sorted(tables.neighbors.iter()) {
        let address = IpAddr::from(neighbor.address);
        lines.push(format!("neighbor {address} in {}: {mac}", neighbor.segment));
    }
    let peers = sorted(tables.peers.iter());
    lines.extend(peers.map(|(address, port)| format!("peer {}: {port:?}", IpAddr::from(address))));
    let inbound = sorted(tables.inbound.iter().map(|sa| (sa.spi, sa.peer)));
    lines.extend(inbound.map(|(spi, port)| format!("association {spi}: {port:?}")));
    let vnis = sorted(tables.vnis.iter());
    lines.extend(vnis.map(|(vni, segment)| format!("vni {vni:?}: {segment:?}")));
    lines.into_iter().map(|line| line + "\n").collect()
}

fn sorted<T: Ord>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let mut items: Vec<_> = items.collect();
    items.sort();
    items.into_iter()
}
