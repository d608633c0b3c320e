//! The part of the switch that tracks the peers' next hops, path MTUs and SAs, and republishes the
//! tables when those change without a change to the model. SA rekeying reaches the workers here.
//! It also probes the peers, for their [liveness](crate::liveness).

mod hubs;
mod next_hops;
mod notices;
mod path_mtu;
mod probes;
mod problems;
mod sites;
mod static_sas;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::clock::since_epoch;
use config::Configuration;
use dataplane::ids::PortId;
use keys::{Batch, PathEvent, PeerId};
use model::check::Warning;
use model::objects::{Change, Model, Peer};
use model::{Avoidance, RoutedLink};
use netdev::netlink::Events;
use protocols::guest::notice::Notice;
use protocols::path_probe::Path;
use protocols::pmtu::{self, PathChange, Prober};

use crate::adjacency::{PeerPaths, Rerouted};
use crate::liveness::{Liveness, State};
use crate::nat_traversal::NegotiatedPath;
use crate::part::{Context, Part, Pass, Phase, Step, Transition, View, affects_ports};
use crate::plane::Device;
use crate::{SwitchError, compile, underlay_choice};
use next_hops::{NextHopTracker, peer_by_port};
use path_mtu::PmtuTracker;
use static_sas::StaticSaStore;

/// The monitors that keep the paths to all peers current.
pub struct Tunnels {
    next_hops: NextHopTracker,
    pmtu: PmtuTracker,
    /// The paths to the live members of the cluster; `None` once they are outdated.
    pub(crate) member_paths: Option<BTreeMap<probes::TunnelKey, Path>>,
    /// Whether this host is drained or stopping.
    pub(crate) is_leaving: bool,
    /// The peers whose backends load balancing avoids, by name.
    avoided: BTreeMap<String, Avoidance>,
    /// The states of the peers with an alternative, by which the routes were chosen.
    link_states: Vec<State>,
    /// The peers that may have lost their keys.
    stale_peers: Vec<PeerId>,
    /// When a packet was last sent to any peer.
    last_sent: Option<Instant>,
    pub(crate) static_sas: StaticSaStore,
    /// `host.keepalive`.
    keepalive_rounds: u32,
    hubs: hubs::Hubs,
    /// The routed links that the tables have.
    routed_links: Vec<RoutedLink>,
    sites: sites::Sites,
    pub(crate) path_watcher: underlay_choice::Watcher,
    was_underlay_open: bool,
}

impl Tunnels {
    pub(crate) fn handle_path_event(
        &mut self,
        event: pmtu::Event,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        match event {
            pmtu::Event::Change(change) => set_path_mtu(change, context)?,
            pmtu::Event::TunnelProbes(peer, probes) => {
                _ = self.pmtu.send_probes(peer, &probes, context)
            }
        }
        Ok(())
    }

    /// Applies `host.keepalive`.
    pub fn set_keepalive_interval(&mut self, interval: Duration) {
        self.keepalive_rounds = u32::try_from(interval.as_secs()).unwrap_or(u32::MAX);
    }

    /// Applies `encryption.port`.
    pub fn set_key_exchange_port(&mut self, port: u16) {
        self.sites.set_key_exchange_port(port);
    }

    /// Takes the peers that may have lost their keys, and cannot report that. Call it after each
    /// [`crate::Switch::maintain`].
    pub fn take_stale_peers(&mut self) -> Vec<PeerId> {
        std::mem::take(&mut self.stale_peers)
    }

    /// The static peers that are drained and the members behind a blocked tunnel, by name.
    pub const fn avoided_peers(&self) -> &BTreeMap<String, Avoidance> {
        &self.avoided
    }

    /// Whether a packet was sent to any peer in the last five seconds, as of the last call of
    /// [`crate::Switch::maintain`].
    pub fn has_sent_to_peers(&self) -> bool {
        self.last_sent.is_some_and(|time| time.elapsed() < Duration::from_secs(5))
    }

    /// The path MTU prober; `None` without an underlay.
    pub fn prober(&self) -> Option<&Rc<Prober>> {
        self.pmtu.prober()
    }

    pub(crate) fn new(instance: &str, config: &Configuration) -> Result<Self, SwitchError> {
        Ok(Self {
            next_hops: NextHopTracker::default(),
            pmtu: PmtuTracker::default(),
            member_paths: None,
            is_leaving: false,
            avoided: BTreeMap::new(),
            link_states: Vec::new(),
            stale_peers: Vec::new(),
            last_sent: None,
            static_sas: StaticSaStore::open(&config.host.state)?,
            keepalive_rounds: 0,
            hubs: hubs::Hubs::default(),
            routed_links: Vec::new(),
            sites: sites::Sites::new(instance, config),
            path_watcher: underlay_choice::Watcher::default(),
            was_underlay_open: false,
        })
    }

    /// Removes what heddle has added to the kernel for its next hops and routed links.
    pub(crate) fn close(&mut self, context: &Context<'_>) {
        self.next_hops.close();
        self.sites.close(context);
    }

    fn update_routed_links(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let model = context.model();
        if self.routed_links != model.routed_links() {
            let mut tables = (*context.plane.tables()).clone();
            compile::put_routed_links(&mut tables, &self.routed_links, model);
            context.plane.publish(tables)?;
            self.routed_links = model.routed_links().to_vec();
        }
        Ok(())
    }

    pub(crate) fn install_negotiated_sas(
        &mut self,
        batches: Vec<Batch>,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        let model = context.model();
        // The peer may have been removed during the key exchange.
        let has_peer =
            |batch: &Batch| model.peers.values().any(|peer| PeerId::from(&**peer) == batch.peer);
        let batches: Vec<_> = batches.into_iter().filter(has_peer).collect();
        let ports: BTreeSet<_> = batches.iter().map(|batch| batch.peer.port).collect();
        let peers = model.peers.values().filter(|peer| ports.contains(&peer.id));
        let old_addresses = Vec::from_iter(peers.map(|peer| (peer, context.paths.address(peer))));
        for batch in &batches {
            if let Some(PathEvent::Negotiated(path)) = batch.path_event() {
                context.paths.set_path(batch.peer.port, path);
            }
            context.paths.apply_sa_commands(batch.peer, &batch.commands);
        }
        let mut rerouted = Rerouted::Peers(ports);
        for (peer, old_address) in old_addresses {
            if context.paths.address(peer) != old_address {
                rerouted = rerouted.union(self.move_peer(peer, context));
            }
            self.pmtu.update_peer(peer, context.paths);
        }
        context.reroute(&rerouted)?;
        for batch in batches {
            self.notify_peer(&batch, context);
            batch.published();
        }
        Ok(())
    }

    /// Moves the tunnel to a peer behind NAT to the source of its newest packet.
    fn follow_peer(&mut self, port: PortId, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let model = context.model();
        let destination =
            |paths: &PeerPaths| paths.negotiated_path(port).and_then(NegotiatedPath::destination);
        let Some(old) = destination(context.paths) else { return Ok(()) };
        let Some(local) = context.paths.local_address(model, port) else { return Ok(()) };
        context.paths.update_path(port, |path, sas| {
            path.follow(sas.inbound().filter_map(|sa| sa.last_source()), local);
        });
        let Some(new) = destination(context.paths).filter(|new| *new != old) else {
            return Ok(());
        };
        let Some(peer) = model.peers.values().find(|peer| peer.id == port) else { return Ok(()) };
        tracing::info!(peer = peer.spec.name, address = %new, "peer behind NAT has a new mapping");
        if new.ip() == old.ip() {
            return Ok(());
        }
        let rerouted = self.move_peer(peer, context);
        context.reroute(&rerouted)
    }

    /// Asks a peer for new keys, or shows it this host's NAT mapping once those are installed.
    fn notify_peer(&mut self, batch: &Batch, context: &mut Context<'_>) {
        let port = batch.peer.port;
        let is_behind_nat =
            context.paths.negotiated_path(port).is_some_and(|path| path.path().is_behind_nat);
        let is_outbound =
            |command: &keys::Command| matches!(command, keys::Command::InstallOutbound(_));
        if batch.path_event() == Some(PathEvent::RekeyDue) {
            context.send_notice((port, true), &Notice::RekeyRequest);
        } else if is_behind_nat && batch.commands.iter().any(is_outbound) {
            context.send_notice((port, true), &Notice::Keepalive);
        }
        if batch.commands.iter().any(is_outbound) {
            self.hubs.ask_again(port, context);
        }
    }

    /// Retries starting the path MTU prober when the underlay's port opens, since the underlay
    /// address can be bound then.
    fn retry_prober(&mut self, context: &Context<'_>) {
        let model = context.model();
        let port = model.underlay.as_ref().and_then(|underlay| context.ports.port(underlay.id));
        let is_open = port.is_some_and(|port| matches!(port.device, Device::Socket { .. }));
        if is_open && !self.was_underlay_open && self.pmtu.prober().is_none() {
            self.pmtu.update(model, context.paths);
        }
        self.was_underlay_open = is_open;
    }

    /// Passes added and changed peers to the next-hop monitor and the prober.
    fn add_peers(&mut self, changes: &[Change], model: &Model, paths: &mut PeerPaths) {
        // A prober that failed to open its sockets may succeed now.
        if self.pmtu.prober().is_none() {
            self.pmtu.update(model, paths);
        }
        for change in changes {
            match change {
                Change::UnderlayAdded(_) | Change::UnderlayChanged { .. } => {
                    self.next_hops.add_peers(model.peers.values(), paths);
                    self.pmtu.update(model, paths);
                }
                Change::PeerAdded(peer) | Change::PeerChanged { new: peer, .. } => {
                    if let Change::PeerChanged { old, .. } = change
                        && old.address != peer.address
                        && let Some(address) = peer.known_address()
                    {
                        paths.update_path(peer.id, |path, _| path.move_to(address));
                        if paths.is_cluster_member(&peer.spec.name) {
                            *paths.liveness_mut(peer.id) = Liveness::default();
                        }
                    }
                    self.next_hops.add_peers([peer], paths);
                    self.pmtu.update_peer(peer, paths);
                }
                _ => {}
            }
        }
    }

    fn remove_peers(&mut self, removals: &[Change], model: &Model, paths: &mut PeerPaths) {
        for change in removals {
            match change {
                Change::PeerRemoved(peer) => {
                    self.avoided.remove(&peer.spec.name);
                    self.next_hops.remove(peer.id);
                    self.pmtu.prober().inspect(|prober| prober.remove(peer.id));
                    paths.remove(peer.id);
                }
                Change::UnderlayRemoved(_) => self.pmtu.update(model, paths),
                _ => {}
            }
        }
    }

    /// Resolves the next hops and probes the path of a peer whose address has changed.
    fn move_peer(&mut self, peer: &Arc<Peer>, context: &mut Context<'_>) -> Rerouted {
        self.next_hops.add_peers([peer], context.paths);
        self.pmtu.update_peer(peer, context.paths);
        let rerouted = self.next_hops.resolve(context.ports, context.model(), context.paths);
        rerouted.union(Rerouted::Peers(BTreeSet::from([peer.id])))
    }

    /// Resolves the next hops of peers and external hosts, and publishes any changes.
    fn update_next_hops(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let model = context.model();
        let changed_peers = self.next_hops.resolve(context.ports, model, context.paths);
        context.reroute(&changed_peers)?;
        let tables = compile::update_direct_egress(&context.plane.tables(), model, context.paths);
        tables.map_or(Ok(()), |tables| Ok(context.plane.publish(tables)?))
    }

    /// Switches the underlay between UDP sockets and AF_XDP, as direct server return requires. The
    /// published tables must already have the next hops.
    fn update_underlay(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let model = context.model();
        let Some(underlay) = &model.underlay else { return Ok(()) };
        let peer = self.next_hops.xdp_unreachable_peer(model);
        context.ports.set_xdp_unreachable_peer(underlay.id, peer);
        if context.ports.update_underlay_io(context.plane, underlay.id)? {
            self.update_next_hops(context)?;
        }
        Ok(())
    }
}

impl Part for Tunnels {
    fn follow(
        &mut self,
        phase: Phase,
        plan: &mut Transition,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        let Transition { changes, removals, additions, next, .. } = &*plan;
        let Context { plane, ports, paths, static_sas, .. } = context;
        match phase {
            Phase::Prepare => {
                let has_new_fences = plane.fences.follow(changes, next, Instant::now());
                if has_new_fences && changes.is_empty() {
                    plane.publish((*plane.tables()).clone())?;
                }
            }
            Phase::Remove => self.remove_peers(removals, next, paths),
            Phase::Add if !additions.is_empty() => {
                self.add_peers(additions, next, paths);
                let rerouted = self.next_hops.resolve(ports, next, paths);
                plan.rerouted =
                    rerouted.union(paths.install_static_sas(next, static_sas, since_epoch()));
                self.static_sas.adopt(paths, plane);
            }
            Phase::Settle => {
                self.update_underlay(context)?;
                self.update_routed_links(context)?;
                self.member_paths = None;
                self.choose_peers(context);
                self.sites.follow(affects_ports(changes), context);
                self.hubs.follow(context)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn reconcile(
        &mut self,
        step: Step,
        pass: &mut Pass,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        match step {
            Step::Repair => {}
            Step::Settle => {
                let Events { links, routes, .. } = &pass.events;
                self.path_watcher.has_link_events |= !links.is_empty();
                self.retry_prober(context);
                self.sites.reconcile(!links.is_empty() || !routes.is_empty(), context);
                self.update_next_hops(context)?;
                self.update_underlay(context)?;
            }
            Step::Maintain => {
                self.run_round(context)?;
                self.hubs.maintain(context)?;
                self.static_sas.maintain(context.paths);
            }
        }
        Ok(())
    }

    fn problems(&self, view: View<'_>) -> Vec<Warning> {
        self.link_problems(view)
    }
}

fn set_path_mtu(change: PathChange, context: &mut Context<'_>) -> Result<(), SwitchError> {
    let PathChange { peer, mtu, state } = change;
    let model = context.model();
    let Some(config::PeerConfig { name, .. }) = peer_by_port(model, peer) else {
        return Ok(());
    };
    tracing::debug!(peer = name, mtu, ?state, "path MTU");
    let device_mtu = model.underlay.as_ref().map(|underlay| underlay.mtu.bytes());
    let old_mtu = context.paths.mtu(peer).or(device_mtu);
    context.paths.set_mtu(peer, mtu);
    if old_mtu == Some(mtu) {
        return Ok(());
    }
    tracing::info!(peer = name, mtu, "path MTU changed");
    let changed_peers = Rerouted::Peers(BTreeSet::from([peer]));
    context.reroute(&changed_peers)
}
