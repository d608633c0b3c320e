//! IP addresses and sockets as machine words, for hashing and comparing.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use dataplane::wire::checksum::Sum;

/// An IP address as two words in the machine's byte order; an IPv4 address is mapped (RFC 4291,
/// 2.5.5.2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Address {
    pub(crate) high: u64,
    pub(crate) low: u64,
}

impl Address {
    /// The unspecified address, which no host has.
    pub const UNSPECIFIED: Self = Self { high: 0, low: 0 };

    /// Creates an IPv4 address.
    #[inline(always)]
    pub const fn v4(octets: [u8; 4]) -> Self {
        Self { high: 0, low: 0xffff_0000_0000 | u32::from_be_bytes(octets) as u64 }
    }

    /// Creates an IPv6 address.
    #[inline(always)]
    pub const fn v6(octets: [u8; 16]) -> Self {
        let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = octets;
        let high = [a, b, c, d, e, f, g, h];
        let low = [i, j, k, l, m, n, o, p];
        Self { high: u64::from_be_bytes(high), low: u64::from_be_bytes(low) }
    }

    /// The octets of an IPv4 address.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "an IPv4 address has 32 bits")]
    pub const fn to_v4(self) -> [u8; 4] {
        (self.low as u32).to_be_bytes()
    }

    /// The octets of an IPv6 address.
    #[inline(always)]
    pub const fn to_v6(self) -> [u8; 16] {
        let [high, low] = self.to_words();
        ((high as u128) << 64 | low as u128).to_be_bytes()
    }

    /// The address as two words, the upper one first.
    #[inline(always)]
    pub const fn to_words(self) -> [u64; 2] {
        [self.high, self.low]
    }

    /// The inverse of [`Address::to_words`].
    #[inline(always)]
    pub const fn from_words([high, low]: [u64; 2]) -> Self {
        Self { high, low }
    }

    /// The address's contribution to an internet checksum. The `::ffff` prefix of an IPv4 address
    /// adds nothing, since all ones is zero in ones' complement.
    #[inline(always)]
    pub const fn sum(self) -> Sum {
        Sum::quad(self.high).combine(Sum::quad(self.low))
    }

    /// Whether it is an IPv4 address.
    #[inline(always)]
    pub const fn is_v4(self) -> bool {
        self.high == 0 && self.low >> 32 == 0xffff
    }

    #[inline(always)]
    pub(crate) const fn seeded_hash(self, seed: u64) -> u64 {
        (self.high.wrapping_mul(seed) ^ self.low).wrapping_mul(seed)
    }
}

impl From<IpAddr> for Address {
    fn from(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(address) => Self::v4(address.octets()),
            IpAddr::V6(address) => Self::v6(address.octets()),
        }
    }
}

/// Whether the address is `0.0.0.0` or `::`, as in address probes and DHCP requests.
#[inline(always)]
pub fn is_unspecified(address: Address) -> bool {
    address == Address::UNSPECIFIED || address == Address::v4(Ipv4Addr::UNSPECIFIED.octets())
}

/// An IP address and a transport port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Socket {
    /// The IP address.
    pub address: Address,
    /// The port, in host byte order.
    pub port: u16,
}

impl Socket {
    #[inline(always)]
    pub(crate) fn equals(self, other: Self) -> bool {
        let [a, b] = self.address.to_words();
        let [c, d] = other.address.to_words();
        (a ^ c) | (b ^ d) | u64::from(self.port ^ other.port) == 0
    }
}

impl From<SocketAddr> for Socket {
    fn from(socket: SocketAddr) -> Self {
        Self { address: socket.ip().into(), port: socket.port() }
    }
}

/// An address as a number; an IPv4 address is mapped (RFC 4291, 2.5.5.2).
pub(crate) fn to_bits(address: Address) -> u128 {
    u128::from_be_bytes(address.to_v6())
}

pub(crate) fn network_and_mask((address, length): (IpAddr, u8)) -> (u128, u128) {
    let host_bits = if address.is_ipv4() { 32 } else { 128 } - u32::from(length);
    let mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
    (to_bits(address.into()) & mask, mask)
}

/// Whether an address is unicast and routable beyond its link (RFC 1812, 5.3.7; RFC 4291, 2.5.6).
pub fn is_routable(address: IpAddr) -> bool {
    match address {
        // 224 and above are multicast, class E and broadcast.
        IpAddr::V4(address) => {
            let first_octet = address.octets()[0];
            first_octet != 0 && first_octet < 224 && !address.is_loopback()
        }
        IpAddr::V6(address) => {
            !(address.is_multicast()
                || address.is_unicast_link_local()
                || address.is_loopback()
                || address.is_unspecified())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ip_addresses_convert_to_words_and_back() {
        for text in ["192.0.2.11", "2001:db8::1", "fe80::42:aff:fe00:941", "255.255.255.255"] {
            let address: IpAddr = text.parse().unwrap();
            assert_eq!(IpAddr::from(Address::from(address)), address);
        }
        assert!(is_unspecified("::".parse::<IpAddr>().unwrap().into()));
        assert!(is_unspecified("0.0.0.0".parse::<IpAddr>().unwrap().into()));
        assert!(!is_unspecified("10.0.0.0".parse::<IpAddr>().unwrap().into()));
    }
}
