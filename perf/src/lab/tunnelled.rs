//! A minimal VXLAN parser for captured underlay frames, independent of the heddle parser under
//! test.

use std::net::IpAddr;

/// Bytes of Ethernet's header.
const ETHERNET: usize = 14;
/// Bytes of UDP's header and of VXLAN's (RFC 7348, 5).
const TUNNEL: usize = 8 + 8;
const IPV4: [u8; 2] = [0x08, 0x00];
const IPV6: [u8; 2] = [0x86, 0xdd];
const ARP: [u8; 2] = [0x08, 0x06];
const UDP: u8 = 17;
const ICMPV6: u8 = 58;
/// RFC 4861, 4.3.
const NEIGHBOR_SOLICITATION: u8 = 135;

/// The inner frame of a VXLAN packet.
#[derive(Clone, Copy, Debug)]
pub struct Tunnelled<'a>(&'a [u8]);

impl<'a> Tunnelled<'a> {
    /// The inner frame, if `frame` is a UDP packet with one: to port 4789, without options,
    /// extension headers or tags.
    pub fn parse(frame: &'a [u8]) -> Option<Self> {
        let packet = frame.get(ETHERNET..)?;
        let (protocol, header) = match <[u8; 2]>::try_from(frame.get(12..14)?).ok()? {
            IPV4 => (packet.get(9)?, 20),
            IPV6 => (packet.get(6)?, 40),
            _ => return None,
        };
        let port = packet.get(header + 2..header + 4)?;
        let is_vxlan = *protocol == UDP && port == 4789_u16.to_be_bytes();
        packet.get(header + TUNNEL..).filter(|_| is_vxlan).map(Self)
    }

    /// Whether it is an ARP request or a neighbour solicitation for `address`.
    pub fn asks_for(&self, address: IpAddr) -> bool {
        let part = |from: usize, length: usize| self.0.get(from..from + length);
        match address {
            IpAddr::V4(v4) => {
                part(12, 2) == Some(&ARP)
                    && part(ETHERNET + 6, 2) == Some(&[0, 1])
                    && part(ETHERNET + 24, 4) == Some(&v4.octets())
            }
            IpAddr::V6(v6) => {
                part(12, 2) == Some(&IPV6)
                    && part(ETHERNET + 6, 1) == Some(&[ICMPV6])
                    && part(ETHERNET + 40, 1) == Some(&[NEIGHBOR_SOLICITATION])
                    && part(ETHERNET + 48, 16) == Some(&v6.octets())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A frame with an outer IPv4 header around `inner`.
    fn around(inner: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; ETHERNET + 20 + TUNNEL];
        frame[12..14].copy_from_slice(&IPV4);
        frame[ETHERNET + 9] = UDP;
        frame[ETHERNET + 22..ETHERNET + 24].copy_from_slice(&4789_u16.to_be_bytes());
        [&frame, inner].concat()
    }

    #[test]
    fn requests_are_told_from_answers() {
        let address = IpAddr::from([10, 200, 1, 3]);
        let mut arp = vec![0; ETHERNET + 28];
        arp[12..14].copy_from_slice(&ARP);
        arp[ETHERNET + 7] = 1;
        arp[ETHERNET + 24..].copy_from_slice(&[10, 200, 1, 3]);
        let request = around(&arp);
        assert!(Tunnelled::parse(&request).unwrap().asks_for(address));
        assert!(!Tunnelled::parse(&request).unwrap().asks_for([10, 200, 1, 4].into()));
        arp[ETHERNET + 7] = 2;
        assert!(!Tunnelled::parse(&around(&arp)).unwrap().asks_for(address));
        assert!(Tunnelled::parse(&arp).is_none() && Tunnelled::parse(&[]).is_none());
    }

    #[test]
    fn solicitations_are_found() {
        let address: IpAddr = "fd00:200:1::3".parse().unwrap();
        let IpAddr::V6(six) = address else { unreachable!("an IPv6 address") };
        let mut frame = vec![0; ETHERNET + 64];
        frame[12..14].copy_from_slice(&IPV6);
        frame[ETHERNET + 6] = ICMPV6;
        frame[ETHERNET + 48..].copy_from_slice(&six.octets());
        frame[ETHERNET + 40] = NEIGHBOR_SOLICITATION + 1;
        assert!(!Tunnelled::parse(&around(&frame)).unwrap().asks_for(address));
        frame[ETHERNET + 40] = NEIGHBOR_SOLICITATION;
        assert!(Tunnelled::parse(&around(&frame)).unwrap().asks_for(address));
    }
}
