//! Packet filters for traces, captures and mirrors.

use std::net::IpAddr;

use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Kind, Layers, Packet};
use dataplane::wire::{arp, ipv4, ipv6, protocol, udp};
use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned};

use crate::packet::parse::parse;

/// Which packets are meant: all conditions that are given must hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Filter {
    /// Came in by this port, or from this peer.
    pub port: Option<PortId>,
    /// Has this source or destination MAC.
    pub mac: Option<MacAddr>,
    /// Is of this kind.
    pub kind: Option<Kind>,
    /// Carries this IP protocol.
    pub protocol: Option<u8>,
    /// Has this source or destination address, in IP or in ARP.
    pub host: Option<IpAddr>,
    /// Has this source or destination port, in TCP or in UDP.
    pub l4_port: Option<u16>,
}

impl Filter {
    /// Every packet.
    pub const ANY: Self =
        Self { port: None, mac: None, kind: None, protocol: None, host: None, l4_port: None };

    /// Whether a classified packet meets all conditions: the frame inside, or what is around it. One
    /// that still has its outer headers came in by the underlay, and is `from` a peer's port.
    pub fn matches(&self, packet: &Packet, from: PortId) -> bool {
        let Packet { in_port, layers, .. } = packet;
        let inner = packet.data().get(usize::from(layers.outer)..).unwrap_or_default();
        let meets = |bytes, layers| self.met_by(&Frame { bytes, layers });
        self.port.is_none_or(|port| port == *in_port || port == from)
            && (meets(inner, *layers)
                || layers.outer > 0 && meets(packet.data(), parse(packet.data())))
    }

    /// The layers of a frame that is on no walk, if it meets all conditions, whatever port it is at.
    pub fn pick(&self, frame: &[u8]) -> Option<Layers> {
        let layers = parse(frame);
        self.met_by(&Frame { bytes: frame, layers }).then_some(layers)
    }

    fn met_by(&self, frame: &Frame<'_>) -> bool {
        let has_mac = |mac: MacAddr| {
            frame.bytes.get(..12).is_some_and(|both| both[..6] == mac.0 || both[6..] == mac.0)
        };
        self.kind.is_none_or(|kind| frame.layers.kind == kind)
            && self.protocol.is_none_or(|protocol| frame.layers.protocol == protocol)
            && self.mac.is_none_or(has_mac)
            && self.host.is_none_or(|host| frame.hosts().is_some_and(|both| both.contains(&host)))
            && self
                .l4_port
                .is_none_or(|port| frame.l4_ports().is_some_and(|both| both.contains(&port)))
    }
}

/// A frame and its layers.
struct Frame<'f> {
    bytes: &'f [u8],
    layers: Layers,
}

impl Frame<'_> {
    /// Source and destination address.
    fn hosts(&self) -> Option<[IpAddr; 2]> {
        let l3 = self.layers.l3;
        match self.layers.kind {
            Kind::Ipv4 => self
                .header::<ipv4::Header>(l3)
                .map(|ip| [ip.source().into(), ip.destination().into()]),
            Kind::Ipv6 => self
                .header::<ipv6::Header>(l3)
                .map(|ip| [ip.source().into(), ip.destination().into()]),
            Kind::Arp => {
                self.header::<arp::Packet>(l3).map(|arp| [arp.sender().into(), arp.target().into()])
            }
            Kind::Other | Kind::Malformed => None,
        }
    }

    /// Source and destination port. TCP and UDP have them in the same place.
    fn l4_ports(&self) -> Option<[u16; 2]> {
        let Layers { l4, protocol, .. } = self.layers;
        if l4 == 0 || !matches!(protocol, protocol::TCP | protocol::UDP) {
            return None;
        }
        let udp = self.header::<udp::Header>(l4)?;
        Some([udp.source_port.get(), udp.destination_port.get()])
    }

    fn header<T>(&self, offset: u8) -> Option<&T>
    where
        T: FromBytes + KnownLayout + Immutable + Unaligned,
    {
        let bytes = self.bytes.get(usize::from(offset)..)?;
        T::ref_from_prefix(bytes).ok().map(|(header, _)| header)
    }
}
