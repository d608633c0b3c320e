//! `show peers`: other hosts, their reachability and path MTU, and tunnel counters.

use std::collections::HashMap;

use dataplane::ids::PortId;
use model::Avoidance;
use model::objects::Peer as ModelPeer;
use protocols::pmtu::{State, Status as Path};
use serde::{Deserialize, Serialize};
use switch::Switch;
use switch::plane::{Device, sum};

use super::table::{Table, or_dash};

/// The body of `/v1/peers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// The peers, sorted by name.
    pub peers: Vec<Peer>,
}

/// One peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Peer {
    /// The peer's name.
    pub name: String,
    /// The underlay address that the peer's packets are sent to; `-` while it is not known.
    pub address: String,
    /// Networks in which the peer has endpoints.
    pub networks: Vec<String>,
    /// Number of endpoints on the peer.
    pub endpoints: usize,
    /// The largest inner packet sent to the peer, in bytes.
    pub mtu: u16,
    /// The result of path MTU probing; null if there are no probe sockets.
    pub path: Option<Path>,
    /// Number of next hops to the peer; null if the kernel routes the packets.
    pub next_hops: Option<usize>,
    /// Why the peer is unreachable or the underlay is not ready.
    pub reason: Option<String>,
    /// Frames received from the peer's endpoints.
    pub rx_packets: u64,
    /// Bytes received, excluding outer headers.
    pub rx_bytes: u64,
    /// Frames sent to the peer.
    pub tx_packets: u64,
    /// Bytes sent, excluding outer headers.
    pub tx_bytes: u64,
    /// Frames received from the peer and dropped.
    pub drops: u64,
}

impl View {
    /// Builds the view from the switch's current state.
    pub fn of(switch: &Switch) -> Self {
        let model = switch.inventory.objects();
        let mut remote_counts: HashMap<PortId, usize> = HashMap::new();
        for remote in model.remotes.values() {
            *remote_counts.entry(remote.peer).or_default() += 1;
        }
        let remote_count =
            |peer: &ModelPeer| remote_counts.get(&peer.id).copied().unwrap_or_default();
        let names = model.segments();
        let peer_row = |peer: &ModelPeer| {
            let row = peer_status(switch, peer);
            Peer {
                networks: peer.segments.iter().filter_map(|s| names.get(s).cloned()).collect(),
                endpoints: remote_count(peer),
                reason: (row.reason)
                    .or_else(|| blocked_tunnels(model.peer_avoidance(&row.name)?))
                    .or_else(|| {
                        Some(format!(
                            "the tunnel {}",
                            switch.peer_paths().liveness(peer.id).site_fault()?
                        ))
                    }),
                ..row
            }
        };
        Self { peers: model.peers.values().map(|peer| peer_row(peer)).collect() }
    }

    /// Formats the view for the terminal.
    pub fn table(&self) -> Table {
        Table::builder(&self.peers, "no peers")
            .left("peer", |peer| &peer.name)
            .left("address", |peer| &peer.address)
            .left("networks", |peer| peer.networks.join(" "))
            .right("remotes", |peer| peer.endpoints)
            .right("mtu", |peer| peer.mtu)
            .right("path mtu", |peer| or_dash(peer.path.map(|path| path.mtu)))
            .left("path", Peer::state_cell)
            .count("rx packets", |peer| peer.rx_packets)
            .count("rx bytes", |peer| peer.rx_bytes)
            .count("tx packets", |peer| peer.tx_packets)
            .count("tx bytes", |peer| peer.tx_bytes)
            .count("drops", |peer| peer.drops)
            .details(&["mtu", "rx bytes", "tx bytes", "remotes"])
            .build()
    }
}

impl Peer {
    fn state_cell(&self) -> String {
        let path_text = match self.path.map(|path| path.state) {
            None => "-",
            Some(State::Base) => "new",
            Some(State::Searching) => "searching",
            Some(State::Complete) => "found",
            Some(State::Error) => "mtu too small",
            Some(State::Unanswered) => "no response",
        };
        self.reason.clone().unwrap_or_else(|| path_text.to_owned())
    }
}

/// If load balancing avoids a peer because its tunnels are blocked, returns a message that names
/// their protocols.
pub(crate) fn blocked_tunnels(avoidance: Avoidance) -> Option<String> {
    let tunnels = match avoidance {
        Avoidance::Tunnels { vxlan: true, esp: true } => "VXLAN or ESP",
        Avoidance::Tunnels { vxlan: true, .. } => "VXLAN",
        Avoidance::Tunnels { .. } => "ESP",
        _ => return None,
    };
    Some(format!("no answer over {tunnels}: backends avoided"))
}

/// Builds a peer's row with path state and tunnel counters. The `networks` and `endpoints` fields
/// are left empty.
pub(crate) fn peer_status(switch: &Switch, peer: &ModelPeer) -> Peer {
    let counters = switch.plane.tunnel_counters(peer.id).map_or(&[][..], Vec::as_slice);
    let route = switch.peer_paths().next_hops(peer.id);
    let underlay = switch.inventory.objects().underlay.as_ref();
    let reason = match underlay.and_then(|underlay| Some(&switch.ports.port(underlay.id)?.device)) {
        Some(Device::Waiting { reason, .. }) => Some(format!("underlay not ready: {reason}")),
        _ if switch.peer_paths().address(peer).is_none() => {
            Some("its address is not known".to_owned())
        }
        _ => route.and_then(|route| Some(route.as_ref().err()?.to_string())),
    };
    Peer {
        name: peer.spec.name.clone(),
        address: or_dash(switch.peer_paths().address(peer)),
        mtu: switch.plane.tables().port(peer.id).mtu.bytes(),
        path: switch.tunnels.prober().and_then(|prober| prober.status(peer.id)),
        next_hops: route.and_then(|route| Some(route.as_ref().ok()?.len())),
        reason,
        rx_packets: sum(counters, |c| c.rx_packets.read()),
        rx_bytes: sum(counters, |c| c.rx_bytes.read()),
        tx_packets: sum(counters, |c| c.tx_packets.read()),
        tx_bytes: sum(counters, |c| c.tx_bytes.read()),
        drops: sum(counters, |c| c.drops.total()),
        ..Peer::default()
    }
}
