//! The networks of a scenario: their addresses and their heddle configuration.

use std::net::IpAddr;
use std::path::PathBuf;

use client::objects::EndpointKind;
use ipnet::IpNet;

use super::host::{Container, Lab};

/// heddle's device in every container.
pub const DEVICE: &str = "eth0";

/// A network of two containers: 10.200.N.0/24 and fd00:200:N::/64.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Network {
    pub(crate) name: &'static str,
    pub(crate) subnet_id: u8,
    pub(crate) kinds: [Kind; 2],
}

/// A container's device type and heddle's I/O backend for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A TAP device.
    Tap,
    /// A veth with AF_PACKET.
    VethByPacketSockets,
    /// A veth with AF_XDP.
    VethByAfXdp,
}

impl Network {
    pub(crate) fn gateways(&self) -> [IpAddr; 2] {
        self.host_ips(1)
    }

    /// The IPv4 and IPv6 address of the container with this index.
    pub(crate) fn member_ips(&self, member: u8) -> [IpAddr; 2] {
        self.host_ips(member.saturating_add(2))
    }

    pub(crate) fn addresses(&self, member: u8) -> [IpNet; 2] {
        let [ipv4, ipv6] = self.member_ips(member);
        // The prefix lengths 24 and 64 are valid, so `new_assert` cannot panic.
        [(ipv4, 24), (ipv6, 64)].map(|(address, length)| IpNet::new_assert(address, length))
    }

    pub(crate) fn subnets_toml(&self) -> String {
        let number = self.subnet_id;
        format!("[\"10.200.{number}.0/24\", \"fd00:200:{number}::/64\"]")
    }

    /// The network's `[[network]]` table, and the `[[port]]` tables of these containers.
    pub(crate) fn to_toml(self, containers: &[Container]) -> String {
        let members = (0..).zip(containers.iter().zip(self.kinds));
        let ports = members.map(|(member, (container, kind))| port(&self, kind, member, container));
        network_toml(self.name, "bridge", &self.subnets_toml()) + &ports.collect::<String>()
    }

    fn host_ips(&self, host: u8) -> [IpAddr; 2] {
        let ipv6 = [0xfd00, 0x200, self.subnet_id.into(), 0, 0, 0, 0, u16::from(host)];
        [IpAddr::from([10, 200, self.subnet_id, host]), IpAddr::from(ipv6)]
    }
}

impl Kind {
    /// The device type that heddle's Docker and CNI plugins give a container.
    pub(crate) fn plugin_default(is_encrypted: bool) -> Self {
        let mut network = client::objects::Network::default();
        network.encrypted = is_encrypted;
        let is_tap = network.endpoint_kind() == EndpointKind::Tap;
        if is_tap { Self::Tap } else { Self::VethByPacketSockets }
    }

    /// The TOML keys that select this device type in a `[[port]]` table.
    fn toml_keys(self) -> &'static str {
        match self {
            Self::Tap => "kind = \"tap\"",
            Self::VethByPacketSockets => "kind = \"veth\"\nio = \"af_packet\"",
            Self::VethByAfXdp => "kind = \"veth\"\nio = \"af_xdp\"",
        }
    }

    /// The I/O mode that `heddle show ports` reports for this kind of port, without any suffix.
    pub(crate) fn io_mode(self) -> &'static str {
        match self {
            Self::Tap => "tap",
            Self::VethByPacketSockets => "af_packet",
            Self::VethByAfXdp => "af_xdp",
        }
    }
}

pub(crate) fn api(lab: &Lab, host: &Container) -> PathBuf {
    lab.directory().join(format!("{}.sock", host.name()))
}

/// The `[host]` table of a host's configuration. Workers are pinned to `cores`; if that is empty,
/// heddle chooses.
pub(crate) fn host_toml(lab: &Lab, host: &Container, cores: &[usize]) -> String {
    let (name, directory, netns) = (host.name(), lab.directory().display(), host.own_netns());
    let api = api(lab, host).display().to_string();
    let mut toml = format!(
        "[host]\nname = \"{name}\"\nstate = \"{directory}/{name}.state\"\napi = \"{api}\"\n\
         netns = \"{netns}\"\n"
    );
    if !cores.is_empty() {
        toml += &format!("workers = {cores:?}\n");
    }
    toml
}

/// A `[[network]]` table. `subnets` is a TOML array.
pub(crate) fn network_toml(name: &str, driver: &str, subnets: &str) -> String {
    format!("\n[[network]]\nname = \"{name}\"\ndriver = \"{driver}\"\nsubnets = {subnets}\n")
}

/// A TCP service without clients, whose backend is the container with this index.
pub(crate) fn idle_service_toml(network: &Network, member: u8) -> String {
    let (name, [vip, address]) = (network.name, [198, member].map(|i| network.member_ips(i)[0]));
    let keys = format!("ports = [{{ target = 80 }}]\nbackends = [{{ address = \"{address}\" }}]");
    format!("\n[[service]]\nname = \"idle\"\nnetwork = \"{name}\"\nvip = \"{vip}\"\n{keys}\n")
}

pub(crate) fn memory_port_toml(network: &str, name: &str) -> String {
    format!("\n[[port]]\nnetwork = \"{network}\"\nname = \"{name}\"\nkind = \"memory\"\n")
}

pub(crate) fn port(network: &Network, kind: Kind, member: u8, container: &Container) -> String {
    let [ipv4, ipv6] = network.addresses(member);
    format!(
        "\n[[port]]\nnetwork = \"{}\"\nname = \"{}\"\n{}\nnetns = \"{}\"\n\
         device = \"{DEVICE}\"\naddress = [\"{ipv4}\", \"{ipv6}\"]\n",
        network.name,
        container.name(),
        kind.toml_keys(),
        container.netns_name()
    )
}
