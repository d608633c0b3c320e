//! The outer headers of a VXLAN packet (RFC 7348, 5): parsing on receive, templates on transmit.

use std::net::IpAddr;

use dataplane::drops::Reason;
use dataplane::ids::{MacAddr, Vni};
use dataplane::memory::Packet;
use dataplane::offload::{Checksum, Offload};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ethernet, ipv4, ipv6, protocol, udp, vxlan};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::drops;
use crate::packet::address::Address;

/// Over IPv4, without options: 50 bytes.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct V4 {
    ethernet: ethernet::Header,
    ip: ipv4::Header,
    udp: udp::Header,
    vxlan: vxlan::Header,
}

/// Over IPv6, without extension headers: 70 bytes.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct V6 {
    ethernet: ethernet::Header,
    ip: ipv6::Header,
    udp: udp::Header,
    vxlan: vxlan::Header,
}

/// Bytes of UDP and VXLAN headers.
const ABOVE_IP: u16 = 16;
pub(crate) const V4_LEN: u8 = 50;
pub(crate) const V6_LEN: u8 = 70;
const _: () = assert!(size_of::<V4>() == V4_LEN as usize && size_of::<V6>() == V6_LEN as usize);

/// What tells the packets of one peer and network from others, where the headers seem to be VXLAN's:
/// read without a check, so that the rows are only looked up when it changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    /// Who sent the packet.
    pub source: Address,
    /// The network.
    pub vni: Option<Vni>,
    /// Bytes of the outer headers.
    pub len: u8,
}

impl Mark {
    /// That of a frame that can't be VXLAN.
    pub const NONE: Self = Self { source: Address::UNSPECIFIED, vni: None, len: 0 };

    /// The mark of a frame.
    #[inline(always)]
    pub fn of(frame: &[u8]) -> Self {
        if let Ok((outer, _)) = V4::ref_from_prefix(frame)
            && outer.ethernet.ethertype == ethernet::IPV4
        {
            let source = Address::v4(outer.ip.source_address);
            return Self { source, vni: outer.vxlan.plain_vni(), len: V4_LEN };
        }
        match V6::ref_from_prefix(frame) {
            Ok((outer, _)) if outer.ethernet.ethertype == ethernet::IPV6 => Self {
                source: Address::v6(outer.ip.source_address),
                vni: outer.vxlan.plain_vni(),
                len: V6_LEN,
            },
            _ => Self::NONE,
        }
    }

    /// Whether a frame has this mark.
    #[inline(never)]
    pub fn is_on(&self, frame: &[u8]) -> bool {
        *self == Self::of(frame)
    }
}

/// The parsed outer headers of a received VXLAN packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Decap {
    /// Who sent it.
    pub source: Address,
    /// The network that the inner frame belongs to.
    pub vni: Vni,
    /// Traffic class: differentiated services and ECN.
    pub class: u8,
    /// Bytes of the outer headers.
    pub len: u8,
    /// Bytes of the inner frame.
    pub inner: u16,
}

impl Decap {
    /// What the outer headers of `frame` say, if they are whole and right, and it is VXLAN for
    /// `address` and UDP port `port`. The checksum is summed up unless `offload` vouches for it.
    ///
    /// # Errors
    ///
    /// The reason for which the frame is to be dropped.
    #[inline(always)]
    pub fn of(frame: &[u8], offload: Offload, address: IpAddr, port: u16) -> Result<Self, Reason> {
        let looked_at = offload.checksum != Checksum::Unverified;
        let (ethernet, _) =
            ethernet::Header::ref_from_prefix(frame).map_err(|_| drops::MALFORMED)?;
        match (ethernet.ethertype.get(), address) {
            (ethernet::IPV4, IpAddr::V4(address)) => {
                Self::of_v4(frame, looked_at, address.octets(), port)
            }
            (ethernet::IPV6, IpAddr::V6(address)) => {
                Self::of_v6(frame, looked_at, address.octets(), port)
            }
            _ => Err(drops::NOT_TUNNELED),
        }
    }

    #[inline(always)]
    fn of_v4(frame: &[u8], looked_at: bool, address: [u8; 4], port: u16) -> Result<Self, Reason> {
        let (outer, _) = V4::ref_from_prefix(frame).map_err(|_| drops::NOT_TUNNELED)?;
        let ip = &outer.ip;
        if ip.is_fragment() {
            return Err(drops::OUTER_FRAGMENT);
        }
        let ours = ip.version_ihl == 0x45
            && ip.protocol == protocol::UDP
            && ip.destination_address == address
            && outer.udp.destination_port == port;
        if !ours {
            return Err(drops::NOT_TUNNELED);
        }
        let room = usize::from(ip.total_length.get()).checked_sub(ipv4::HEADER_LEN);
        let datagram = datagram(frame, ethernet::HEADER_LEN + ipv4::HEADER_LEN, room, &outer.udp)?;
        let pseudo = || {
            let length = outer.udp.length.get();
            checksum::pseudo_v4(ip.source_address, address, protocol::UDP, length)
        };
        if !looked_at {
            verify(&outer.udp, datagram, pseudo)?;
        }
        Ok(Self {
            source: Address::v4(ip.source_address),
            vni: outer.vxlan.plain_vni().ok_or(drops::NOT_TUNNELED)?,
            class: ip.type_of_service,
            len: V4_LEN,
            inner: outer.udp.length.get() - ABOVE_IP,
        })
    }

    #[inline(always)]
    fn of_v6(frame: &[u8], looked_at: bool, address: [u8; 16], port: u16) -> Result<Self, Reason> {
        let (outer, _) = V6::ref_from_prefix(frame).map_err(|_| drops::NOT_TUNNELED)?;
        let ip = &outer.ip;
        if ip.next_header == protocol::FRAGMENT {
            return Err(drops::OUTER_FRAGMENT);
        }
        let ours = ip.is_version_6()
            && ip.next_header == protocol::UDP
            && ip.destination_address == address
            && outer.udp.destination_port == port;
        if !ours {
            return Err(drops::NOT_TUNNELED);
        }
        let room = Some(usize::from(ip.payload_length.get()));
        let datagram = datagram(frame, ethernet::HEADER_LEN + ipv6::HEADER_LEN, room, &outer.udp)?;
        let pseudo = || {
            let length = u32::from(outer.udp.length.get());
            checksum::pseudo_v6(&ip.source_address, &address, protocol::UDP, length)
        };
        if !looked_at {
            verify(&outer.udp, datagram, pseudo)?;
        }
        Ok(Self {
            source: Address::v6(ip.source_address),
            vni: outer.vxlan.plain_vni().ok_or(drops::NOT_TUNNELED)?,
            class: ip.class(),
            len: V6_LEN,
            inner: outer.udp.length.get() - ABOVE_IP,
        })
    }
}

/// The datagram at `start`, if there is `room` for it in the IP packet and in the frame.
#[inline(always)]
fn datagram<'f>(
    frame: &'f [u8],
    start: usize,
    room: Option<usize>,
    udp: &udp::Header,
) -> Result<&'f [u8], Reason> {
    let length = usize::from(udp.length.get());
    let fits = length >= usize::from(ABOVE_IP) && room.is_some_and(|room| length <= room);
    let datagram = frame.get(start..start + length);
    datagram.filter(|_| fits).ok_or(drops::MALFORMED)
}

/// A checksum of zero says that there is none: over IPv6 too, where tunnels may (RFC 6935, 5).
#[inline(always)]
fn verify(udp: &udp::Header, datagram: &[u8], pseudo: impl FnOnce() -> Sum) -> Result<(), Reason> {
    let right = udp.checksum == 0 || pseudo().combine(Sum::of(datagram)).is_right();
    if right { Ok(()) } else { Err(drops::OUTER_CHECKSUM) }
}

/// The outer headers of what leaves for one next hop, to be completed for each packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Template {
    /// Over IPv4; the header checksum is right for what is zero still.
    V4(V4),
    /// Over IPv6.
    V6(V6),
}

/// Between which hosts the outer packets go.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ends {
    /// The device's own MAC address, and the next hop's; zero where a socket finds the way.
    pub macs: (MacAddr, MacAddr),
    /// The own address.
    pub source: IpAddr,
    /// The peer's address.
    pub destination: IpAddr,
    /// The UDP port of both ends.
    pub port: u16,
}

/// The fields of the outer headers that differ from packet to packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PerPacket {
    /// The network.
    pub vni: Vni,
    /// Traffic class: differentiated services and ECN.
    pub class: u8,
    /// The UDP source port.
    pub source_port: u16,
    /// Whether the UDP checksum is to be right; else it is zero.
    pub checksum: bool,
}

impl Template {
    /// The headers between these ends; `None` if the addresses are of different families.
    pub fn new(ends: &Ends) -> Option<Self> {
        let ethernet = |ethertype: u16| ethernet::Header {
            destination: ends.macs.1,
            source: ends.macs.0,
            ethertype: ethertype.into(),
        };
        let udp = udp::Header {
            source_port: 0.into(),
            destination_port: ends.port.into(),
            length: 0.into(),
            checksum: 0.into(),
        };
        let vxlan = vxlan::Header { flags: 0, reserved: [0; 3], vni: [0; 3], reserved2: 0 };
        match (ends.source, ends.destination) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                let mut ip = ipv4::Header {
                    version_ihl: 0x45,
                    type_of_service: 0,
                    total_length: 0.into(),
                    // Never fragmented, so it means nothing (RFC 6864, 4.1).
                    identification: 0.into(),
                    flags_fragment_offset: ipv4::DONT_FRAGMENT.into(),
                    time_to_live: HOP_LIMIT,
                    protocol: protocol::UDP,
                    header_checksum: 0.into(),
                    source_address: source.octets(),
                    destination_address: destination.octets(),
                };
                ip.header_checksum = Sum::of(ip.as_bytes()).checksum();
                Some(Self::V4(V4 { ethernet: ethernet(ethernet::IPV4), ip, udp, vxlan }))
            }
            (IpAddr::V6(source), IpAddr::V6(destination)) => {
                let ip = ipv6::Header {
                    version_class_flow: (6 << 28).into(),
                    payload_length: 0.into(),
                    next_header: protocol::UDP,
                    hop_limit: HOP_LIMIT,
                    source_address: source.octets(),
                    destination_address: destination.octets(),
                };
                Some(Self::V6(V6 { ethernet: ethernet(ethernet::IPV6), ip, udp, vxlan }))
            }
            _ => None,
        }
    }

    /// The peer's address.
    pub fn destination(&self) -> IpAddr {
        match self {
            Self::V4(headers) => headers.ip.destination().into(),
            Self::V6(headers) => headers.ip.destination().into(),
        }
    }

    /// Bytes of the headers.
    #[inline(always)]
    pub const fn overhead(&self) -> u8 {
        match self {
            Self::V4(_) => V4_LEN,
            Self::V6(_) => V6_LEN,
        }
    }

    /// Writes the headers in front of `packet`, which is complete, and leaves `gap` bytes free between
    /// IP and UDP; `None` if there is no headroom, or it is too long for an IP packet.
    #[inline(always)]
    pub fn write(&self, packet: &mut Packet, fill: PerPacket, gap: u16) -> Option<()> {
        let datagram = u16::try_from(packet.len()).ok()?.checked_add(ABOVE_IP)?;
        packet.push_front(u16::from(self.overhead()) + gap)?;
        let (frame, gap) = (packet.data_mut(), gap.into());
        match self {
            Self::V4(headers) => write_v4(headers, frame, (fill, gap), datagram),
            Self::V6(headers) => write_v6(headers, frame, (fill, gap), datagram),
        }
    }
}

#[inline(always)]
fn write_v4(
    template: &V4,
    frame: &mut [u8],
    (fill, gap): (PerPacket, usize),
    datagram: u16,
) -> Option<()> {
    let total = datagram.checked_add(20)?;
    let (ip, rest) = copy_to_ip::<ipv4::Header>(template.as_bytes(), frame)?;
    ip.type_of_service = fill.class;
    ip.total_length = total.into();
    let filled = Sum::word(fill.class.into()).combine(Sum::word(total));
    ip.header_checksum = checksum::update(template.ip.header_checksum, Sum::default(), filled);
    let pseudo = || {
        let (source, destination) = (template.ip.source_address, template.ip.destination_address);
        checksum::pseudo_v4(source, destination, protocol::UDP, datagram)
    };
    write_above(template.udp, rest.get_mut(gap..)?, fill, datagram, pseudo)
}

#[inline(always)]
fn write_v6(
    template: &V6,
    frame: &mut [u8],
    (fill, gap): (PerPacket, usize),
    datagram: u16,
) -> Option<()> {
    let (ip, rest) = copy_to_ip::<ipv6::Header>(template.as_bytes(), frame)?;
    ip.version_class_flow = (6 << 28 | u32::from(fill.class) << 20).into();
    ip.payload_length = datagram.into();
    let pseudo = || {
        let (source, destination) = (&template.ip.source_address, &template.ip.destination_address);
        checksum::pseudo_v6(source, destination, protocol::UDP, datagram.into())
    };
    write_above(template.udp, rest.get_mut(gap..)?, fill, datagram, pseudo)
}

/// Copies a template's Ethernet and IP headers in one piece. Returns the new IP header and what follows.
#[inline(always)]
fn copy_to_ip<'f, Ip: FromBytes + IntoBytes + KnownLayout>(
    template: &[u8],
    frame: &'f mut [u8],
) -> Option<(&'f mut Ip, &'f mut [u8])> {
    let len = ethernet::HEADER_LEN + size_of::<Ip>();
    frame.get_mut(..len)?.copy_from_slice(&template[..len]);
    Ip::mut_from_prefix(&mut frame[ethernet::HEADER_LEN..]).ok()
}

/// Writes UDP and VXLAN headers at the start of `datagram`, whose length is `length`.
#[inline(always)]
fn write_above(
    template: udp::Header,
    datagram: &mut [u8],
    fill: PerPacket,
    length: u16,
    pseudo: impl FnOnce() -> Sum,
) -> Option<()> {
    // As two words: field by field they take ten stores.
    let [source, destination, length] =
        [fill.source_port, template.destination_port.get(), length].map(u64::from);
    let udp = source << 48 | destination << 32 | length << 16;
    let vxlan = u64::from(vxlan::VNI_IS_VALID) << 56 | u64::from(fill.vni.to_u32()) << 8;
    *datagram.first_chunk_mut()? = (u128::from(udp) << 64 | u128::from(vxlan)).to_be_bytes();
    if fill.checksum {
        let sum = pseudo().combine(Sum::of(datagram)).udp_checksum();
        udp::Header::mut_from_prefix(datagram).ok()?.0.checksum = sum;
    }
    Some(())
}

/// The hop limit of outer packets (RFC 1700).
const HOP_LIMIT: u8 = 64;
