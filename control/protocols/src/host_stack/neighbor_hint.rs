//! Synthetic ARP replies and neighbour advertisements that prime smoltcp's neighbour cache with a
//! sender's MAC address.
//!
//! Without an entry, smoltcp sends a solicitation and discards the pending reply. The sender's
//! frame carries both its addresses, and anti-spoofing has checked them where it is enabled, so it
//! is as trustworthy as an ARP reply.

use std::net::{IpAddr, Ipv6Addr};

use dataplane::ids::MacAddr;
use dataplane::wire::{arp, ethernet};
use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    EthernetAddress, Icmpv6Packet, Icmpv6Repr, IpProtocol, IpRepr, NdiscNeighborFlags, NdiscRepr,
};
use zerocopy::IntoBytes;

/// Builds a synthetic ARP reply or neighbour advertisement that announces a sender's addresses to
/// the gateway; `None` if the IP versions differ.
pub(super) fn neighbor_hint(
    sender: (MacAddr, IpAddr),
    gateway: (MacAddr, IpAddr),
) -> Option<Vec<u8>> {
    let source = sender.0;
    let destination = gateway.0;
    let (ethertype, packet) = match (sender.1, gateway.1) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let reply = arp::Packet::request(destination, to, from).reply(source);
            (ethernet::ARP, reply.as_bytes().to_vec())
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => (ethernet::IPV6, neighbor_advert(source, from, to)),
        _ => return None,
    };
    let header = ethernet::Header { destination, source, ethertype: ethertype.into() };
    Some([header.as_bytes(), &packet].concat())
}

fn neighbor_advert(mac: MacAddr, from: Ipv6Addr, to: Ipv6Addr) -> Vec<u8> {
    let flags = NdiscNeighborFlags::OVERRIDE;
    let lladdr = Some(EthernetAddress(mac.0).into());
    let icmp = Icmpv6Repr::Ndisc(NdiscRepr::NeighborAdvert { flags, target_addr: from, lladdr });
    let ip = IpRepr::new(from.into(), to.into(), IpProtocol::Icmpv6, icmp.buffer_len(), 255);
    let mut packet = vec![0; ip.buffer_len()];
    let checksums = ChecksumCapabilities::default();
    ip.emit(&mut packet[..], &checksums);
    let mut message = Icmpv6Packet::new_unchecked(&mut packet[ip.header_len()..]);
    icmp.emit(&from, &to, &mut message, &checksums);
    packet
}
