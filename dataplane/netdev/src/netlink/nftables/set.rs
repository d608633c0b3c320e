//! Named sets and maps, and the messages that create them.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use super::super::address::Prefix;
use super::super::address::octets;
use super::super::netfilter::{attribute, nested, u32_attr};
use super::rule::padded_name;

/// The contents of a set or map of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Set {
    /// Port ranges, which may overlap.
    Ports(Vec<RangeInclusive<u16>>),
    /// Prefixes of one IP version, IPv4 if true. They may overlap.
    Prefixes(bool, Vec<Prefix>),
    /// Names of devices.
    Devices(Vec<String>),
    /// Pairs of input and output device names, one pair `(name, name)` for each of these names.
    DevicePairs(Vec<String>),
    /// Pairs of input and output device names, which
    /// [`Rule::if_same_device`](super::Rule::if_same_device) adds as packets pass.
    DynamicDevicePairs,
    /// A map from ports to socket addresses of one IP version, IPv4 if true. Each port may appear
    /// only once.
    Sockets(bool, Vec<(u16, SocketAddr)>),
}

const NFT_SET_INTERVAL: u32 = 4;
const NFT_SET_MAP: u32 = 8;
const NFT_SET_EVAL: u32 = 0x20;
const INTERVAL_END: u32 = 1;
/// `nft`'s data type IDs, which tell it how to print set elements. The ID of a concatenated type
/// has six bits per component.
const PORT_TYPE: u32 = 13;
const DEVICE_TYPE: u32 = 41;

impl Set {
    /// The set's flags, key type and data type, as attributes.
    pub(super) fn type_attributes(&self) -> Vec<u8> {
        let key_attrs = |flags, kind, length| {
            [u32_attr(3, flags), u32_attr(4, kind), u32_attr(5, length)].concat()
        };
        let ip_type_and_len = |is_v4: bool| if is_v4 { (7, 4) } else { (8, 16) };
        // Marks the keys as host byte order (`NFTNL_UDATA_SET_KEYBYTEORDER`); otherwise `nft`
        // prints device names reversed.
        let byte_order_attr = attribute(13, &[&[0, 4][..], &1_u32.to_ne_bytes()].concat());
        match *self {
            Self::Ports(_) => key_attrs(NFT_SET_INTERVAL, PORT_TYPE, 2),
            Self::Prefixes(is_v4, _) => {
                key_attrs(NFT_SET_INTERVAL, ip_type_and_len(is_v4).0, ip_type_and_len(is_v4).1)
            }
            Self::Devices(_) => [key_attrs(0, DEVICE_TYPE, 16), byte_order_attr].concat(),
            Self::DevicePairs(_) => key_attrs(0, DEVICE_TYPE << 6 | DEVICE_TYPE, 32),
            Self::DynamicDevicePairs => key_attrs(NFT_SET_EVAL, DEVICE_TYPE << 6 | DEVICE_TYPE, 32),
            Self::Sockets(is_v4, _) => {
                let (kind, length) = ip_type_and_len(is_v4);
                let value_attrs = [u32_attr(6, kind << 6 | PORT_TYPE), u32_attr(7, length + 4)];
                [key_attrs(NFT_SET_MAP, PORT_TYPE, 2), value_attrs.concat()].concat()
            }
        }
    }

    pub(super) fn encode_elements(&self) -> Vec<Vec<u8>> {
        let key_element = |key: Vec<u8>| encode_element(&key, u32_attr(3, 0));
        match self {
            Self::Ports(ranges) => encode_intervals(
                ranges.iter().map(|item| ((*item.start()).into(), (*item.end()).into())),
                2,
            ),
            Self::Prefixes(is_v4, prefixes) => {
                encode_intervals(prefixes.iter().map(prefix_range), if *is_v4 { 4 } else { 16 })
            }
            Self::Devices(names) => {
                names.iter().map(|name| key_element(padded_name(name))).collect()
            }
            Self::DevicePairs(names) => {
                names.iter().map(|name| key_element(padded_name(name).repeat(2))).collect()
            }
            Self::DynamicDevicePairs => Vec::new(),
            Self::Sockets(_, pairs) => {
                let map_element = |(port, to): &(u16, SocketAddr)| {
                    let data = [&octets(to.ip())[..], &to.port().to_be_bytes(), &[0; 2]].concat();
                    encode_element(&port.to_be_bytes(), nested(2, &[attribute(1, &data)]))
                };
                pairs.iter().map(map_element).collect()
            }
        }
    }
}

fn encode_element(key: &[u8], extra: Vec<u8>) -> Vec<u8> {
    nested(1, &[nested(1, &[attribute(1, key)]), extra])
}

fn prefix_range(&(address, length): &Prefix) -> (u128, u128) {
    let (bits, width) = match address {
        IpAddr::V4(address) => (address.to_bits().into(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    };
    let host_mask = u128::MAX.checked_shr(128 - width + u32::from(length)).unwrap_or(0);
    (bits & !host_mask, bits | host_mask)
}

/// Encodes intervals as nftables set elements with keys of `length` bytes: one for the start, and
/// one for the first key past the end. The kernel rejects overlapping intervals, so they are
/// merged.
fn encode_intervals(ranges: impl Iterator<Item = (u128, u128)>, length: usize) -> Vec<Vec<u8>> {
    let mut intervals: Vec<_> = ranges.collect();
    intervals.sort_unstable();
    intervals.dedup_by(|next, merged| {
        let is_adjacent = next.0 <= merged.1.saturating_add(1);
        if is_adjacent {
            merged.1 = merged.1.max(next.1);
        }
        is_adjacent
    });
    let bound =
        |key: u128, flags| encode_element(&key.to_be_bytes()[16 - length..], u32_attr(3, flags));
    let max_key = u128::MAX >> (128 - 8 * length);
    let encode_interval = |(first, last): (u128, u128)| {
        [Some(bound(first, 0)), (last < max_key).then(|| bound(last + 1, INTERVAL_END))]
    };
    intervals.into_iter().flat_map(encode_interval).flatten().collect()
}
