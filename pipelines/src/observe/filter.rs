//! Packet filters for traces, captures and mirrors.

use std::net::IpAddr;

use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Kind, Layers, Packet};
use dataplane::wire::{arp, ipv4, ipv6, protocol, udp};

use crate::packet::headers::header_at;
use crate::packet::parse::parse;

/// A packet filter. Every condition that is set must match.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Filter {
    /// The ingress port, or the sending peer.
    pub port: Option<PortId>,
    /// The source or destination MAC address.
    pub mac: Option<MacAddr>,
    /// The layer 3 protocol.
    pub kind: Option<Kind>,
    /// The IP protocol.
    pub protocol: Option<u8>,
    /// The source or destination address, in IP or ARP.
    pub host: Option<IpAddr>,
    /// The TCP or UDP source or destination port.
    pub l4_port: Option<u16>,
}

impl Filter {
    /// The filter that matches every packet.
    pub const ANY: Self =
        Self { port: None, mac: None, kind: None, protocol: None, host: None, l4_port: None };

    /// Whether a parsed packet matches, by its inner frame or by its outer headers. For a packet
    /// that still has outer headers, `from` is the peer's port.
    pub fn matches(&self, packet: &Packet, from: PortId) -> bool {
        let Packet { in_port, layers, .. } = packet;
        let inner = packet.data().get(usize::from(layers.outer)..).unwrap_or_default();
        let is_match = |bytes, layers| self.matches_frame(&Frame { bytes, layers });
        self.port.is_none_or(|port| port == *in_port || port == from)
            && (is_match(inner, *layers)
                || layers.outer > 0 && is_match(packet.data(), parse(packet.data())))
    }

    /// Parses a frame outside the pipeline, and returns its layers if it matches. The port
    /// condition is ignored.
    pub fn pick(&self, frame: &[u8]) -> Option<Layers> {
        let layers = parse(frame);
        self.matches_frame(&Frame { bytes: frame, layers }).then_some(layers)
    }

    fn matches_frame(&self, frame: &Frame<'_>) -> bool {
        let has_mac = |mac: MacAddr| {
            frame.bytes.get(..12).is_some_and(|pair| pair[..6] == mac.0 || pair[6..] == mac.0)
        };
        self.kind.is_none_or(|kind| frame.layers.kind == kind)
            && self.protocol.is_none_or(|protocol| frame.layers.protocol == protocol)
            && self.mac.is_none_or(has_mac)
            && self
                .host
                .is_none_or(|host| frame.ip_addresses().is_some_and(|pair| pair.contains(&host)))
            && self
                .l4_port
                .is_none_or(|port| frame.l4_ports().is_some_and(|pair| pair.contains(&port)))
    }
}

struct Frame<'f> {
    bytes: &'f [u8],
    layers: Layers,
}

impl Frame<'_> {
    fn ip_addresses(&self) -> Option<[IpAddr; 2]> {
        let l3 = self.layers.l3;
        match self.layers.kind {
            Kind::Ipv4 => header_at::<ipv4::Header>(self.bytes, l3.into())
                .map(|ip| [ip.source().into(), ip.destination().into()]),
            Kind::Ipv6 => header_at::<ipv6::Header>(self.bytes, l3.into())
                .map(|ip| [ip.source().into(), ip.destination().into()]),
            Kind::Arp => header_at::<arp::Packet>(self.bytes, l3.into())
                .map(|arp| [arp.sender().into(), arp.target().into()]),
            Kind::Other | Kind::Malformed => None,
        }
    }

    /// Source and destination port. TCP and UDP have them in the same place.
    fn l4_ports(&self) -> Option<[u16; 2]> {
        let Layers { l4, protocol, .. } = self.layers;
        if l4 == 0 || !matches!(protocol, protocol::TCP | protocol::UDP) {
            return None;
        }
        let udp = header_at::<udp::Header>(self.bytes, l4.into())?;
        Some([udp.source_port.get(), udp.destination_port.get()])
    }
}
