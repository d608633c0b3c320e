//! Starts and stops path MTU discovery as the underlay changes, and keeps the prober's list of
//! peers current.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use dataplane::ids::PortId;
use dataplane::wire::{esp, ipv4, ipv6, udp, vxlan};
use model::Underlay;
use model::objects::{Model, Peer};
use pipelines::mtu_probe;
use pipelines::tables::Role;
use protocols::guest::notice::{MtuProbe, Notice};
use protocols::pmtu::{Options, Probe, Prober, State, Timing};

use crate::adjacency::PeerPaths;
use crate::part::Context;

/// What ESP and VXLAN add to a frame, without padding.
const ESP_VXLAN_LEN: usize =
    esp::HEADER_LEN + udp::HEADER_LEN + vxlan::HEADER_LEN + esp::TRAILER_LEN + esp::ICV_LEN;

/// Holds the path MTU prober while the underlay has an address.
#[derive(Default)]
pub(crate) struct PmtuTracker {
    prober: Option<(LocalEndpoint, Rc<Prober>)>,
}

/// This host's address on the underlay, and the UDP port of VXLAN.
type LocalEndpoint = (IpAddr, u16);

impl PmtuTracker {
    /// Starts, stops or updates the prober for the model's underlay and peers.
    pub(crate) fn update(&mut self, model: &Model, paths: &PeerPaths) {
        let has_address = |underlay: &&Arc<Underlay>| !underlay.address.is_unspecified();
        let Some(underlay) = model.underlay.as_ref().filter(has_address) else {
            self.prober = None;
            return;
        };
        self.start_prober(underlay);
        if let Some((_, prober)) = &self.prober {
            prober.set_mtu(underlay.mtu.bytes());
        }
        for peer in model.peers.values() {
            self.update_peer(peer, paths);
        }
    }

    /// Probes the path to a peer's current address.
    pub(crate) fn update_peer(&self, peer: &Peer, paths: &PeerPaths) {
        match (self.prober(), paths.address(peer)) {
            (Some(prober), Some(address)) if paths.negotiated_path(peer.id).is_some() => {
                prober.insert_tunnel(peer.id, address);
            }
            (Some(prober), Some(address)) => prober.insert(peer.id, address),
            (Some(prober), None) => prober.remove(peer.id),
            (None, _) => {}
        }
    }

    /// Sends probes through a peer's encrypted tunnel.
    pub(crate) fn send_probes(
        &self,
        port: PortId,
        probes: &[Probe],
        context: &mut Context<'_>,
    ) -> Option<()> {
        let tables = context.plane.tables();
        let Role::Tunnel(tunnel) = &tables.port(port).role else { return None };
        let sa = tunnel.sealing.as_ref()?.iter().next()?;
        // The peer may lack a network, so each is tried while nothing is answered.
        let state = self.prober()?.status(port)?.state;
        let in_all = matches!(state, State::Base | State::Unanswered);
        let ip_len =
            if tunnel.underlay.address.is_ipv4() { ipv4::HEADER_LEN } else { ipv6::HEADER_LEN };
        let overhead = ip_len + sa.in_udp.map_or(0, |_| udp::HEADER_LEN) + ESP_VXLAN_LEN;
        let device_mtu = usize::from(context.model().underlay.as_ref()?.mtu.bytes());
        for &Probe { size, sequence, token } in probes {
            let notice = Notice::MtuProbe(MtuProbe { size, sequence, token });
            let mut frame = notice.frame(mtu_probe::SOURCE.to_u64());
            // ESP has only lengths that are multiples of four. A longer probe proves `size` too.
            let size = usize::from(size).next_multiple_of(4).min(device_mtu / 4 * 4);
            frame.resize(size.saturating_sub(overhead).max(frame.len()), 0);
            context.send_in_networks((port, true), in_all, &frame);
        }
        Some(())
    }

    pub(crate) fn prober(&self) -> Option<&Rc<Prober>> {
        self.prober.as_ref().map(|(_, prober)| prober)
    }

    /// Starts a prober for this underlay's address. If its sockets cannot be opened, the device's
    /// MTU is assumed for all paths.
    fn start_prober(&mut self, underlay: &Underlay) {
        let local_endpoint = (underlay.address, underlay.spec.vxlan_port);
        if self.prober.as_ref().is_some_and(|(old_endpoint, _)| *old_endpoint == local_endpoint) {
            return;
        }
        let (address, port) = local_endpoint;
        let options =
            Options { address, port, mtu: underlay.mtu.bytes(), timing: Timing::default() };
        // The fallback to zero is not expected to be used: `getrandom` already succeeded when the
        // switch started.
        let random = || crate::random_u64().unwrap_or_default();
        let warn = |error: &_| tracing::warn!(%error, "cannot start path MTU discovery");
        let prober = Prober::open(options, random).inspect_err(warn);
        self.prober = prober.ok().map(|prober| (local_endpoint, Rc::new(prober)));
    }
}
