//! A network with its allocated segment.

use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId, SegmentId, Vni};
use dataplane::wire::vlan::Vid;
use pipelines::tables::fdb::PortGeneration;
use pipelines::tables::trunk::Trunk;

use crate::Origin;

/// A network with its allocated IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// The segment, which is stable while the network keeps its parent and VLAN.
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
    pub spec: config::Network,
    /// The port of the network's gateway, heddle's own IP stack. Its ID is stable while the segment is, and unused without a gateway.
    pub host: PortId,
    /// How often the gateway's port ID has been reused.
    pub host_generation: PortGeneration,
    /// The gateway's MAC address.
    pub gateway_mac: MacAddr,
    /// Whether one of its services has a published port, so that its endpoints reply to external
    /// clients.
    pub publishes: bool,
}
