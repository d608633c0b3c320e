//! LAN ports: the ports of kind `device` with `lan = true`.
//!
//! A LAN port changes how its whole network forwards, so a change to one takes a full plan.

use config::PortDevice;

use crate::objects::{Endpoint, Model, Network};

impl Model {
    /// Whether the endpoint of this name has `lan = true`.
    pub fn is_lan_port(&self, endpoint: &str) -> bool {
        self.endpoints.get(endpoint).is_some_and(|endpoint| endpoint.spec.lan)
    }

    /// Whether the network of this name has a LAN port.
    pub fn has_lan_port(&self, network: &str) -> bool {
        self.lan_networks.contains_key(network)
    }

    /// Whether an endpoint has `kind = "device"`.
    pub fn is_device_port(&self, endpoint: &Endpoint) -> bool {
        matches!(endpoint.spec.device, PortDevice::Existing { .. })
            && self.guest(&endpoint.spec.name).is_none()
    }

    /// Whether an endpoint is a LAN port, or a device of the host for which no machine's MAC or IP
    /// address is configured.
    pub fn is_card(&self, endpoint: &Endpoint) -> bool {
        let spec = &endpoint.spec;
        let names_a_machine =
            spec.mac.is_some() || !spec.addresses.is_empty() || spec.device.netns().is_some();
        spec.lan || self.is_device_port(endpoint) && !names_a_machine
    }

    /// Whether a network has only configured MAC addresses, apart from those behind its parent.
    pub fn has_only_known_macs(&self, network: &Network) -> bool {
        network.spec.anti_spoof && !self.has_lan_port(&network.spec.name)
    }

    /// Whether a network uses IGMP and MLD snooping. It does not with a LAN, which has its own
    /// querier and switches that need the reports.
    pub fn snoops_multicast(&self, network: &Network) -> bool {
        network.spec.multicast_snooping && !self.has_lan_port(&network.spec.name)
    }
}
