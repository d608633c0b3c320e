//! A minimal VXLAN parser for captured underlay frames, independent of the heddle parser under
//! test.

use std::net::IpAddr;

const ETHERNET_LEN: usize = 14;
/// The length of the UDP and VXLAN headers (RFC 7348, 5).
const UDP_VXLAN_LEN: usize = 8 + 8;
const IPV4: [u8; 2] = [0x08, 0x00];
const IPV6: [u8; 2] = [0x86, 0xdd];
const ARP: [u8; 2] = [0x08, 0x06];
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
/// The ICMPv6 type of a neighbour solicitation (RFC 4861, 4.3).
const NEIGHBOR_SOLICITATION: u8 = 135;

/// The inner frame of a VXLAN packet.
#[derive(Clone, Copy, Debug)]
pub struct Tunnelled<'a>(&'a [u8]);

impl<'a> Tunnelled<'a> {
    /// Returns the inner frame of a VXLAN packet to port 4789, which must have no IP options,
    /// extension headers or VLAN tags.
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let packet = frame.get(ETHERNET_LEN..)?;
        let (protocol, header_len) = match <[u8; 2]>::try_from(frame.get(12..14)?).ok()? {
            IPV4 => (packet.get(9)?, 20),
            IPV6 => (packet.get(6)?, 40),
            _ => return None,
        };
        let udp_port = packet.get(header_len + 2..header_len + 4)?;
        let is_vxlan = *protocol == UDP && udp_port == 4789_u16.to_be_bytes();
        packet.get(header_len + UDP_VXLAN_LEN..).filter(|_| is_vxlan).map(Self)
    }

    /// Whether the inner frame is an ARP request or a neighbour solicitation for `address`.
    pub fn asks_for(&self, address: IpAddr) -> bool {
        let bytes_at = |from: usize, length: usize| self.0.get(from..from + length);
        match address {
            IpAddr::V4(v4) => {
                bytes_at(12, 2) == Some(&ARP)
                    && bytes_at(ETHERNET_LEN + 6, 2) == Some(&[0, 1])
                    && bytes_at(ETHERNET_LEN + 24, 4) == Some(&v4.octets())
            }
            IpAddr::V6(v6) => {
                bytes_at(12, 2) == Some(&IPV6)
                    && bytes_at(ETHERNET_LEN + 6, 1) == Some(&[ICMPV6])
                    && bytes_at(ETHERNET_LEN + 40, 1) == Some(&[NEIGHBOR_SOLICITATION])
                    && bytes_at(ETHERNET_LEN + 48, 16) == Some(&v6.octets())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encapsulate(inner: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; ETHERNET_LEN + 20 + UDP_VXLAN_LEN];
        frame[12..14].copy_from_slice(&IPV4);
        frame[ETHERNET_LEN + 9] = UDP;
        frame[ETHERNET_LEN + 22..ETHERNET_LEN + 24].copy_from_slice(&4789_u16.to_be_bytes());
        [&frame, inner].concat()
    }

    #[test]
    fn arp_request_inside_vxlan_is_detected_but_a_reply_is_not() {
        let address = IpAddr::from([10, 200, 1, 3]);
        let mut arp = vec![0; ETHERNET_LEN + 28];
        arp[12..14].copy_from_slice(&ARP);
        arp[ETHERNET_LEN + 7] = 1;
        arp[ETHERNET_LEN + 24..].copy_from_slice(&[10, 200, 1, 3]);
        let request = encapsulate(&arp);
        assert!(Tunnelled::parse(&request).unwrap().asks_for(address));
        assert!(!Tunnelled::parse(&request).unwrap().asks_for([10, 200, 1, 4].into()));
        arp[ETHERNET_LEN + 7] = 2;
        assert!(!Tunnelled::parse(&encapsulate(&arp)).unwrap().asks_for(address));
        assert!(Tunnelled::parse(&arp).is_none() && Tunnelled::parse(&[]).is_none());
    }

    #[test]
    fn neighbor_solicitation_inside_vxlan_is_detected_but_an_advertisement_is_not() {
        let address: IpAddr = "fd00:200:1::3".parse().unwrap();
        let IpAddr::V6(ipv6) = address else { unreachable!("an IPv6 address") };
        let mut frame = vec![0; ETHERNET_LEN + 64];
        frame[12..14].copy_from_slice(&IPV6);
        frame[ETHERNET_LEN + 6] = ICMPV6;
        frame[ETHERNET_LEN + 48..].copy_from_slice(&ipv6.octets());
        frame[ETHERNET_LEN + 40] = NEIGHBOR_SOLICITATION + 1;
        assert!(!Tunnelled::parse(&encapsulate(&frame)).unwrap().asks_for(address));
        frame[ETHERNET_LEN + 40] = NEIGHBOR_SOLICITATION;
        assert!(Tunnelled::parse(&encapsulate(&frame)).unwrap().asks_for(address));
    }
}
