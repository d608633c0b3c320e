//! The description of a forwarding decision: the header fields that it depends on, and their values
//! at egress. The tc programs and the workers' flow caches both execute it.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use crate::ids::{MacAddr, Vni};
use crate::wire::checksum::Sum;
use crate::wire::ethernet::TAG_LEN;
use crate::wire::ipv6::mapped;
use crate::wire::vlan::Tag;
use crate::wire::{ethernet, ipv4, ipv6, protocol, tcp, udp};

/// A kernel device, in heddle's private namespace or in the host's.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, FromBytes, IntoBytes, Immutable,
)]
#[repr(transparent)]
pub struct DeviceId(pub(super) u32);

impl DeviceId {
    const HOST_FLAG: u32 = 1 << 31;
    const PARENT: u32 = 1 << 30;

    /// No kernel device: the flow is cached by a worker instead of offloaded to tc. Its frames may
    /// have any Ethernet padding.
    pub const NONE: Self = Self(0);

    /// The switch's end of a veth in heddle's private namespace, by its index.
    pub const fn private(index: u32) -> Self {
        Self(index)
    }

    /// A device of the host, by its index.
    pub const fn on_host(index: u32) -> Self {
        Self(index | Self::HOST_FLAG)
    }

    /// A device of the host that heddle serves with packet sockets, by its index: a network's
    /// parent, a port of kind `device`, or a guest's TAP. Its frames may have a VLAN tag and padding.
    /// `None` if the index is 2^30 or more.
    pub const fn parent(index: u32) -> Option<Self> {
        if index < Self::PARENT { Some(Self(index | Self::HOST_FLAG | Self::PARENT)) } else { None }
    }

    /// The device index, if it was made by [`Self::parent`].
    pub const fn parent_index(self) -> Option<u32> {
        if self.is_parent() { Some(self.0 % Self::PARENT) } else { None }
    }

    /// Whether it is in the host's namespace.
    pub const fn is_on_host(self) -> bool {
        self.0 & Self::HOST_FLAG != 0
    }

    /// Whether it was made by [`Self::parent`].
    pub const fn is_parent(self) -> bool {
        self.0 & Self::PARENT != 0
    }
}

/// A flow key: a device, and the header fields of a TCP or UDP packet on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub struct Fields {
    /// The device on which the packet arrives or leaves.
    pub device: DeviceId,
    /// The source and destination ports. Zero is a wildcard.
    ports: [[u8; 2]; 2],
    /// Destination and source MAC address.
    macs: [[u8; 6]; 2],
    is_v6: u8,
    /// TCP or UDP.
    pub protocol: u8,
    dscp: u8,
    padding: u8,
    /// The source and destination IP addresses. An IPv4 address is padded with zeroes.
    addresses: [[u8; 16]; 2],
    /// For a packet on the VXLAN device: the remote VTEP's address, [mapped] to IPv6, and the VNI
    /// with the flag [`TUNNEL_FLAG`].
    peer: [u8; 16],
    vni: u32,
    /// For a packet on a network's parent device: the VLAN tag as it is on the wire, or zeroes.
    tag: [u8; TAG_LEN],
}

const TUNNEL_FLAG: u32 = 1 << 31;

/// The shortest Ethernet frame without its FCS. NICs pad shorter ones.
const MIN_FRAME_LEN: usize = 60;

/// The parsed headers of a TCP or UDP packet, which are matched against offloaded flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// The flow's header fields.
    pub fields: Fields,
    /// Its TTL or hop limit.
    pub ttl: u8,
    /// The TCP flags; zero for UDP.
    pub tcp_flags: u8,
}

/// The forwarding action for a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Decision {
    /// The header fields that a packet must match.
    pub matched: Fields,
    /// The egress device and the rewritten headers.
    pub result: Fields,
    /// The egress MTU. Longer IP packets or segments take the slow path.
    pub mtu: u16,
    /// Whether the TTL or hop limit is decremented, as for routed packets.
    pub decrements_ttl: bool,
    /// The maximum TCP MSS. A SYN that offers more takes the slow path, which clamps it.
    pub mss: u16,
}

impl Fields {
    /// The source and destination IP addresses and ports. Port zero is a wildcard.
    pub fn sockets(&self) -> [SocketAddr; 2] {
        [0, 1].map(|end| {
            let octets @ [a, b, c, d, ..] = self.addresses[end];
            let address = if self.is_v6 == 0 { IpAddr::from([a, b, c, d]) } else { octets.into() };
            SocketAddr::new(address, u16::from_be_bytes(self.ports[end]))
        })
    }

    /// The remote VTEP's address and the VNI, if the packet is VXLAN-encapsulated.
    pub fn tunnel(&self) -> Option<(IpAddr, Vni)> {
        Some((Ipv6Addr::from(self.peer).to_canonical(), Vni::new(self.vni ^ TUNNEL_FLAG)?))
    }

    /// Returns this flow key with a VXLAN tunnel to `peer` added.
    #[must_use]
    pub fn through(self, peer: IpAddr, vni: Vni) -> Self {
        Self { peer: mapped(peer), vni: vni.to_u32() | TUNNEL_FLAG, ..self }
    }

    /// The VLAN tag.
    pub fn tag(&self) -> Option<Tag> {
        let [protocol, control]: [[u8; 2]; 2] = zerocopy::transmute!(self.tag);
        let [protocol, control] = [protocol, control].map(u16::from_be_bytes);
        (protocol != 0).then_some(Tag { protocol, control })
    }

    /// Source and destination MAC address.
    pub fn mac_addresses(&self) -> [MacAddr; 2] {
        [MacAddr(self.macs[1]), MacAddr(self.macs[0])]
    }

    /// Whether neither port is a wildcard, so that the key identifies one connection.
    pub fn has_ports(&self) -> bool {
        !self.ports.contains(&[0; 2])
    }

    /// Whether exactly one of the two ports is a wildcard, as in a [service
    /// flow](super::ServiceFlow).
    pub fn is_template(&self) -> bool {
        (self.ports[0] == [0; 2]) != (self.ports[1] == [0; 2])
    }

    /// Returns this flow key with the DSCP cleared.
    #[must_use]
    pub const fn without_dscp(self) -> Self {
        Self { dscp: 0, ..self }
    }

    /// Returns this flow key with both ports as wildcards.
    #[must_use]
    pub const fn any_ports(self) -> Self {
        self.with_ports([0, 0])
    }

    /// Returns this flow key with the given source and destination ports.
    #[must_use]
    pub const fn with_ports(self, [source, destination]: [u16; 2]) -> Self {
        Self { ports: [source.to_be_bytes(), destination.to_be_bytes()], ..self }
    }

    /// Returns this flow key with the given source and destination MAC addresses.
    #[must_use]
    pub const fn with_mac_addresses(self, [source, destination]: [MacAddr; 2]) -> Self {
        Self { macs: [destination.0, source.0], ..self }
    }

    /// Returns this flow key with the address and the port of one end as wildcards: 0 for the
    /// source, and 1 for the destination.
    #[must_use]
    pub const fn without_end(mut self, end: usize) -> Self {
        self.addresses[end] = [0; 16];
        self.ports[end] = [0; 2];
        self
    }

    /// Like [`Self::without_end`], but that end gets an address if there is one.
    #[must_use]
    pub fn with_any_port(self, end: usize, address: Option<IpAddr>) -> Self {
        let mut fields = self.without_end(end);
        address.inspect(|address| fields.set_address(end, *address));
        fields
    }

    fn set_address(&mut self, end: usize, address: IpAddr) {
        match address {
            IpAddr::V4(address) => self.addresses[end][..4].copy_from_slice(&address.octets()),
            IpAddr::V6(address) => self.addresses[end] = address.octets(),
        }
    }

    /// Whether it has an end [whose address is a wildcard](Self::without_end).
    pub fn has_wildcard_address(&self) -> bool {
        self.is_template() && self.addresses.contains(&[0; 16])
    }

    /// The fields of the reverse direction, without a DSCP.
    #[must_use]
    pub fn reversed(mut self) -> Self {
        self.ports.reverse();
        self.macs.reverse();
        self.addresses.reverse();
        self.without_dscp()
    }

    /// The neighbour table's key for this flow's sender, on its device, and the address that it
    /// asks for.
    pub(super) fn resolution_key(self, target: IpAddr) -> Self {
        let mut key = self.link_key();
        key.macs[0] = [0; 6];
        key.is_v6 = target.is_ipv6().into();
        key.set_address(1, target);
        key
    }

    /// The neighbour table's key for this flow's two MAC addresses on its device.
    pub(super) fn link_key(self) -> Self {
        let Self { device, macs, peer, vni, tag, .. } = self;
        Self { device, macs, peer, vni, tag, ..Self::new_zeroed() }
    }

    /// The neighbour table's key for this flow's peer.
    pub(super) fn peer_key(self) -> Self {
        Self { peer: self.peer, ..Self::new_zeroed() }
    }

    pub(super) fn to_words(self) -> [u64; 10] {
        zerocopy::transmute!(self)
    }

    pub(super) fn ports_as_u64(self) -> u64 {
        let packed: u32 = zerocopy::transmute!(self.ports);
        packed.into()
    }
}

impl Segment {
    /// The length of [`Segment::write`]'s longest frame.
    pub const MAX_LEN: usize = ethernet::HEADER_LEN + TAG_LEN + ipv6::HEADER_LEN + tcp::HEADER_LEN;

    /// Parses a frame exactly as the tc programs do (`parse` in `packet.h`). `None` for frames that
    /// they cannot offload.
    pub fn parse(device: DeviceId, frame: &[u8]) -> Option<Self> {
        let (macs, rest) = <[[u8; 6]; 2]>::read_from_prefix(frame).ok()?;
        let is_tagged = device.is_parent() && Tag::outermost(frame).is_some();
        let (tag, rest) = if is_tagged { rest.split_first_chunk()? } else { (&[0; TAG_LEN], rest) };
        let (ethertype, ip) = rest.split_first_chunk()?;
        let ethertype = u16::from_be_bytes(*ethertype);
        let may_be_padded = device == DeviceId::NONE
            || device.is_parent() && ethernet::HEADER_LEN + ip.len() <= MIN_FRAME_LEN;
        let payload_at = |start: usize, end: usize| {
            ip.get(start..end).filter(|_| end == ip.len() || may_be_padded)
        };
        let mut addresses = [[0; 16]; 2];
        let is_v6 = ethertype == ethernet::IPV6;
        let (protocol, class, ttl, transport) = if is_v6 {
            let (header, _) = ipv6::Header::ref_from_prefix(ip).ok()?;
            let ip_len = ipv6::HEADER_LEN + usize::from(header.payload_length.get());
            let l4 = payload_at(ipv6::HEADER_LEN, ip_len).filter(|_| header.is_version_6())?;
            addresses = [header.source_address, header.destination_address];
            (header.next_header, header.class(), header.hop_limit, l4)
        } else {
            let (header, _) = ipv4::Header::ref_from_prefix(ip).ok()?;
            let l4 = payload_at(ipv4::HEADER_LEN, header.total_length.get().into())?;
            let is_plain_ipv4 = ethertype == ethernet::IPV4 && header.version_ihl == 0x45;
            let has_valid_checksum = Sum::of(header.as_bytes()).is_right();
            if !is_plain_ipv4 || !has_valid_checksum || header.is_fragment() {
                return None;
            }
            addresses[0][..4].copy_from_slice(&header.source_address);
            addresses[1][..4].copy_from_slice(&header.destination_address);
            (header.protocol, header.type_of_service, header.time_to_live, l4)
        };
        let tcp_flags = match protocol {
            protocol::TCP => {
                let (header, _) = tcp::Header::ref_from_prefix(transport).ok()?;
                (header.length()? <= transport.len()).then_some(header.flags)?
            }
            protocol::UDP if transport.len() >= udp::HEADER_LEN => 0,
            _ => return None,
        };
        let (ports, _) = FromBytes::read_from_prefix(transport).ok()?;
        let tag = *tag;
        let is_v6 = is_v6.into();
        let dscp = class >> 2;
        let fields = Fields {
            device,
            ports,
            macs,
            is_v6,
            protocol,
            dscp,
            addresses,
            tag,
            ..Fields::new_zeroed()
        };
        (ttl > 1 && fields.has_ports()).then_some(Self { fields, ttl, tcp_flags })
    }

    /// Writes a frame with these headers, without payload or transport checksum, and returns it.
    pub fn write<'b>(&self, buffer: &'b mut [u8; Self::MAX_LEN]) -> &'b [u8] {
        let Self { fields: Fields { ports, macs, protocol, dscp, addresses, .. }, ttl, .. } = *self;
        let mut written = 0;
        let mut append = |bytes: &[u8]| {
            buffer[written..written + bytes.len()].copy_from_slice(bytes);
            written += bytes.len();
        };
        let l4_len = if protocol == protocol::TCP { 20 } else { 8 };
        append(macs.as_flattened());
        if self.fields.tag().is_some() {
            append(&self.fields.tag);
        }
        if self.fields.is_v6 == 0 {
            append(&ethernet::IPV4.to_be_bytes());
            let mut header = [0; ipv4::HEADER_LEN];
            header[..10].copy_from_slice(&[
                0x45,
                dscp << 2,
                0,
                20 + l4_len,
                0,
                0,
                0,
                0,
                ttl,
                protocol,
            ]);
            header[12..16].copy_from_slice(&addresses[0][..4]);
            header[16..].copy_from_slice(&addresses[1][..4]);
            ipv4::fill_checksum(&mut header);
            append(&header);
        } else {
            append(&ethernet::IPV6.to_be_bytes());
            append(&[0x60 | dscp >> 2, dscp << 6, 0, 0, 0, l4_len, protocol, ttl]);
            append(addresses.as_flattened());
        }
        append(ports.as_flattened());
        if protocol == protocol::TCP {
            append(&[0, 0, 0, 0, 0, 0, 0, 0, 0x50, self.tcp_flags, 0, 0, 0, 0, 0, 0]);
        } else {
            append(&[0, l4_len, 0, 0]);
        }
        &buffer[..written]
    }
}

/// A flow's match and action as the tc programs read them.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
pub(super) struct EncodedDecision {
    matched: Fields,
    result: Fields,
    mtu: u16,
    mss: u16,
    flags: u32,
    /// The amounts that NAT adds to the ones' complement sums of the addresses and of the ports.
    address_csum_delta: u32,
    port_csum_delta: u32,
}

pub(super) const DECISION_WORDS: usize = size_of::<EncodedDecision>() / 8;

/// The bits of a flow's `flags`.
const FLAG_REWRITE: u32 = 1;
const FLAG_NAT: u32 = 2;
const FLAG_DECREMENT_TTL: u32 = 4;

impl Decision {
    /// The flow entry that rewrites the headers of `ingress` into those of `egress`, without an MSS
    /// limit.
    pub const fn between(ingress: &Segment, egress: &Segment, mtu: u16) -> Self {
        let decrements_ttl = egress.ttl != ingress.ttl;
        Self { matched: ingress.fields, result: egress.fields, mtu, decrements_ttl, mss: u16::MAX }
    }

    /// Whether the flow applies NAT: it changes an IP address or a port.
    pub fn translates(&self) -> bool {
        (self.matched.addresses, self.matched.ports) != (self.result.addresses, self.result.ports)
    }

    /// Applies `change` to both the match fields and the rewritten fields.
    #[must_use]
    pub fn map(self, change: impl Fn(Fields) -> Fields) -> Self {
        Self { matched: change(self.matched), result: change(self.result), ..self }
    }

    pub(super) fn encode(self) -> [u64; DECISION_WORDS] {
        let Self { matched, result, mtu, decrements_ttl, mss } = self;
        let Fields { device, peer, vni, tag, .. } = matched;
        let rewrites = decrements_ttl || Fields { device, peer, vni, tag, ..result } != matched;
        let flags = [
            (rewrites, FLAG_REWRITE),
            (self.translates(), FLAG_NAT),
            (decrements_ttl, FLAG_DECREMENT_TTL),
        ];
        zerocopy::transmute!(EncodedDecision {
            matched,
            result,
            mtu,
            mss,
            flags: flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum(),
            address_csum_delta: sum_delta(
                matched.addresses.as_flattened(),
                result.addresses.as_flattened()
            ),
            port_csum_delta: sum_delta(matched.ports.as_flattened(), result.ports.as_flattened()),
        })
    }

    pub(super) fn decode(words: [u64; DECISION_WORDS]) -> Self {
        let EncodedDecision { matched, result, mtu, mss, flags, .. } = zerocopy::transmute!(words);
        Self { matched, result, mtu, mss, decrements_ttl: flags & FLAG_DECREMENT_TTL != 0 }
    }
}

/// The checksum delta for replacing `old` by `new`, in the CPU's byte order. It has at most 21
/// bits.
fn sum_delta(old: &[u8], new: &[u8]) -> u32 {
    let to_u16 = |bytes: &[u8; 2]| u16::from_ne_bytes(*bytes);
    let words = old.as_chunks().0.iter().zip(new.as_chunks().0);
    words.map(|(old, new)| u32::from(!to_u16(old)) + u32::from(to_u16(new))).sum()
}

#[cfg(test)]
::wire::c_header! {
    "decision.h";
    const DEVICE_ON_HOST = DeviceId::HOST_FLAG, DEVICE_PARENT = DeviceId::PARENT, TUNNEL_FLAG;
    const FLAG_REWRITE, FLAG_NAT, FLAG_DECREMENT_TTL;
    const MIN_FRAME_LEN;
    struct fields with words: u64 = Fields {
        device: u32, ports: u32, macs: [u32; 3], is_v6, protocol, dscp, padding,
        addresses: [[u32; 4]; 2], peer: [u32; 4], vni, tag: u32,
    }
    struct decision = EncodedDecision {
        matched, result, mtu, mss, flags, address_csum_delta, port_csum_delta,
    }
}
