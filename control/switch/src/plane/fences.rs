//! Separates silent peers from the endpoints that have reused an address.
//!
//! While a peer's daemon is down, its kernel goes on forwarding flows for the endpoints that it
//! last knew. A new endpoint with the address of a removed one would receive the packets of the old
//! connections, and could answer them with the old one's permissions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::state_files::{FENCES, Unreadable};
use dataplane::ids::PortId;
use model::Avoidance;
use model::objects::{Change, Model};
use pipelines::tables::fdb::Key;
use pipelines::tables::maps::Neighbor;
use pipelines::tables::{Role, Tables};

/// How long a peer may have been silent when it is declared dead.
const DETECTION_TIME: Duration = Duration::from_secs(5);
const MAX_RELEASED_ADDRESSES: usize = 16_384;

/// A network's name, and an address that a local endpoint has given up there.
type Released = (String, IpAddr);

#[derive(Debug, Default)]
pub(crate) struct Fences {
    /// The releases of the last [`DETECTION_TIME`]. The earliest is first.
    recent: VecDeque<(Released, Instant)>,
    /// The releases that each silent peer does not know of, by its name. A silent peer is dead, but
    /// still has endpoints.
    unknown_by_peer: BTreeMap<String, BTreeSet<Released>>,
    /// The same, with the numbers that the tables use.
    resolved: Vec<(PortId, Vec<Neighbor>)>,
    /// Whether this process has yet to learn which peers are silent, so that those of the previous
    /// process count as such.
    is_recovering: bool,
    state_dir: Option<PathBuf>,
    /// The ports that have a fence in the published tables.
    fenced_ports: Vec<PortId>,
}

impl Fences {
    /// Takes over the fences of the previous process, at least until [`Fences::end_recovery`].
    pub(crate) fn restore(&mut self, state_dir: &Path) -> Result<(), Unreadable> {
        self.unknown_by_peer = FENCES.load(state_dir)?.unwrap_or_default();
        self.is_recovering = true;
        self.state_dir = Some(state_dir.to_owned());
        Ok(())
    }

    /// Call it when every peer has answered or is dead. The result is that of [`Fences::follow`].
    pub(crate) fn end_recovery(&mut self, model: &Model) -> bool {
        std::mem::take(&mut self.is_recovering) && self.follow(&[], model, Instant::now())
    }

    /// Records the changes that lead to `model`. Returns whether the fences have changed, so that
    /// the tables must be published again.
    pub(crate) fn follow(&mut self, changes: &[Change], model: &Model, now: Instant) -> bool {
        self.recent.extend(changes.iter().flat_map(released_by).map(|released| (released, now)));
        let expired = self.recent.partition_point(|(_, time)| *time + DETECTION_TIME < now);
        let excess = self.recent.len().saturating_sub(MAX_RELEASED_ADDRESSES);
        self.recent.drain(..expired.max(excess));

        let mut peers: BTreeSet<_> = silent_peers(model).collect();
        if self.is_recovering {
            peers.extend(self.unknown_by_peer.keys());
        }
        let mut unknown_by_peer = BTreeMap::new();
        for peer in peers {
            let mut unknown = self.unknown_by_peer.get(peer).cloned().unwrap_or_default();
            let room = MAX_RELEASED_ADDRESSES.saturating_sub(unknown.len());
            unknown.extend(self.recent.iter().take(room).map(|(released, _)| released.clone()));
            if !unknown.is_empty() {
                unknown_by_peer.insert(peer.clone(), unknown);
            }
        }
        if unknown_by_peer != self.unknown_by_peer {
            self.unknown_by_peer = unknown_by_peer;
            self.store();
        }
        let resolved = self.resolve(model);
        std::mem::replace(&mut self.resolved, resolved) != self.resolved
    }

    /// Replaces the fences in tables that are about to be published.
    pub(super) fn apply(&mut self, tables: &mut Tables) {
        for port in self.fenced_ports.drain(..) {
            let isolation = &mut tables.ports.row_mut(port.index()).isolation;
            *isolation = isolation.without_fences();
        }
        for (number, (peer, addresses)) in self.resolved.iter().enumerate() {
            let mut ports: Vec<_> = addresses.iter().filter_map(|ip| owner(tables, *ip)).collect();
            if !ports.is_empty() && matches!(tables.port(*peer).role, Role::Tunnel(_)) {
                ports.push(*peer);
            }
            for port in ports {
                let isolation = &mut tables.ports.row_mut(port.index()).isolation;
                *isolation = isolation.with_fence(number);
                self.fenced_ports.push(port);
            }
        }
    }

    fn resolve(&self, model: &Model) -> Vec<(PortId, Vec<Neighbor>)> {
        let to_neighbor = |(network, address): &Released| {
            Some(Neighbor { segment: model.networks.get(network)?.id, address: (*address).into() })
        };
        let resolved = self.unknown_by_peer.iter().filter_map(|(peer, unknown)| {
            Some((model.peers.get(peer)?.id, unknown.iter().filter_map(to_neighbor).collect()))
        });
        resolved.collect()
    }

    fn store(&self) {
        let Some(directory) = self.state_dir.as_deref() else { return };
        FENCES.store_or_log(directory, &self.unknown_by_peer);
    }
}

fn released_by(change: &Change) -> Vec<Released> {
    let (old, kept) = match change {
        Change::EndpointRemoved(old) => (old, &[][..]),
        Change::EndpointChanged { old, new } => (old, &new.addresses[..]),
        _ => return Vec::new(),
    };
    let released = old.addresses.iter().filter(|net| !kept.contains(net));
    released.map(|net| (old.spec.network.clone(), net.addr())).collect()
}

/// The local endpoint that has an address now.
fn owner(tables: &Tables, address: Neighbor) -> Option<PortId> {
    let mac = tables.neighbors.find(address)?;
    let port = tables.static_macs.find(Key::new(address.segment, mac)?)?;
    let row = tables.port(port);
    (matches!(row.role, Role::Endpoint(_)) && !row.isolation.is_host_port()).then_some(port)
}

fn silent_peers(model: &Model) -> impl Iterator<Item = &String> {
    let dead_peers = model.avoided_peers().filter(|(_, avoidance)| *avoidance == Avoidance::Always);
    dead_peers.filter(|(peer, _)| !peer.segments.is_empty()).map(|(peer, _)| &peer.spec.name)
}
