//! A builder for the configuration of a single host. Addresses follow from the order of networks
//! and ports: the first network is 10.200.1.0/24 and fd00:200:1::/64, with the gateway at 1 and its
//! first port at 2.

use std::fmt::Write;
use std::net::IpAddr;
use std::path::Path;

use dataplane::ids::MacAddr;
use serde::Serialize;
use serde_json::{Value, json};

use crate::layout::Layout;
use crate::{DEVICE, Family};

/// The configuration of a test host: its networks and their ports. All `settings` arguments are
/// lines of TOML.
#[derive(Clone, Default, Debug)]
#[must_use]
pub struct Plan {
    host_settings: String,
    networks: Vec<Network>,
    extra_toml: String,
}

#[derive(Clone, Debug)]
struct Network {
    name: String,
    driver: Driver,
    settings: String,
    ports: Vec<Port>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Driver {
    Bridge,
    Vlan,
    /// A network of several VLANs, which has no addresses.
    Trunk,
}

#[derive(Clone, Debug)]
struct Port {
    name: String,
    settings: String,
    kind: Kind,
    uses_ipam: bool,
}

/// A port's device type and I/O mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Kind {
    /// A TAP.
    Tap,
    /// A veth with AF_PACKET and flow offload: the default device of containers.
    #[default]
    VethPacket,
    /// A veth with AF_XDP.
    VethXdp,
    /// An existing device with AF_PACKET: one end of a veth that the test has created.
    DevicePacket,
    /// An existing device with AF_XDP.
    DeviceXdp,
}

impl Kind {
    /// All device types and I/O modes.
    pub const ALL: [Self; 5] =
        [Self::Tap, Self::VethPacket, Self::VethXdp, Self::DevicePacket, Self::DeviceXdp];

    /// Whether the test creates the device, and heddle only attaches to it.
    pub const fn is_precreated(self) -> bool {
        matches!(self, Self::DevicePacket | Self::DeviceXdp)
    }

    /// Whether the port uses AF_XDP. The container's kernel then segments GSO packets before heddle
    /// receives them.
    pub const fn is_xdp(self) -> bool {
        matches!(self, Self::VethXdp | Self::DeviceXdp)
    }

    /// The value of `kind` in the configuration.
    pub const fn config_name(self) -> &'static str {
        match self {
            Self::Tap => "tap",
            Self::VethPacket | Self::VethXdp => "veth",
            Self::DevicePacket | Self::DeviceXdp => "device",
        }
    }

    /// The value of `io` in the configuration, if the kind has that key.
    pub const fn io_mode(self) -> Option<&'static str> {
        match self {
            Self::Tap => None,
            Self::VethPacket | Self::DevicePacket => Some("af_packet"),
            Self::VethXdp | Self::DeviceXdp => Some("af_xdp"),
        }
    }

    /// The configuration keys for a port's device. `netns` is the namespace of its container.
    fn config_lines(self, port: &str, netns: &str) -> String {
        let mut toml = format!("kind = \"{}\"\n", self.config_name());
        toml.extend(self.io_mode().map(|io| format!("io = \"{io}\"\n")));
        let _ = if self.is_precreated() {
            write!(toml, "device = \"{}\"\nmac = \"{}\"", host_veth_name(port), container_mac(port))
        } else {
            write!(toml, "netns = \"{netns}\"\ndevice = \"{DEVICE}\"")
        };
        toml
    }
}

/// Whether the environment variable `HEDDLE_TAPS` is set, which makes TAP the default port kind.
pub(crate) fn defaults_to_taps() -> bool {
    std::env::var_os("HEDDLE_TAPS").is_some()
}

/// The `offload` line for `[host]`, with the value of `HEDDLE_OFFLOAD`. Empty if the variable is
/// unset or `host` already has that key.
pub(crate) fn offload_line(host: &str) -> String {
    let setting = std::env::var("HEDDLE_OFFLOAD").ok().filter(|_| !host.contains("offload"));
    setting.map(|setting| format!("offload = \"{setting}\"\n")).unwrap_or_default()
}

/// The start of a configuration, with the state and the API socket in `directory`.
pub fn host_section(directory: &Path, own_netns: &str, memory: &str) -> String {
    let directory = directory.display();
    format!(
        "[host]\nname = \"host\"\nmemory = \"{memory}\"\nstate = \"{directory}/state\"\n\
         api = \"{directory}/api.sock\"\nnetns = \"{own_netns}\"\n"
    )
}

impl Plan {
    /// An empty host configuration, without networks or ports.
    pub fn new() -> Self {
        Self::default()
    }

    /// One network called `web` with ports `a` and `b`: enough for most tests.
    pub fn pair(settings: &str) -> Self {
        Self::new().network("web", settings).port("a", "").port("b", "")
    }

    /// The keys that name the first network's gateways, as a network with a LAN port must.
    pub const GATEWAYS: &str = "gateway = '10.200.1.1'\ngateway6 = 'fd00:200:1::1'";

    /// Sets the lines of the `[host]` table.
    pub fn host(self, settings: &str) -> Self {
        Self { host_settings: settings.to_owned(), ..self }
    }

    /// Sets extra TOML tables, which are appended after the `[[port]]` tables.
    pub fn extra_toml(self, tables: &str) -> Self {
        Self { extra_toml: tables.to_owned(), ..self }
    }

    /// Adds a bridge network. Its settings may name a parent.
    pub fn network(self, name: &str, settings: &str) -> Self {
        self.add_network(name, Driver::Bridge, settings)
    }

    /// Adds a network that is a VLAN of a parent.
    pub fn vlan(self, name: &str, settings: &str) -> Self {
        self.add_network(name, Driver::Vlan, settings)
    }

    /// Adds a trunk network of several VLANs of a parent. heddle gives its ports no addresses.
    pub fn trunk(self, name: &str, settings: &str) -> Self {
        self.add_network(name, Driver::Trunk, settings)
    }

    fn add_network(mut self, name: &str, driver: Driver, settings: &str) -> Self {
        let (name, settings) = (name.to_owned(), settings.to_owned());
        self.networks.push(Network { name, driver, settings, ports: Vec::new() });
        self
    }

    /// Adds ports with default settings to the network that was added last.
    pub fn with_ports(self, names: &[impl AsRef<str>]) -> Self {
        names.iter().fold(self, |plan, name| plan.port(name.as_ref(), ""))
    }

    /// Adds a port to the network that was added last.
    pub fn port(mut self, name: &str, settings: &str) -> Self {
        let network = self.networks.last_mut().expect("a network before its ports");
        let (name, settings) = (name.to_owned(), settings.to_owned());
        let kind = if defaults_to_taps() { Kind::Tap } else { Kind::default() };
        network.ports.push(Port { name, settings, kind, uses_ipam: false });
        self
    }

    /// Lets heddle's IPAM assign the address of the port that was added last.
    pub fn with_ipam_address(mut self) -> Self {
        self.last_port().uses_ipam = true;
        self
    }

    /// Sets the kind of the port that was added last.
    pub fn of(mut self, kind: Kind) -> Self {
        self.last_port().kind = kind;
        self
    }

    fn last_port(&mut self) -> &mut Port {
        self.networks.last_mut().and_then(|network| network.ports.last_mut()).expect("a port")
    }

    /// Sets the kind of all ports that were added so far.
    pub fn with_all_ports_as(mut self, kind: Kind) -> Self {
        let ports = self.networks.iter_mut().flat_map(|network| &mut network.ports);
        ports.for_each(|port| port.kind = kind);
        self
    }

    /// The names of all ports, which are also those of their containers.
    pub fn ports(&self) -> impl Iterator<Item = &str> {
        self.networks.iter().flat_map(|network| &network.ports).map(|port| &*port.name)
    }

    /// The kind of a port.
    pub fn kind(&self, port: &str) -> Kind {
        let mut ports = self.networks.iter().flat_map(|network| &network.ports);
        let entry = ports.find(|entry| entry.name == port);
        entry.unwrap_or_else(|| panic!("no port is called {port}")).kind
    }

    /// The static address of a port. It does not apply to a port whose address IPAM assigns.
    pub fn address(&self, port: &str, family: Family) -> IpAddr {
        let position =
            |network: &Network| network.ports.iter().position(|entry| entry.name == port);
        let mut networks = (1..).zip(&self.networks);
        let indices = networks.find_map(|(number, network)| Some((number, position(network)?)));
        let (number, position) = indices.unwrap_or_else(|| panic!("no port is called {port}"));
        Self::address_of(number, u8::try_from(position + 2).expect("fewer than 254 ports"), family)
    }

    /// The IP address with the host part `host` in a network's subnet. Networks are numbered
    /// from 1.
    pub fn address_of(network: u8, host: u8, family: Family) -> IpAddr {
        match family {
            Family::V4 => [10, 200, network, host].into(),
            Family::V6 => [0xfd00, 0x200, network.into(), 0, 0, 0, 0, u16::from(host)].into(),
        }
    }

    /// Like [`Plan::address_of`], for both IP versions.
    pub fn addresses_of(network: u8, host: u8) -> [IpAddr; 2] {
        Family::BOTH.map(|family| Self::address_of(network, host, family))
    }

    /// The gateway of a network, counted from 1.
    pub fn gateway(&self, number: u8, family: Family) -> IpAddr {
        Self::address_of(number, 1, family)
    }

    /// Renders the configuration file. `own_netns` is heddle's private namespace, and `netns`
    /// returns the namespace of a port's container.
    pub(crate) fn to_toml(
        &self,
        directory: &Path,
        own_netns: &str,
        netns: impl Fn(&str) -> String,
    ) -> String {
        let mut toml = host_section(directory, own_netns, "128MiB");
        toml += Layout::selected().workers_line(&self.host_settings);
        toml.extend([&offload_line(&self.host_settings), &*self.host_settings, "\n"]);
        for (number, Network { name, driver, settings, ports }) in (1_u8..).zip(&self.networks) {
            let driver_toml = driver.config_lines(number);
            let _ = write!(toml, "\n[[network]]\nname = \"{name}\"\n{driver_toml}\n{settings}\n");
            for Port { name: port, settings, kind, uses_ipam } in ports {
                let has_address = !uses_ipam && *driver != Driver::Trunk;
                let [ipv4, ipv6] = Family::BOTH.map(|family| self.address(port, family));
                let address = format!("address = [\"{ipv4}/24\", \"{ipv6}/64\"]");
                let address = if has_address { &*address } else { "" };
                let kind = kind.config_lines(port, &netns(port));
                let _ = write!(toml, "\n[[port]]\nnetwork = \"{name}\"\nname = \"{port}\"\n");
                let _ = write!(toml, "{kind}\n{address}\n{settings}\n");
            }
        }
        toml + &self.extra_toml
    }
}

impl Driver {
    /// The TOML lines that configure the network with this number.
    fn config_lines(self, number: u8) -> String {
        let subnets = format!("subnets = [\"10.200.{number}.0/24\", \"fd00:200:{number}::/64\"]");
        match self {
            Self::Bridge => format!("driver = \"bridge\"\n{subnets}"),
            Self::Vlan => format!("driver = \"vlan\"\n{subnets}"),
            Self::Trunk => "driver = \"vlan\"".to_owned(),
        }
    }
}

/// The `[[service]]` TOML table of a service in the network `web`, with the additional settings in
/// `keys`.
pub fn service_toml(name: &str, keys: Value) -> String {
    let keys = toml::Table::try_from(keys).unwrap();
    let lines: String = keys.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
    format!("\n[[service]]\nname = \"{name}\"\nnetwork = \"web\"\n{lines}")
}

/// The name of the host's end of the veth that a test creates for a port with `kind = "device"`.
pub fn host_veth_name(port: &str) -> String {
    format!("near-{port}")
}

/// The MAC address of the container's end of the veth that a test creates for a port with
/// `kind = "device"`.
pub fn container_mac(port: &str) -> MacAddr {
    let name_hash =
        port.bytes().fold(0_u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    let [a, b, c, d] = name_hash.to_be_bytes();
    MacAddr([0x02, 0x67, a, b, c, d])
}

/// The `ports` of a service that publishes the same port, or range of ports, for TCP and UDP.
pub fn tcp_and_udp(target: impl Serialize, published: impl Serialize) -> [Value; 2] {
    let port_json =
        |protocol| json!({ "target": target, "protocol": protocol, "published": published });
    ["tcp", "udp"].map(port_json)
}
