//! Parses ARP and neighbour discovery for an address that the kernel does not have, and builds the
//! answers.

use std::net::{IpAddr, Ipv6Addr};

use dataplane::ids::MacAddr;
use dataplane::wire::discovery::{Kind, Message};
use dataplane::wire::{arp, ethernet, icmpv6};
use smoltcp::wire::IPV6_LINK_LOCAL_ALL_NODES;
use zerocopy::{FromBytes, IntoBytes};

use crate::guest::frames::{ethernet_frame, icmpv6_frame};

/// A valid ARP packet, neighbour solicitation or neighbour advertisement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighborMessage {
    /// The sender's MAC address.
    pub mac: MacAddr,
    /// An address that the sender has. It is unspecified in a probe.
    pub sender: IpAddr,
    /// The address that the sender asks for. An announcement asks for none.
    pub question: Option<IpAddr>,
}

impl NeighborMessage {
    /// Parses an untagged frame.
    pub fn parse(frame: &[u8]) -> Option<Self> {
        let (header, payload) = ethernet::Header::read_from_prefix(frame).ok()?;
        if frame[12..ethernet::HEADER_LEN] == ethernet::ARP.to_be_bytes() {
            let (packet, _) = arp::Packet::read_from_prefix(payload).ok()?;
            let asks = packet.operation.get() == arp::REQUEST && packet.target() != packet.sender();
            return packet.is_ethernet_ipv4().then(|| Self {
                mac: packet.sender_hardware_address,
                sender: packet.sender().into(),
                question: asks.then(|| packet.target().into()),
            });
        }
        let message = Message::parse_untagged(frame)?;
        let (sender, question) = match message.kind {
            Kind::NeighborSolicitation(target) => (message.source, Some(target.into())),
            Kind::NeighborAdvertisement(target) => (target, None),
            Kind::RouterSolicitation | Kind::RouterAdvertisement => return None,
        };
        Some(Self { mac: header.source, sender: sender.into(), question })
    }

    /// The frame which says that the address in question is at `mac` (RFC 826; RFC 4861, 7.2.4).
    pub fn answer(&self, mac: MacAddr) -> Option<Vec<u8>> {
        match (self.sender, self.question?) {
            (IpAddr::V4(sender), IpAddr::V4(target)) => {
                let reply = arp::Packet::request(self.mac, sender, target).reply(mac);
                Some(ethernet_frame(mac, self.mac, ethernet::ARP.to_be_bytes(), reply.as_bytes()))
            }
            (IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpAddr::V6(target)) => {
                Some(advertisement(mac, target, IPV6_LINK_LOCAL_ALL_NODES, icmpv6::OVERRIDE))
            }
            (IpAddr::V6(sender), IpAddr::V6(target)) => {
                let mut frame =
                    advertisement(mac, target, sender, icmpv6::SOLICITED | icmpv6::OVERRIDE);
                frame[..self.mac.0.len()].copy_from_slice(&self.mac.0);
                Some(frame)
            }
            _ => None,
        }
    }
}

fn advertisement(mac: MacAddr, target: Ipv6Addr, to: Ipv6Addr, flags: u32) -> Vec<u8> {
    let header = [icmpv6::NEIGHBOR_ADVERTISEMENT, 0, 0, 0];
    let option = icmpv6::LinkLayerAddress::new(icmpv6::TARGET_LINK_LAYER_ADDRESS, mac);
    let mut message =
        [&header[..], &flags.to_be_bytes(), &target.octets(), option.as_bytes()].concat();
    icmpv6_frame(mac, target, to, &mut message)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::lan_neighbors::OwnAddress;

    proptest! {
        #[test]
        fn a_probe_is_answered_and_no_damaged_frame_panics(is_v4: bool, at in 0..90_usize, byte: u8, length in 0..90_usize) {
            let address = if is_v4 { "192.0.2.50" } else { "2001:db8::50" }.parse().unwrap();
            let (asker, holder) = (MacAddr([2; 6]), MacAddr([4; 6]));
            let mut probe = OwnAddress { mac: asker, address, is_shared: false }.probe();
            let answer = NeighborMessage::parse(&probe).unwrap().answer(holder).unwrap();
            let expected = NeighborMessage { mac: holder, sender: address, question: None };
            prop_assert_eq!(NeighborMessage::parse(&answer), Some(expected));
            probe.truncate(length);
            probe.get_mut(at).into_iter().for_each(|old| *old = byte);
            _ = NeighborMessage::parse(&probe).map(|message| message.answer(holder));
        }
    }
}
