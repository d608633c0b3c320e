//! A network: a `[[network]]` table or an API body with the same keys.

pub(crate) mod dns;
pub(crate) mod keys;
pub(crate) mod mac;
pub(crate) mod overlay;
pub(crate) mod parent;
mod queries;
pub(crate) mod routing;
pub(crate) mod subnet;

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::Mtu;
use ipnet::IpNet;

use self::dns::Dns;
use self::keys::{NETWORK, NetworkKeys as Keys};
use self::overlay::Overlay;
use self::parent::{Parent, ParentKind};
use self::routing::GatewayMode;
use self::subnet::{Subnet, prefixes_overlap};
use crate::document::report::{Kind, Problem};
use crate::document::{Fields, Key, keywords, values};
use crate::policy::Policy;
use crate::units::Interval;

/// The minimum link MTU of IPv6 (RFC 8200, 5).
pub const MIN_IPV6_MTU: u16 = 1280;
/// The reserved name of the internal network and port that form the shared egress link to the
/// host's kernel.
pub const OUTSIDE: &str = "_outside";
const MAX_SUBNETS: usize = 16;

/// The keys of a network, with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The network's name, which is unique among networks.
    pub name: String,
    /// The network type.
    pub driver: Driver,
    /// The host device that the network is attached to, if any.
    pub parent: Option<Parent>,
    /// The overlay settings; `None` for other drivers.
    pub overlay: Option<Overlay>,
    /// Disjoint subnets. A network without any is a plain layer 2 segment.
    pub subnets: Vec<Subnet>,
    /// Addresses that are never allocated.
    pub reserved: Vec<Reserved>,
    /// Endpoints get no default route and no external access.
    pub internal: bool,
    /// Endpoints reach the gateway, not each other.
    pub isolated: bool,
    /// Endpoints may send only from their own MAC and IP addresses.
    pub anti_spoof: bool,
    /// The MTU of every endpoint's device. For an overlay with `mtu = "auto"`, this is 1500 until
    /// the planner derives it from the underlay.
    pub mtu: Mtu,
    /// The ageing time of learned MAC addresses.
    pub ageing: Interval,
    /// The maximum number of learned MAC addresses per port.
    pub mac_limit: u32,
    /// Whether multicast is forwarded only to ports that have joined the group.
    pub multicast_snooping: bool,
    /// The DNS settings.
    pub dns: Dns,
    /// The rules that apply if none of an endpoint's own rules matches, and their settings.
    pub policy: Arc<Policy>,
    /// How external hosts reach the endpoints over IPv4.
    pub gateway_mode: GatewayMode,
    /// How external hosts reach the endpoints over IPv6.
    pub gateway_mode6: GatewayMode,
    /// Whether the host translates the source of outgoing connections, unless they are routed.
    pub masquerade: bool,
    /// The SNAT addresses, at most one of each IP version.
    pub snat: Vec<IpAddr>,
    /// Whether the targets of published ports are reached without NAT from all of the host's
    /// devices.
    pub direct_routing: bool,
    /// The devices from which they are, without `direct_routing`.
    pub trusted_devices: Vec<String>,
    /// The value and the mask of the firewall mark with which packets reach every port.
    pub accept_mark: Option<(u32, u32)>,
    /// Whether Docker publishes its containers' ports itself.
    pub docker_ports: bool,
    /// Whether heddle adds containers' default routes, and restores the settings of their devices.
    pub manage_devices: bool,
    /// The ID of the Docker swarm that the network belongs to.
    pub swarm: Option<String>,
    /// Whether that swarm chose the subnet, and no user did.
    pub swarm_subnet: bool,
    /// The static peers that can have endpoints for which there is no remote.
    pub peers: Vec<String>,
    /// Whether MAC addresses are learned from static peers.
    pub learning: bool,
    /// Whether this host forwards between the overlay's peers.
    pub hub: bool,
    /// Whether an overlay's outer packets may be fragmented.
    pub fragment: bool,
    /// Whether this host is a member with its addresses on the parent, or with the gateway's.
    pub host_member: bool,
}

/// A network's driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// Connects this host's endpoints, and optionally the untagged traffic of a parent device.
    Bridge,
    /// Connects this host's endpoints to VLANs of a parent device.
    Vlan,
    /// Connects endpoints on this host and on other hosts over VXLAN.
    Overlay,
}

keywords!(Driver { "bridge" => Bridge, "vlan" => Vlan, "overlay" => Overlay });

/// A named address that is excluded from allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reserved {
    /// The name, such as `router`.
    pub name: String,
    /// An address in one of the network's subnets.
    pub address: IpAddr,
}

/// A bridge network with an empty name.
impl Default for NetworkConfig {
    fn default() -> Self {
        Fields::read_defaults(&NETWORK, Self::read_keys)
    }
}

impl NetworkConfig {
    /// Whether a port may have `address` although the network has no subnet of its IP version. The
    /// other hosts of an overlay with subnets would refuse it.
    pub fn needs_no_subnet(&self, port: &crate::PortConfig, address: IpAddr) -> bool {
        let is_allowed = match port.is_host() {
            true => self.overlay.is_none() || self.subnets.is_empty(),
            false => port.is_guest && self.overlay.is_none() && !self.is_trunk(),
        };
        is_allowed && self.subnets.iter().all(|subnet| subnet.is_v4() != address.is_ipv4())
    }

    /// Whether the host is a member with the addresses that it has on the parent.
    pub fn has_host_on_parent(&self) -> bool {
        self.host_member && self.parent.as_ref().is_some_and(Parent::has_device)
    }

    /// Why a cluster cannot have this network, if it cannot.
    pub fn cluster_conflict(&self) -> Option<Problem> {
        if self.hub {
            let expected =
                "no such key in a cluster's network, whose hosts reach each other directly";
            let path = crate::Path::default().key("hub");
            return Some(Problem::new(Kind::Conflict, path, "true", expected, ""));
        }
        let path = crate::Path::default().key("host_member");
        let expected = "no such key in a cluster's network, whose hosts share the gateway";
        let advice = "run `heddle endpoint create NAME --kind host --network NETWORK` on the host";
        self.host_member.then(|| Problem::new(Kind::Conflict, path, "true", expected, advice))
    }

    fn has_host_at_gateway(&self) -> bool {
        self.host_member && !self.has_host_on_parent()
    }

    /// The network as an API body, from which [`Self::from_json`] reads the same network.
    pub fn to_json(&self) -> serde_json::Value {
        Keys::to_json(self)
    }

    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let network = Self::read_keys(fields);
        check_ipv6_mtu(fields, &network);
        check_trunk(fields, &network);
        check_host_member(fields, &network);
        routing::check(fields, &network);
        fields.is_valid().then_some(network)
    }

    /// Reads each key into its field. An invalid key is reported, and has its default.
    pub(crate) fn read_keys(fields: &mut Fields<'_>) -> Self {
        let name = fields.explicit(Keys::name);
        let driver = fields.explicit(Keys::driver);
        let parent = driver.and_then(|driver| Parent::read(fields, driver));
        let mtu = fields.get(Keys::mtu);
        let overlay = driver.and_then(|driver| Overlay::read(fields, driver, mtu));
        let subnets = read_subnets(fields);
        let internal = fields.get(Keys::internal);
        Self {
            reserved: read_reserved(fields, &subnets),
            internal,
            isolated: fields.get(Keys::isolated),
            anti_spoof: read_anti_spoof(fields, parent.as_ref()),
            mtu: mtu.unwrap_or(Mtu::ETHERNET),
            ageing: fields.get(Keys::ageing),
            mac_limit: fields.get(Keys::mac_limit),
            multicast_snooping: read_multicast_snooping(fields, parent.as_ref()),
            dns: fields.table(Keys::dns, |dns| Dns::read(dns, internal)).unwrap_or_default(),
            policy: Arc::new(Policy::read(fields, keys::POLICY_KEYS)),
            gateway_mode: fields.get(Keys::gateway_mode),
            gateway_mode6: fields.get(Keys::gateway_mode6),
            masquerade: fields.get(Keys::masquerade),
            snat: fields.list(Keys::snat),
            swarm: fields.explicit(Keys::swarm),
            swarm_subnet: fields.get(Keys::swarm_subnet),
            peers: fields.list(Keys::peers),
            learning: fields.get(Keys::learning),
            hub: fields.get(Keys::hub),
            fragment: fields.get(Keys::fragment),
            host_member: fields.get(Keys::host_member),
            direct_routing: fields.get(Keys::direct_routing),
            trusted_devices: fields.list(Keys::trusted_devices),
            accept_mark: fields.explicit(Keys::accept_mark),
            docker_ports: fields.get(Keys::docker_ports),
            manage_devices: fields.get(Keys::manage_devices),
            name: name.unwrap_or_default(),
            driver: driver.unwrap_or(Driver::Bridge),
            parent,
            overlay,
            subnets,
        }
    }
}

fn check_ipv6_mtu(fields: &mut Fields<'_>, network: &NetworkConfig) {
    let Some(subnet) = network.subnets.iter().find(|subnet| !subnet.is_v4()) else { return };
    if network.mtu.bytes() < MIN_IPV6_MTU {
        let expected = format!("at least {MIN_IPV6_MTU}, since {} is IPv6", subnet.prefix);
        fields.conflict("mtu", network.mtu.bytes(), &expected);
    }
}

/// Rejects access rules and subnets on a trunk network: it carries several VLANs, so they belong on
/// the per-VLAN networks.
fn check_trunk(fields: &mut Fields<'_>, network: &NetworkConfig) {
    if !network.is_trunk() {
        return;
    }
    fields.forbid(&["acl"], "with `trunk`", "on endpoints and on networks without `trunk`");
    if let Some(subnet) = network.subnets.first() {
        let expected = "no subnets with `trunk`: it carries the frames of several networks";
        let advice = "move them to a single-VLAN network (`vlan`)";
        let path = fields.path("subnets");
        let found = subnet.prefix.to_string();
        fields.report(Problem::new(Kind::Conflict, path, found, expected, advice));
    }
}

fn check_host_member(fields: &mut Fields<'_>, network: &NetworkConfig) {
    let has_gateway = network.subnets.iter().any(|subnet| subnet.gateway.is_some());
    let expected = match &network.parent {
        _ if !network.host_member => return,
        Some(parent) if parent.kind == ParentKind::Ipvlan => "a network without `ipvlan`",
        Some(parent) if parent.has_device() && network.is_on_lan() => return,
        _ if !has_gateway => "a network with a `parent` or a `gateway`",
        _ if network.driver == Driver::Bridge => {
            let expected = "no such key: the host has the gateway's addresses already";
            return fields.conflict("host_member", true, expected);
        }
        _ => return,
    };
    let advice = "to give the host a device in it, add a [[port]] with kind = \"host\"";
    let path = fields.path("host_member");
    fields.report(Problem::new(Kind::Conflict, path, "true", expected, advice));
}

fn read_anti_spoof(fields: &mut Fields<'_>, parent: Option<&Parent>) -> bool {
    let is_trunk = parent.is_some_and(Parent::is_trunk);
    let explicit_value = fields.explicit(Keys::anti_spoof);
    if is_trunk && explicit_value == Some(true) {
        let expected = "anti_spoof = false: hosts behind a trunk use their own addresses";
        fields.conflict("anti_spoof", true, expected);
    }
    if explicit_value == Some(false)
        && parent.is_some_and(|parent| parent.kind == ParentKind::Ipvlan)
    {
        let expected = "anti_spoof = true: `ipvlan` finds endpoints by their known IP addresses";
        fields.conflict("anti_spoof", false, expected);
    }
    explicit_value.unwrap_or(Keys::anti_spoof.default() && !is_trunk)
}

/// Reads `multicast_snooping`. It is always off with a parent device, because that LAN has its own
/// IGMP/MLD querier, and group members that heddle cannot query.
fn read_multicast_snooping(fields: &mut Fields<'_>, parent: Option<&Parent>) -> bool {
    let explicit_value = fields.explicit(Keys::multicast_snooping);
    if parent.is_some() && explicit_value == Some(true) {
        let expected = "multicast_snooping = false with `parent`: the external switches track \
            their own multicast listeners";
        fields.conflict("multicast_snooping", true, expected);
    }
    explicit_value.unwrap_or(Keys::multicast_snooping.default() && parent.is_none())
}

/// Reads the subnets with their gateways and allocation ranges. With a parent device, the gateway
/// does not default to the first address, because another host on the LAN may use it.
fn read_subnets(fields: &mut Fields<'_>) -> Vec<Subnet> {
    let mut prefixes: Vec<IpNet> = Vec::new();
    for (path, prefix) in fields.list_with_paths(Keys::subnets) {
        if let Some(earlier) = prefixes.iter().find(|earlier| prefixes_overlap(earlier, &prefix)) {
            let expected = format!("a prefix outside {earlier}, an earlier subnet of this network");
            fields.conflict_at(path, prefix, &expected);
        } else if prefixes.len() == MAX_SUBNETS {
            let expected = format!("at most {MAX_SUBNETS} subnets");
            fields.report(Problem::new(Kind::BadValue, path, "one more", expected, ""));
            break;
        } else {
            prefixes.push(prefix);
        }
    }
    let new_subnet =
        if fields.has("parent") || fields.has("vlan") { Subnet::shared } else { Subnet::new };
    let mut subnets: Vec<Subnet> = prefixes.into_iter().map(new_subnet).collect();
    let without_gateway = fields.list_with_paths(Keys::no_gateway);
    for subnet in &mut subnets {
        if without_gateway.iter().any(|(_, prefix)| *prefix == subnet.prefix) {
            subnet.gateway = None;
        }
    }
    read_gateways(fields, &mut subnets, Keys::gateway, true);
    read_gateways(fields, &mut subnets, Keys::gateway6, false);
    for (path, prefix) in without_gateway {
        if !subnets.iter().any(|subnet| subnet.prefix == prefix && subnet.gateway.is_none()) {
            fields.conflict_at(
                path,
                prefix,
                "a subnet of this network for which no gateway is given",
            );
        }
    }
    for subnet in subnets.iter().filter(|subnet| subnet.is_link_local() && subnet.gateway.is_some())
    {
        let expected = "a subnet outside fe80::/10 (link-local), or one that `no_gateway` lists";
        fields.conflict("subnets", subnet.prefix, expected);
    }
    read_ranges(fields, &mut subnets);
    subnets
}

/// Assigns each listed gateway to the subnet that contains it.
fn read_gateways(fields: &mut Fields<'_>, subnets: &mut [Subnet], key: Key<IpAddr>, is_v4: bool) {
    let mut seen_prefixes = HashSet::new();
    let ip_version = if is_v4 { "v4" } else { "v6" };
    for (path, address) in fields.list_with_paths(key) {
        let contains_ip = |subnet: &&mut Subnet| subnet.is_v4() == is_v4 && subnet.is_host(address);
        let (expected, advice) = match subnets.iter_mut().find(contains_ip) {
            Some(subnet) if seen_prefixes.insert(subnet.prefix) => {
                subnet.gateway = Some(address);
                continue;
            }
            Some(subnet) => {
                (format!("one gateway in {}", subnet.prefix), "specify one gateway per subnet")
            }
            None => (
                format!("a host address in one of this network's {ip_version} subnets"),
                "a subnet's first address, and in IPv4 its last, is not a host address",
            ),
        };
        fields.report(Problem::new(Kind::Conflict, path, address.to_string(), expected, advice));
    }
}

/// Assigns each allocation range to the subnet that contains it.
fn read_ranges(fields: &mut Fields<'_>, subnets: &mut [Subnet]) {
    let mut seen_prefixes = HashSet::new();
    for (path, range) in fields.list_with_paths(Keys::ip_range) {
        let expected = match subnets.iter_mut().find(|subnet| subnet.prefix.contains(&range)) {
            Some(subnet) if seen_prefixes.insert(subnet.prefix) => {
                subnet.range = range;
                continue;
            }
            Some(subnet) => format!("one range in {}", subnet.prefix),
            None => "a prefix inside one of this network's subnets".to_owned(),
        };
        fields.conflict_at(path, range, &expected);
    }
}

fn read_reserved(fields: &mut Fields<'_>, subnets: &[Subnet]) -> Vec<Reserved> {
    let mut reserved = Vec::new();
    let mut addresses = HashSet::new();
    for (path, name, address) in fields.read_map(Keys::reserved, "{ router = \"10.0.9.9\" }") {
        let subnet = subnets.iter().find(|subnet| subnet.prefix.contains(&address));
        let expected = match subnet {
            _ if !values::is_name(name) => "a reserved name of letters, digits, `_`, `.` and `-`",
            None => "an address in one of this network's subnets",
            Some(subnet) if subnet.gateway == Some(address) => {
                "an address other than the gateway's"
            }
            Some(_) if name == "router6" && address.is_ipv4() => {
                "an IPv6 address: `router6` is the next hop of the IPv6 default route"
            }
            Some(_) if !addresses.insert(address) => "an address that is reserved once",
            Some(_) => {
                reserved.push(Reserved { name: name.to_owned(), address });
                continue;
            }
        };
        fields.conflict_at(path, address, expected);
    }
    reserved.sort_by(|a: &Reserved, b| a.name.cmp(&b.name));
    reserved
}
