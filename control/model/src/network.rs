//! A network with its allocated segment.

use std::sync::Arc;

use config::NetworkConfig;
use dataplane::ids::{MacAddr, PortId, SegmentId, Vni};
use dataplane::wire::vlan::Vid;
use pipelines::tables::fdb::PortGeneration;
use pipelines::tables::trunk::Trunk;

use crate::Origin;

/// A network with its allocated IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// The segment ID, which is stable while the network keeps its parent and VLAN.
    /// [`SegmentId::NONE`] for a trunk network, whose segments are in `trunk`.
    pub id: SegmentId,
    /// The VLAN ID on the parent, if any. Endpoints see its frames untagged.
    pub vlan: Option<Vid>,
    /// The VNI of an overlay.
    pub vni: Option<Vni>,
    /// The segments of a trunk network, with their tagging at the endpoints.
    pub trunk: Option<Arc<Trunk>>,
    /// Where the network is defined.
    pub origin: Origin,
    /// The configuration, with the resolved MTU.
    pub spec: Arc<NetworkConfig>,
    /// The port ID of heddle's own IP stack at the network's gateway address. It changes only with
    /// the segment ID, and is unused if there is no gateway.
    pub host: PortId,
    /// How often the gateway's port ID has been reused.
    pub host_generation: PortGeneration,
    /// The gateway's MAC address.
    pub gateway_mac: MacAddr,
    /// Whether any of the network's services has a published port, in which case its endpoints must
    /// be able to reply to external clients.
    pub publishes: bool,
    /// Whether nothing passes between the network and the host's kernel: see
    /// [`Desired::close_networks`](crate::Desired::close_networks).
    pub is_closed: bool,
}

impl Network {
    /// Whether the endpoints can reach external hosts through this host's kernel.
    pub fn has_egress(&self) -> bool {
        self.spec.has_egress() && !self.is_closed
    }

    /// Whether the network's endpoints are in a segment.
    pub fn carries(&self, segment: SegmentId) -> bool {
        match &self.trunk {
            Some(trunk) => trunk.tagging(segment).is_some(),
            None => self.id == segment,
        }
    }
}
