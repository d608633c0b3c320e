//! Runs the rounds of the peers' [liveness](crate::liveness): samples the counters, and sends the
//! probes that are due.
//!
//! A static peer gets keepalives, which also hold NAT mappings and show it a new one. A cluster
//! member gets path probes in the networks that have services, since a firewall can pass gossip
//! and drop VXLAN or ESP.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use dataplane::ids::PortId;
use dataplane::pipeline::Egress;
use model::Avoidance;
use model::objects::{Model, Network, Peer};
use pipelines::tables::Role;
use protocols::guest::notice::Notice;
use protocols::path_probe::Path;
use protocols::snooping::Outgoing;

use super::Tunnels;
use crate::SwitchError;
use crate::liveness::{Probes, Schedule, Tunnel};
use crate::part::Context;
use crate::plane::sum;
use crate::sa::negotiated::NegotiatedSas;

/// A peer's port, and whether the tunnel is its encrypted one.
pub(crate) type TunnelKey = (PortId, bool);

impl Tunnels {
    pub(super) fn run_round(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        self.member_paths.get_or_insert_with(|| member_paths(context));
        let replaceable = BTreeSet::from_iter(with_alternatives(context.model()).map(|it| it.0));
        for peer in context.model().peers.values() {
            self.follow_peer(peer.id, context)?;
            self.tick(peer, &replaceable, context);
            self.send_probes(peer, false, context);
            self.send_probes(peer, true, context);
            self.send_drain_notice(peer, context);
        }
        self.list_avoided(context);
        self.choose_peers(context);
        Ok(())
    }

    pub(crate) fn list_avoided(&mut self, context: &Context<'_>) {
        let avoided = context.model().peers.values().filter_map(|peer| {
            let avoidance = context.paths.liveness(peer.id).avoidance()?;
            Some((peer.spec.name.clone(), avoidance))
        });
        self.avoided = avoided.collect();
    }

    /// Moves the subnets that several peers list to the first that is alive.
    pub(super) fn choose_peers(&mut self, context: &mut Context<'_>) {
        let mut states = Vec::new();
        for (key, name) in with_alternatives(context.model()) {
            let is_avoided = context.paths.is_cluster_member(name)
                && context.model().peer_avoidance(name).is_some();
            let is_unusable = is_avoided || !has_keys(key, context);
            let liveness = context.paths.liveness_mut(key.0);
            liveness.set_unusable(is_unusable);
            states.push(liveness.state());
        }
        if std::mem::replace(&mut self.link_states, states) != self.link_states {
            self.sites.reconcile(true, context);
        }
    }

    fn tick(&mut self, peer: &Peer, replaceable: &BTreeSet<TunnelKey>, context: &mut Context<'_>) {
        let counters = context.plane.tunnel_counters(peer.id).map_or(&[][..], Vec::as_slice);
        let all =
            [sum(counters, |it| it.tx_packets.read()), sum(counters, |it| it.rx_packets.read())];
        let tunnels = [(peer.id, false), (peer.id, true)].map(|key| {
            let sas = context.paths.negotiated_sas(peer.id).filter(|_| key.1);
            let has_alternative = replaceable.contains(&key);
            let schedule = Schedule { probes: self.probes(key, context), has_alternative };
            let counts = sas.map_or(all, NegotiatedSas::packet_counts);
            // A member's tunnel without an SA is blocked, so its probes go on.
            if has_keys(key, context) || schedule.probes == Probes::Paths {
                (counts, schedule)
            } else {
                Default::default()
            }
        });
        let liveness = context.paths.liveness_mut(peer.id);
        let traffic_bytes = liveness.tick(tunnels, sum(counters, |it| it.tx_bytes.read()));
        self.pmtu.prober().inspect(|prober| prober.note_traffic(peer.id, traffic_bytes));
        if liveness.tunnel(false).has_sent {
            self.last_sent = Some(Instant::now());
        }
        let needs_keys = liveness.tunnel(true).needs_keys();
        let sas = context.paths.negotiated_sas(peer.id);
        let stale_sas = sas.filter(|sas| needs_keys || sas.rejects_sequence_numbers());
        self.stale_peers.extend(stale_sas.map(NegotiatedSas::peer));
    }

    fn probes(&self, key: TunnelKey, context: &Context<'_>) -> Probes {
        let interval = self.keepalive_rounds;
        match context.paths.negotiated_path(key.0).filter(|_| key.1) {
            _ if self.member_path(key).is_some() => Probes::Paths,
            Some(path) => Probes::Keepalives { has_nat: path.path().has_nat(), interval },
            None => Probes::None,
        }
    }

    fn send_probes(&self, peer: &Peer, is_encrypted: bool, context: &mut Context<'_>) {
        let key @ (port, _) = (peer.id, is_encrypted);
        let tunnel = *context.paths.liveness(port).tunnel(is_encrypted);
        log_new_fault(peer, &tunnel, is_encrypted);
        // Without an SA or a next hop, the probes count as lost.
        if tunnel.open_probes == 0 || !has_keys(key, context) || !has_next_hop(port, context) {
            return;
        }
        let Some(path) = self.member_path(key) else {
            return context.send_notice(key, &Notice::Keepalive);
        };
        let (host, to) = (path.network().host, Some(Egress { port, segment: path.network().id }));
        let probes = path.short_probes().take(tunnel.open_probes);
        context.send_to_peers(probes.map(|it| Outgoing { host, to, frame: it.into() }).collect());
    }

    fn member_path(&self, key: TunnelKey) -> Option<&Path> {
        self.member_paths.as_ref()?.get(&key)
    }
}

/// The tunnels of the peers that list a subnet of another peer, each with the peer's name.
fn with_alternatives(model: &Model) -> impl Iterator<Item = (TunnelKey, &str)> {
    model.routed_links().iter().flat_map(|link| {
        let peers = link.peers.iter().filter(|it| it.has_alternative).map(|it| &it.peer);
        peers.map(|peer| ((peer.id, link.network.spec.is_encrypted()), &*peer.spec.name))
    })
}

fn has_keys((port, is_encrypted): TunnelKey, context: &Context<'_>) -> bool {
    !is_encrypted || context.paths.outbound_sas(port).is_some()
}

fn has_next_hop(port: PortId, context: &Context<'_>) -> bool {
    matches!(&context.plane.tables().port(port).role, Role::Tunnel(it) if !it.hops.is_empty())
}

fn member_paths(context: &Context<'_>) -> BTreeMap<TunnelKey, Path> {
    let model = context.model();
    let is_live_member = |Peer { spec, .. }: &Peer| {
        context.paths.is_cluster_member(&spec.name)
            && model.peer_avoidance(&spec.name) != Some(Avoidance::Always)
    };
    let has_service = |network: &Network| model.services_of(network.id).next().is_some();
    let paths = Path::in_networks(model, has_service, is_live_member).into_iter();
    let paths = paths.filter(|path| is_live_member(path.peer()));
    paths.map(|path| ((path.peer().id, path.network().spec.is_encrypted()), path)).collect()
}

fn log_new_fault(Peer { spec, address, .. }: &Peer, tunnel: &Tunnel, is_encrypted: bool) {
    match tunnel.fault().filter(|_| tunnel.unanswered_rounds == tunnel.max_lost() + 1) {
        Some(_) if tunnel.schedule.probes == Probes::Paths => tracing::warn!(
            name = spec.name, %address,
            "{} tunnel does not answer probes, so the backends behind it are avoided: run `heddle doctor`",
            if is_encrypted { "ESP" } else { "VXLAN" }
        ),
        Some(fault) => tracing::warn!(peer = spec.name, "the tunnel {fault}"),
        None => {}
    }
}
