//! The keys of `[[port]]`.

use std::path::PathBuf;

use dataplane::ids::MacAddr;

use ipnet::IpNet;

use super::device::{DeviceKind, NETNS};
use super::dscp::{DSCP, Dscp};
use super::guest::{ACCOUNT, Mobility};
use super::limits::LIMITS;
use super::mirror::{MIRROR_TO, Mirror};
use super::vhost_user::SOCKET;
use super::{Address, PORT_ADDRESS, PortConfig};
use crate::device::{Io, Netns, VhostUserRole};
use crate::document::values::{BOOLEAN, DEVICE_NAME, IP_PREFIX, NAME, UNICAST_MAC};
use crate::document::{Table, integer, keys, list, table};
use crate::policy::{PolicyKeys, RULES, Scope, Statement};
use crate::text;

pub(crate) const POLICY_KEYS: PolicyKeys = PolicyKeys {
    acl: PortKeys::acl,
    scope: PortKeys::acl_scope,
    audit: PortKeys::acl_audit,
    dns_filter: PortKeys::dns_filter,
    is_endpoint: true,
};

keys! {
    /// The keys of `[[port]]`.
    pub const PORT: "[[port]]";
    struct PortKeys for port: PortConfig;

    /// Name of the network that it belongs to.
    network: String = NAME, required: "a network's name", json: port.network;
    /// Name of the endpoint, unique across all networks.
    name: String = NAME, required: "the port's name", json: port.name;
    /// Device type. tap: heddle creates a TAP device for a container; handover: heddle creates a
    /// device for a container engine to move; veth: heddle creates a veth pair and keeps one end;
    /// device: an existing device, left unchanged; guest: a TAP device or a vhost-user socket for a
    /// [virtual machine](../guide/switch.md#virtual-machines); host: a TAP device for [this
    /// host](host.md#a-device-of-its-own); memory and pcap: for tests and `heddle replay`.
    kind: DeviceKind = DeviceKind::FORMAT,
        required: "kind = \"tap\", \"handover\", \"veth\", \"device\", \"guest\", \"host\", \"memory\" or \"pcap\"",
        json: port.kind();
    /// I/O backend of a veth or existing device. A handover port is a veth if this is set, and a
    /// TAP device otherwise.
    io: Io = Io::FORMAT, default: "auto", json: port.device.io().filter(|_| !port.is_guest);
    /// Network namespace that the TAP device or veth end is moved to; required for both. For an
    /// existing device, the namespace that it is in, by default the one heddle runs in. It is a
    /// name under /run/netns, or a path such as /proc/1234/ns/net.
    netns: Netns = NETNS, json: text::opt_string(port.device.netns());
    /// Name of the device in that namespace. Required for the kinds device and handover. A guest's
    /// TAP is named `hdv-NAME` by default, and the host's `NAME`.
    device: String = DEVICE_NAME, default: "eth0", json: port.device.name();
    /// [A LAN is behind this port](vlans.md#lan-ports) of kind device. As on a Linux bridge, its
    /// hosts use their own addresses, and their MAC addresses are learned.
    lan: bool = BOOLEAN, default: false, json: Self::lan.unless_default(port.lan);
    /// Make this host [a router with NAT](egress-nat.md#routing-for-a-lan) for all machines behind
    /// this LAN port. Otherwise it routes only for the backends of services.
    route_lan: bool = BOOLEAN, default: false, json: Self::route_lan.unless_default(port.route_lan);
    /// Let the port send only from its own MAC and IP addresses. Set it to false for a [router or a
    /// firewall](vlans.md#routers-and-firewalls). The default is the network's setting, and false
    /// for the kind host.
    anti_spoof: bool = BOOLEAN, json: port.anti_spoof;
    /// The endpoint's IP addresses. One is allocated for each IP version that is not listed, except
    /// on a handover port that lists any address.
    address: Address = list(&PORT_ADDRESS), default: [], json: text::strings(&port.addresses);
    /// For the kind host: this site's subnets, which the peers of a [routed
    /// link](overlays.md#routed-sites) may reach.
    subnets: IpNet = list(&IP_PREFIX), json: text::non_empty_list(&port.subnets);
    /// Allocate addresses at all. Without, the endpoint has only those in `address`. Defaults to
    /// false with `lan`.
    allocate: bool = BOOLEAN, default: true,
        json: (!port.allocate || port.lan).then_some(port.allocate);
    /// Assign the listed addresses even while they are quarantined after release; for callers with
    /// their own IPAM. Defaults to true for a handover port.
    reuse: bool = BOOLEAN, default: false,
        json: (port.reuse != port.device.is_an_engines()).then_some(port.reuse);
    /// MAC address. By default it is derived from the IP address, or else from the name.
    mac: MacAddr = UNICAST_MAC, json: text::opt_string(port.mac);
    /// Additional [DNS names](dns.md).
    aliases: String = list(&NAME), default: [], json: port.aliases;
    /// [Rate limits](policy.md#rate-limits).
    limits: Table = table(&LIMITS), json: port.limits.to_json();
    /// [Access rules](policy.md#access-rules) of the endpoint, at most 10000, each naming only the
    /// other end of a flow. The first match wins; the network's rules are checked next.
    acl: Vec<Statement> = list(&RULES), json: port.policy.rules.as_ref().map(text::strings);
    /// What [a plain name](policy.md#subjects) in these rules means. The container plugins set it.
    acl_scope: Scope = Scope::FORMAT, default: "endpoint",
        json: Self::acl_scope.unless_default(port.policy.scope), internal: true;
    /// Log what the rules would deny, and deny nothing. The default is the network's setting.
    acl_audit: bool = BOOLEAN, json: port.policy.is_audit;
    /// Forward only the DNS names that a [domain rule](policy.md#domains) allows. The default is
    /// the network's setting, or else true if there is such a rule and none for `@internet`, or
    /// [no outside destination](policy.md#lookups).
    dns_filter: bool = BOOLEAN, json: port.policy.filters_dns;
    /// DSCP set on the endpoint's outgoing packets, also between hosts. By default the endpoint's
    /// own marks are trusted.
    dscp: Option<Dscp> = DSCP, default: "trust", json: port.dscp.map(|dscp| dscp.0.number());
    /// [Mirror](policy.md#mirroring) all packets that the endpoint sends and receives to this port,
    /// which must not itself be mirrored.
    mirror_to: String = MIRROR_TO, json: port.mirror.as_ref().map(Mirror::to_json);
    /// Trust this endpoint's DHCP server to [serve the guests](../guide/switch.md#on-your-lan) of
    /// this host.
    dhcp_server: bool = BOOLEAN, default: false,
        json: Self::dhcp_server.unless_default(port.dhcp_server);
    /// Attach a guest by [vhost-user](../guide/switch.md#vhost-user) instead of a TAP, with heddle
    /// as the socket's server or client.
    vhost_user: VhostUserRole = VhostUserRole::FORMAT,
        json: text::opt_string(port.device.vhost_user().map(|vhost_user| vhost_user.role));
    /// Path of the vhost-user socket. The default is `/run/heddle/guests/NAME.sock`.
    socket: PathBuf = SOCKET, json: port.device.vhost_user().map(|vhost_user| &vhost_user.socket);
    /// User who may open a guest's TAP or socket. Without `user` and `group`, only root may.
    user: String = ACCOUNT, json: port.user;
    /// Group that may open a guest's TAP or socket. With `user` as well, a process must match both.
    group: String = ACCOUNT, json: port.group;
    /// Number of queue pairs of a guest's device.
    queues: u16 = integer!(1, 256), default: 1, json: port.is_guest.then_some(port.queues);
    /// Let a guest [migrate](../guide/switch.md#migration) to a host that has it as `standby`. It
    /// then has only the addresses in `address`.
    movable: bool = BOOLEAN, default: false, json: port.is_guest.then_some(port.is_movable());
    /// Prepare a guest's arrival from another host. The port takes the guest's addresses with its
    /// first frame. This implies `movable`.
    standby: bool = BOOLEAN, default: false,
        json: port.is_guest.then_some(port.mobility == Mobility::Standby);
}
