//! The `[outside]` table: how networks are connected to the host's kernel. Each network has a TAP
//! device on the host, its host port. A shared egress link, modelled as an internal network with
//! one port, serves subnets that the host cannot have a route to.

use std::sync::Arc;

use base::hash::fnv1a;
use ipnet::IpNet;

use crate::document::values::{BOOLEAN, DEVICE_NAME};
use crate::document::{Fields, choice, keys, list};
use crate::network::subnet::{SUBNET, Subnet};
use crate::{Dns, Netns, NetworkConfig, OUTSIDE, PortConfig, PortDevice};

const HOST_PORT_PREFIX: &str = "_host.";
/// `IFNAMSIZ`, without the terminator.
pub(crate) const MAX_DEVICE_NAME: usize = 15;

/// The egress settings of non-internal networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outside {
    /// Whether the host's kernel is attached to the networks, and masquerades their egress traffic.
    pub masquerade: bool,
    /// The name of the shared egress device on the host, and of heddle's nftables table.
    pub device: String,
    /// The subnets of the egress link between heddle and the host's kernel, one per IP version.
    pub subnets: Vec<IpNet>,
    /// Which firewall rules heddle manages.
    pub firewall: Firewall,
    /// If heddle enabled IP forwarding, whether the host may also forward traffic that is unrelated
    /// to heddle.
    pub forward_other: bool,
}

/// Which firewall rules heddle manages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Firewall {
    /// heddle manages its own nftables tables, and the rules that allow its device in iptables and
    /// firewalld.
    #[default]
    Auto,
    /// heddle manages only its own nftables tables.
    Own,
    /// heddle manages no firewall rules, and does not enable IP forwarding.
    Off,
}

keys! {
    pub(crate) const OUTSIDE_TABLE: "[outside]";
    struct OutsideKeys for outside: Outside;

    /// Connect the host to its networks, and let endpoints reach external hosts, with SNAT to this
    /// host's address.
    masquerade: bool = BOOLEAN, default: true;
    /// Name of the [egress device](firewalls.md#traffic-through-heddle-out) and of its nftables
    /// table. Must differ between heddle instances on a host.
    device: String = DEVICE_NAME, default: "heddle-out";
    /// Transfer subnets between heddle and the host's kernel: one for each IP version that has
    /// egress.
    subnets: IpNet = list(&SUBNET), default: ["169.254.104.0/30", "fd68:6564:646c:65::/126"];
    /// [Firewall rules that heddle manages](firewalls.md): its own nftables tables and rules that
    /// allow its device in iptables and firewalld (auto), only its own tables (own), or none (off).
    /// With off, heddle does not enable IP forwarding.
    firewall: Firewall =
        choice!("auto" => Firewall::Auto, "own" => Firewall::Own, "off" => Firewall::Off),
        default: "auto";
    /// If heddle enabled IP forwarding, let the host [route other
    /// traffic](egress-nat.md#the-host-does-not-become-a-router) as well.
    forward_other: bool = BOOLEAN, default: false;
}

impl Default for Outside {
    fn default() -> Self {
        Fields::read_defaults(&OUTSIDE_TABLE, Self::read)
    }
}

impl Outside {
    pub(crate) fn read(fields: &mut Fields<'_>) -> Self {
        Self {
            masquerade: fields.get(OutsideKeys::masquerade),
            device: fields.get(OutsideKeys::device),
            subnets: read_transfer_subnets(fields),
            firewall: fields.get(OutsideKeys::firewall),
            forward_other: fields.get(OutsideKeys::forward_other),
        }
    }

    /// The egress device's actual name, with each `"` replaced by `_`, because nft cannot quote
    /// that character.
    pub fn device_name(&self) -> String {
        self.device.replace('"', "_")
    }

    /// The name prefix of the networks' TAP devices. Rules for Docker's bridges (`br-+`) match it.
    pub fn device_prefix(&self) -> String {
        match self.device == OutsideKeys::device.default() {
            true => "br-hd-".to_owned(),
            false => format!("br-h{:02x}-", fnv1a(self.device.bytes()) % 256),
        }
    }

    /// The name of a network's TAP device on the host: the prefix followed by the network's name, a
    /// shortened Docker ID, or a hash.
    pub fn host_tap_name(&self, network: &str) -> String {
        let prefix = self.device_prefix();
        let max_length = MAX_DEVICE_NAME - prefix.len();
        let is_docker_id =
            |id: &&str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        match network.strip_prefix("docker-").filter(is_docker_id) {
            Some(id) => prefix + &id[..max_length],
            None if network.len() <= max_length => prefix + network,
            None => prefix + &format!("{:016x}", fnv1a(network.bytes()))[16 - max_length..],
        }
    }

    /// The name of the port that connects the host's kernel to a network.
    pub fn host_port_name(network: &str) -> String {
        format!("{HOST_PORT_PREFIX}{network}")
    }

    /// Whether `name` is that of a port that connects the host's kernel to a network. No
    /// user-defined object can have such a name.
    pub fn is_host_port(name: &str) -> bool {
        name.starts_with(HOST_PORT_PREFIX)
    }

    /// The TAP port that connects the host's kernel to a network; `None` unless the host is
    /// attached or the network has a Linux bridge.
    pub fn host_port_config(&self, network: &NetworkConfig) -> Option<PortConfig> {
        let host_is_attached = self.masquerade && network.includes_host();
        (host_is_attached || network.bridge().is_some()).then(|| {
            let name = Self::host_port_name(&network.name);
            let device = tap_on_host(self.host_tap_name(&network.name));
            PortConfig { allocate: false, ..PortConfig::new(network.name.clone(), name, device) }
        })
    }

    /// The internal network that models the shared egress link to the host's kernel.
    pub fn link_network(&self) -> NetworkConfig {
        NetworkConfig {
            name: OUTSIDE.to_owned(),
            subnets: self.subnets.iter().copied().map(Subnet::new).collect(),
            // An internal network gets no default route, so the host keeps its existing one.
            internal: true,
            // Without masquerading, the link carries only traffic of published ports.
            isolated: !self.masquerade,
            // Anti-spoofing is off, because the host forwards packets with arbitrary source
            // addresses.
            anti_spoof: false,
            mac_limit: 16,
            multicast_snooping: false,
            // DNS is disabled, because the only client would be the host, which has its own
            // resolver.
            dns: Dns { upstreams: Some(Arc::new([])), loopback: false },
            ..NetworkConfig::default()
        }
    }

    /// The TAP port of the shared egress link to the host's kernel.
    pub fn link_port(&self) -> PortConfig {
        PortConfig::new(OUTSIDE.to_owned(), OUTSIDE.to_owned(), tap_on_host(self.device_name()))
    }
}

fn tap_on_host(name: String) -> PortDevice {
    PortDevice::Tap { netns: Netns::own(), name }
}

fn read_transfer_subnets(fields: &mut Fields<'_>) -> Vec<IpNet> {
    let mut subnets: Vec<IpNet> = Vec::new();
    for (path, subnet) in fields.list_with_paths(OutsideKeys::subnets) {
        let is_same_family = |earlier: &IpNet| earlier.addr().is_ipv4() == subnet.addr().is_ipv4();
        // The egress link's subnet needs two addresses: one for heddle and one for the host's
        // kernel.
        if subnets.iter().any(is_same_family) || subnet.prefix_len() == subnet.max_prefix_len() {
            let expected = "one subnet of each IP version, with at least two addresses";
            fields.conflict_at(path, subnet, expected);
        } else {
            subnets.push(subnet);
        }
    }
    subnets
}

/// Converts `name` to a valid nftables table name by replacing unsupported characters, so that a
/// saved ruleset can be loaded again.
pub fn nft_identifier(name: &str) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    let prefix = if name.starts_with(|c: char| c.is_ascii_digit() || c == '-') { "_" } else { "" };
    format!("{prefix}{}", name.replace(|c| !is_allowed(c), "_"))
}
