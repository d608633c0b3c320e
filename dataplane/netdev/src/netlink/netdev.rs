//! A driver's XDP features (`Documentation/netlink/specs/netdev.yaml`), queried by generic netlink
//! (`linux/genetlink.h`).

use std::ffi::CStr;

use rustix::io::Errno;
use rustix::net::netlink;

use super::raw::{Attributes, RawMessage, attribute};
use super::{Context, Error, Netlink};

/// The generic netlink controller, which resolves family names.
const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

const FAMILY_NAME: &CStr = c"netdev";
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const NETDEV_XDP_ACT_XSK_ZEROCOPY: u64 = 8;

/// Whether the driver of a device in the calling thread's namespace supports zero-copy AF_XDP.
/// False on kernels before 6.3, which do not report it.
///
/// # Errors
/// [`enum@Error`], for example if the device is gone.
pub fn has_zero_copy(index: u32) -> Result<bool, Error> {
    Ok(zero_copy(index)?.unwrap_or(false))
}

/// As [`has_zero_copy`], but `None` where the kernel does not report it.
///
/// # Errors
/// [`enum@Error`], for example if the device is gone.
pub fn zero_copy(index: u32) -> Result<Option<bool>, Error> {
    let mut netlink = Netlink::connect(Some(netlink::GENERIC))?;
    let device = &index.to_string();
    let context = Context { operation: "query the XDP features of device", device };
    let mut query = |family, command, attributes, kind| -> Result<_, Error> {
        // The header is `struct genlmsghdr`: command, version, two reserved bytes.
        let request = RawMessage { kind: family, header: [command, 1, 0, 0], attributes };
        let response = netlink.query(context, request)?;
        Ok(response.and_then(|response| Attributes(&response.attributes).host_order_number(kind)))
    };
    let name = attribute(CTRL_ATTR_FAMILY_NAME, FAMILY_NAME.to_bytes_with_nul());
    let family = match query(GENL_ID_CTRL, CTRL_CMD_GETFAMILY, name, CTRL_ATTR_FAMILY_ID) {
        Err(error) if error.has_errno(Errno::NOENT) => return Ok(None),
        response => response?,
    };
    let Some(family) = family.and_then(|number| u16::try_from(number).ok()) else {
        return Err(context.decode_error("the generic netlink family has no id"));
    };
    let ifindex_attr = attribute(NETDEV_A_DEV_IFINDEX, &index.to_ne_bytes());
    let features = query(family, NETDEV_CMD_DEV_GET, ifindex_attr, NETDEV_A_DEV_XDP_FEATURES)?;
    Ok(features.map(|features| features & NETDEV_XDP_ACT_XSK_ZEROCOPY != 0))
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::{Emitable, NetlinkDeserializable, NetlinkHeader};

    use super::*;
    use crate::testing::TempNetns;

    #[test]
    fn loopback_and_veth_have_no_zero_copy() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            let index = netlink.add_veth_pair();
            assert!(!has_zero_copy(1).unwrap());
            assert!(!has_zero_copy(index).unwrap());
            assert!(has_zero_copy(index + 67).unwrap_err().errno().is_some());
        });
    }

    /// 64-bit attributes are covered because the kernel reports XDP features in one.
    #[test]
    fn attributes_of_16_32_and_64_bits_are_decoded() {
        let values: [&[u8]; 4] = [&[67, 1], &[67, 0, 0, 1], &[8, 0, 0, 0, 0, 0, 0, 1], &[0; 3]];
        let attributes =
            (1..).zip(values).flat_map(|(kind, value)| attribute(kind, value)).collect();
        let message = RawMessage { kind: 257, header: [67, 1, 0, 0], attributes };
        let mut bytes = Vec::new();
        message.emit(&mut bytes).unwrap();
        let mut header = NetlinkHeader::default();
        header.message_type = 257;
        let decoded = RawMessage::deserialize(&header, &bytes).unwrap();
        assert_eq!(decoded, message);
        let decoded = Attributes(&decoded.attributes);
        assert_eq!(decoded.host_order_number(1), Some(67 + 256));
        assert_eq!(decoded.host_order_number(2), Some(67 + (1 << 24)));
        assert_eq!(decoded.host_order_number(3), Some(8 + (1 << 56)));
        assert_eq!((decoded.host_order_number(4), decoded.host_order_number(5)), (None, None));
    }
}
