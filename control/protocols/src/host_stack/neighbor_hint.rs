//! Synthetic ARP replies and neighbour advertisements that prime smoltcp's neighbour cache with a
//! sender's MAC address.
//!
//! Without an entry, smoltcp sends a solicitation and discards the pending reply. The sender's
//! frame carries both its addresses, and anti-spoofing has checked them where it is enabled, so it
//! is as trustworthy as an ARP reply.

use std::net::{IpAddr, Ipv6Addr};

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
    /// A hint that `address` is at `mac`, addressed to the gateway at `local`; `None` if the IP
    /// versions differ.
    pub(super) fn new(
        mac: EthernetAddress,
        address: IpAddr,
        local_mac: MacAddr,
        local: IpAddr,
    ) -> Option<Self> {
        let mut hint = Self { bytes: [0; MAX_FRAME_LEN], len: 0 };
        let local_mac = EthernetAddress(local_mac.0);
        let mut frame = EthernetFrame::new_unchecked(&mut hint.bytes[..]);
        frame.set_src_addr(mac);
        frame.set_dst_addr(local_mac);
        let payload_len = match (address, local) {
            (IpAddr::V4(address), IpAddr::V4(local)) => {
                frame.set_ethertype(EthernetProtocol::Arp);
                let reply = ArpRepr::EthernetIpv4 {
                    operation: ArpOperation::Reply,
                    source_hardware_addr: mac,
                    source_protocol_addr: address,
                    target_hardware_addr: local_mac,
                    target_protocol_addr: local,
                };
                reply.emit(&mut ArpPacket::new_unchecked(frame.payload_mut()));
                reply.buffer_len()
            }
            (IpAddr::V6(address), IpAddr::V6(local)) => {
                frame.set_ethertype(EthernetProtocol::Ipv6);
                write_advertisement(frame.payload_mut(), mac, address, local)
            }
            _ => return None,
        };
        hint.len = EthernetFrame::<&[u8]>::header_len() + payload_len;
        Some(hint)
    }

    pub(super) fn frame(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Writes a neighbour advertisement, and returns its length.
fn write_advertisement(
    bytes: &mut [u8],
    mac: EthernetAddress,
    address: Ipv6Addr,
    local: Ipv6Addr,
) -> usize {
    let advertisement = Icmpv6Repr::Ndisc(NdiscRepr::NeighborAdvert {
        flags: NdiscNeighborFlags::OVERRIDE,
        target_addr: address,
        lladdr: Some(mac.into()),
    });
    let ip = Ipv6Repr {
        src_addr: address,
        dst_addr: local,
        next_header: IpProtocol::Icmpv6,
        payload_len: advertisement.buffer_len(),
        hop_limit: 255,
    };
    let mut packet = Ipv6Packet::new_unchecked(bytes);
    ip.emit(&mut packet);
    let mut icmp = Icmpv6Packet::new_unchecked(packet.payload_mut());
    advertisement.emit(&address, &local, &mut icmp, &ChecksumCapabilities::default());
    ip.buffer_len() + ip.payload_len
}
