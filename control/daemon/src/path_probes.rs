//! Sends the path probes of `heddle doctor` through the running switch.

use std::collections::HashMap;

use dataplane::ids::{MacAddr, PortId};
use dataplane::pipeline::Egress;
use model::objects::Peer;
use pipelines::tables::Role;
use protocols::host_stack::ProbeEvent;
use protocols::path_probe::{Outcome, Path, PathResult, Probes};
use protocols::snooping::Outgoing;
use switch::Switch;
use switch::plane::sum;

#[derive(Debug, Default)]
pub(crate) struct PathProbes {
    probes: Probes,
    /// Each peer's received-frame counter at the start of the probe run.
    rx_baseline: HashMap<PortId, u64>,
}

impl PathProbes {
    pub(crate) fn start(switch: &Switch, is_member: impl Fn(&Peer) -> bool) -> Self {
        let paths = Path::in_networks(switch.inventory.objects(), |_| true, is_member);
        let peers = paths.iter().map(|path| path.peer().id);
        let rx_baseline = peers.map(|peer| (peer, rx_packets(switch, peer))).collect();
        Self { probes: Probes::new(paths), rx_baseline }
    }

    pub(crate) fn tick(&mut self, switch: &Switch) -> Option<Vec<PathResult>> {
        let mut frames = Vec::new();
        let is_running = self.probes.tick(|path, frame| {
            let to = Some(path_egress(switch, path)?);
            frames.push(Outgoing { host: path.network().host, to, frame: frame.into() });
            Ok(())
        });
        switch.plane.send_from_host_stack(frames);
        if is_running {
            return None;
        }
        let Self { probes, rx_baseline: baseline } = std::mem::take(self);
        let baseline = |peer| baseline.get(&peer).copied().unwrap_or_default();
        Some(probes.results(|peer| rx_packets(switch, peer).saturating_sub(baseline(peer))))
    }

    /// Records a peer's reply for its endpoint `mac`.
    pub(crate) fn on_reply(&mut self, switch: &Switch, reply: &ProbeEvent, mac: MacAddr) {
        let segment = switch.plane.tables().port(reply.host).role.segment();
        self.probes.answered(reply.from, segment, mac);
    }
}

/// The tunnel egress for a path, or the reason why it cannot transmit.
pub(crate) fn path_egress(switch: &Switch, path: &Path) -> Result<Egress, Outcome> {
    check_tunnel(switch, Egress { port: path.peer().id, segment: path.network().id })
}

/// Checks that a tunnel has a next hop, and an outbound SA if the network is encrypted.
pub(crate) fn check_tunnel(switch: &Switch, egress: Egress) -> Result<Egress, Outcome> {
    let tables = switch.plane.tables();
    let Role::Tunnel(tunnel) = &tables.port(egress.port).role else { return Err(Outcome::NoRoute) };
    match tunnel.network(egress.segment) {
        Some(network) if network.encrypted && tunnel.sealing.is_none() => Err(Outcome::NoSa),
        Some(_) if !tunnel.hops.is_empty() => Ok(egress),
        _ => Err(Outcome::NoRoute),
    }
}

fn rx_packets(switch: &Switch, peer: PortId) -> u64 {
    switch.plane.tunnel_counters(peer).map_or(0, |workers| sum(workers, |it| it.rx_packets.read()))
}
