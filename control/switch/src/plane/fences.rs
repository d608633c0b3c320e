//! Separates silent peers from the endpoints that have reused an address.
//!
//! While a peer's daemon is down, its kernel goes on forwarding flows for the endpoints that it last knew. A new endpoint with the address
//! of a removed one would receive the packets of the old connections, and could answer them with the old one's permissions.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use dataplane::ids::{PortId, SegmentId};
use model::{Avoidance, Change, Model, Peer};
use pipelines::tables::fdb::Key;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::{Role, Tables};

/// How long a peer may have been silent when it is declared dead.
const DETECTION_TIME: Duration = Duration::from_secs(5);
const MAX_RELEASED_ADDRESSES: usize = 16_384;

#[derive(Debug, Default)]
pub(crate) struct Fences {
    /// The dead peers that still have endpoints, each with the time at which it was declared dead. The earliest is first.
    silent_peers: Vec<(PortId, Instant)>,
    /// The addresses that local endpoints have given up and that a peer may not know of. The earliest is first.
    released: VecDeque<Released>,
    /// The ports that have a fence in the published tables.
    fenced_ports: Vec<PortId>,
}

#[derive(Debug)]
struct Released {
    segment: SegmentId,
    address: IpAddr,
    at: Instant,
}

impl Fences {
    /// Records the changes that lead to `model`. Returns whether the silent peers have changed, so that the tables must be published again.
    pub(crate) fn follow(&mut self, changes: &[Change], model: &Model, now: Instant) -> bool {
        let old_peers = self.silent_peers.clone();
        let silent_peers: Vec<_> = model.avoided_peers().filter_map(silent_port).collect();
        self.silent_peers.retain(|(port, _)| silent_peers.contains(port));
        for port in silent_peers {
            if !self.silent_peers.iter().any(|(known, _)| *known == port) {
                self.silent_peers.push((port, now));
            }
        }
        changes.iter().for_each(|change| self.record_released(change, now));
        let earliest = self.silent_peers.first().map_or(now, |(_, since)| *since);
        let known = self.released.partition_point(|released| released.is_known_at(earliest));
        let excess = self.released.len().saturating_sub(MAX_RELEASED_ADDRESSES);
        self.released.drain(..known.max(excess));
        self.silent_peers != old_peers
    }

    /// Replaces the fences in tables that are about to be published.
    pub(super) fn apply(&mut self, tables: &mut Tables) {
        for port in self.fenced_ports.drain(..) {
            let bars = &mut tables.ports.row_mut(port.index()).bars;
            *bars = bars.without_fences();
        }
        for (number, &(peer, since)) in self.silent_peers.iter().enumerate() {
            let unknown = self.released.iter().filter(|released| !released.is_known_at(since));
            let mut ports: Vec<_> = unknown.filter_map(|released| released.owner(tables)).collect();
            if !ports.is_empty() && matches!(tables.port(peer).role, Role::Tunnel(_)) {
                ports.push(peer);
            }
            for port in ports {
                let bars = &mut tables.ports.row_mut(port.index()).bars;
                *bars = bars.with_fence(number);
                self.fenced_ports.push(port);
            }
        }
    }

    fn record_released(&mut self, change: &Change, at: Instant) {
        let (old, kept) = match change {
            Change::EndpointRemoved(old) => (old, &[][..]),
            Change::EndpointChanged { old, new } => (old, &new.addresses[..]),
            _ => return,
        };
        for net in old.addresses.iter().filter(|net| !kept.contains(net)) {
            self.released.push_back(Released { segment: old.segment, address: net.addr(), at });
        }
    }
}

impl Released {
    /// Whether a peer that was declared dead at this time has learned of the release.
    fn is_known_at(&self, declared_dead: Instant) -> bool {
        self.at + DETECTION_TIME < declared_dead
    }

    /// The local endpoint that has the address now.
    fn owner(&self, tables: &Tables) -> Option<PortId> {
        let Self { segment, address, .. } = *self;
        let mac = tables.neighbors.find(Neighbor { segment, address: address.into() })?;
        let port = tables.stations.find(Key::new(segment, mac)?)?;
        let row = tables.port(port);
        (matches!(row.role, Role::Endpoint(_)) && !row.bars.is_host_port()).then_some(port)
    }
}

fn silent_port((peer, avoidance): (&Peer, Avoidance)) -> Option<PortId> {
    (avoidance == Avoidance::Always && !peer.segments.is_empty()).then_some(peer.id)
}
