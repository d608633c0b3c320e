//! A driver's XDP features (`Documentation/netlink/specs/netdev.yaml`), queried by generic netlink
//! (`linux/genetlink.h`).

use std::ffi::CStr;

use netlink_packet_core::{
    DecodeError, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable, NlasIterator,
};
use rustix::io::Errno;
use rustix::net::netlink;

use super::{Error, Netlink, Subject};

/// The family that has the others' numbers (`GENL_ID_CTRL`).
const CONTROLLER: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

const NETDEV: &CStr = c"netdev";
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
/// A bit of the features.
const NETDEV_XDP_ACT_XSK_ZEROCOPY: u64 = 8;

/// `struct genlmsghdr`: command, version, two bytes of nothing.
const HEADER_BYTES: usize = 4;
/// In front of an attribute: its length with these, and its kind.
const ATTRIBUTE_BYTES: usize = 4;

/// Whether the driver of a device of the calling thread's namespace lets AF_XDP have its frames
/// without a copy. Kernels before 6.3 do not tell, which is answered as no.
///
/// # Errors
/// [`enum@Error`]; the device is gone.
pub fn has_zero_copy(index: u32) -> Result<bool, Error> {
    Ok(zero_copy(index)?.unwrap_or(false))
}

/// As [`has_zero_copy`], but `None` where the kernel does not report it.
///
/// # Errors
/// [`enum@Error`]; the device is gone.
pub fn zero_copy(index: u32) -> Result<Option<bool>, Error> {
    let mut netlink = Netlink::connect(Some(netlink::GENERIC))?;
    let name = index.to_string();
    let subject = Subject { operation: "query the XDP features of device", device: &name };
    let family = Message {
        family: CONTROLLER,
        command: CTRL_CMD_GETFAMILY,
        attributes: vec![(CTRL_ATTR_FAMILY_NAME, NETDEV.to_bytes_with_nul().to_vec())],
    };
    let family = match netlink.query(subject, family) {
        Err(error) if error.is(Errno::NOENT) => return Ok(None),
        answer => answer?.and_then(|answer| answer.number(CTRL_ATTR_FAMILY_ID)),
    };
    let Some(family) = family.and_then(|number| u16::try_from(number).ok()) else {
        return Err(subject.unreadable("the generic netlink family has no id"));
    };
    let device = Message {
        family,
        command: NETDEV_CMD_DEV_GET,
        attributes: vec![(NETDEV_A_DEV_IFINDEX, index.to_ne_bytes().to_vec())],
    };
    let device = netlink.query(subject, device)?;
    let features = device.and_then(|device| device.number(NETDEV_A_DEV_XDP_FEATURES));
    Ok(features.map(|features| features & NETDEV_XDP_ACT_XSK_ZEROCOPY != 0))
}

/// A message of a family, with attributes by kind.
#[derive(Debug)]
struct Message {
    family: u16,
    command: u8,
    attributes: Vec<(u16, Vec<u8>)>,
}

impl Message {
    /// The value of an attribute that is a number.
    fn number(&self, kind: u16) -> Option<u64> {
        let (_, value) = self.attributes.iter().find(|(other, _)| *other == kind)?;
        match value.as_slice() {
            &[a, b] => Some(u16::from_ne_bytes([a, b]).into()),
            &[a, b, c, d] => Some(u32::from_ne_bytes([a, b, c, d]).into()),
            value => value.try_into().map(u64::from_ne_bytes).ok(),
        }
    }
}

impl NetlinkSerializable for Message {
    fn message_type(&self) -> u16 {
        self.family
    }

    fn buffer_len(&self) -> usize {
        let attributes = self.attributes.iter();
        let padded = attributes.map(|(_, value)| ATTRIBUTE_BYTES + value.len().next_multiple_of(4));
        HEADER_BYTES + padded.sum::<usize>()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer.fill(0);
        let (header, mut rest) = buffer.split_at_mut(HEADER_BYTES);
        header[..2].copy_from_slice(&[self.command, 1]);
        for (kind, value) in &self.attributes {
            let length = ATTRIBUTE_BYTES + value.len();
            let (attribute, behind) = rest.split_at_mut(length.next_multiple_of(4));
            let word = u16::try_from(length).unwrap_or(u16::MAX);
            attribute[..2].copy_from_slice(&word.to_ne_bytes());
            attribute[2..4].copy_from_slice(&kind.to_ne_bytes());
            attribute[ATTRIBUTE_BYTES..length].copy_from_slice(value);
            rest = behind;
        }
    }
}

impl NetlinkDeserializable for Message {
    type Error = DecodeError;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let Some((&[command, ..], attributes)) = payload.split_first_chunk::<HEADER_BYTES>() else {
            let length = payload.len();
            return Err(DecodeError::from(format!(
                "{length} bytes are not a generic netlink message"
            )));
        };
        let attributes = NlasIterator::new(attributes)
            .map(|attribute| attribute.map(|one| (one.kind(), one.value().to_vec())))
            .collect::<Result<_, _>>()?;
        Ok(Self { family: header.message_type, command, attributes })
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::netns::Netns;
    use super::*;

    #[test]
    fn devices_of_the_kernel_s_own_have_no_zero_copy() {
        let name = format!("heddle-netdev-{}", std::process::id());
        let netns = Netns::create(&name).unwrap();
        let asked = netns.run(|| {
            let mut netlink = Netlink::open().unwrap();
            netlink.add_veth("one", "other", 1, None).unwrap();
            let index = netlink.link("one").unwrap().unwrap().index;
            (has_zero_copy(1), has_zero_copy(index), has_zero_copy(index + 67))
        });
        Netns::remove(&name).unwrap();
        let (loopback, veth, missing) = asked.unwrap();
        assert!(!loopback.unwrap());
        assert!(!veth.unwrap());
        assert!(missing.unwrap_err().errno().is_some());
    }

    /// A veth's features are a number of 64 bits: which bits they are is what is looked at.
    #[test]
    fn numbers_of_all_widths_are_read() {
        let attributes = vec![
            (1, vec![67, 1]),
            (2, vec![67, 0, 0, 1]),
            (3, vec![8, 0, 0, 0, 0, 0, 0, 1]),
            (4, vec![0; 3]),
        ];
        let message = Message { family: 257, command: 67, attributes };
        let mut bytes = vec![0xff; message.buffer_len()];
        message.serialize(&mut bytes);
        let mut header = NetlinkHeader::default();
        header.message_type = 257;
        let read = Message::deserialize(&header, &bytes).unwrap();
        assert_eq!((read.family, read.command), (257, 67));
        assert_eq!(read.attributes, message.attributes);
        assert_eq!(read.number(1), Some(67 + 256));
        assert_eq!(read.number(2), Some(67 + (1 << 24)));
        assert_eq!(read.number(3), Some(8 + (1 << 56)));
        assert_eq!((read.number(4), read.number(5)), (None, None));
    }
}
