//! The `[outside]` table: how the host's kernel is connected. Each network has a host port. The shared link, an
//! internal network with one port, serves subnets that the host cannot have a route to.

use std::path::PathBuf;
use std::sync::Arc;

use base::hash::fnv1a;
use dataplane::ids::Mtu;
use ipnet::IpNet;

use crate::device::{Device, Netns};
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values;
use crate::document::{Node, Path};
use crate::network::Network;
use crate::network::dns::Dns;
use crate::network::driver::Driver;
use crate::network::subnet::{self, Subnet};
use crate::port::Port;
use crate::port::limits::Limits;
use crate::schema;
use crate::units::Interval;

/// The network that leads outside, and its only port: a name that no other object can have.
pub const OUTSIDE: &str = "_outside";

/// Begins the name of a network's host port.
const HOST_PORT: &str = "_host.";
const OWN_NETNS: &str = "/proc/self/ns/net";
/// `IFNAMSIZ`, without the terminator.
const MAX_DEVICE_NAME: usize = 15;

/// How endpoints of networks that are not internal reach what is outside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outside {
    /// Whether they do, as this host.
    pub masquerade: bool,
    /// What the device is called by which they do, and the table of nftables.
    pub device: String,
    /// The subnets between heddle and the host: one of each IP version that leads outside.
    pub subnets: Vec<IpNet>,
    /// Which firewall rules heddle manages.
    pub firewall: Firewall,
    /// Whether the host may forward other traffic than heddle's, if heddle enabled forwarding.
    pub forward_other: bool,
}

/// Which firewall rules heddle manages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Firewall {
    /// Its own nftables tables, and rules that allow its device in iptables and firewalld.
    #[default]
    Auto,
    /// Only its own nftables tables.
    Own,
    /// None. heddle does not enable IP forwarding either.
    Off,
}

const FIREWALLS: &[(&str, Firewall)] =
    &[("auto", Firewall::Auto), ("own", Firewall::Own), ("off", Firewall::Off)];

impl Default for Outside {
    fn default() -> Self {
        let subnets = ["169.254.104.0/30", "fd68:6564:646c:65::/126"];
        Self {
            masquerade: true,
            device: "heddle-out".to_owned(),
            subnets: subnets.iter().filter_map(|subnet| subnet.parse().ok()).collect(),
            firewall: Firewall::Auto,
            forward_other: false,
        }
    }
}

impl Outside {
    /// Reads the table; what is not there or wrong keeps its default.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Self {
        let default = Self::default();
        let Some(mut fields) = Fields::open(node, path, &schema::OUTSIDE, problems) else {
            return default;
        };
        Self {
            masquerade: fields
                .optional("masquerade", values::boolean)
                .unwrap_or(default.masquerade),
            device: fields.optional("device", values::device).unwrap_or(default.device),
            subnets: subnets(&mut fields).unwrap_or(default.subnets),
            firewall: fields.optional("firewall", values::choice(FIREWALLS)).unwrap_or_default(),
            forward_other: fields.optional("forward_other", values::boolean).unwrap_or_default(),
        }
    }

    /// Whether endpoints of a network reach what is outside of it by this host.
    pub fn serves(network: &Network) -> bool {
        Self::includes_host(network) && !network.internal
    }

    /// Whether the host is a member of a network, at the gateway's addresses.
    pub fn includes_host(network: &Network) -> bool {
        let has_gateway = network.subnets.iter().any(|subnet| subnet.gateway.is_some());
        has_gateway && !network.is_on_lan() && network.name != OUTSIDE
    }

    /// The name that the device gets. nft cannot quote a `"` in it.
    pub fn device_name(&self) -> String {
        self.device.replace('"', "_")
    }

    /// Begins the names of the networks' devices on the host. Rules for Docker's bridges as `br-+` match them.
    pub fn device_prefix(&self) -> String {
        match self.device == Self::default().device {
            true => "br-hd-".to_owned(),
            false => format!("br-h{:02x}-", fnv1a(self.device.bytes()) % 256),
        }
    }

    /// The name of a network's TAP on the host: the prefix, and the network's name, the start of its Docker ID, or a
    /// hash.
    pub fn network_device(&self, network: &str) -> String {
        let prefix = self.device_prefix();
        let room = MAX_DEVICE_NAME - prefix.len();
        let is_id = |id: &&str| id.len() == 12 && id.bytes().all(|one| one.is_ascii_hexdigit());
        match network.strip_prefix("docker-").filter(is_id) {
            Some(id) => prefix + &id[..room],
            None if network.len() <= room => prefix + network,
            None => prefix + &format!("{:016x}", fnv1a(network.bytes()))[16 - room..],
        }
    }

    /// The name of the port by which the host's kernel is in a network.
    pub fn host_port_name(network: &str) -> String {
        format!("{HOST_PORT}{network}")
    }

    /// Whether a port has such a name, which no other object can have.
    pub fn is_host_port(name: &str) -> bool {
        name.starts_with(HOST_PORT)
    }

    /// That port, if the network has one: the host is a member, or it has a Linux bridge.
    pub fn host_port(&self, network: &Network) -> Option<Port> {
        let netns = Netns::Path(PathBuf::from(OWN_NETNS));
        let is_member = self.masquerade && Self::includes_host(network);
        (is_member || network.bridge().is_some()).then(|| Port {
            network: network.name.clone(),
            name: Self::host_port_name(&network.name),
            device: Device::Tap { netns, name: self.network_device(&network.name) },
            allocate: false,
            ..self.port()
        })
    }

    /// The network of the shared link.
    pub fn network(&self) -> Network {
        Network {
            name: OUTSIDE.to_owned(),
            driver: Driver::Bridge,
            parent: None,
            overlay: None,
            subnets: self.subnets.iter().copied().map(Subnet::new).collect(),
            reserved: Vec::new(),
            // The host has a default route already.
            internal: true,
            // The link then serves published ports only.
            isolated: !self.masquerade,
            // It forwards what others send.
            anti_spoof: false,
            mtu: Mtu::ETHERNET,
            ageing: Interval::from_secs(300),
            mac_limit: 16,
            multicast_snooping: false,
            // What is behind the port is the host.
            dns: Dns { upstreams: Some(Arc::new([])), loopback: false },
            acl: None,
        }
    }

    /// The port behind which the host is.
    pub fn port(&self) -> Port {
        let netns = Netns::Path(PathBuf::from(OWN_NETNS));
        Port {
            network: OUTSIDE.to_owned(),
            name: OUTSIDE.to_owned(),
            device: Device::Tap { netns, name: self.device_name() },
            addresses: Vec::new(),
            mac: None,
            aliases: Vec::new(),
            allocate: true,
            reuse: false,
            limits: Limits::default(),
            acl: None,
            dscp: None,
            mirror: None,
        }
    }
}

/// One of each IP version at most, with room for heddle and the host.
fn subnets(fields: &mut Fields<'_>) -> Option<Vec<IpNet>> {
    if !fields.has("subnets") {
        return None;
    }
    let mut subnets: Vec<IpNet> = Vec::new();
    for (path, subnet) in fields.list("subnets", subnet::prefix) {
        let again = subnets.iter().any(|other| other.addr().is_ipv4() == subnet.addr().is_ipv4());
        if again || subnet.prefix_len() == subnet.max_prefix_len() {
            let expected = "one subnet of each IP version, with at least two addresses";
            let found = subnet.to_string();
            fields.problem(Problem::new(Kind::Conflict, path, found, expected, ""));
        } else {
            subnets.push(subnet);
        }
    }
    Some(subnets)
}
