//! Messages and attributes of the netfilter protocol (`linux/netfilter/nfnetlink.h`), shared by
//! [`nftables`](super::nftables) and [`conntrack`](super::conntrack). Numbers in attributes are in
//! network byte order.

use rustix::net::netlink::NETFILTER;

pub use super::raw::Attributes;
use super::raw::RawMessage;
pub(super) use super::raw::attribute;
use super::raw::attribute_of_parts;
use super::{Error, Netlink};

const NLA_F_NESTED: u16 = 1 << 15;

/// Netfilter's protocol families (`NFPROTO_*`).
pub(super) const ANY_FAMILY: u8 = 0;
pub(super) const INET: u8 = 1;
const NFPROTO_IPV4: u8 = 2;
pub(super) const ARP: u8 = 3;
pub(super) const NETDEV: u8 = 5;
const NFPROTO_IPV6: u8 = 10;

/// A netfilter message. Its type has the subsystem in the upper byte and the operation in the
/// lower. Its header is `struct nfgenmsg`: family, version, resource.
pub(super) type Message = RawMessage<4>;

impl Message {
    pub(super) const fn new(kind: u16, family: u8, attributes: Vec<u8>) -> Self {
        Self { kind, header: [family, 0, 0, 0], attributes }
    }

    pub(super) const fn family(&self) -> u8 {
        self.header[0]
    }
}

impl Netlink {
    pub(super) fn open_netfilter() -> Result<Self, Error> {
        Self::connect(Some(NETFILTER))
    }
}

pub(super) const fn nfproto(is_v4: bool) -> u8 {
    if is_v4 { NFPROTO_IPV4 } else { NFPROTO_IPV6 }
}

pub(super) fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute_of_parts(kind | NLA_F_NESTED, attributes)
}

pub(super) fn u32_attr(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

pub(super) fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute_of_parts(kind, &[value.as_bytes(), b"\0"])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn nested_attributes_round_trip() {
        let bytes = [text(1, "odd"), nested(2, &[attribute(1, &[7]), u32_attr(3, 67)])].concat();
        let attributes = Attributes(&bytes);
        assert_eq!(attributes.text(1).as_deref(), Some("odd"));
        assert_eq!(attributes.nested(2).number(3), Some(67));
        assert_eq!((attributes.nested(2).number(1), attributes.bytes(4)), (None, None));
    }

    proptest! {
        #[test]
        fn attribute_parser_never_reads_past_the_end_of_random_input(bytes in prop::collection::vec(0..24_u8, 0..67)) {
            let length: usize = Attributes(&bytes).map(|(_, value)| 4 + value.len()).sum();
            prop_assert!(length <= bytes.len());
        }
    }
}
