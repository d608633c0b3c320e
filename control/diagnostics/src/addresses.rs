//! Fills in the MAC addresses that a captured frame lacks, as with `tcpdump -i any` or raw IP.

use std::net::IpAddr;

use config::service::BackendTarget;
use dataplane::ids::{MacAddr, PortId};
use dataplane::wire::{arp, ethernet, ipv4, ipv6};
use model::objects::{Endpoint, Model};
use zerocopy::FromBytes;

/// Fills in the missing source and destination MAC addresses of an IP or ARP frame, as the sending
/// endpoint would set them. The sender is the endpoint at `port`, or else the endpoint that has the
/// packet's source IP address.
pub(crate) fn fill_missing_macs(model: &Model, port: Option<PortId>, frame: &mut [u8]) {
    let Ok((header, packet)) = ethernet::Header::mut_from_prefix(frame) else { return };
    let addresses =
        ip_addresses(header.ethertype.get(), packet).filter(|_| header.destination.is_zero());
    let Some((source, destination)) = addresses else { return };
    let is_sender = |endpoint: &&Endpoint| match port {
        Some(port) => endpoint.id == port,
        None => endpoint.addresses.iter().any(|prefix| prefix.addr() == source),
    };
    let Some(sender) = model.members().map(|endpoint| &**endpoint).find(is_sender) else { return };
    if header.source.is_zero() {
        header.source = sender.mac;
    }
    let find_neighbor =
        || model.address_owner(sender.segment, &BackendTarget::Address(destination, None));
    let gateway_mac = || Some(model.networks.get(&sender.spec.network)?.gateway_mac);
    let is_broadcast = sender.addresses.iter().any(|prefix| prefix.broadcast() == destination);
    let mac = group_mac(destination, is_broadcast)
        .or_else(|| Some(find_neighbor()?.mac))
        .or_else(gateway_mac);
    header.destination = mac.unwrap_or_default();
}

/// The packet's source and destination IP addresses. For an ARP request, the destination is the
/// broadcast address.
fn ip_addresses(ethertype: u16, packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    match ethertype {
        ethernet::IPV4 => ipv4::Header::ref_from_prefix(packet)
            .ok()
            .map(|(ip, _)| (ip.source().into(), ip.destination().into())),
        ethernet::IPV6 => ipv6::Header::ref_from_prefix(packet)
            .ok()
            .map(|(ip, _)| (ip.source().into(), ip.destination().into())),
        ethernet::ARP => {
            let (arp, _) = arp::Packet::ref_from_prefix(packet).ok()?;
            let target = if arp.operation == arp::REQUEST { [255; 4].into() } else { arp.target() };
            Some((arp.sender().into(), target.into()))
        }
        _ => None,
    }
}

/// The destination MAC address for an IP multicast address (RFC 1112, 6.4; RFC 2464, 7) or
/// broadcast address; `None` for unicast.
pub(crate) fn group_mac(address: IpAddr, is_subnet_broadcast: bool) -> Option<MacAddr> {
    match address {
        IpAddr::V4(v4) if v4.is_broadcast() || is_subnet_broadcast => Some(MacAddr::BROADCAST),
        IpAddr::V4(v4) if v4.is_multicast() => Some(ipv4::multicast_mac(v4)),
        IpAddr::V6(v6) if v6.is_multicast() => Some(ipv6::multicast_mac(v6)),
        _ => None,
    }
}
