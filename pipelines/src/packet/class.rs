//! The traffic class of IP packets: six bits of DSCP (RFC 2474) and two of ECN (RFC 3168).

use dataplane::memory::{Kind, Packet};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ipv4, ipv6};
use zerocopy::FromBytes;

use crate::packet::headers::layer3;

/// The mask of the ECN bits.
pub const ECN: u8 = 3;

/// A differentiated services codepoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Codepoint(u8);

impl Codepoint {
    /// Creates a codepoint; `None` if `number` has more than six bits.
    pub const fn new(number: u8) -> Option<Self> {
        if number < 64 { Some(Self(number)) } else { None }
    }

    /// The DSCP value, 0 to 63.
    pub const fn number(self) -> u8 {
        self.0
    }

    /// Sets the DSCP of an IP packet, and keeps its ECN bits.
    pub fn mark(self, packet: &mut Packet) {
        let class = of(packet);
        let new_class = self.0 << 2 | class & ECN;
        if new_class != class {
            // Fails only for non-IP frames, which have no DSCP.
            let _ = set(packet, new_class);
        }
    }
}

/// The traffic class of an IP packet; zero for other frames.
#[inline(always)]
pub fn of(packet: &Packet) -> u8 {
    let class = match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| ip.type_of_service),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet).map(|(ip, _)| ip.class()),
        Kind::Arp | Kind::Other | Kind::Malformed => None,
    };
    class.unwrap_or(0)
}

/// Sets the traffic class. Returns `None`, and changes nothing, if the packet is not IP.
pub fn set(packet: &mut Packet, class: u8) -> Option<()> {
    let kind = packet.layers.kind;
    let l3 = usize::from(packet.layers.l3);
    let bytes = packet.data_mut().get_mut(l3..)?;
    match kind {
        Kind::Ipv4 => {
            let (ip, _) = ipv4::Header::mut_from_prefix(bytes).ok()?;
            let old = Sum::word(ip.type_of_service.into());
            let new = Sum::word(class.into());
            ip.header_checksum = checksum::update(ip.header_checksum, old, new);
            ip.type_of_service = class;
        }
        Kind::Ipv6 => ipv6::Header::mut_from_prefix(bytes).ok()?.0.set_class(class),
        Kind::Arp | Kind::Other | Kind::Malformed => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use dataplane::ids::PortId;
    use dataplane::memory::{Arena, Geometry};
    use etherparse::PacketBuilder;

    use super::*;

    #[test]
    fn dscp_marking_keeps_ecn_and_a_valid_checksum() {
        let mut pool = Arena::create(Geometry { owners: 1, small: 8, runs: 1 }).unwrap().remove(0);
        let (mut v4, mut v6) = (Vec::new(), Vec::new());
        let ethernet = || PacketBuilder::ethernet2([2; 6], [4; 6]);
        ethernet().ipv4([10; 4], [11; 4], 64).udp(1, 2).write(&mut v4, &[7; 67]).unwrap();
        ethernet().ipv6([10; 16], [11; 16], 64).udp(1, 2).write(&mut v6, &[7; 67]).unwrap();
        for frame in [v4, v6] {
            let mut packet = Packet::holding(&mut pool, PortId(3), &frame).unwrap();
            packet.layers = crate::packet::parse::parse(packet.data());
            set(&mut packet, ECN).unwrap();
            Codepoint::new(46).unwrap().mark(&mut packet);
            assert_eq!(of(&packet), 46 << 2 | ECN);
            if packet.layers.kind == Kind::Ipv4 {
                assert_eq!(Sum::of(&packet.data()[14..34]).checksum().get(), 0);
            }
            pool.give(packet.into_frame());
        }
        assert_eq!(Codepoint::new(64), None);
    }
}
