//! How the host routes between a network and the outside. The modes are those of Docker's bridge
//! driver.

use std::net::IpAddr;
use std::sync::Arc;

use super::Network;
use super::keys::{NETWORK, NetworkKeys as Keys};
use crate::document::{Fields, Node, Path, keywords};
use crate::policy::Policy;

/// All keys of one `[[network]]`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkDefinition {
    /// The keys of version 0.2.0. That type cannot gain a field.
    pub network: Network,
    /// The later keys.
    pub routing: Routing,
}

impl NetworkDefinition {
    /// Reads an API body. It fails as [`Network::from_json`] does.
    pub fn from_json(body: serde_json::Value) -> Result<Self, Vec<crate::Problem>> {
        Ok(Self { network: Network::from_json(body.clone())?, routing: Routing::from_json(body) })
    }
}

impl From<Network> for NetworkDefinition {
    fn from(network: Network) -> Self {
        Self { network, routing: Routing::DEFAULT }
    }
}

/// A network's NAT and gateway mode settings, which affect only the host's kernel, and its relation
/// to container engines and to static peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Routing {
    /// The gateway modes of IPv4 and IPv6.
    gateway_modes: [GatewayMode; 2],
    masquerade: bool,
    snat: Vec<IpAddr>,
    swarm: Option<String>,
    is_swarm_subnet: bool,
    peers: Vec<String>,
    learning: bool,
    direct_routing: bool,
    trusted_devices: Vec<String>,
    accept_mark: Option<(u32, u32)>,
    docker_ports: bool,
    manage_devices: bool,
    policy: Option<Arc<Policy>>,
}

/// How external hosts reach a network's endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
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

const MODE_KEYS: [&str; 2] = [Keys::gateway_mode.spec.name, Keys::gateway_mode6.spec.name];

impl Routing {
    /// The default settings: gateway mode `nat`, with masquerading and no explicit SNAT address.
    pub const DEFAULT: Self = Self {
        gateway_modes: [GatewayMode::Nat; 2],
        masquerade: true,
        snat: Vec::new(),
        swarm: None,
        is_swarm_subnet: false,
        peers: Vec::new(),
        learning: false,
        direct_routing: false,
        trusted_devices: Vec::new(),
        accept_mark: None,
        docker_ports: false,
        manage_devices: true,
        policy: None,
    };

    pub(super) fn validate(fields: &mut Fields<'_>, network: &Network) {
        let routing = Self::read(fields);
        for (key, mode) in MODE_KEYS.into_iter().zip(routing.gateway_modes) {
            let expected = match mode {
                GatewayMode::Nat => continue,
                _ if network.is_on_lan() => EXPECTED_NO_PARENT,
                GatewayMode::Isolated if network.internal => continue,
                GatewayMode::Isolated => "a network with `internal = true`",
                _ if network.internal => "\"nat\" or \"isolated\" with `internal = true`",
                _ => continue,
            };
            fields.conflict(key, format!("\"{mode}\""), expected);
        }
        if network.is_on_lan() {
            let keys = ["direct_routing", "trusted_devices", "accept_mark"];
            fields.forbid(&keys, "with `parent`", "for networks that the host routes");
        }
        if let Some(key) = routing.rule_for_host(network).filter(|_| routing.is_bypassed(network)) {
            let expected = format!("a network without `{key}`, {BYPASS_REASON}");
            fields.conflict("docker_ports", true, &expected);
        }
        if routing.is_swarm_subnet && network.parent.is_some() {
            fields.conflict("swarm_subnet", true, "a network without `parent` and `bridge`");
        }
        if routing.learning && network.anti_spoof && network.overlay.is_some() {
            fields.conflict("learning", true, "a network with `anti_spoof = false`");
        }
        for (index, address) in routing.snat.iter().enumerate() {
            let is_v4 = address.is_ipv4();
            let expected = if network.is_on_lan() {
                EXPECTED_NO_PARENT
            } else if address.is_unspecified() || address.is_multicast() || address.is_loopback() {
                "an address that external hosts can reply to"
            } else if routing.snat[..index].iter().any(|earlier| earlier.is_ipv4() == is_v4) {
                "one address of each IP version"
            } else {
                continue;
            };
            fields.conflict("snat", address, expected);
        }
    }

    /// Whether Docker gives containers with published ports a default route outside the network.
    pub(crate) fn is_bypassed(&self, network: &Network) -> bool {
        self.docker_ports && !network.internal && !network.is_on_lan()
    }

    /// The first key that sets a rule for egress or published ports.
    fn rule_for_host(&self, network: &Network) -> Option<&'static str> {
        let rules = [
            ("acl", network.acl.is_some()),
            ("gateway_mode", self.mode(true) != GatewayMode::Nat),
            ("gateway_mode6", self.mode(false) != GatewayMode::Nat),
            ("masquerade", !self.masquerade),
            ("snat", !self.snat.is_empty()),
            ("direct_routing", self.direct_routing),
            ("accept_mark", self.accept_mark.is_some()),
            ("trusted_devices", !self.trusted_devices.is_empty()),
        ];
        rules.into_iter().find(|(_, is_set)| *is_set).map(|(key, _)| key)
    }

    /// Reads the NAT and gateway mode keys of a network table that has already passed
    /// [`Network::read`].
    pub(crate) fn from_node(node: &Node) -> Self {
        let read = |fields: &mut Fields<'_>| {
            let policy = Policy::read(fields, super::keys::POLICY_KEYS);
            Self { policy: (!policy.is_basic()).then(|| Arc::new(policy)), ..Self::read(fields) }
        };
        Fields::read(node, Path::default(), &NETWORK, &mut Vec::new(), read)
            .unwrap_or(Self::DEFAULT)
    }

    /// Reads the NAT and gateway mode keys of an API body that has already passed
    /// [`Network::from_json`].
    pub fn from_json(json: serde_json::Value) -> Self {
        Self::from_node(&Node::from_json(json))
    }

    fn read(fields: &mut Fields<'_>) -> Self {
        Self {
            gateway_modes: [fields.get(Keys::gateway_mode), fields.get(Keys::gateway_mode6)],
            masquerade: fields.get(Keys::masquerade),
            snat: fields.list(Keys::snat),
            swarm: fields.explicit(Keys::swarm),
            is_swarm_subnet: fields.get(Keys::swarm_subnet),
            peers: fields.list(Keys::peers),
            learning: fields.get(Keys::learning),
            direct_routing: fields.get(Keys::direct_routing),
            trusted_devices: fields.list(Keys::trusted_devices),
            accept_mark: fields.explicit(Keys::accept_mark),
            docker_ports: fields.get(Keys::docker_ports),
            manage_devices: fields.get(Keys::manage_devices),
            policy: None,
        }
    }

    /// The policy of `network`, which must have been read from the same table.
    pub fn policy(&self, network: &Network) -> Option<Arc<Policy>> {
        self.policy.clone().or_else(|| Some(Arc::new(Policy::from_acl(network.acl.as_ref()?))))
    }

    /// The host's devices from which the targets of published ports are reached without NAT. `None`
    /// stands for all devices.
    pub fn direct_inputs(&self) -> impl Iterator<Item = Option<&str>> {
        let trusted = self.trusted_devices.iter().map(|device| Some(device.as_str()));
        self.direct_routing.then_some(None).into_iter().chain(trusted)
    }

    /// The value and the mask of the firewall mark with which packets reach every port.
    pub fn accept_mark(&self) -> Option<(u32, u32)> {
        self.accept_mark
    }

    /// Whether some connections reach the endpoints' own addresses, whatever the gateway mode is.
    pub fn admits_direct_connections(&self) -> bool {
        self.direct_inputs().next().is_some() || self.accept_mark.is_some()
    }

    /// Whether heddle adds containers' default routes, and restores the settings of their devices.
    pub fn manages_devices(&self) -> bool {
        self.manage_devices
    }

    /// The static peers that can have endpoints for which there is no remote.
    pub fn peers(&self) -> &[String] {
        &self.peers
    }

    /// Whether MAC addresses are learned from static peers.
    pub fn learns_from_static_peers(&self) -> bool {
        self.learning
    }

    /// Whether a Docker swarm chose the network's subnet, and no user did.
    pub fn is_swarm_subnet(&self) -> bool {
        self.is_swarm_subnet
    }

    /// The gateway mode for IPv4 or IPv6.
    pub fn mode(&self, is_v4: bool) -> GatewayMode {
        self.gateway_modes[usize::from(!is_v4)]
    }

    /// Whether the host translates the source of outgoing connections of an IP version.
    pub fn translates(&self, is_v4: bool) -> bool {
        self.masquerade && self.mode(is_v4) != GatewayMode::Routed
    }

    /// The SNAT address of an IP version; `None` uses the output device's.
    pub fn snat(&self, is_v4: bool) -> Option<IpAddr> {
        self.snat.iter().copied().find(|address| address.is_ipv4() == is_v4)
    }

    /// Adds the non-default settings to a network's JSON. Defaults are omitted, because older
    /// versions of heddle reject these keys.
    pub fn add_to_json(&self, json: &mut serde_json::Value) {
        for (key, mode) in MODE_KEYS.into_iter().zip(self.gateway_modes) {
            if mode != GatewayMode::Nat {
                json[key] = mode.keyword().into();
            }
        }
        if let Some(policy) = &self.policy {
            policy.add_to_json(json);
        }
        if !self.masquerade {
            json[Keys::masquerade.spec.name] = false.into();
        }
        if !self.snat.is_empty() {
            json[Keys::snat.spec.name] = self.snat.iter().map(ToString::to_string).collect();
        }
        if let Some(swarm) = &self.swarm {
            json[Keys::swarm.spec.name] = swarm.as_str().into();
        }
        if !self.peers.is_empty() {
            json[Keys::peers.spec.name] = self.peers.clone().into();
        }
        if self.learning {
            json[Keys::learning.spec.name] = true.into();
        }
        if self.direct_routing {
            json[Keys::direct_routing.spec.name] = true.into();
        }
        if !self.trusted_devices.is_empty() {
            json[Keys::trusted_devices.spec.name] = self.trusted_devices.clone().into();
        }
        if let Some((value, mask)) = self.accept_mark {
            json[Keys::accept_mark.spec.name] = format!("{value:#x}/{mask:#x}").into();
        }
        if self.docker_ports {
            json[Keys::docker_ports.spec.name] = true.into();
        }
        if !self.manage_devices {
            json[Keys::manage_devices.spec.name] = false.into();
        }
        if self.is_swarm_subnet {
            json[Keys::swarm_subnet.spec.name] = true.into();
        }
    }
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
    fn nat_and_gateway_mode_settings_round_trip_through_json() {
        let settings = json!({ "gateway_mode6": "routed", "masquerade": false, "snat": ["192.0.2.7"], "swarm": "s1", "swarm_subnet": true });
        let mut json = Network::from_json(body(settings.clone())).unwrap().to_json();
        assert_eq!(Routing::from_json(json.clone()), Routing::DEFAULT);
        let routing = Routing::from_json(body(settings));
        routing.add_to_json(&mut json);
        assert_eq!(Routing::from_json(json), routing);
        let modes = [true, false].map(|is_v4| routing.mode(is_v4));
        assert_eq!(modes, [GatewayMode::Nat, GatewayMode::Routed]);
    }

    #[test]
    fn nat_and_gateway_mode_settings_that_conflict_with_the_network_are_rejected() {
        for (keys, expected) in [
            (json!({ "gateway_mode": "isolated" }), "internal = true"),
            (json!({ "gateway_mode": "routed", "internal": true }), "\"nat\" or"),
            (json!({ "gateway_mode": "routed", "parent": "eth1" }), "without `parent`"),
            (json!({ "snat": ["192.0.2.7", "192.0.2.8"] }), "each IP version"),
            (json!({ "snat": "0.0.0.0" }), "reply to"),
        ] {
            let problems = Network::from_json(body(keys)).unwrap_err();
            assert!(problems[0].to_string().contains(expected), "{}", problems[0]);
        }
    }
}
