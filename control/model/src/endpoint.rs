//! A local endpoint with its allocated port and addresses.

use dataplane::ids::{MacAddr, PortId, SegmentId};
use ipnet::IpNet;
use pipelines::tables::fdb::PortGeneration;

use crate::Origin;
use crate::overlay::MacKey;

/// A port with its number and addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Its row among the ports, kept as long as its device is the same.
    pub id: PortId,
    /// How often that row has been given.
    pub generation: PortGeneration,
    /// Its network's segment, [`SegmentId::NONE`] in a trunk network.
    pub segment: SegmentId,
    /// Whom it belongs to.
    pub origin: Origin,
    /// What was asked for.
    pub spec: config::Port,
    /// What it has: each address with its subnet's prefix length.
    pub addresses: Vec<IpNet>,
    /// Its station's address.
    pub mac: MacAddr,
}

impl Endpoint {
    /// What it is known by in its segment; an endpoint of a trunk network is in several, and a host port has the
    /// gateway's address.
    pub fn station(&self) -> Option<MacKey> {
        (self.segment != SegmentId::NONE && !self.is_host_port())
            .then_some((self.segment, self.mac))
    }

    /// Whether it is the TAP by which the host's kernel is in its network. It comes and goes with the network.
    pub fn is_host_port(&self) -> bool {
        config::Outside::is_host_port(&self.spec.name)
    }
}
