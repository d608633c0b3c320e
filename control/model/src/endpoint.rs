//! A local endpoint with its allocated port and addresses.

use dataplane::ids::{MacAddr, PortId, SegmentId};
use ipnet::IpNet;
use pipelines::tables::fdb::PortGeneration;

use crate::Origin;
use crate::overlay::MacKey;

/// A local endpoint with its allocated port ID and addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The port ID, which is stable while the device is the same.
    pub id: PortId,
    /// The generation of the port ID.
    pub generation: PortGeneration,
    /// Its network's segment, [`SegmentId::NONE`] in a trunk network.
    pub segment: SegmentId,
    /// Where the endpoint is defined.
    pub origin: Origin,
    /// The configuration.
    pub spec: config::Port,
    /// The IP addresses, with their subnets' prefix lengths.
    pub addresses: Vec<IpNet>,
    /// The MAC address.
    pub mac: MacAddr,
}

impl Endpoint {
    /// The segment and MAC address that identify it. `None` in a trunk network, which has several
    /// segments, and for a host port, which has the gateway's MAC address.
    pub fn station(&self) -> Option<MacKey> {
        (self.segment != SegmentId::NONE && !self.is_host_port())
            .then_some((self.segment, self.mac))
    }

    /// Whether it is the TAP that connects the host's kernel to the network. It is created and
    /// removed with the network.
    pub fn is_host_port(&self) -> bool {
        config::Outside::is_host_port(&self.spec.name)
    }
}
