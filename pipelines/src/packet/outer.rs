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
use crate::packet::headers::HOP_LIMIT;

/// The outer headers over IPv4, without options: 50 bytes.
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

/// The outer headers over IPv6, without extension headers: 70 bytes.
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

const UDP_VXLAN_LEN: u16 = 16;
pub(crate) const V4_ENCAP_LEN: u8 = 50;
pub(crate) const V6_ENCAP_LEN: u8 = 70;
const _: () =
    assert!(size_of::<V4>() == V4_ENCAP_LEN as usize && size_of::<V6>() == V6_ENCAP_LEN as usize);

/// The unvalidated outer source address and VNI of a VXLAN packet. They serve as a cache key for
/// the lookup of its peer and network.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    /// The outer source address.
    pub source: Address,
    /// The VNI, if the header has a valid one.
    pub vni: Option<Vni>,
    /// The length of the outer headers, in bytes.
    pub len: u8,
}

impl Mark {
    /// The value for a frame that cannot be VXLAN.
    pub const NONE: Self = Self { source: Address::UNSPECIFIED, vni: None, len: 0 };

    /// Reads a frame's outer source address and VNI.
    #[inline(always)]
    pub fn of(frame: &[u8]) -> Self {
        if let Ok((outer, _)) = V4::ref_from_prefix(frame)
            && outer.ethernet.ethertype == ethernet::IPV4
        {
            let source = Address::v4(outer.ip.source_address);
            return Self { source, vni: outer.vxlan.plain_vni(), len: V4_ENCAP_LEN };
        }
        match V6::ref_from_prefix(frame) {
            Ok((outer, _)) if outer.ethernet.ethertype == ethernet::IPV6 => Self {
                source: Address::v6(outer.ip.source_address),
                vni: outer.vxlan.plain_vni(),
                len: V6_ENCAP_LEN,
            },
            _ => Self::NONE,
        }
    }

    /// Whether a frame has this outer source address and VNI.
    #[inline(never)]
    pub fn is_on(&self, frame: &[u8]) -> bool {
        *self == Self::of(frame)
    }
}

/// The parsed outer headers of a received VXLAN packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Decap {
    /// The outer source address.
    pub source: Address,
    /// The network that the inner frame belongs to.
    pub vni: Vni,
    /// Traffic class: differentiated services and ECN.
    pub class: u8,
    /// The length of the outer headers, in bytes.
    pub len: u8,
    /// The length of the inner frame, in bytes.
    pub(crate) inner: u16,
}

impl Decap {
    /// Parses and validates a VXLAN packet for `address` and UDP port `port`. The UDP checksum is
    /// verified unless `offload` says that this is unnecessary.
    ///
    /// # Errors
    ///
    /// The reason for which the frame is to be dropped.
    #[inline(always)]
    pub fn of(frame: &[u8], offload: Offload, address: IpAddr, port: u16) -> Result<Self, Reason> {
        let skips_checksum = offload.checksum != Checksum::Unverified;
        let (ethernet, _) =
            ethernet::Header::ref_from_prefix(frame).map_err(|_| drops::MALFORMED)?;
        match (ethernet.ethertype.get(), address) {
            (ethernet::IPV4, IpAddr::V4(address)) => {
                Self::of_v4(frame, skips_checksum, address.octets(), port)
            }
            (ethernet::IPV6, IpAddr::V6(address)) => {
                Self::of_v6(frame, skips_checksum, address.octets(), port)
            }
            _ => Err(drops::NOT_TUNNELED),
        }
    }

    #[inline(always)]
    fn of_v4(
        frame: &[u8],
        skips_checksum: bool,
        address: [u8; 4],
        port: u16,
    ) -> Result<Self, Reason> {
        let (outer, _) = V4::ref_from_prefix(frame).map_err(|_| drops::NOT_TUNNELED)?;
        let ip = &outer.ip;
        if ip.is_fragment() {
            return Err(drops::OUTER_FRAGMENT);
        }
        let is_for_this_host = ip.version_ihl == 0x45
            && ip.protocol == protocol::UDP
            && ip.destination_address == address
            && outer.udp.destination_port == port;
        if !is_for_this_host {
            return Err(drops::NOT_TUNNELED);
        }
        let ip_payload_len = usize::from(ip.total_length.get()).checked_sub(ipv4::HEADER_LEN);
        let datagram =
            datagram(frame, ethernet::HEADER_LEN + ipv4::HEADER_LEN, ip_payload_len, &outer.udp)?;
        let pseudo_sum = || {
            let length = outer.udp.length.get();
            checksum::pseudo_v4(ip.source_address, address, protocol::UDP, length)
        };
        if !skips_checksum {
            verify(&outer.udp, datagram, pseudo_sum)?;
        }
        Ok(Self {
            source: Address::v4(ip.source_address),
            vni: outer.vxlan.plain_vni().ok_or(drops::NOT_TUNNELED)?,
            class: ip.type_of_service,
            len: V4_ENCAP_LEN,
            inner: outer.udp.length.get() - UDP_VXLAN_LEN,
        })
    }

    #[inline(always)]
    fn of_v6(
        frame: &[u8],
        skips_checksum: bool,
        address: [u8; 16],
        port: u16,
    ) -> Result<Self, Reason> {
        let (outer, _) = V6::ref_from_prefix(frame).map_err(|_| drops::NOT_TUNNELED)?;
        let ip = &outer.ip;
        if ip.next_header == protocol::FRAGMENT {
            return Err(drops::OUTER_FRAGMENT);
        }
        let is_for_this_host = ip.is_version_6()
            && ip.next_header == protocol::UDP
            && ip.destination_address == address
            && outer.udp.destination_port == port;
        if !is_for_this_host {
            return Err(drops::NOT_TUNNELED);
        }
        let ip_payload_len = Some(usize::from(ip.payload_length.get()));
        let datagram =
            datagram(frame, ethernet::HEADER_LEN + ipv6::HEADER_LEN, ip_payload_len, &outer.udp)?;
        let pseudo_sum = || {
            let length = u32::from(outer.udp.length.get());
            checksum::pseudo_v6(&ip.source_address, &address, protocol::UDP, length)
        };
        if !skips_checksum {
            verify(&outer.udp, datagram, pseudo_sum)?;
        }
        Ok(Self {
            source: Address::v6(ip.source_address),
            vni: outer.vxlan.plain_vni().ok_or(drops::NOT_TUNNELED)?,
            class: ip.class(),
            len: V6_ENCAP_LEN,
            inner: outer.udp.length.get() - UDP_VXLAN_LEN,
        })
    }
}

/// The outer UDP destination port of a frame that has the headers of a VXLAN packet.
#[inline(always)]
pub(crate) fn destination_port(frame: &[u8]) -> Option<u16> {
    let (outer, _) = V4::ref_from_prefix(frame).ok()?;
    if outer.ethernet.ethertype == ethernet::IPV4 {
        return Some(outer.udp.destination_port.get());
    }
    Some(V6::ref_from_prefix(frame).ok()?.0.udp.destination_port.get())
}

/// The UDP datagram at `start`, if its length fits both the frame and the IP payload of
/// `ip_payload_len` bytes.
#[inline(always)]
fn datagram<'f>(
    frame: &'f [u8],
    start: usize,
    ip_payload_len: Option<usize>,
    udp: &udp::Header,
) -> Result<&'f [u8], Reason> {
    let length = usize::from(udp.length.get());
    let is_valid_len =
        length >= usize::from(UDP_VXLAN_LEN) && ip_payload_len.is_some_and(|max| length <= max);
    let datagram = frame.get(start..start + length);
    datagram.filter(|_| is_valid_len).ok_or(drops::MALFORMED)
}

/// Verifies the outer UDP checksum. Zero means that there is none, which tunnels may use over IPv6
/// too (RFC 6935, 5).
#[inline(always)]
fn verify(udp: &udp::Header, datagram: &[u8], pseudo: impl FnOnce() -> Sum) -> Result<(), Reason> {
    let is_valid = udp.checksum == 0 || pseudo().combine(Sum::of(datagram)).is_right();
    if is_valid { Ok(()) } else { Err(drops::OUTER_CHECKSUM) }
}

/// The prebuilt outer headers for one next hop. A few fields are filled in for each packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Template {
    /// IPv4 headers. The header checksum is valid with the per-packet fields at zero.
    V4(V4),
    /// IPv6 headers.
    V6(V6),
}

/// The outer addresses of a tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ends {
    /// The source and next-hop MAC addresses; zero if a UDP socket does the routing.
    pub macs: (MacAddr, MacAddr),
    /// This host's address.
    pub source: IpAddr,
    /// The peer's address.
    pub destination: IpAddr,
    /// The UDP port of both ends.
    pub port: u16,
}

/// The fields of the outer headers that differ from packet to packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PerPacket {
    /// The VXLAN network identifier.
    pub vni: Vni,
    /// Traffic class: differentiated services and ECN.
    pub class: u8,
    /// The UDP source port.
    pub source_port: u16,
    /// Whether to compute the UDP checksum; otherwise it is zero.
    pub checksum: bool,
}

impl Template {
    /// Builds the headers; `None` if the addresses are of different IP versions.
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
                    // Unused, since the packet is never fragmented (RFC 6864, 4.1).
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

    /// The length of the outer headers, in bytes.
    #[inline(always)]
    pub const fn overhead(&self) -> u8 {
        match self {
            Self::V4(_) => V4_ENCAP_LEN,
            Self::V6(_) => V6_ENCAP_LEN,
        }
    }

    /// Prepends the headers to a finished frame, with `gap` free bytes between IP and UDP. Returns
    /// `None` if there is no headroom or the result is too long for an IP packet.
    #[inline(always)]
    pub fn write(&self, packet: &mut Packet, fields: PerPacket, gap: u16) -> Option<()> {
        let udp_len = u16::try_from(packet.len()).ok()?.checked_add(UDP_VXLAN_LEN)?;
        packet.push_front(u16::from(self.overhead()) + gap)?;
        let frame = packet.data_mut();
        let gap = gap.into();
        match self {
            Self::V4(headers) => write_v4(headers, frame, fields, gap, udp_len),
            Self::V6(headers) => write_v6(headers, frame, fields, gap, udp_len),
        }
    }
}

#[inline(always)]
fn write_v4(
    template: &V4,
    frame: &mut [u8],
    fields: PerPacket,
    gap: usize,
    datagram: u16,
) -> Option<()> {
    let total_len = datagram.checked_add(20)?;
    let (ip, rest) = copy_ethernet_and_ip_headers::<ipv4::Header>(template.as_bytes(), frame)?;
    ip.type_of_service = fields.class;
    ip.total_length = total_len.into();
    let csum_delta = Sum::word(fields.class.into()).combine(Sum::word(total_len));
    ip.header_checksum = checksum::update(template.ip.header_checksum, Sum::default(), csum_delta);
    let pseudo_sum = || {
        let source = template.ip.source_address;
        let destination = template.ip.destination_address;
        checksum::pseudo_v4(source, destination, protocol::UDP, datagram)
    };
    write_udp_vxlan(template.udp, rest.get_mut(gap..)?, fields, datagram, pseudo_sum)
}

#[inline(always)]
fn write_v6(
    template: &V6,
    frame: &mut [u8],
    fields: PerPacket,
    gap: usize,
    datagram: u16,
) -> Option<()> {
    let (ip, rest) = copy_ethernet_and_ip_headers::<ipv6::Header>(template.as_bytes(), frame)?;
    ip.version_class_flow = (6 << 28 | u32::from(fields.class) << 20).into();
    ip.payload_length = datagram.into();
    let pseudo_sum = || {
        let source = &template.ip.source_address;
        let destination = &template.ip.destination_address;
        checksum::pseudo_v6(source, destination, protocol::UDP, datagram.into())
    };
    write_udp_vxlan(template.udp, rest.get_mut(gap..)?, fields, datagram, pseudo_sum)
}

/// Copies a template's Ethernet and IP headers in one piece. Returns the new IP header and what
/// follows.
#[inline(always)]
fn copy_ethernet_and_ip_headers<'f, Ip: FromBytes + IntoBytes + KnownLayout>(
    template: &[u8],
    frame: &'f mut [u8],
) -> Option<(&'f mut Ip, &'f mut [u8])> {
    let len = ethernet::HEADER_LEN + size_of::<Ip>();
    frame.get_mut(..len)?.copy_from_slice(&template[..len]);
    Ip::mut_from_prefix(&mut frame[ethernet::HEADER_LEN..]).ok()
}

/// Writes UDP and VXLAN headers at the start of `datagram`, whose length is `length`.
#[inline(always)]
fn write_udp_vxlan(
    template: udp::Header,
    datagram: &mut [u8],
    fields: PerPacket,
    length: u16,
    pseudo: impl FnOnce() -> Sum,
) -> Option<()> {
    // Written as two words, because field by field takes ten stores.
    let [source, destination, length] =
        [fields.source_port, template.destination_port.get(), length].map(u64::from);
    let udp_header = source << 48 | destination << 32 | length << 16;
    let vxlan = u64::from(vxlan::VNI_IS_VALID) << 56 | u64::from(fields.vni.to_u32()) << 8;
    *datagram.first_chunk_mut()? = (u128::from(udp_header) << 64 | u128::from(vxlan)).to_be_bytes();
    if fields.checksum {
        let checksum = pseudo().combine(Sum::of(datagram)).udp_checksum();
        udp::Header::mut_from_prefix(datagram).ok()?.0.checksum = checksum;
    }
    Some(())
}
