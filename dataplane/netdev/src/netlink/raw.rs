//! Messages and attributes for which `netlink-packet-route` has no types.

use std::net::IpAddr;

use netlink_packet_core::{
    DecodeError, EmitWriter, Emitable, EncodeError, NetlinkDeserializable, NetlinkHeader,
    NetlinkMessagePayload,
};

/// The mask that removes the flag bits from a netlink attribute's type (`NLA_TYPE_MASK`).
const TYPE_MASK: u16 = 0x3fff;

/// A netlink message: its type, the `N` bytes of its protocol's header, and its encoded
/// [`Attributes`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RawMessage<const N: usize> {
    pub kind: u16,
    pub header: [u8; N],
    pub attributes: Vec<u8>,
}

impl<const N: usize> NetlinkMessagePayload for RawMessage<N> {
    fn message_type(&self) -> u16 {
        self.kind
    }
}

impl<const N: usize> Emitable for RawMessage<N> {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        out.append(&self.header);
        out.append(&self.attributes);
        Ok(())
    }
}

impl<const N: usize> NetlinkDeserializable for RawMessage<N> {
    fn deserialize(netlink: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let (header, attributes) = payload.split_first_chunk().ok_or("the header is truncated")?;
        Ok(Self { kind: netlink.message_type, header: *header, attributes: attributes.to_vec() })
    }
}

/// Encoded attributes, for reading. Iteration yields each type and value, and ends at a malformed
/// one.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attributes<'a>(pub &'a [u8]);

impl<'a> Attributes<'a> {
    /// The value of the first attribute of a type.
    pub fn bytes(mut self, kind: u16) -> Option<&'a [u8]> {
        self.find_map(|(actual, value)| (actual == kind).then_some(value))
    }

    /// The attributes that are nested in the attribute of type `kind`; empty if it is absent.
    pub fn nested(self, kind: u16) -> Self {
        Self(self.bytes(kind).unwrap_or_default())
    }

    /// Reads an attribute as a 16-, 32- or 64-bit number in host byte order.
    pub(super) fn host_order_number(self, kind: u16) -> Option<u64> {
        match self.bytes(kind)? {
            &[a, b] => Some(u16::from_ne_bytes([a, b]).into()),
            &[a, b, c, d] => Some(u32::from_ne_bytes([a, b, c, d]).into()),
            value => value.try_into().map(u64::from_ne_bytes).ok(),
        }
    }

    pub(super) fn address(self, kind: u16) -> Option<IpAddr> {
        let bytes = self.bytes(kind)?;
        let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
        <[u8; 4]>::try_from(bytes).map(IpAddr::from).or(v6).ok()
    }

    /// Reads an attribute as a 32-bit number in network byte order.
    pub fn number(self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(self.bytes(kind)?.try_into().ok()?))
    }

    /// Reads an attribute as a string, without its NUL terminator.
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

/// Encodes a netlink attribute, padded to a multiple of four bytes. The value must be shorter than
/// 64 KiB.
pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    attribute_of_parts(kind, &[value])
}

/// Like [`attribute`], for the concatenation of `parts`. It allocates once, since an nftables table
/// has thousands of attributes.
pub(super) fn attribute_of_parts(kind: u16, parts: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let length = 4 + parts.iter().map(|part| part.as_ref().len()).sum::<usize>();
    let mut bytes = Vec::with_capacity(length.next_multiple_of(4));
    bytes.extend_from_slice(&u16::try_from(length).unwrap_or(u16::MAX).to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    parts.iter().for_each(|part| bytes.extend_from_slice(part.as_ref()));
    bytes.resize(length.next_multiple_of(4), 0);
    bytes
}
