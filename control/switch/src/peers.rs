//! Tracks the peers' next hops, path MTUs and SAs, and republishes the tables when those change
//! without a change to the model. SA rekeying reaches the workers here.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::clock::since_epoch;
use dataplane::ids::PortId;
use keys::{Batch, PathEvent, PeerId};
use model::objects::{Change, Model, Peer};
use protocols::guest::notice::Notice;
use protocols::pmtu::PathChange;

use crate::adjacency::{PeerPaths, Rerouted};
use crate::keepalive::Keepalives;
use crate::nat_traversal::NegotiatedPath;
use crate::next_hops::{NextHopTracker, peer_by_port};
use crate::path_mtu::PmtuTracker;
use crate::plane::{Device, Plane, Ports};
use crate::{Switch, SwitchError, compile};

/// The state of the paths to all peers, and the monitors that keep it current.
#[derive(Default)]
pub(crate) struct PeerTracker {
    pub(crate) paths: PeerPaths,
    pub(crate) next_hops: NextHopTracker,
    pub(crate) pmtu: PmtuTracker,
    pub(crate) keepalives: Keepalives,
    was_underlay_open: bool,
}

impl Switch {
    /// Applies a peer's new path MTU.
    pub fn set_path_mtu(&mut self, change: PathChange) -> Result<(), SwitchError> {
        let PathChange { peer, mtu, state } = change;
        let model = self.inventory.objects();
        let Some(config::PeerConfig { name, .. }) = peer_by_port(model, peer) else {
            return Ok(());
        };
        tracing::debug!(peer = name, mtu, ?state, "path MTU");
        let device_mtu = model.underlay.as_ref().map(|underlay| underlay.mtu.bytes());
        let old_mtu = self.peers.paths.mtu(peer).or(device_mtu);
        self.peers.paths.set_mtu(peer, mtu);
        if old_mtu == Some(mtu) {
            return Ok(());
        }
        tracing::info!(peer = name, mtu, "path MTU changed");
        let changed_peers = Rerouted::Peers(BTreeSet::from([peer]));
        self.peers.publish(&mut self.plane, model, &changed_peers)
    }

    /// Installs the static SAs and republishes the tables. Use it when the SAs have changed but the
    /// model has not.
    pub fn install_static_sas(&mut self) -> Result<(), SwitchError> {
        let model = self.inventory.objects();
        let changed_peers = self.peers.paths.install_static_sas(model, &self.manual, since_epoch());
        self.peers.publish(&mut self.plane, model, &changed_peers)
    }

    /// Installs negotiated SAs, and confirms each batch once all workers use it.
    pub fn install_negotiated_sas(&mut self, batches: Vec<Batch>) -> Result<(), SwitchError> {
        let model = self.inventory.objects();
        // The peer may have been removed during the key exchange.
        let has_peer =
            |batch: &Batch| model.peers.values().any(|peer| PeerId::from(&**peer) == batch.peer);
        let batches: Vec<_> = batches.into_iter().filter(has_peer).collect();
        let ports: BTreeSet<_> = batches.iter().map(|batch| batch.peer.port).collect();
        let peers = model.peers.values().filter(|peer| ports.contains(&peer.id));
        let old_addresses =
            Vec::from_iter(peers.map(|peer| (peer, self.peers.paths.address(peer))));
        for batch in &batches {
            if let Some(PathEvent::Negotiated(path)) = batch.path_event() {
                self.peers.paths.set_path(batch.peer.port, path);
            }
            self.peers.paths.apply_sa_commands(batch.peer, &batch.commands);
        }
        let mut rerouted = Rerouted::Peers(ports);
        for (peer, old_address) in old_addresses {
            if self.peers.paths.address(peer) != old_address {
                rerouted = rerouted.union(self.peers.move_peer(&self.ports, model, peer));
            }
        }
        self.peers.publish(&mut self.plane, model, &rerouted)?;
        for batch in batches {
            self.notify_peer(&batch);
            batch.published();
        }
        Ok(())
    }

    /// Moves the tunnel to a peer behind NAT to the source of its newest packet.
    pub(crate) fn follow_peer(&mut self, port: PortId) -> Result<(), SwitchError> {
        let model = self.inventory.objects();
        let destination =
            |paths: &PeerPaths| paths.negotiated_path(port).and_then(NegotiatedPath::destination);
        let Some((old, underlay)) = destination(&self.peers.paths).zip(model.underlay.as_ref())
        else {
            return Ok(());
        };
        self.peers.paths.update_path(port, |path, sas| {
            path.follow(sas.inbound().filter_map(|sa| sa.last_source()), underlay.address);
        });
        let Some(new) = destination(&self.peers.paths).filter(|new| *new != old) else {
            return Ok(());
        };
        let Some(peer) = model.peers.values().find(|peer| peer.id == port) else { return Ok(()) };
        tracing::info!(peer = peer.spec.name, address = %new, "peer behind NAT has a new mapping");
        if new.ip() == old.ip() {
            return Ok(());
        }
        let rerouted = self.peers.move_peer(&self.ports, model, peer);
        self.peers.publish(&mut self.plane, model, &rerouted)
    }

    /// Asks a peer for new keys, or shows it this host's NAT mapping once those are installed.
    fn notify_peer(&self, batch: &Batch) {
        let port = batch.peer.port;
        let is_behind_nat =
            self.peers.paths.negotiated_path(port).is_some_and(|path| path.path().is_behind_nat);
        let is_outbound =
            |command: &keys::Command| matches!(command, keys::Command::InstallOutbound(_));
        if batch.path_event() == Some(PathEvent::RekeyDue) {
            self.send_notice(port, &Notice::RekeyRequest);
        } else if is_behind_nat && batch.commands.iter().any(is_outbound) {
            self.send_notice(port, &Notice::Keepalive);
        }
    }
}

impl PeerTracker {
    /// Retries starting the path MTU prober when the underlay's port opens, since the underlay
    /// address can be bound then.
    pub(crate) fn retry_prober(&mut self, ports: &Ports, model: &Model) {
        let port = model.underlay.as_ref().and_then(|underlay| ports.port(underlay.id));
        let is_open = port.is_some_and(|port| matches!(port.device, Device::Driven { .. }));
        if is_open && !self.was_underlay_open && self.pmtu.prober().is_none() {
            self.pmtu.update(model, &self.paths);
        }
        self.was_underlay_open = is_open;
    }

    /// Passes added and changed peers to the next-hop monitor and the prober.
    pub(crate) fn apply_changes(&mut self, changes: &[Change], model: &Model) {
        // A prober that failed to open its sockets may succeed now.
        if self.pmtu.prober().is_none() {
            self.pmtu.update(model, &self.paths);
        }
        for change in changes {
            match change {
                Change::UnderlayAdded(_) | Change::UnderlayChanged { .. } => {
                    self.next_hops.add_peers(model.peers.values(), &self.paths);
                    self.pmtu.update(model, &self.paths);
                }
                Change::PeerAdded(peer) | Change::PeerChanged { new: peer, .. } => {
                    if let Change::PeerChanged { old, .. } = change
                        && old.address != peer.address
                        && let Some(address) = peer.known_address()
                    {
                        self.paths.update_path(peer.id, |path, _| path.move_to(address));
                    }
                    self.next_hops.add_peers([peer], &self.paths);
                    self.pmtu.update_peer(peer, &self.paths);
                }
                _ => {}
            }
        }
    }

    /// Resolves the next hops and probes the path of a peer whose address has changed.
    pub(crate) fn move_peer(&mut self, ports: &Ports, model: &Model, peer: &Arc<Peer>) -> Rerouted {
        self.next_hops.add_peers([peer], &self.paths);
        self.pmtu.update_peer(peer, &self.paths);
        let rerouted = self.next_hops.resolve(ports, model, &mut self.paths);
        rerouted.union(Rerouted::Peers(BTreeSet::from([peer.id])))
    }

    pub(crate) fn remove(&mut self, peer: PortId) {
        self.keepalives.remove(&peer);
        self.next_hops.remove(peer);
        self.pmtu.prober().inspect(|prober| prober.remove(peer));
        self.paths.remove(peer);
    }

    /// Resolves the next hops of peers and external hosts, and publishes any changes.
    pub(crate) fn update_next_hops(
        &mut self,
        plane: &mut Plane,
        ports: &Ports,
        model: &Model,
    ) -> Result<(), SwitchError> {
        let changed_peers = self.next_hops.resolve(ports, model, &mut self.paths);
        self.publish(plane, model, &changed_peers)?;
        let tables = compile::update_direct_egress(&plane.tables(), model, &self.paths);
        tables.map_or(Ok(()), |tables| Ok(plane.publish(tables)?))
    }

    /// Switches the underlay between UDP sockets and AF_XDP, as direct server return requires. The
    /// published tables must already have the next hops.
    pub(crate) fn update_underlay(
        &mut self,
        plane: &mut Plane,
        ports: &mut Ports,
        model: &Model,
    ) -> Result<(), SwitchError> {
        let Some(underlay) = &model.underlay else { return Ok(()) };
        let peer = self.next_hops.xdp_unreachable_peer(model);
        ports.set_xdp_unreachable_peer(underlay.id, peer);
        if ports.update_underlay_io(plane, underlay.id)? {
            self.update_next_hops(plane, ports, model)?;
        }
        Ok(())
    }

    fn publish(
        &self,
        plane: &mut Plane,
        model: &Model,
        rerouted: &Rerouted,
    ) -> Result<(), SwitchError> {
        if rerouted.is_empty() {
            return Ok(());
        }
        Ok(plane.publish(compile::reroute(&plane.tables(), rerouted, model, &self.paths))?)
    }
}
