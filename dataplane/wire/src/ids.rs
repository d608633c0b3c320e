//! Identifiers and other small values that modules share, each with its legal range in the type.

use std::fmt;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// A 48-bit IEEE 802 address, in wire order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, derive_more::Debug)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[debug("{self}")]
pub struct MacAddr(pub [u8; 6]);

impl MacAddr {
    /// The broadcast address.
    pub const BROADCAST: Self = Self([0xff; 6]);

    /// The address in the low 48 bits of a word, first octet highest.
    #[inline(always)]
    pub const fn to_u64(self) -> u64 {
        let [a, b, c, d, e, f] = self.0;
        // This form compiles to two loads, whereas `u64::from_be_bytes` would need six.
        (u32::from_be_bytes([a, b, c, d]) as u64) << 16 | u16::from_be_bytes([e, f]) as u64
    }

    /// The inverse of [`MacAddr::to_u64`]; the upper 16 bits are ignored.
    #[inline(always)]
    pub const fn from_u64(word: u64) -> Self {
        let [_, _, a, b, c, d, e, f] = word.to_be_bytes();
        Self([a, b, c, d, e, f])
    }

    /// Whether the I/G bit is set: multicast and broadcast (IEEE 802-2014, 8.2.2).
    #[inline(always)]
    pub const fn is_group(self) -> bool {
        self.to_u64() & GROUP_BIT != 0
    }

    /// Whether it is the all-zero address, which no interface has.
    #[inline(always)]
    pub const fn is_zero(self) -> bool {
        self.to_u64() == 0
    }
}

/// The I/G bit in [`MacAddr::to_u64`].
pub const GROUP_BIT: u64 = 1 << 40;

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

/// A string that is not a MAC address.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not a MAC address like 02:42:0a:00:09:41")]
pub struct BadMac(pub String);

impl FromStr for MacAddr {
    type Err = BadMac;

    fn from_str(text: &str) -> Result<Self, BadMac> {
        // Accepted formats: six octets separated by `:` or `-`, Cisco's three dotted groups, or 12
        // hex digits.
        let (parts, width): (Vec<_>, _) = match text.chars().find(|c| ":-.".contains(*c)) {
            Some('.') => (text.split('.').collect(), 4),
            Some(separator) => (text.split(separator).collect(), 2),
            None => (vec![text], 12),
        };
        let is_hex = |part: &&str| {
            part.len() == width && part.bytes().all(|digit| digit.is_ascii_hexdigit())
        };
        let is_valid = parts.len() * width == 12 && parts.iter().all(is_hex);
        let mac_bits = u64::from_str_radix(&parts.concat(), 16).ok().filter(|_| is_valid);
        mac_bits.map(Self::from_u64).ok_or_else(|| BadMac(text.to_owned()))
    }
}

/// The ID of a switch port, which is its index in the port table. IDs are reused after an RCU grace
/// period.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Display)]
#[repr(transparent)]
pub struct PortId(pub u16);

/// A layer 2 segment, one per network (and VLAN). Zero is no segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Display)]
#[repr(transparent)]
pub struct SegmentId(pub u16);

impl SegmentId {
    /// The reserved ID that means no layer 2 segment. No frames are forwarded with it.
    pub const NONE: Self = Self(0);
}

/// A worker thread, counted from zero. It also identifies the pool that owns a frame.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Display)]
#[repr(transparent)]
pub struct WorkerId(pub u8);

macro_rules! plain_number {
    ($($name:ident),*) => {$(
        impl $name {
            /// The number as a table index.
            #[inline(always)]
            pub const fn index(self) -> usize {
                self.0 as usize
            }
        }
    )*};
}

plain_number!(PortId, SegmentId, WorkerId);

/// A VXLAN network identifier of 24 bits (RFC 7348, 5).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Display)]
#[repr(transparent)]
pub struct Vni(u32);

impl Vni {
    /// The VNI `number`, or `None` if it exceeds 24 bits.
    pub const fn new(number: u32) -> Option<Self> {
        if number >> 24 == 0 { Some(Self(number)) } else { None }
    }

    /// The number, below 2^24.
    #[inline(always)]
    pub const fn to_u32(self) -> u32 {
        self.0
    }
}

/// A security parameters index (RFC 4303, 2.1), which identifies the receiver's SA for an ESP
/// packet. Values below 256 are reserved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
#[repr(transparent)]
#[derive(Display, derive_more::Debug)]
#[display("{_0:#010x}")]
#[debug("Spi({self})")]
pub struct Spi(u32);

/// A reserved SPI value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the SPI {0} is reserved")]
pub struct Reserved(pub u32);

impl Spi {
    pub(crate) const MIN_UNRESERVED: u32 = 256;

    /// The SPI `number`, or `None` if it is reserved.
    #[inline(always)]
    pub const fn new(number: u32) -> Option<Self> {
        if number < Self::MIN_UNRESERVED { None } else { Some(Self(number)) }
    }

    /// The number, at least 256.
    #[inline(always)]
    pub const fn to_u32(self) -> u32 {
        self.0
    }
}

impl TryFrom<u32> for Spi {
    type Error = Reserved;

    fn try_from(number: u32) -> Result<Self, Reserved> {
        Self::new(number).ok_or(Reserved(number))
    }
}

impl From<Spi> for u32 {
    fn from(spi: Spi) -> Self {
        spi.to_u32()
    }
}

/// The largest layer 3 packet that a link carries, in bytes, from 68 (RFC 791, 3.2) to 65,535.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Display)]
#[repr(transparent)]
pub struct Mtu(u16);

impl Mtu {
    /// Ethernet's usual payload.
    pub const ETHERNET: Self = Self(1500);

    /// The minimum MTU.
    pub const LEAST: Self = Self(68);

    /// An MTU of `bytes`, or `None` below [`Mtu::LEAST`].
    pub const fn new(bytes: u16) -> Option<Self> {
        if bytes < Self::LEAST.0 { None } else { Some(Self(bytes)) }
    }

    /// The MTU in bytes, excluding the Ethernet header.
    #[inline(always)]
    pub const fn bytes(self) -> u16 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_address_round_trips_through_text_and_u64() {
        let mac: MacAddr = "02:42:0a:00:09:41".parse().unwrap();
        assert_eq!(mac.to_string(), "02:42:0a:00:09:41");
        assert_eq!(MacAddr::from_u64(mac.to_u64()), mac);
        assert_eq!(mac.to_u64(), 0x0242_0a00_0941);
        assert!(!mac.is_group() && MacAddr::BROADCAST.is_group());
    }

    #[test]
    fn malformed_mac_addresses_are_rejected() {
        for text in [
            "",
            "02:42",
            "02:42:0a:00:09:4",
            "02:42:0a:00:09:41:00",
            "0g:42:0a:00:09:41",
            "02:42:0a:00:09:+1",
            "02:42-0a:00:09:41",
            "242.0a00.0941",
            "+2420a000941",
            "2:42:a::9:41",
        ] {
            assert_eq!(text.parse::<MacAddr>(), Err(BadMac(text.to_owned())));
        }
    }

    #[test]
    fn vni_above_24_bits_is_rejected() {
        assert_eq!(Vni::new(0x00ff_ffff).map(Vni::to_u32), Some(0x00ff_ffff));
        assert_eq!(Vni::new(0x0100_0000), None);
    }

    #[test]
    fn spi_below_256_is_rejected() {
        assert_eq!(Spi::new(255), None);
        assert_eq!(Spi::new(256).map(|spi| spi.to_string()).as_deref(), Some("0x00000100"));
    }

    #[test]
    fn mtu_below_68_is_rejected() {
        assert_eq!(Mtu::new(67), None);
        assert_eq!(Mtu::new(68).map(Mtu::bytes), Some(68));
    }

    #[test]
    fn macs_are_read_in_all_common_notations() {
        for text in ["02:42:0A:00:09:41", "02-42-0a-00-09-41", "0242.0a00.0941", "02420a000941"] {
            assert_eq!(text.parse(), Ok(MacAddr([2, 0x42, 10, 0, 9, 0x41])), "{text}");
        }
    }
}
