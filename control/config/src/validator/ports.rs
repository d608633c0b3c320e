//! Validation of a port's keys against those of its network.

use super::problems::conflict;
use crate::{GatewayMode, NetworkConfig, PortConfig, Problem};

pub(super) fn network_conflicts(port: &PortConfig, network: &NetworkConfig) -> Vec<Problem> {
    let mut problems = Vec::new();
    if port.anti_spoof == Some(true) && network.is_trunk() {
        problems.push(conflict("anti_spoof", true, "false, or no such key, on a trunk"));
    }
    let has_address = !port.addresses.is_empty() || port.allocate && !network.subnets.is_empty();
    if port.is_host() && port.anti_spoof == Some(true) && !has_address {
        problems.push(conflict("anti_spoof", true, "no such key, or an `address` for the host"));
    }
    if let Some(key) = key_for_gateway_device(network).filter(|_| port.is_host()) {
        let expected =
            format!("a network without `{key}`, with which the host has no other device");
        problems.push(conflict("network", format!("`{}`", network.name), expected));
    }
    if port.route_lan && !network.has_egress() {
        let expected = "a port of a network with egress: with a `gateway`, and not `internal`, a \
                        VLAN or on a `parent`";
        problems.push(conflict("route_lan", true, expected));
    }
    if let Some(subnet) = port.subnets.first().filter(|_| network.overlay.is_none()) {
        problems.push(conflict("subnets", subnet, "a port of an overlay network"));
    }
    problems
}

/// A key that needs the host's device with the gateway's addresses, which a port of kind `host`
/// replaces.
fn key_for_gateway_device(network: &NetworkConfig) -> Option<&'static str> {
    let has_mode = |mode| !matches!(mode, GatewayMode::Nat | GatewayMode::Isolated);
    let keys = [
        ("host_member", network.host_member && !network.has_host_on_parent()),
        ("bridge", network.bridge().is_some()),
        ("gateway_mode", has_mode(network.gateway_mode)),
        ("gateway_mode6", has_mode(network.gateway_mode6)),
        ("masquerade", !network.masquerade),
        ("snat", !network.snat.is_empty()),
        ("direct_routing", network.direct_routing),
        ("trusted_devices", !network.trusted_devices.is_empty()),
        ("accept_mark", network.accept_mark.is_some()),
    ];
    keys.into_iter().find_map(|(key, is_set)| is_set.then_some(key))
}
