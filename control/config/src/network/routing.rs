//! How the host routes between a network and the outside. The modes are those of Docker's bridge
//! driver.

use std::net::IpAddr;

use super::NetworkConfig;
use crate::document::{Fields, keywords};

/// How external hosts reach a network's endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum GatewayMode {
    /// Endpoints are reachable only through the host's published ports.
    #[default]
    Nat,
    /// Endpoints are reachable through published ports, and directly at any port of their own
    /// addresses.
    NatUnprotected,
    /// There is no NAT: endpoints are reachable at their own addresses, but only on the target
    /// ports of published ports.
    Routed,
    /// Endpoints are unreachable from outside, and the host has no address in the network.
    Isolated,
    /// As `NatUnprotected`, but heddle does not allow direct connections in other programs'
    /// firewalls.
    Unfiltered,
}

keywords!(GatewayMode {
    "nat" => Nat,
    "nat-unprotected" => NatUnprotected,
    "unfiltered" => Unfiltered,
    "routed" => Routed,
    "isolated" => Isolated,
});

impl NetworkConfig {
    /// The gateway mode for IPv4 or IPv6.
    pub fn mode(&self, is_v4: bool) -> GatewayMode {
        if is_v4 { self.gateway_mode } else { self.gateway_mode6 }
    }

    /// Whether the host translates the source of outgoing connections of an IP version.
    pub fn translates(&self, is_v4: bool) -> bool {
        self.masquerade && self.mode(is_v4) != GatewayMode::Routed
    }

    /// The SNAT address of an IP version; `None` uses the output device's.
    pub fn snat_address(&self, is_v4: bool) -> Option<IpAddr> {
        self.snat.iter().copied().find(|address| address.is_ipv4() == is_v4)
    }

    /// The host's devices from which the targets of published ports are reached without NAT. `None`
    /// stands for all devices.
    pub fn direct_inputs(&self) -> impl Iterator<Item = Option<&str>> {
        let trusted = self.trusted_devices.iter().map(|device| Some(device.as_str()));
        self.direct_routing.then_some(None).into_iter().chain(trusted)
    }

    /// Whether some connections reach the endpoints' own addresses, whatever the gateway mode is.
    pub fn admits_direct_connections(&self) -> bool {
        self.direct_inputs().next().is_some() || self.accept_mark.is_some()
    }

    /// Whether Docker gives containers with published ports a default route outside the network.
    pub(crate) fn is_bypassed(&self) -> bool {
        self.docker_ports && !self.internal && !self.is_on_lan()
    }
}

/// Checks the keys for the host's routing against the network's other keys.
pub(super) fn check(fields: &mut Fields<'_>, network: &NetworkConfig) {
    check_mode(fields, network, "gateway_mode", network.gateway_mode);
    check_mode(fields, network, "gateway_mode6", network.gateway_mode6);
    if network.is_on_lan() {
        let keys = ["direct_routing", "trusted_devices", "accept_mark"];
        fields.forbid(&keys, "with `parent`", "for networks that the host routes");
    }
    if let Some(key) = rule_for_host(network).filter(|_| network.is_bypassed()) {
        let expected = format!("a network without `{key}`, {BYPASS_REASON}");
        fields.conflict("docker_ports", true, &expected);
    }
    if network.swarm_subnet && network.parent.is_some() {
        fields.conflict("swarm_subnet", true, "a network without `parent` and `bridge`");
    }
    if network.learning && network.anti_spoof && network.overlay.is_some() {
        fields.conflict("learning", true, "a network with `anti_spoof = false`");
    }
    if network.hub && network.isolated {
        fields.conflict("hub", true, "a network without `isolated`");
    }
    check_snat(fields, network);
}

fn check_mode(fields: &mut Fields<'_>, network: &NetworkConfig, key: &str, mode: GatewayMode) {
    let expected = match mode {
        GatewayMode::Nat => return,
        _ if network.is_on_lan() => EXPECTED_NO_PARENT,
        GatewayMode::Isolated if network.internal => return,
        GatewayMode::Isolated => "a network with `internal = true`",
        _ if network.internal => "\"nat\" or \"isolated\" with `internal = true`",
        _ => return,
    };
    fields.conflict(key, format!("\"{mode}\""), expected);
}

fn check_snat(fields: &mut Fields<'_>, network: &NetworkConfig) {
    for (index, address) in network.snat.iter().enumerate() {
        let is_v4 = address.is_ipv4();
        let expected = if network.is_on_lan() {
            EXPECTED_NO_PARENT
        } else if address.is_unspecified() || address.is_multicast() || address.is_loopback() {
            "an address that external hosts can reply to"
        } else if network.snat[..index].iter().any(|earlier| earlier.is_ipv4() == is_v4) {
            "one address of each IP version"
        } else {
            continue;
        };
        fields.conflict("snat", address, expected);
    }
}

/// The first key that sets a rule for egress or published ports.
fn rule_for_host(network: &NetworkConfig) -> Option<&'static str> {
    let rules = [
        ("acl", network.policy.rules.is_some()),
        ("gateway_mode", network.gateway_mode != GatewayMode::Nat),
        ("gateway_mode6", network.gateway_mode6 != GatewayMode::Nat),
        ("masquerade", !network.masquerade),
        ("snat", !network.snat.is_empty()),
        ("direct_routing", network.direct_routing),
        ("accept_mark", network.accept_mark.is_some()),
        ("trusted_devices", !network.trusted_devices.is_empty()),
    ];
    rules.into_iter().find(|(_, is_set)| *is_set).map(|(key, _)| key)
}

pub(crate) const BYPASS_REASON: &str =
    "since the egress and published ports of Docker's containers bypass heddle";
const EXPECTED_NO_PARENT: &str = "a network without `parent`: the host does not route for a LAN";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::network_body as body;

    #[test]
    fn nat_and_gateway_mode_settings_that_conflict_with_the_network_are_rejected() {
        for (keys, expected) in [
            (json!({ "gateway_mode": "isolated" }), "internal = true"),
            (json!({ "gateway_mode": "routed", "internal": true }), "\"nat\" or"),
            (json!({ "gateway_mode": "routed", "parent": "eth1" }), "without `parent`"),
            (json!({ "snat": ["192.0.2.7", "192.0.2.8"] }), "each IP version"),
            (json!({ "snat": "0.0.0.0" }), "reply to"),
        ] {
            let problems = NetworkConfig::from_json(body(keys)).unwrap_err();
            assert!(problems[0].to_string().contains(expected), "{}", problems[0]);
        }
    }
}
