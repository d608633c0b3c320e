//! Messages and attributes of the netfilter protocol (`linux/netfilter/nfnetlink.h`), shared by
//! [`nftables`](super::nftables) and [`conntrack`](super::conntrack). Numbers in attributes are in
//! network byte order.

use std::convert::Infallible;

use netlink_packet_core::{NLM_F_DUMP, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable};
use rustix::net::netlink::NETFILTER;

use super::{Error, Netlink, Subject};

/// `NLA_F_NESTED`.
const NESTED: u16 = 1 << 15;
/// The bits of an attribute's type that are no flags (`NLA_TYPE_MASK`).
const TYPE_MASK: u16 = 0x3fff;

/// `NFPROTO_*`.
pub(super) const ANY_FAMILY: u8 = 0;
pub(super) const INET: u8 = 1;
pub(super) const IPV4: u8 = 2;
pub(super) const IPV6: u8 = 10;

/// A message without its netlink header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Message {
    /// The subsystem in the upper byte, the operation in the lower.
    pub kind: u16,
    pub family: u8,
    pub resource: u16,
    pub attributes: Vec<u8>,
}

impl Message {
    pub(super) const fn new(kind: u16, family: u8, attributes: Vec<u8>) -> Self {
        Self { kind, family, resource: 0, attributes }
    }
}

impl NetlinkSerializable for Message {
    fn message_type(&self) -> u16 {
        self.kind
    }

    fn buffer_len(&self) -> usize {
        4 + self.attributes.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let [high, low] = self.resource.to_be_bytes();
        buffer[..4].copy_from_slice(&[self.family, 0, high, low]);
        buffer[4..self.buffer_len()].copy_from_slice(&self.attributes);
    }
}

impl NetlinkDeserializable for Message {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Infallible> {
        let family = payload.first().copied().unwrap_or(ANY_FAMILY);
        Ok(Self::new(header.message_type, family, payload.get(4..).unwrap_or_default().to_vec()))
    }
}

impl Netlink {
    pub(super) fn open_netfilter() -> Result<Self, Error> {
        Self::connect(Some(NETFILTER))
    }

    /// Passes each object of a dump to `each`. Returns false if the objects changed meanwhile.
    pub(super) fn each(
        &mut self,
        subject: Subject<'_>,
        request: Message,
        each: &mut dyn FnMut(Message),
    ) -> Result<bool, Error> {
        self.send(subject, request, NLM_F_DUMP)?;
        let mut is_consistent = true;
        loop {
            let progress = self.receive(subject, each)?;
            is_consistent &= !progress.interrupted;
            if progress.finished {
                return Ok(is_consistent);
            }
        }
    }
}

/// Encoded attributes, for reading. Iteration yields each type and value, and ends at a malformed one.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attributes<'a>(pub &'a [u8]);

impl<'a> Attributes<'a> {
    /// The value of the first attribute of a type.
    pub fn bytes(mut self, kind: u16) -> Option<&'a [u8]> {
        self.find_map(|(own, value)| (own == kind).then_some(value))
    }

    /// The attributes inside one; none if it is absent.
    pub fn nested(self, kind: u16) -> Self {
        Self(self.bytes(kind).unwrap_or_default())
    }

    /// A 32-bit number.
    pub fn number(self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(self.bytes(kind)?.try_into().ok()?))
    }

    /// A string, without its terminator.
    pub fn text(self, kind: u16) -> Option<String> {
        let bytes = self.bytes(kind)?.split(|byte| *byte == 0).next()?;
        Some(String::from_utf8_lossy(bytes).into_owned())
    }
}

impl<'a> Iterator for Attributes<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let [a, b, c, d] = *self.0.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = self.0.get(4..length)?;
        self.0 = self.0.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([c, d]) & TYPE_MASK, value))
    }
}

/// An attribute, padded to a multiple of four bytes. Callers keep values below 64 KiB.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

pub(super) fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | NESTED, &attributes.concat())
}

pub(super) fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

pub(super) fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), b"\0"].concat())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn attributes_are_read_as_written() {
        let bytes = [text(1, "odd"), nested(2, &[attribute(1, &[7]), number(3, 67)])].concat();
        let attributes = Attributes(&bytes);
        assert_eq!(attributes.text(1).as_deref(), Some("odd"));
        assert_eq!(attributes.nested(2).number(3), Some(67));
        assert_eq!((attributes.nested(2).number(1), attributes.bytes(4)), (None, None));
    }

    proptest! {
        #[test]
        fn any_bytes_yield_at_most_their_own_length(bytes in prop::collection::vec(0..24_u8, 0..67)) {
            let length: usize = Attributes(&bytes).map(|(_, value)| 4 + value.len()).sum();
            prop_assert!(length <= bytes.len());
        }
    }
}
