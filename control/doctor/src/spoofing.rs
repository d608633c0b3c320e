//! Reports endpoints whose packets anti-spoofing drops. The data comes from a running daemon.

use std::net::IpAddr;

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::spoofing::Finding;

use crate::Check;

const DEVICE_FIX: &str = "if a LAN is behind it, add `lan = true` to the port; for a single \
                          machine, set the port's `mac` and `address` to the machine's";
const GUEST_FIX: &str = "for a static address, set the port's `address`; for a lease from a \
                         container or a guest, set `dhcp_server = true` on that server's port, and \
                         for one from the host, give it a port of kind `host`; for IPv6 addresses \
                         from a router, [host] needs `learn_guest_addresses = true`; for a router \
                         or a firewall, set `anti_spoof = false` on its own port";
const LAN_PORT_FIX: &str = "give that host another address, or move the network's `gateway`, \
                            `ip_range` and VIPs to addresses that the LAN does not use";

/// An endpoint that has used an address other than its own within the last hour.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SpoofingEndpoint {
    /// The endpoint's name.
    pub name: String,
    /// The name of its Docker container, or else its first alias; null if neither is known.
    pub container: Option<String>,
    /// The name of the endpoint's network.
    pub network: String,
    /// The endpoint's own addresses.
    pub addresses: Vec<IpAddr>,
    /// The packets that anti-spoofing has dropped at its port.
    pub packets: u64,
    /// The MAC address that a guest, or a machine behind an existing device, should send from and
    /// does not.
    #[serde(default)]
    pub expected_mac: Option<String>,
    /// Whether the endpoint has `kind = "device"`.
    #[serde(default)]
    pub is_device: bool,
    /// Whether it has `lan = true`. A host behind it has then claimed an address of the network.
    #[serde(default)]
    pub is_lan_port: bool,
    /// Whether it has `kind = "guest"`.
    #[serde(default)]
    pub is_guest: bool,
}

impl SpoofingEndpoint {
    /// Advice that names the setting which lets an endpoint use additional addresses.
    pub const FIX: &str = "if it needs further addresses, as keepalived does, set `anti_spoof = false` \
                           on the network (Docker: create the network with `-o anti_spoof=false`), \
                           or only on its port";

    /// Builds the `heddle doctor` warning for this endpoint.
    pub fn check(&self) -> Check {
        let subject = self.container.as_ref().unwrap_or(&self.name);
        Check::new("anti_spoof", subject).warn(self.description(), self.fix())
    }

    /// What the operator can do about it.
    pub fn fix(&self) -> String {
        if self.is_device {
            return if self.is_lan_port { LAN_PORT_FIX } else { DEVICE_FIX }.to_owned();
        }
        let Some(mac) = &self.expected_mac else {
            return if self.is_guest { GUEST_FIX } else { Self::FIX }.to_owned();
        };
        format!(
            "it sends from another MAC address than {mac}: give it that one, or set the port's `mac` to the one that it has; \
             for several MAC addresses, set `anti_spoof = false` on the port"
        )
    }

    /// A sentence that names the container and says what was dropped.
    pub fn description(&self) -> String {
        let Self { name, container, network, addresses, packets, .. } = self;
        if self.is_lan_port {
            return format!(
                "a host behind port {name} claims the address of an endpoint, a VIP or the gateway \
                 of network {network}; packets dropped by anti-spoofing: {packets}"
            );
        }
        let sender = match container {
            Some(container) => format!("container {} (endpoint {name})", container.escape_debug()),
            None => format!("endpoint {name}"),
        };
        let address_list: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
        let address_list =
            if address_list.is_empty() { "none".to_owned() } else { address_list.join(", ") };
        format!(
            "{sender} in network {network} uses an address other than its own ({address_list}); \
             packets dropped by anti-spoofing: {packets}"
        )
    }
}

impl From<Finding> for SpoofingEndpoint {
    fn from(finding: Finding) -> Self {
        let spec = &finding.endpoint().spec;
        let chooses_its_mac = finding.is_device || finding.is_guest;
        Self {
            name: spec.name.clone(),
            container: finding.container.get().or(spec.aliases.first()).cloned(),
            network: spec.network.clone(),
            addresses: finding.endpoint().addresses.iter().map(IpNet::addr).collect(),
            packets: finding.packets,
            expected_mac: (chooses_its_mac && finding.has_other_mac)
                .then(|| finding.endpoint().mac.to_string()),
            is_device: finding.is_device,
            is_lan_port: finding.is_lan_port,
            is_guest: finding.is_guest,
        }
    }
}
