//! The simulated packet for which firewall rules are evaluated, and the header and metadata fields
//! that rules can match.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use dataplane::wire::{ethernet, protocol};
use derive_more::Display;
use ipnet::IpNet;
use netdev::netlink::Netlink;
use netdev::netlink::address::octets;

/// A packet as the forward or input hook sees it. Rules that test a field which is `None` may or
/// may not match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    /// The packet's IP version.
    pub version: Version,
    /// The device that received the packet.
    pub input: Device,
    /// The device that the packet is routed to; `None` if it is for this host (the input hook).
    pub output: Option<Device>,
    /// The packet's source address.
    pub source: Option<IpAddr>,
    /// The packet's destination address, after DNAT.
    pub destination: Option<IpAddr>,
    /// The packet's IP protocol number. An ICMP packet is an echo request or reply.
    pub protocol: u8,
    /// The packet's source port.
    pub source_port: Option<u16>,
    /// The packet's destination port.
    pub destination_port: Option<u16>,
    /// The packet's conntrack state.
    pub connection: Connection,
    /// The destination address on arrival, before any NAT.
    pub original: Original,
    /// The endpoints' subnet, if the packet is a sample of that subnet's traffic.
    pub subnet: Option<IpNet>,
}

/// The destination address of a packet before DNAT, or before masquerading is reversed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Original {
    /// The destination is not translated.
    Same,
    /// The original destination is this address of the host.
    Known(IpAddr),
    /// The original destination is an unknown address of the host. Holds the most likely one, if
    /// there is a guess.
    Probably(Option<IpAddr>),
}

/// The source address that the host would use to reach `remote`. No packet is sent.
pub(super) fn source_address_for(remote: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((config::service::unspecified(remote.is_ipv4()), 0)).ok()?;
    socket.connect((remote, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// An IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{}", self.select("IPv4", "IPv6"))]
pub enum Version {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// The conntrack state of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connection {
    /// The first packet of a connection.
    New,
    /// The first packet of a connection whose destination was translated.
    Dnat,
    /// A reply on a masqueraded connection or, with [`Original::Same`], a reply from a published
    /// port.
    Reply,
}

/// A network device. The default value matches no rule that names a device.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Device {
    /// The device's name.
    pub name: String,
    /// The device's index; 0 if it does not exist.
    pub index: u32,
}

/// A packet field that a rule can match. Its value is in the byte order of an nftables register.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Field {
    InputName,
    OutputName,
    InputIndex,
    OutputIndex,
    /// The netfilter protocol family (`NFPROTO_*`).
    Family,
    EtherType,
    Protocol,
    /// Bytes of the IP header: offset and length.
    Network(usize, usize),
    /// Bytes of the transport header: offset and length.
    Transport(usize, usize),
    /// The conntrack state bits (`ct state`).
    State,
    /// The conntrack status bits (`ct status`).
    Status,
    /// The state bits of the iptables `conntrack` match, which include SNAT and DNAT.
    XtState,
    /// The route type of the destination (`RTN_*`).
    DestinationType,
    /// The ifindex of the device that routes to the packet's source (reverse path). It is assumed
    /// to be the input device.
    ReverseIndex,
    /// Whether the host has a route to the packet's source.
    HasReversePath,
}

impl Version {
    /// The version of an address.
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// `NFPROTO_IPV4` or `NFPROTO_IPV6`.
    pub(super) const fn nfproto(self) -> u8 {
        self.select(2, 10)
    }

    /// A global unicast address that represents the Internet in an evaluation. Nothing is sent to
    /// it. Documentation addresses are unsuitable, because bogon filters drop them.
    pub(super) const fn internet_address(self) -> IpAddr {
        self.select(
            IpAddr::V4(Ipv4Addr::new(100, 0, 0, 1)),
            IpAddr::V6(Ipv6Addr::new(0x2a00, 0, 0, 0, 0, 0, 0, 1)),
        )
    }

    pub(super) const fn select<T: Copy>(self, v4: T, v6: T) -> T {
        match self {
            Self::V4 => v4,
            Self::V6 => v6,
        }
    }
}

impl Device {
    /// The device with this name, which need not exist.
    pub fn named(name: &str) -> Self {
        let index = Netlink::open().ok().and_then(|netlink| netlink.index_of(name));
        Self { name: name.to_owned(), index: index.unwrap_or(0) }
    }

    /// The device by which the host routes to an address, if it has a route.
    pub fn towards(address: IpAddr) -> Option<Self> {
        let mut netlink = Netlink::open().ok()?;
        let route = netlink.route(address, None).ok()?.ok()?;
        let index = route.hops.iter().map(|hop| hop.device).min()?;
        Some(Self { name: netlink.link_at(index).ok()??.name, index })
    }

    /// The device of the network that has an address and is not in the main routing table, if there
    /// is one.
    pub fn by_mark_towards(address: IpAddr) -> Option<Self> {
        let mut netlink = Netlink::open().ok()?;
        let (_, index) =
            netlink.marked_routes().ok()?.into_iter().find(|((first, length), _)| {
                IpNet::new(*first, *length).is_ok_and(|subnet| subnet.contains(&address))
            })?;
        Some(Self { name: netlink.link_at(index).ok()??.name, index })
    }

    /// The device name, padded with zeros to `IFNAMSIZ` bytes as the kernel compares it.
    fn padded_name(&self) -> Vec<u8> {
        self.name.bytes().chain([0; 16]).take(16).collect()
    }
}

impl Packet {
    /// A placeholder packet for the input hook, in which only the input device's name is
    /// meaningful.
    pub(super) fn from_device(name: &str) -> Self {
        Self {
            version: Version::V4,
            input: Device { name: name.to_owned(), index: 0 },
            output: None,
            source: None,
            destination: None,
            protocol: protocol::TCP,
            source_port: None,
            destination_port: None,
            connection: Connection::New,
            original: Original::Same,
            subnet: None,
        }
    }

    pub(super) fn field_value(&self, field: Field) -> Option<Vec<u8>> {
        let no_device = Device::default();
        let output = self.output.as_ref().unwrap_or(&no_device);
        let to_bytes = |value: u32| value.to_ne_bytes().to_vec();
        let by_ct_state = |new, dnat, reply| match self.connection {
            Connection::New => to_bytes(new),
            Connection::Dnat => to_bytes(dnat),
            Connection::Reply => to_bytes(reply),
        };
        let is_published_reply = self.connection == Connection::Reply
            && self.original == Original::Same
            && self.output.is_some();
        let known_bytes = |header: Vec<Option<u8>>, offset: usize, length| {
            header.get(offset..)?.get(..length)?.iter().copied().collect()
        };
        Some(match field {
            Field::InputName => self.input.padded_name(),
            Field::OutputName => output.padded_name(),
            Field::InputIndex => to_bytes(self.input.index),
            Field::OutputIndex => to_bytes(output.index),
            Field::ReverseIndex => to_bytes(self.input.index.max(1)),
            Field::HasReversePath => vec![1, 0, 0, 0],
            Field::Family => vec![self.version.nfproto()],
            Field::EtherType => {
                self.version.select(ethernet::IPV4, ethernet::IPV6).to_be_bytes().to_vec()
            }
            Field::Protocol => vec![self.protocol],
            Field::Network(offset, length) => return known_bytes(self.ip_header(), offset, length),
            Field::Transport(offset, length) => {
                return known_bytes(self.transport_header(), offset, length);
            }
            Field::State => by_ct_state(CT_NEW, CT_NEW, CT_ESTABLISHED),
            Field::Status if is_published_reply => to_bytes(STATUS_REPLY | STATUS_DNAT),
            Field::XtState if is_published_reply => to_bytes(CT_ESTABLISHED | XT_DNAT),
            Field::Status => by_ct_state(0, STATUS_DNAT, STATUS_MASQUERADED_REPLY),
            Field::XtState => by_ct_state(CT_NEW, CT_NEW | XT_DNAT, CT_ESTABLISHED | XT_SNAT),
            Field::DestinationType => {
                to_bytes(if self.output.is_some() { RTN_UNICAST } else { RTN_LOCAL })
            }
        })
    }

    fn ip_header(&self) -> Vec<Option<u8>> {
        let mut header = vec![None; 40];
        header[self.version.select(9, 6)] = Some(self.protocol);
        if self.version == Version::V4 {
            // Not a fragment: conntrack reassembles before these hooks.
            write_at(&mut header, 6, &[0, 0]);
        }
        let ip_offsets = self.version.select([12, 16], [8, 24]);
        for (offset, address) in ip_offsets.into_iter().zip([self.source, self.destination]) {
            write_at(&mut header, offset, &address.map(octets).unwrap_or_default());
        }
        header
    }

    fn transport_header(&self) -> Vec<Option<u8>> {
        let mut header = vec![None; 20];
        let is_reply = self.connection == Connection::Reply;
        match self.protocol {
            protocol::ICMP => write_at(&mut header, 0, &[if is_reply { 0 } else { 8 }, 0]),
            protocol::ICMPV6 => write_at(&mut header, 0, &[if is_reply { 129 } else { 128 }, 0]),
            _ => {
                for (offset, port) in [(0, self.source_port), (2, self.destination_port)] {
                    if let Some(port) = port {
                        write_at(&mut header, offset, &port.to_be_bytes());
                    }
                }
            }
        }
        if self.protocol == protocol::TCP {
            header[TCP_FLAGS_OFFSET] = Some(if is_reply { TCP_SYN | TCP_ACK } else { TCP_SYN });
        }
        header
    }
}

fn write_at(header: &mut [Option<u8>], offset: usize, bytes: &[u8]) {
    for (slot, byte) in header[offset..].iter_mut().zip(bytes) {
        *slot = Some(*byte);
    }
}

/// State bits of `linux/netfilter/nf_conntrack_common.h` and `xt_conntrack.h`.
pub(super) const CT_ESTABLISHED: u32 = 1 << 1;
pub(super) const CT_NEW: u32 = 1 << 3;
pub(super) const XT_SNAT: u32 = 1 << 6;
pub(super) const XT_DNAT: u32 = 1 << 7;
/// `IPS_DST_NAT`.
const STATUS_DNAT: u32 = 1 << 5;
/// `IPS_SEEN_REPLY | IPS_CONFIRMED`.
const STATUS_REPLY: u32 = 1 << 1 | 1 << 3;
/// `IPS_SEEN_REPLY | IPS_CONFIRMED | IPS_SRC_NAT`.
const STATUS_MASQUERADED_REPLY: u32 = STATUS_REPLY | 1 << 4;
/// `RTN_UNICAST` and `RTN_LOCAL`.
pub(super) const RTN_UNICAST: u32 = 1;
pub(super) const RTN_LOCAL: u32 = 2;
/// The offset of the flags byte in a TCP header, followed by the SYN and ACK bits.
pub(super) const TCP_FLAGS_OFFSET: usize = 13;
const TCP_SYN: u8 = 0x02;
const TCP_ACK: u8 = 0x10;
