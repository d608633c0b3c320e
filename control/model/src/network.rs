//! A network with its allocated segment.

use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId, SegmentId, Vni};
use dataplane::wire::vlan::Vid;
use pipelines::tables::fdb::PortGeneration;
use pipelines::tables::trunk::Trunk;

use crate::Origin;

/// A network with its number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// Its segment, kept as long as the network exists and is the same VLAN of the same parent.
    /// [`SegmentId::NONE`] for a trunk network, which has those of `trunk`.
    pub id: SegmentId,
    /// Its number as a VLAN of its parent, if it is one. Its endpoints don't tag it.
    pub vlan: Option<Vid>,
    /// The number that its packets carry between hosts, if it is an overlay.
    pub vni: Option<Vni>,
    /// The segments of a trunk network, as its endpoints get them.
    pub trunk: Option<Arc<Trunk>>,
    /// Whom it belongs to.
    pub origin: Origin,
    /// What was asked for, with the MTU that it came to.
    pub spec: config::Network,
    /// The port of heddle's own host stack, kept as long as the segment; of no use without a
    /// gateway.
    pub host: PortId,
    /// How often that port's number has been given.
    pub host_generation: PortGeneration,
    /// heddle's own address on the segment.
    pub gateway_mac: MacAddr,
    /// Whether one of its services is published: its endpoints have answers for clients outside.
    pub publishes: bool,
}
