//! Synthetic ARP replies and neighbour advertisements that prime smoltcp's neighbour cache with a
//! sender's MAC address.
//!
//! Without an entry, smoltcp sends a solicitation and discards the pending reply. The sender's
//! frame carries both its addresses, and anti-spoofing has checked them where it is enabled, so it
//! is as trustworthy as an ARP reply.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dataplane::ids::MacAddr;
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, EthernetAddress, EthernetFrame, EthernetProtocol,
    Icmpv6Packet, Icmpv6Repr, IpProtocol, Ipv6Packet, Ipv6Repr, NdiscNeighborFlags, NdiscRepr,
};

/// Size of the larger frame: Ethernet, IPv6, and an advertisement with its option.
const MAX_FRAME_LEN: usize = 14 + 40 + 32;

/// A synthetic frame that announces a sender's MAC address.
pub(super) struct NeighborHint {
    bytes: [u8; MAX_FRAME_LEN],
    len: usize,
}

impl NeighborHint {
    /// That `address` is at `mac`, said to the host at `own`; `None` if the families differ.
    pub(super) fn new(
        (mac, address): (EthernetAddress, IpAddr),
        (own_mac, own): (MacAddr, IpAddr),
    ) -> Option<Self> {
        let mut this = Self { bytes: [0; MAX_FRAME_LEN], len: 0 };
        let own_mac = EthernetAddress(own_mac.0);
        let mut frame = EthernetFrame::new_unchecked(&mut this.bytes[..]);
        frame.set_src_addr(mac);
        frame.set_dst_addr(own_mac);
        let payload = match (address, own) {
            (IpAddr::V4(address), IpAddr::V4(own)) => {
                frame.set_ethertype(EthernetProtocol::Arp);
                write_arp(frame.payload_mut(), (mac, address), (own_mac, own))
            }
            (IpAddr::V6(address), IpAddr::V6(own)) => {
                frame.set_ethertype(EthernetProtocol::Ipv6);
                write_advertisement(frame.payload_mut(), (mac, address), own)
            }
            _ => return None,
        };
        this.len = EthernetFrame::<&[u8]>::header_len() + payload;
        Some(this)
    }

    pub(super) fn frame(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// An ARP reply; answers its length.
fn write_arp(
    bytes: &mut [u8],
    (mac, address): (EthernetAddress, Ipv4Addr),
    (own_mac, own): (EthernetAddress, Ipv4Addr),
) -> usize {
    let reply = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Reply,
        source_hardware_addr: mac,
        source_protocol_addr: address,
        target_hardware_addr: own_mac,
        target_protocol_addr: own,
    };
    reply.emit(&mut ArpPacket::new_unchecked(bytes));
    reply.buffer_len()
}

/// A neighbour advertisement; answers its length.
fn write_advertisement(
    bytes: &mut [u8],
    (mac, address): (EthernetAddress, Ipv6Addr),
    own: Ipv6Addr,
) -> usize {
    let advertisement = Icmpv6Repr::Ndisc(NdiscRepr::NeighborAdvert {
        flags: NdiscNeighborFlags::OVERRIDE,
        target_addr: address,
        lladdr: Some(mac.into()),
    });
    let ip = Ipv6Repr {
        src_addr: address,
        dst_addr: own,
        next_header: IpProtocol::Icmpv6,
        payload_len: advertisement.buffer_len(),
        hop_limit: 255,
    };
    let mut packet = Ipv6Packet::new_unchecked(bytes);
    ip.emit(&mut packet);
    let mut icmp = Icmpv6Packet::new_unchecked(packet.payload_mut());
    advertisement.emit(&address, &own, &mut icmp, &ChecksumCapabilities::default());
    ip.buffer_len() + ip.payload_len
}
