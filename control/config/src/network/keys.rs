//! The keys of `[[network]]`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use dataplane::ids::{Mtu, Vni};
use dataplane::wire::vlan::Vid;
use ipnet::IpNet;
use serde_json::{Value, json};

use super::dns::DNS;
use super::overlay::UnknownNeighbor;
use super::parent::{Parent, ParentKind, Trunk};
use super::routing::GatewayMode;
use super::subnet::NETWORK_SUBNET;
use super::{Driver, NetworkConfig};
use crate::device::Io;
use crate::document::values::{
    self, ADDRESS, BOOLEAN, DEVICE_NAME, DURATION, IP_PREFIX, MTU_OR_AUTO, NAME, ValueError,
};
use crate::document::{Format, Table, integer, keys, list, map, table};
use crate::policy::{PolicyKeys, RULES, Scope, Statement};
use crate::schema::shape::Shape;
use crate::text;
use crate::units::Interval;

keys! {
    /// The keys of `[[network]]`.
    pub const NETWORK: "[[network]]";
    struct NetworkKeys for network: NetworkConfig;

    /// Name of the network.
    name: String = NAME, required: "the network's name", json: network.name;
    /// Network type. bridge: the ports of this host, plus the untagged frames of the parent if
    /// there is one; vlan: [VLANs of a parent device](vlans.md); overlay: [spans hosts over
    /// VXLAN](overlays.md).
    driver: Driver = Driver::FORMAT, required: "driver = \"bridge\", \"vlan\" or \"overlay\"",
        json: network.driver;
    /// Host device that the network is attached to. VLANs without one stay on this host.
    parent: String = DEVICE_NAME, json: parent_device(network).map(|parent| &parent.device);
    /// Let endpoints [share the parent's MAC address](vlans.md#ipvlan) on the wire, as ipvlan's L2
    /// mode does.
    ipvlan: bool = BOOLEAN, default: false,
        json: lan_parent(network).filter(|parent| parent.kind == ParentKind::Ipvlan).map(|_| true);
    /// Name of a [Linux bridge](vlans.md#named-bridges) that heddle creates, instead of a `parent`.
    /// Devices that are added to it join the network.
    bridge: String = DEVICE_NAME, json: network.bridge();
    /// I/O backend of the parent device. Networks that share a parent must not set different
    /// backends.
    io: Io = Io::FORMAT, default: "auto", json: parent_device(network).map(|parent| parent.io);
    /// Drive the parent with AF_PACKET, which [flow offload](offload.md#cards) needs, even before
    /// it has a veth endpoint, unless one of its networks sets `io`.
    prefer_offload: bool = BOOLEAN, default: false,
        json: lan_parent(network).filter(|parent| parent.prefer_offload).map(|_| true);
    /// VLAN ID of a single-VLAN network. Endpoints receive its frames untagged.
    vlan: Vid = VLAN_ID, json: lan_parent(network).and_then(Parent::vlan).map(Vid::number);
    /// VLAN IDs of a trunk network, or ranges of them, instead of `vlan`. Endpoints receive their
    /// frames tagged.
    trunk: RangeInclusive<Vid> = list(&VLAN_RANGE),
        json: lan_trunk(network).map(|trunk| Vec::from_iter(trunk.tagged.iter().map(|id| id.number())));
    /// Native VLAN of a trunk: untagged on the endpoints and on the parent.
    native: Vid = VLAN_ID, json: lan_trunk(network).and_then(|trunk| trunk.native).map(Vid::number);
    /// Subnets of the network. A trunk has none.
    subnets: IpNet = list(&NETWORK_SUBNET), default: [],
        json: text::strings(network.subnets.iter().map(|subnet| subnet.prefix));
    /// heddle's IPv4 gateway address in each subnet. Defaults to the first host address, or to none
    /// if the network has a parent or a LAN port.
    gateway: IpAddr = list(&ADDRESS), json: text::strings(network.gateways().filter(IpAddr::is_ipv4));
    /// Like `gateway`, for IPv6 subnets.
    gateway6: IpAddr = list(&ADDRESS), json: text::strings(network.gateways().filter(IpAddr::is_ipv6));
    /// Subnets in which heddle takes no gateway address.
    no_gateway: IpNet = list(&IP_PREFIX), json: subnets_without_gateway(network);
    /// [How external hosts reach endpoints](egress-nat.md#routed-networks) over IPv4. nat: at
    /// published ports; nat-unprotected: also at their own addresses; unfiltered: the same, if
    /// other firewalls allow it; routed: without NAT, at the target ports of what is published;
    /// isolated: the host has no address in an internal network.
    gateway_mode: GatewayMode = GatewayMode::FORMAT, default: "nat",
        json: Self::gateway_mode.unless_default(network.gateway_mode);
    /// Like `gateway_mode`, for IPv6.
    gateway_mode6: GatewayMode = GatewayMode::FORMAT, default: "nat",
        json: Self::gateway_mode6.unless_default(network.gateway_mode6);
    /// Let external hosts reach the targets of published ports at the endpoints' own addresses too.
    direct_routing: bool = BOOLEAN, default: false,
        json: Self::direct_routing.unless_default(network.direct_routing);
    /// Like `direct_routing`, for the hosts behind these devices only.
    trusted_devices: String = list(&DEVICE_NAME),
        json: text::non_empty_list(&network.trusted_devices);
    /// Let packets with this firewall mark, as `VALUE` or `VALUE/MASK`, reach every port of the
    /// endpoints.
    accept_mark: (u32, u32) = FIREWALL_MARK,
        json: network.accept_mark.map(|(value, mask)| format!("{value:#x}/{mask:#x}"));
    /// Let [Docker publish its containers' ports](docker.md#programs-that-need-docker-port), so
    /// that it can list them. Their egress then bypasses heddle.
    docker_ports: bool = BOOLEAN, default: false,
        json: Self::docker_ports.unless_default(network.docker_ports);
    /// Give containers a default route, and restore the settings of their devices. With false, a
    /// plugin adds the routes, and heddle keeps what others change.
    manage_devices: bool = BOOLEAN, default: true,
        json: Self::manage_devices.unless_default(network.manage_devices);
    /// Translate the source address of connections to external hosts.
    masquerade: bool = BOOLEAN, default: true,
        json: Self::masquerade.unless_default(network.masquerade);
    /// Address to translate to, one per IP version. Defaults to that of the output device.
    snat: IpAddr = list(&ADDRESS), json: text::non_empty_list(&network.snat);
    /// ID of the Docker swarm that the network belongs to. heddle sets it, and removes the network
    /// when that swarm no longer lists it.
    swarm: String = NAME, json: network.swarm, internal: true;
    /// Whether the swarm chose the subnet, so that `host.route_swarm_subnets` applies. heddle
    /// sets it.
    swarm_subnet: bool = BOOLEAN, default: false,
        json: Self::swarm_subnet.unless_default(network.swarm_subnet), internal: true;
    /// Part of each subnet from which addresses are allocated. Defaults to the whole subnet.
    ip_range: IpNet = list(&IP_PREFIX),
        json: text::strings(network.subnets.iter().map(|subnet| subnet.range));
    /// Named addresses that are never allocated. Default routes use the ones named `router` and
    /// `router6`, or else the gateway.
    reserved: IpAddr = map(&ADDRESS), default: {},
        json: BTreeMap::from_iter(network.reserved.iter().map(|entry| (&entry.name, entry.address)));
    /// Give endpoints no default route and no external access. They still reach the host at the
    /// gateway address.
    internal: bool = BOOLEAN, default: false, json: network.internal;
    /// Make this host [a member](host.md) with the addresses that it has on the `parent`, or else
    /// with the gateway's. In an overlay, it then also reaches the LANs of peers.
    host_member: bool = BOOLEAN, default: false,
        json: Self::host_member.unless_default(network.host_member);
    /// Let endpoints reach the gateway and external hosts, but not each other.
    isolated: bool = BOOLEAN, default: false, json: network.isolated;
    /// Let endpoints send only from their own MAC and IP addresses. Always false on a trunk.
    anti_spoof: bool = BOOLEAN, default: true, json: network.anti_spoof;
    /// Maximum packet size in bytes. With auto, it is 1500, or for an overlay the underlay MTU
    /// minus the encapsulation overhead. `heddle show ports` lists parents and existing devices
    /// with less.
    mtu: Option<Mtu> = MTU_OR_AUTO, default: "auto", json: mtu_or_auto(network);
    /// Ageing time of learned MAC addresses.
    ageing: Interval = AGEING_FORMAT, default: "300s", json: network.ageing.to_string();
    /// Maximum number of learned MAC addresses per port. Parents and LAN ports have no limit.
    mac_limit: u32 = integer!(1, 1_000_000), default: 1024, json: network.mac_limit;
    /// [IGMP/MLD snooping](multicast.md): forward multicast only to ports that have joined the
    /// group. Always false with a parent or a LAN port.
    multicast_snooping: bool = BOOLEAN, default: true, json: network.multicast_snooping;
    /// VXLAN network identifier (VNI) of an overlay, the same on every host. Required with a
    /// static peer, and otherwise allocated by default.
    vni: Vni = integer!(1, 0x00ff_ffff, Vni::new),
        json: network.overlay.and_then(|overlay| overlay.vni).map(Vni::to_u32);
    /// How an overlay handles ARP requests and neighbour solicitations for unknown addresses.
    unknown_neighbor: UnknownNeighbor = UnknownNeighbor::FORMAT, default: "flood",
        json: network.overlay.map(|overlay| overlay.unknown_neighbor);
    /// [Encrypt](encryption.md) an overlay's traffic between hosts. Peers need a `fingerprint`.
    encrypted: bool = BOOLEAN, default: false,
        json: network.overlay.map(|overlay| overlay.encrypted);
    /// Static peers of an overlay that can have endpoints for which there is no `[[remote]]`:
    /// guests that [migrate](../guide/switch.md#migration) between them, those found by
    /// `learning`, and the hosts of a [linked LAN](overlays.md#linking-two-lans).
    peers: String = list(&NAME), json: text::non_empty_list(&network.peers);
    /// [Learn MAC addresses](overlays.md#learning) from an overlay's static peers. It needs
    /// `anti_spoof = false`. An overlay with a LAN port learns without either.
    learning: bool = BOOLEAN, default: false,
        json: Self::learning.unless_default(network.learning);
    /// Make this host [the overlay's hub](overlays.md#hubs), which forwards between its peers.
    hub: bool = BOOLEAN, default: false, json: Self::hub.unless_default(network.hub);
    /// Let the kernel [fragment an overlay's outer packets](overlays.md#fragmentation), so that
    /// `mtu` may exceed what the underlay carries; auto is then at least 1500. The underlay uses UDP
    /// sockets.
    fragment: bool = BOOLEAN, default: false,
        json: Self::fragment.unless_default(network.fragment);
    /// DNS settings.
    dns: Table = table(&DNS), json: network.dns.to_json();
    /// [Access rules](policy.md#access-rules) for all endpoints of the network, at most 10000; the
    /// first match wins. They apply if none of the endpoint's own rules matches. If there are rules
    /// and none matches, the flow is denied.
    acl: Vec<Statement> = list(&RULES), json: network.policy.rules.as_ref().map(text::strings);
    /// What [a plain name](policy.md#subjects) in these rules means. Docker's driver sets it.
    acl_scope: Scope = Scope::FORMAT, default: "endpoint",
        json: Self::acl_scope.unless_default(network.policy.scope), internal: true;
    /// The default of its endpoints' `acl_audit`.
    acl_audit: bool = BOOLEAN, json: network.policy.is_audit;
    /// The default of its endpoints' `dns_filter`.
    dns_filter: bool = BOOLEAN, json: network.policy.filters_dns;
}

pub(super) const POLICY_KEYS: PolicyKeys = PolicyKeys {
    acl: NetworkKeys::acl,
    scope: NetworkKeys::acl_scope,
    audit: NetworkKeys::acl_audit,
    dns_filter: NetworkKeys::dns_filter,
    is_endpoint: false,
};

const FIREWALL_MARK: Format<(u32, u32)> = Format::new(
    Shape::text(
        "a firewall mark",
        "0x2/0x3",
        "^(0x[0-9A-Fa-f]+|[0-9]+)(/(0x[0-9A-Fa-f]+|[0-9]+))?$",
    ),
    |node| {
        let expected = "a mark such as \"2\" or \"0x2/0x3\"";
        let text = node.as_str().ok_or_else(|| ValueError::wrong_type(expected))?;
        let (value, mask) = text.split_once('/').unwrap_or((text, "0xffffffff"));
        parse_bits(value).zip(parse_bits(mask)).ok_or_else(|| ValueError::bad_value(expected, ""))
    },
);

/// Parses a number as C does.
fn parse_bits(text: &str) -> Option<u32> {
    let (digits, radix) = match text.strip_prefix("0x") {
        Some(digits) => (digits, 16),
        None if text.starts_with('0') => (text, 8),
        None => (text, 10),
    };
    u32::from_str_radix(digits, radix).ok().filter(|_| !text.contains('+'))
}

const VLAN_ID: Format<Vid> = integer!(1, 4094, Vid::new);

const VLAN_RANGE: Format<RangeInclusive<Vid>> = Format::new(
    Shape::AnyOf(&[VLAN_ID.shape, Shape::text("a range", "100-199", "^[0-9]+-[0-9]+$")]),
    |node| {
        let Some(text) = node.as_str() else { return (VLAN_ID.parse)(node).map(|id| id..=id) };
        let expected = "a number from 1 to 4094, or an ascending range such as \"100-199\"";
        parse_vlan_range(text).ok_or_else(|| ValueError::bad_value(expected, ""))
    },
);

fn parse_vlan_range(text: &str) -> Option<RangeInclusive<Vid>> {
    let (first, last) = text.split_once('-').filter(|_| !text.contains('+'))?;
    let range = Vid::new(first.parse().ok()?)?..=Vid::new(last.parse().ok()?)?;
    (!range.is_empty()).then_some(range)
}

/// The format of the MAC ageing time. The range is that of IEEE 802.1Q-2018, 8.8.3, but starts at 1
/// s instead of 10 s, so that tests are fast.
const AGEING_FORMAT: Format<Interval> = Format::new(DURATION, |node| {
    let range = Interval::from_secs(1)..=Interval::from_secs(1_000_000);
    values::parse_duration(node, "a duration such as \"300s\"", range)
});

/// The network's parent device, unless that is a Linux bridge that heddle creates.
fn lan_parent(network: &NetworkConfig) -> Option<&Parent> {
    network.parent.as_ref().filter(|_| network.is_on_lan())
}

/// `None` if there is no such subnet.
fn subnets_without_gateway(network: &NetworkConfig) -> Option<Vec<String>> {
    let subnets = network.subnets.iter().filter(|subnet| subnet.gateway.is_none());
    let prefixes = text::strings(subnets.map(|subnet| subnet.prefix));
    (!prefixes.is_empty() && !network.is_on_lan()).then_some(prefixes)
}

fn parent_device(network: &NetworkConfig) -> Option<&Parent> {
    lan_parent(network).filter(|parent| parent.has_device())
}

fn lan_trunk(network: &NetworkConfig) -> Option<&Trunk> {
    lan_parent(network)?.trunk()
}

fn mtu_or_auto(network: &NetworkConfig) -> Value {
    match network.overlay {
        Some(overlay) if overlay.derives_mtu => json!("auto"),
        _ => json!(network.mtu.bytes()),
    }
}
