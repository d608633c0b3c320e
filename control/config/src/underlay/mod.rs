//! The `[underlay]` table: the device, address and I/O backend that carry VXLAN between hosts.

pub(crate) mod encryption;
pub(crate) mod peer;
pub(crate) mod sa;

use std::net::IpAddr;

use dataplane::ids::Mtu;

use crate::document::values::{BOOLEAN, DEVICE_NAME, MTU_OR_AUTO, PORT_NUMBER, UNDERLAY_ADDRESS};
use crate::document::{Fields, Key, keys, keywords, list};

/// The device and IP network that carry overlay traffic between hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// The name of the device; empty if heddle chooses it. See [`Underlay::named_device`].
    pub device: String,
    /// This host's underlay address; `None` uses the device's.
    pub address: Option<IpAddr>,
    /// On a dual-stack underlay, this host's address of the second IP version, which serves only
    /// published ports; `None` uses the device's, if any.
    pub other: Option<IpAddr>,
    /// The address advertised to other hosts from behind NAT, of the same IP version as `address`.
    pub advertise: Option<IpAddr>,
    /// The I/O backend.
    pub io: Transport,
    /// The UDP port of VXLAN, here and on every peer.
    pub vxlan_port: u16,
    /// The maximum outer packet size on the path to every peer, including the IP header; `None` is
    /// the device's MTU.
    pub mtu: Option<Mtu>,
    /// Whether AF_XDP and flow offload compute outer UDP checksums over IPv4. With IPv6 or UDP
    /// sockets, checksums are always computed.
    pub udp_checksum: bool,
    /// Direct server return: replies to clients of published ports leave through this device,
    /// whichever host received the request. The network must allow other hosts' source addresses.
    pub direct_return: bool,
}

/// The I/O backend of the underlay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Transport {
    /// heddle chooses the backend from the device's capabilities.
    #[default]
    Auto,
    /// AF_XDP sockets; heddle builds the outer headers.
    AfXdp,
    /// UDP sockets; the kernel builds the outer headers.
    Udp,
}

keywords!(Transport { "auto" => Auto, "af_xdp" => AfXdp, "udp" => Udp });

keys! {
    pub(crate) const UNDERLAY: "[underlay]";
    struct UnderlayKeys for underlay: Underlay;

    /// Device that reaches the other hosts. By default [heddle chooses
    /// it](overlays.md#the-underlays-device). It cannot also be a port. It can be a network's
    /// [parent](vlans.md), unless that network sets io = "af_xdp".
    device: String = DEVICE_NAME;
    /// This host's underlay address. Defaults to the device's first address of the peers' IP
    /// version. A second address in a list must be of the other IP version and is used for
    /// published ports.
    address: IpAddr = list(&UNDERLAY_ADDRESS);
    /// Address advertised to other cluster hosts when this host is behind NAT. Must be of the same
    /// IP version as `address`.
    advertise: IpAddr = UNDERLAY_ADDRESS;
    /// I/O backend of the underlay device: AF_XDP or UDP sockets.
    io: Transport = Transport::FORMAT, default: "auto";
    /// VXLAN UDP port, the same on this host and all peers.
    vxlan_port: u16 = PORT_NUMBER, default: VXLAN_PORT;
    /// Maximum outer packet size in bytes, including the IP header. With auto, it is the device's
    /// MTU, or the path MTU to a peer if that is smaller.
    mtu: Option<Mtu> = MTU_OR_AUTO, default: "auto";
    /// Compute outer UDP checksums over IPv4 with AF_XDP. They are always computed over IPv6, with
    /// UDP sockets and for offloaded flows.
    udp_checksum: bool = BOOLEAN, default: false;
    /// [Direct server return](services.md#direct-server-return): replies to clients of published
    /// ports leave through this device, whichever host received the request.
    direct_return: bool = BOOLEAN, default: false;
}

/// The port that IANA has assigned to VXLAN (RFC 7348, 5).
const VXLAN_PORT: u16 = 4789;

impl Underlay {
    /// The name of the device. `None` leaves the choice to heddle: the device of the swarm's data
    /// path, or else of the default route.
    pub fn named_device(&self) -> Option<&str> {
        Some(&*self.device).filter(|name| !name.is_empty())
    }

    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let device = fields.explicit(UnderlayKeys::device);
        let [address, other] = read_dual_stack_addresses(fields, UnderlayKeys::address);
        let underlay = Self {
            device: device.unwrap_or_default(),
            address,
            other,
            advertise: read_advertise(fields, address),
            io: fields.get(UnderlayKeys::io),
            vxlan_port: fields.get(UnderlayKeys::vxlan_port),
            mtu: fields.get(UnderlayKeys::mtu),
            udp_checksum: read_udp_checksum(fields, address),
            direct_return: fields.get(UnderlayKeys::direct_return),
        };
        fields.is_valid().then_some(underlay)
    }
}

pub(crate) fn family_name(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Reads a host's tunnel address, and its optional address of the other IP version.
fn read_dual_stack_addresses(fields: &mut Fields<'_>, key: Key<IpAddr>) -> [Option<IpAddr>; 2] {
    let mut addresses = fields.list_with_paths(key).into_iter();
    let tunnel_address = addresses.next().map(|(_, address)| address);
    let mut second_address = None;
    for (path, address) in addresses {
        if second_address.is_some()
            || tunnel_address
                .is_some_and(|tunnel_address| tunnel_address.is_ipv4() == address.is_ipv4())
        {
            fields.conflict_at(path, address, "one address of each IP version");
        }
        second_address = Some(address);
    }
    [tunnel_address, second_address]
}

fn read_advertise(fields: &mut Fields<'_>, address: Option<IpAddr>) -> Option<IpAddr> {
    let advertise = fields.explicit(UnderlayKeys::advertise)?;
    if let Some(address) = address.filter(|local| local.is_ipv4() != advertise.is_ipv4()) {
        let expected = format!("an {} address, to match `address`", family_name(address));
        fields.conflict("advertise", advertise, &expected);
    }
    Some(advertise)
}

/// Reads `udp_checksum`, which is optional over IPv4 but mandatory over IPv6 (RFC 8200, 8.1).
fn read_udp_checksum(fields: &mut Fields<'_>, address: Option<IpAddr>) -> bool {
    let explicit_value = fields.explicit(UnderlayKeys::udp_checksum);
    if explicit_value == Some(false) && address.is_some_and(|local| local.is_ipv6()) {
        fields.conflict("udp_checksum", false, "true: UDP over IPv6 always has a checksum");
    }
    explicit_value.unwrap_or(UnderlayKeys::udp_checksum.default())
}
