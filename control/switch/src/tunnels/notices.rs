//! Sends and receives heddle's own frames in the tunnels. Each of them passes here, so that the
//! peer's [liveness](crate::liveness) takes none for traffic, and every reply for a sign of life.

use dataplane::ids::{PortId, SegmentId};
use dataplane::pipeline::Egress;
use keys::PeerId;
use model::objects::Peer;
use pipelines::tables::Role;
use protocols::guest::Event;
use protocols::guest::notice::{MtuProbe, Notice};
use protocols::host_stack::ProbeEvent;
use protocols::pmtu::Probe;
use protocols::snooping::Outgoing;

use super::Tunnels;
use super::hubs::{network_of, send_role};
use super::next_hops::peer_by_port;
use super::probes::TunnelKey;
use crate::SwitchError;
use crate::liveness::Liveness;
use crate::part::Context;
use crate::sa::negotiated::NegotiatedSas;

impl Tunnels {
    /// Handles a notice, if it has come through a tunnel. Returns the peer that has asked for keys.
    pub(crate) fn receive(
        &mut self,
        event: &Event,
        notice: &Notice,
        context: &mut Context<'_>,
    ) -> Result<Option<PeerId>, SwitchError> {
        let Some(from @ (segment, port)) = context.peer_of(event) else { return Ok(None) };
        let is_encrypted = context.plane.tables().port(port).role.encrypts(segment);
        let is_negotiated = is_encrypted && context.paths.negotiated_path(port).is_some();
        self.follow_peer(port, context)?;
        self.record((port, is_encrypted), context, |it| it.on_notice(is_encrypted, notice));
        match *notice {
            Notice::Keepalive => context.send_to_peer(from, &Notice::KeepaliveReply),
            Notice::Role { is_hub, is_reply } => {
                self.hubs.receive(from, [is_hub, is_reply], context)?;
            }
            Notice::Drain { asks: true, .. } if !self.is_leaving => {
                context.send_to_peer(from, &Notice::Drain { is_drained: false, asks: false });
            }
            _ if !is_negotiated => {}
            Notice::MtuProbe(probe) => context.send_to_peer(from, &Notice::MtuProbeReply(probe)),
            Notice::MtuProbeReply(MtuProbe { size, sequence, token }) => {
                let probe = Probe { size, sequence, token };
                self.pmtu.prober().inspect(|prober| prober.on_tunnel_reply(port, probe));
            }
            Notice::RekeyRequest => {
                return Ok(context.paths.negotiated_sas(port).map(NegotiatedSas::peer));
            }
            _ => {}
        }
        Ok(None)
    }

    /// Handles the reply to a path probe. Returns whether a probe of this round was unanswered.
    pub(crate) fn receive_answer(&mut self, reply: &ProbeEvent, context: &mut Context<'_>) -> bool {
        let tables = context.plane.tables();
        let (role, segment) =
            (&tables.port(reply.from).role, tables.port(reply.host).role.segment());
        let key = (reply.from, role.encrypts(segment));
        matches!(role, Role::Tunnel(_)) && self.record(key, context, |it| it.on_reply(key.1))
    }

    /// Tells a static peer that this host is leaving, and asks one that has said so whether it still
    /// is. A version that knows no drain answers only the query for its role.
    pub(crate) fn send_drain_notice(&self, peer: &Peer, context: &mut Context<'_>) {
        let (is_drained, asks) = (self.is_leaving, context.paths.liveness(peer.id).is_drained());
        let is_due = (is_drained || asks) && !context.paths.is_cluster_member(&peer.spec.name);
        let Some(&segment) = peer.segments.last().filter(|_| is_due) else { return };
        context.send_to_peer((segment, peer.id), &Notice::Drain { is_drained, asks });
        if asks {
            send_role((segment, peer.id), false, context);
        }
    }

    /// Passes what has arrived to a peer's liveness.
    fn record<T>(
        &mut self,
        key: TunnelKey,
        context: &mut Context<'_>,
        event: impl FnOnce(&mut Liveness) -> T,
    ) -> T {
        let summary = |it: &Liveness| (it.tunnel(key.1).fault().is_some(), it.avoidance());
        let liveness = context.paths.liveness_mut(key.0);
        let (old, result, new) = (summary(liveness), event(liveness), summary(liveness));
        if old.0 && !new.0 {
            let peer = peer_by_port(context.model(), key.0).map(|peer| &*peer.name);
            tracing::info!(peer, is_encrypted = key.1, "the tunnel works again");
        }
        if old.1 != new.1 {
            self.list_avoided(context);
        }
        result
    }
}

impl Context<'_> {
    /// Whether the tunnel to a peer has the keys that a network needs.
    pub(crate) fn can_send_to(&self, (segment, port): (SegmentId, PortId)) -> bool {
        !self.plane.tables().port(port).role.encrypts(segment)
            || self.paths.outbound_sas(port).is_some()
    }

    /// Sends a notice through the tunnel to a peer in one network, unless the keys are missing.
    pub(crate) fn send_to_peer(&mut self, (segment, port): (SegmentId, PortId), notice: &Notice) {
        let network = network_of(self.model(), segment);
        let Some(network) = network.filter(|_| self.can_send_to((segment, port))) else { return };
        let (to, frame) = (Some(Egress { port, segment }), notice.frame(0).into());
        self.send_to_peers(vec![Outgoing { host: network.host, to, frame }]);
    }

    /// Sends a notice in any network of a tunnel. The peer may lack one, so only the first keepalive
    /// is sent in just one.
    pub(super) fn send_notice(&mut self, key: TunnelKey, notice: &Notice) {
        let lost = self.paths.liveness(key.0).tunnel(key.1).unanswered_rounds;
        self.send_in_networks(key, lost > 1 || *notice == Notice::RekeyRequest, &notice.frame(0));
    }

    /// Sends a frame in the first network of a tunnel, or in all.
    pub(super) fn send_in_networks(&mut self, key: TunnelKey, in_all: bool, frame: &[u8]) {
        let tables = self.plane.tables();
        let Role::Tunnel(tunnel) = &tables.port(key.0).role else { return };
        let networks = tunnel.networks.iter().filter(|network| network.encrypted == key.1);
        let frames = networks.take(if in_all { usize::MAX } else { 1 }).filter_map(|network| {
            let host = tables.segment(network.segment)?.host.as_ref()?.port;
            let to = Some(Egress { port: key.0, segment: network.segment });
            Some(Outgoing { host, to, frame: frame.into() })
        });
        self.send_to_peers(frames.collect());
    }

    /// Sends probes, notices or replies.
    pub(crate) fn send_to_peers(&mut self, frames: Vec<Outgoing>) {
        let tables = self.plane.tables();
        for Outgoing { to, frame, .. } in &frames {
            if let Some(Egress { port, segment }) = *to {
                let is_encrypted = tables.port(port).role.encrypts(segment);
                self.paths.liveness_mut(port).on_own_frame(is_encrypted, frame.len() as u64);
            }
        }
        if !frames.is_empty() {
            self.plane.send_from_host_stack(frames);
        }
    }

    /// The network and the peer from whose tunnel a notice has come, if it has.
    pub(crate) fn peer_of(&self, event: &Event) -> Option<(SegmentId, PortId)> {
        let tables = self.plane.tables();
        matches!(tables.port(event.from).role, Role::Tunnel(_))
            .then(|| (tables.port(event.subject).role.segment(), event.from))
    }
}
