//! Formats a frame's headers as a one-line summary, for traces and captures.

use std::fmt;

use dataplane::memory::{Kind, Layers};
use dataplane::wire::{self, arp, ethernet, icmp, ipv4, ipv6, protocol, udp};

/// The first bytes of a frame, and the parsed layers of the whole frame.
#[derive(Debug, Clone, Copy)]
pub struct FrameSummary<'a> {
    /// The offsets of the frame's headers.
    pub layers: Layers,
    /// The start of the frame.
    pub bytes: &'a [u8],
}

impl FrameSummary<'_> {
    fn header_at<T: wire::HeaderLayout>(&self, offset: u8) -> Option<&T> {
        let bytes = self.bytes.get(usize::from(offset)..)?;
        T::ref_from_prefix(bytes).ok().map(|(header, _)| header)
    }

    fn fmt_transport(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Layers { l4, protocol, .. } = self.layers;
        if l4 == 0 {
            return write!(f, " fragment or unknown");
        }
        match protocol {
            // TCP and UDP have their ports at the same offset.
            protocol::TCP | protocol::UDP => {
                write!(f, " {}", if protocol == protocol::TCP { "tcp" } else { "udp" })?;
                let Some(ports) = self.header_at::<udp::Header>(l4) else { return Ok(()) };
                write!(f, " {} > {}", ports.source_port, ports.destination_port)
            }
            protocol::ICMP | protocol::ICMPV6 => {
                write!(f, " {}", if protocol == protocol::ICMP { "icmp" } else { "icmp6" })?;
                let Some(header) = self.header_at::<icmp::Header>(l4) else { return Ok(()) };
                write!(f, " type {} code {}", header.kind, header.code)
            }
            other => write!(f, " protocol {other}"),
        }
    }

    fn fmt_arp(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(arp) = self.header_at::<arp::Packet>(self.layers.l3) else {
            return write!(f, " arp");
        };
        let sender = arp.sender();
        let target = arp.target();
        match arp.operation.get() {
            arp::REQUEST => write!(f, " arp {sender} asks for {target}"),
            arp::REPLY => write!(f, " arp {sender} is at {}", arp.sender_hardware_address),
            other => write!(f, " arp operation {other}"),
        }
    }
}

impl fmt::Display for FrameSummary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(ethernet) = self.header_at::<ethernet::Header>(0) else { return Ok(()) };
        write!(f, "{} > {}", ethernet.source, ethernet.destination)?;
        let l3 = self.layers.l3;
        match self.layers.kind {
            Kind::Ipv4 => {
                let Some(ip) = self.header_at::<ipv4::Header>(l3) else { return write!(f, " ip") };
                write!(f, " ip {} > {}", ip.source(), ip.destination())?;
                self.fmt_transport(f)
            }
            Kind::Ipv6 => {
                let Some(ip) = self.header_at::<ipv6::Header>(l3) else { return write!(f, " ip6") };
                write!(f, " ip6 {} > {}", ip.source(), ip.destination())?;
                self.fmt_transport(f)
            }
            Kind::Arp => self.fmt_arp(f),
            Kind::Other => write!(f, " ethertype {:#06x}", ethernet.ethertype),
            Kind::Malformed => write!(f, " malformed, ethertype {:#06x}", ethernet.ethertype),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_headers_are_formatted_without_a_panic() {
        let bytes = [0x45; 80];
        for kind in [Kind::Ipv4, Kind::Ipv6, Kind::Arp, Kind::Other, Kind::Malformed] {
            for protocol in [0, 1, 6, 17, 58, 67] {
                for offset in 0..=255 {
                    let layers =
                        Layers { kind, l3: offset, l4: offset, protocol, ..Layers::default() };
                    let summary =
                        FrameSummary { layers, bytes: &bytes[..usize::from(offset).min(80)] };
                    let text = summary.to_string();
                    assert!(text.is_empty() == (offset < 14), "{text}");
                }
            }
        }
    }

    #[test]
    fn arp_request_shows_sender_and_target() {
        let mut bytes = [0; 42];
        let mac = dataplane::ids::MacAddr([2; 6]);
        let request = arp::Packet::request(mac, [10, 0, 9, 65].into(), [10, 0, 9, 1].into());
        bytes[14..].copy_from_slice(zerocopy::IntoBytes::as_bytes(&request));
        let layers = Layers { kind: Kind::Arp, l3: 14, ..Layers::default() };
        let text = FrameSummary { layers, bytes: &bytes }.to_string();
        assert!(text.ends_with(" arp 10.0.9.65 asks for 10.0.9.1"), "{text}");
    }
}
