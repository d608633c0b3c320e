//! Builds and parses the frames of ARP (RFC 826) and neighbour discovery (RFC 4861), and learning
//! frames.

use std::net::{IpAddr, Ipv6Addr};

use dataplane::ids::MacAddr;
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::discovery::{self, Kind};
use dataplane::wire::vlan::Tag;
use dataplane::wire::{arp, ethernet, icmpv6, ipv6, protocol};
use zerocopy::{FromBytes, IntoBytes};

use super::pace::MIN_FRAME_LEN;
use crate::headers::{ethernet_frame, ethertype_and_offset, header_at, ipv6_packet};

/// The ethertype of RARP and its operation "request reverse" (RFC 903).
const RARP: u16 = 0x8035;
const REQUEST_REVERSE: u16 = 3;

/// A host on the link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Host {
    pub(super) mac: MacAddr,
    pub(super) address: IpAddr,
}

/// A received message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Message {
    /// `sender` asks for the MAC address of `target`.
    Request { sender: Host, target: IpAddr },
    /// The answer to a request.
    Reply(Host),
}

impl Message {
    /// `None` for other frames, and for announcements and duplicate address detection.
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        let message = match ethertype_and_offset(frame) {
            (ethernet::ARP, l3) => Self::parse_arp(frame.get(l3..)?),
            (ethernet::IPV6, _) => Self::parse_neighbor_discovery(frame),
            _ => None,
        };
        message.filter(|message| match message {
            Self::Request { sender, target } => {
                !sender.address.is_unspecified() && sender.address != *target
            }
            Self::Reply(_) => true,
        })
    }

    fn parse_arp(packet: &[u8]) -> Option<Self> {
        let (packet, _) = arp::Packet::ref_from_prefix(packet).ok()?;
        let sender = Host { mac: packet.sender_hardware_address, address: packet.sender().into() };
        match packet.operation.get() {
            _ if !packet.is_ethernet_ipv4() => None,
            arp::REQUEST => Some(Self::Request { sender, target: packet.target().into() }),
            arp::REPLY => Some(Self::Reply(sender)),
            _ => None,
        }
    }

    fn parse_neighbor_discovery(frame: &[u8]) -> Option<Self> {
        let discovery::Message { source_mac, source, kind, options, .. } =
            discovery::Message::parse(frame)?;
        let host = |option, address: Ipv6Addr| Host {
            mac: icmpv6::link_layer_address(options, option).unwrap_or(source_mac),
            address: address.into(),
        };
        match kind {
            Kind::NeighborSolicitation(target) => {
                let sender = host(icmpv6::SOURCE_LINK_LAYER_ADDRESS, source);
                Some(Self::Request { sender, target: target.into() })
            }
            Kind::NeighborAdvertisement(target) => {
                Some(Self::Reply(host(icmpv6::TARGET_LINK_LAYER_ADDRESS, target)))
            }
            _ => None,
        }
    }
}

/// A request for `target`; `None` if the address families differ.
pub(super) fn request(sender: Host, target: IpAddr, tags: &[Tag]) -> Option<Vec<u8>> {
    match (sender.address, target) {
        (IpAddr::V4(from), IpAddr::V4(target)) => {
            let packet = arp::Packet::request(sender.mac, from, target);
            Some(padded([sender.mac, MacAddr::BROADCAST], tags, ethernet::ARP, packet.as_bytes()))
        }
        (IpAddr::V6(from), IpAddr::V6(target)) => {
            // The solicited-node group (RFC 4291, 2.7.1) and its MAC address (RFC 2464, 7).
            let [.., a, b, c] = target.octets();
            let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c].into();
            let packet =
                neighbor_packet(icmpv6::NEIGHBOR_SOLICITATION, [from, group], target, sender.mac);
            let macs = [sender.mac, MacAddr([0x33, 0x33, 0xff, a, b, c])];
            Some(padded(macs, tags, ethernet::IPV6, &packet))
        }
        _ => None,
    }
}

/// The reply of `owner` to a request of `requester`; `None` if the address families differ.
pub(super) fn reply(owner: Host, requester: Host, tags: &[Tag]) -> Option<Vec<u8>> {
    let macs = [owner.mac, requester.mac];
    match (owner.address, requester.address) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let packet = arp::Packet::request(requester.mac, to, from).reply(owner.mac);
            Some(padded(macs, tags, ethernet::ARP, packet.as_bytes()))
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            let packet =
                neighbor_packet(icmpv6::NEIGHBOR_ADVERTISEMENT, [from, to], from, owner.mac);
            Some(padded(macs, tags, ethernet::IPV6, &packet))
        }
        _ => None,
    }
}

/// A frame from which a switch learns the first MAC address (RFC 2544, section 23). It is a RARP
/// request, as hypervisors send for that purpose, which hosts ignore.
pub(super) fn learning_frame(macs: [MacAddr; 2], tags: &[Tag]) -> Vec<u8> {
    let request = arp::Packet::request(macs[0], 0.into(), 0.into());
    let operation = REQUEST_REVERSE.into();
    let packet = arp::Packet { operation, target_hardware_address: macs[0], ..request };
    padded(macs, tags, RARP, packet.as_bytes())
}

/// The VLAN tags of a frame, the outermost first.
pub(super) fn tags_of(frame: &[u8]) -> Vec<Tag> {
    let offsets =
        (0..ethertype_and_offset(frame).1 - ethernet::HEADER_LEN).step_by(ethernet::TAG_LEN);
    offsets.filter_map(|offset| Tag::outermost(frame.get(offset..)?)).collect()
}

fn neighbor_packet(kind: u8, [from, to]: [Ipv6Addr; 2], target: Ipv6Addr, mac: MacAddr) -> Vec<u8> {
    let (flags, option) = match kind {
        icmpv6::NEIGHBOR_SOLICITATION => (0, icmpv6::SOURCE_LINK_LAYER_ADDRESS),
        _ => (icmpv6::SOLICITED | icmpv6::OVERRIDE, icmpv6::TARGET_LINK_LAYER_ADDRESS),
    };
    let header = icmpv6::Header { kind, code: 0, checksum: 0.into() };
    let body = icmpv6::Neighbor { flags: flags.into(), target_address: target.octets() };
    let option = icmpv6::LinkLayerAddress::new(option, mac);
    let mut message = [header.as_bytes(), body.as_bytes(), option.as_bytes()].concat();
    let length = u32::try_from(message.len()).unwrap_or(0);
    let pseudo_header = checksum::pseudo_v6(&from.octets(), &to.octets(), protocol::ICMPV6, length);
    let sum = pseudo_header.combine(Sum::of(&message));
    header_at::<icmpv6::Header>(&mut message, 0).checksum = sum.checksum();
    let mut packet = ipv6_packet(protocol::ICMPV6, &message);
    let ip: &mut ipv6::Header = header_at(&mut packet, 0);
    ip.source_address = from.octets();
    ip.destination_address = to.octets();
    ip.hop_limit = icmpv6::NEIGHBOR_HOP_LIMIT;
    packet
}

fn padded(macs: [MacAddr; 2], tags: &[Tag], ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let mut frame = ethernet_frame(macs, tags, ethertype, payload);
    frame.resize(frame.len().max(MIN_FRAME_LEN), 0);
    frame
}

#[cfg(test)]
mod tests {
    use dataplane::wire::vlan::{Marking, Vid};
    use proptest::prelude::*;

    use super::*;

    fn hosts(addresses: [&str; 2]) -> [Host; 2] {
        [0, 1].map(|n: u8| Host {
            mac: MacAddr([2, 0, 0, 0, 0, n]),
            address: addresses[usize::from(n)].parse().unwrap(),
        })
    }

    #[test]
    fn requests_and_replies_are_parsed_with_their_tags() {
        let tags = [10, 20].map(|vid| Tag::new(Vid::new(vid).unwrap(), Marking::NONE));
        for [sender, owner] in [["10.0.9.1", "10.0.9.2"], ["fd00::1", "fd00::2"]].map(hosts) {
            let frame = request(sender, owner.address, &tags).unwrap();
            assert_eq!(
                Message::parse(&frame),
                Some(Message::Request { sender, target: owner.address })
            );
            assert_eq!(tags_of(&frame), tags);
            let frame = reply(owner, sender, &[]).unwrap();
            assert_eq!(Message::parse(&frame), Some(Message::Reply(owner)));
        }
    }

    #[test]
    fn announcements_and_duplicate_address_detection_are_not_requests() {
        for [sender, owner] in
            [["0.0.0.0", "10.0.9.2"], ["10.0.9.2"; 2], ["::", "fd00::2"]].map(hosts)
        {
            assert_eq!(Message::parse(&request(sender, owner.address, &[]).unwrap()), None);
        }
    }

    proptest! {
        #[test]
        fn damaged_and_truncated_frames_cause_no_panic(
            is_v6 in any::<bool>(), at in 12..60_usize, byte in any::<u8>(), length in 0..90_usize,
        ) {
            let [sender, owner] = hosts(if is_v6 { ["fd00::1", "fd00::2"] } else { ["10.0.9.1", "10.0.9.2"] });
            let mut frame = request(sender, owner.address, &[]).unwrap();
            frame[at] = byte;
            frame.truncate(length);
            Message::parse(&frame);
            tags_of(&frame);
        }
    }
}
