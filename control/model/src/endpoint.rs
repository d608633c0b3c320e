//! A local endpoint with its allocated port and addresses.

use std::sync::Arc;

use config::{PortConfig, PortDevice};
use dataplane::ids::{MacAddr, PortId, SegmentId};
use ipnet::IpNet;
use pipelines::tables::fdb::PortGeneration;

use crate::Origin;
use crate::overlay::MacKey;

/// A local endpoint with its allocated port ID and addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The port ID. It changes only if the endpoint's device or segment does, or if it moves to
    /// another trunk network.
    pub id: PortId,
    /// How often the port ID has been reused, which distinguishes this endpoint from earlier owners
    /// of the ID.
    pub generation: PortGeneration,
    /// The layer 2 segment of the endpoint's network; [`SegmentId::NONE`] in a trunk network.
    pub segment: SegmentId,
    /// Where the endpoint is defined.
    pub origin: Origin,
    /// The configuration.
    pub spec: Arc<PortConfig>,
    /// The IP addresses, with their subnets' prefix lengths.
    pub addresses: Vec<IpNet>,
    /// The MAC address.
    pub mac: MacAddr,
}

impl Endpoint {
    /// The segment and MAC address that identify the endpoint. `None` in a trunk network, which has
    /// several segments, and for the host kernel's port, which has the gateway's MAC address.
    pub fn mac_key(&self) -> Option<MacKey> {
        (self.segment != SegmentId::NONE && !self.is_host_port())
            .then_some((self.segment, self.mac))
    }

    /// Whether this is the TAP that connects the host's kernel to the network. Such a port is
    /// created and removed with the network.
    pub fn is_host_port(&self) -> bool {
        config::Outside::is_host_port(&self.spec.name)
    }

    /// The namespace of its container, if it has one.
    pub fn netns(&self) -> Option<&config::Netns> {
        match &self.spec.device {
            PortDevice::Existing { .. } => None,
            device => device.netns(),
        }
    }

    /// The namespace into which a container engine has moved the device.
    pub fn engine_netns(&self) -> Option<&config::Netns> {
        match &self.spec.device {
            PortDevice::Handover { netns, .. } => netns.as_ref(),
            _ => None,
        }
    }
}
