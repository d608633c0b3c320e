//! The IP option in which the proxy for published ports names its client, in each packet to a
//! backend (a host identifier, RFC 6967). It passes NAT and tunnels unchanged, so the backend's
//! host needs no other knowledge of the connection.
//!
//! It is an IPv4 option, or the first option of an IPv6 hop-by-hop header, which precedes a
//! fragment header. Both have the experimental type 30 (RFC 4727), which receivers skip. The proxy
//! sends with the highest hop limit, which a forwarded packet cannot have (RFC 5082).

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use dataplane::ids::{SegmentId, Vni};
use dataplane::memory::{Kind, Packet};
use dataplane::wire::{ipv4, ipv6, protocol};
use zerocopy::network_endian::{U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::packet::address::{Address, Socket};
use crate::packet::headers::{header_at, layer3};

/// The TTL or hop limit of a packet whose option counts.
pub const HOP_LIMIT: u8 = u8::MAX;

/// What rules see of a client with an endpoint's or a gateway's link-local address, unless it has
/// connected to the link-local address of the backend's gateway, and so is on that link.
pub const UNVERIFIED_LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0);

/// The option's data.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct ProxyOption {
    port: U16,
    /// An IPv4 address is mapped.
    address: [u8; 16],
    /// An encoded [`ClientNetwork`], or else the lower half of the address that the client has
    /// connected to. For a link-local client, that identifies the link.
    link: U64,
}

/// The network of a client that is an endpoint. Subnets can overlap, so an address does not tell.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientNetwork {
    /// A network that only the proxy's host has.
    Local(SegmentId),
    /// An overlay.
    Overlay(Vni),
}

impl ClientNetwork {
    /// The network with this segment, and with a VNI if it is an overlay.
    pub fn new(segment: SegmentId, vni: Option<Vni>) -> Self {
        vni.map_or(Self::Local(segment), Self::Overlay)
    }

    fn encode(self) -> u64 {
        match self {
            Self::Local(segment) => u64::from(LOCAL_TAG) << 32 | u64::from(segment.0),
            Self::Overlay(vni) => u64::from(OVERLAY_TAG) << 32 | u64::from(vni.to_u32()),
        }
    }

    fn decode(word: u64) -> Option<Self> {
        let number = word & u64::from(u32::MAX);
        match u32::try_from(word >> 32).ok()? {
            LOCAL_TAG => Some(Self::Local(SegmentId(number.try_into().ok()?))),
            OVERLAY_TAG => Vni::new(number.try_into().ok()?).map(Self::Overlay),
            _ => None,
        }
    }
}

impl ProxyOption {
    /// The option for a `client` that has connected to the host's address `local`. `None` if the
    /// client is the host itself.
    pub fn new(client: SocketAddr, local: IpAddr) -> Option<Self> {
        let address = client.ip().to_canonical();
        (!address.is_loopback() && address != local.to_canonical()).then(|| Self {
            port: client.port().into(),
            address: ipv6::mapped(address),
            link: Address::from(local).low.into(),
        })
    }

    /// The option for a `client` that is known to be an endpoint of `network`.
    pub fn of_endpoint(client: SocketAddr, network: ClientNetwork) -> Self {
        Self {
            port: client.port().into(),
            address: ipv6::mapped(client.ip()),
            link: network.encode().into(),
        }
    }

    /// The options of an IPv4 header (RFC 791, 3.1).
    pub fn to_ipv4_options(self) -> [u8; IPV4_LEN as usize] {
        let mut bytes = [0; IPV4_LEN as usize];
        bytes[..2].copy_from_slice(&[TYPE, IPV4_LEN]);
        bytes[2..].copy_from_slice(self.as_bytes());
        bytes
    }

    /// A hop-by-hop header (RFC 8200, 4.3), without the type of the next header. The zeroes at its
    /// end are padding.
    pub fn to_hop_by_hop_header(self) -> [u8; IPV6_LEN as usize] {
        let mut bytes = [0; IPV6_LEN as usize];
        bytes[1..4].copy_from_slice(&[IPV6_LEN / 8 - 1, TYPE, DATA_LEN]);
        bytes[4..][..DATA_LEN.into()].copy_from_slice(self.as_bytes());
        bytes
    }

    /// Whether a packet's headers have room for the option. IPv6 fragments, which have no transport
    /// offset, always do.
    #[inline(always)]
    pub(crate) fn may_be_in(packet: &Packet) -> bool {
        usize::from(packet.layers.l4.wrapping_sub(packet.layers.l3)) > ipv6::HEADER_LEN
    }

    /// The option of a packet that no router has forwarded.
    #[cold]
    pub(crate) fn of(packet: &Packet) -> Option<Self> {
        let (hop_limit, data) = match packet.layers.kind {
            Kind::Ipv4 => {
                let (ip, rest) = layer3::<ipv4::Header>(packet)?;
                let options = rest.get(..ip.length()? - ipv4::HEADER_LEN)?;
                (ip.time_to_live, options.strip_prefix(&[TYPE, IPV4_LEN])?)
            }
            Kind::Ipv6 => {
                let (ip, rest) = layer3::<ipv6::Header>(packet)?;
                let options = rest.get(2..).filter(|_| ip.next_header == protocol::HOP_BY_HOP)?;
                (ip.hop_limit, options.strip_prefix(&[TYPE, DATA_LEN])?)
            }
            Kind::Arp | Kind::Other | Kind::Malformed => return None,
        };
        header_at(data, 0).copied().filter(|_| hop_limit == HOP_LIMIT)
    }

    pub(crate) fn client(self) -> Socket {
        Socket { address: Address::v6(self.address), port: self.port.get() }
    }

    pub(crate) fn network(self) -> Option<ClientNetwork> {
        ClientNetwork::decode(self.link.get())
    }

    /// Whether the client has connected to this link-local address.
    pub(crate) fn is_via(self, local: Ipv6Addr) -> bool {
        self.link.get() == Address::v6(local.octets()).low
    }
}

/// The upper halves of an encoded [`ClientNetwork`]. Neither a mapped IPv4 address nor an interface
/// identifier that is derived from a unicast MAC address begins with them.
const LOCAL_TAG: u32 = 0xffff_fffe;
const OVERLAY_TAG: u32 = 0xffff_ffff;

const TYPE: u8 = 30;
const DATA_LEN: u8 = 26;
const IPV4_LEN: u8 = 2 + DATA_LEN;
const IPV6_LEN: u8 = (4 + DATA_LEN).next_multiple_of(8);

const _: () = assert!(size_of::<ProxyOption>() == DATA_LEN as usize);
const _: () = assert!(ipv4::HEADER_LEN + IPV4_LEN as usize > ipv6::HEADER_LEN);
