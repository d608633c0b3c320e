//! The desired configuration of the host's kernel. The *shared link* is the TAP that all networks
//! have in common.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use config::Firewall;
use dataplane::ids::MacAddr;
use ipnet::IpNet;

use crate::{Forward, NetworkDevice};

/// The desired configuration of the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostSetup {
    /// The name of the shared link's TAP device. heddle's nftables table has the same name.
    pub device: String,
    /// heddle's MAC address on the shared link.
    pub heddle_mac: MacAddr,
    /// The link's addresses for each IP version in use.
    pub transits: Vec<Transit>,
    /// The subnets that are routed through the shared link, sorted.
    pub subnets: Vec<RoutedSubnet>,
    /// The routed subnets that have a Linux bridge.
    pub bridged: Vec<BridgedSubnet>,
    /// The published ports for which the proxy has a single socket, each with that socket's port.
    /// nftables redirects the proxy's clients there.
    pub redirected: Vec<(Publication, u16)>,
    /// Sockets of local programs at published ports, with their protocols. Their traffic is not
    /// translated.
    pub exempt: Vec<(u8, SocketAddr)>,
    /// Ports that an XDP program takes before the kernel sees them, with their protocols.
    /// Masquerading must not use them.
    pub bypassed: Vec<(u8, RangeInclusive<u16>)>,
    /// Which rules heddle manages.
    pub firewall: Firewall,
    /// Whether the host may also forward traffic that is unrelated to heddle.
    pub forward_other: bool,
    /// The name prefix of every device that is not a Linux bridge.
    pub prefix: String,
    /// Whether a network that [has machines](NetworkDevice::has_machines) uses the shared link.
    pub shared_link_has_machines: bool,
    /// The networks' own devices.
    pub devices: Vec<NetworkDevice>,
    /// The published ports, with their DNAT targets.
    pub forwards: Vec<Forward>,
    /// `host.last_drop_is_policy`.
    pub last_drop_is_policy: bool,
    /// The ports of kind `host` in networks that the host does not route into.
    pub closed_ports: Vec<ClosedPort>,
    /// The floating addresses on this host's LANs that the cluster has taken.
    pub floating: Vec<FloatingAddress>,
    /// The host's ports on routed links.
    pub site_links: Vec<SiteLink>,
}

/// The host's port on a routed link, in one IP version that it forwards. The pipeline has checked
/// the addresses of the packets that arrive there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteLink {
    /// The name of its device.
    pub device: String,
    /// Whether the version is IPv4.
    pub is_v4: bool,
    /// The subnets that this site lists in that version, except a default route.
    pub subnets: Vec<IpNet>,
    /// Whether it lists the default route, so that the peers reach the internet through this host.
    pub is_exit: bool,
}

/// A floating address. The kernel never has it, so that no local program answers there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FloatingAddress {
    /// The address.
    pub address: IpAddr,
    /// The host's own address on that LAN.
    pub host: IpAddr,
}

/// A port of kind `host` that has taken the place of its network's device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedPort {
    /// The name of its device.
    pub device: String,
    /// The network's subnets.
    pub subnets: Vec<IpNet>,
    /// Whether the network's endpoints may reach only the host itself.
    pub is_internal: bool,
}

/// The addresses of the shared link between the host's kernel and heddle, for one IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transit {
    /// The host's address.
    pub host: IpNet,
    /// heddle's address: the next hop, and the source of packets after heddle's own SNAT.
    pub heddle: IpAddr,
    /// The source address that backends see for a client on this host whose own address is not
    /// routable, such as 127.0.0.1.
    pub client: IpAddr,
    /// Whether endpoints reach external hosts.
    pub has_egress: bool,
}

/// A subnet that the host has a route to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoutedSubnet {
    /// The subnet.
    pub prefix: IpNet,
    /// The address of the subnet's gateway, which the host has as well.
    pub gateway: IpAddr,
    /// Whether its endpoints may reach only the host itself.
    pub is_internal: bool,
}

/// A subnet with a Linux bridge. The host routes the subnet to the bridge, and only the endpoints'
/// addresses to heddle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BridgedSubnet {
    /// The subnet.
    pub prefix: IpNet,
    /// The bridge's name.
    pub bridge: String,
    /// The addresses of its endpoints.
    pub endpoints: Vec<IpAddr>,
}

/// Published ports of one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Publication {
    /// TCP or UDP.
    pub protocol: u8,
    /// The ports.
    pub ports: RangeInclusive<u16>,
    /// The host address at which the ports are published. A wildcard means all addresses of its IP
    /// version; `None` means both versions.
    pub address: Option<IpAddr>,
    /// The placeholder DNAT address, which is routed to heddle, for each IP version that the
    /// backends have.
    pub targets: Vec<IpAddr>,
}

impl HostSetup {
    /// The published ports.
    pub fn publications(&self) -> impl Iterator<Item = &Publication> {
        self.forwards.iter().map(|forward| &forward.publication)
    }

    /// Whether `address` is one of the floating addresses.
    pub fn is_floating(&self, address: IpAddr) -> bool {
        self.floating.iter().any(|floating| floating.address == address)
    }

    /// Whether both need the same devices, addresses and routes.
    pub(crate) fn has_same_links(&self, other: &Self) -> bool {
        self.device == other.device
            && self.transits == other.transits
            && self.subnets == other.subnets
            && self.bridged == other.bridged
            && self.devices == other.devices
            && self.firewall == other.firewall
            && self.placeholders() == other.placeholders()
    }

    /// Whether packets of an IP version have to be forwarded.
    pub fn needs_forwarding(&self, is_v4: bool) -> bool {
        let needs_forwarding = |publication: &Publication| {
            publication.dnat_targets().any(|target| target.is_ipv4() == is_v4)
                && !publication.address.is_some_and(|address| address.is_loopback())
        };
        self.transit(is_v4).is_some_and(|transit| transit.has_egress)
            || self.publications().any(needs_forwarding)
            || self.site_links.iter().any(|link| link.is_v4 == is_v4)
    }

    /// The placeholder DNAT addresses of all published ports.
    pub(crate) fn placeholders(&self) -> BTreeSet<IpAddr> {
        self.publications().flat_map(|publication| &publication.targets).copied().collect()
    }

    pub(crate) fn transit(&self, is_v4: bool) -> Option<&Transit> {
        self.transits.iter().find(|transit| transit.heddle.is_ipv4() == is_v4)
    }

    /// The proxy port to which a new connection to the local address `to` is redirected, if DNAT
    /// cannot serve it.
    pub(crate) fn redirect_port(&self, protocol: u8, to: SocketAddr) -> Option<u16> {
        let &(_, proxy_port) =
            self.redirected.iter().find(|(range, _)| range.contains(protocol, to))?;
        (proxy_port != to.port() && !self.is_dnat_exempt(protocol, to)).then_some(proxy_port)
    }

    /// The port of the proxy's single socket for a publication, if it is redirected.
    pub(crate) fn proxy_port_of(&self, publication: &Publication) -> Option<u16> {
        self.redirected.iter().find(|(range, _)| range == publication).map(|(_, port)| *port)
    }

    /// The proxy's listening ports for redirected ports.
    pub(crate) fn proxy_ports(&self) -> BTreeSet<u16> {
        self.redirected.iter().map(|(_, port)| *port).collect()
    }

    /// Whether a local program listens at `to`, which exempts it from DNAT.
    pub(crate) fn is_dnat_exempt(&self, protocol: u8, to: SocketAddr) -> bool {
        !self.is_floating(to.ip())
            && self.exempt.iter().any(|&(number, socket)| {
                (number, socket.port()) == (protocol, to.port())
                    && bind_covers(socket.ip(), to.ip())
            })
    }
}

impl Publication {
    pub(crate) fn contains(&self, protocol: u8, to: SocketAddr) -> bool {
        let covers_ip =
            |ip: IpAddr| ip == to.ip() || ip.is_unspecified() && ip.is_ipv4() == to.is_ipv4();
        self.protocol == protocol
            && self.ports.contains(&to.port())
            && self.address.is_none_or(covers_ip)
    }

    /// Whether a socket that is bound to `at` would receive some of the publication's traffic.
    pub fn overlaps(&self, protocol: u8, at: SocketAddr) -> bool {
        let is_wildcard = |ip: IpAddr| ip.is_unspecified() && ip.is_ipv4() == at.is_ipv4();
        self.protocol == protocol
            && self.ports.contains(&at.port())
            && self.address.is_none_or(|ip| is_wildcard(ip) || bind_covers(at.ip(), ip))
    }

    /// The DNAT addresses in the IP versions for which the ports are published. NAT cannot change a
    /// packet's IP version.
    pub(crate) fn dnat_targets(&self) -> impl Iterator<Item = IpAddr> {
        let serves_family =
            |target: &IpAddr| self.address.is_none_or(|ip| ip.is_ipv4() == target.is_ipv4());
        self.targets.iter().copied().filter(serves_family)
    }
}

/// Whether a socket that is bound to `bound` can receive packets for `destination`. A socket at
/// `::` may be dual-stack.
fn bind_covers(bound: IpAddr, destination: IpAddr) -> bool {
    bound == destination || bound.is_unspecified() && (bound.is_ipv6() || destination.is_ipv4())
}
