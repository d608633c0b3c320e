//! Wire formats: protocol headers, checksums, segmentation (GSO) and coalescing (GRO). Also the
//! identifier types that all crates share.
//!
//! Each protocol has one file, in one order: the figure of its RFC as a struct, accessors,
//! `Display`, tests. The structs are views: `Header::ref_from_prefix(bytes)` (zerocopy) checks
//! the length once, and nothing after it can fail. Multi-byte fields are in network order and
//! convert with `get` and `set`; nowhere outside this crate does wire order exist.
//!
//! This crate is meant for other programs too.

#![forbid(unsafe_code)]

pub mod arp;
pub mod big_tcp;
#[doc(hidden)]
pub mod bit_field;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod c_header;
pub mod checksum;
pub mod discovery;
pub mod esp;
pub mod ethernet;
pub mod greeting;
pub mod gro;
mod group_records;
pub mod gso;
pub mod icmp;
pub mod icmpv6;
pub mod ids;
pub mod igmp;
pub mod ipv4;
pub mod ipv6;
pub mod layers;
pub mod membership;
pub mod mld;
pub mod offload;
pub mod partial;
pub mod protocol;
mod sum;
pub mod tcp;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tunnel_gso;
pub mod udp;
pub mod vlan;
pub mod vnet;
pub mod vxlan;

use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned};

/// A type that can be read in place from any bytes, at any alignment.
pub trait HeaderLayout: FromBytes + KnownLayout + Immutable + Unaligned {}

impl<T: FromBytes + KnownLayout + Immutable + Unaligned> HeaderLayout for T {}

/// Implements the conversions from and to `String` that serde uses, for a type with `FromStr` and
/// `Display`.
#[doc(hidden)]
#[macro_export]
macro_rules! string_conversions {
    ($type:ty) => {
        impl TryFrom<String> for $type {
            type Error = <Self as std::str::FromStr>::Err;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                text.parse()
            }
        }

        impl From<$type> for String {
            fn from(value: $type) -> Self {
                value.to_string()
            }
        }
    };
}
