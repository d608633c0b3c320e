//! Decodes netlink datagrams. Other programs choose the names, aliases and options of their
//! devices, routes and rules, so an attribute that `netlink-packet-route` rejects must not hide its
//! object, or fail a whole dump.

use netlink_packet_core::{
    DecodeError, NetlinkDeserializable, NetlinkMessage, NetlinkMessagePayload,
};
use netlink_packet_route::RouteNetlinkMessage;

use super::raw::{Attributes, RawMessage, attribute};

/// The length of `struct nlmsghdr`.
const NETLINK_HEADER_LEN: usize = 16;
/// The attributes of a link that heddle reads. The others make up nine tenths of a message.
const LINK_ATTRIBUTES: [u16; 14] = [
    libc::IFLA_ADDRESS,
    libc::IFLA_IFNAME,
    libc::IFLA_MTU,
    libc::IFLA_LINK,
    libc::IFLA_QDISC,
    libc::IFLA_MASTER,
    libc::IFLA_GROUP,
    libc::IFLA_LINKINFO,
    libc::IFLA_IFALIAS,
    libc::IFLA_STATS64,
    libc::IFLA_NUM_RX_QUEUES,
    libc::IFLA_LINK_NETNSID,
    libc::IFLA_XDP,
    libc::IFLA_CARRIER_DOWN_COUNT,
];

type Decoded<M> = Result<NetlinkMessage<M>, DecodeError>;

/// A netlink payload that can be encoded and decoded.
pub(super) trait Message: NetlinkMessagePayload + NetlinkDeserializable {
    /// Decodes one message, with its netlink header.
    fn decode(bytes: &[u8]) -> Decoded<Self> {
        NetlinkMessage::deserialize(bytes)
    }
}

impl<const N: usize> Message for RawMessage<N> {}

impl Message for RouteNetlinkMessage {
    fn decode(bytes: &[u8]) -> Decoded<Self> {
        let Some(parts) = Parts::of(bytes) else { return NetlinkMessage::deserialize(bytes) };
        let result = if parts.is_link {
            parts.decode_with(&parts.needed_attributes().collect::<Vec<_>>())
        } else {
            NetlinkMessage::deserialize(bytes)
        };
        result.or_else(|_| parts.decode_valid_attributes())
    }
}

/// Decodes the netlink messages in a datagram. Each starts with its length and is aligned to four
/// bytes (`NLMSG_ALIGN`).
pub(super) fn decode_messages<M: Message>(mut rest: &[u8]) -> impl Iterator<Item = Decoded<M>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*rest.first_chunk()?) as usize;
        let message = rest.get(..length).ok_or(DecodeError::from("the message is truncated"));
        rest = rest.get(length.next_multiple_of(4)..).filter(|_| length > 0).unwrap_or_default();
        Some(message.and_then(M::decode))
    })
}

/// An rtnetlink message that describes an object.
struct Parts<'a> {
    is_link: bool,
    /// The netlink header and that of the object's kind.
    headers: &'a [u8],
    attributes: Attributes<'a>,
}

impl<'a> Parts<'a> {
    fn of(bytes: &'a [u8]) -> Option<Self> {
        let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
        // The sizes of `ifinfomsg`; `ifaddrmsg`; `rtmsg`, `ndmsg` and `fib_rule_hdr`; and `tcmsg`.
        let header_len = match kind {
            libc::RTM_NEWLINK..=libc::RTM_DELLINK => 16,
            libc::RTM_NEWADDR..=libc::RTM_DELADDR => 8,
            libc::RTM_NEWROUTE..=libc::RTM_DELRULE => 12,
            libc::RTM_NEWQDISC..=libc::RTM_DELTFILTER => 20,
            _ => return None,
        };
        let (headers, attributes) = bytes.split_at_checked(NETLINK_HEADER_LEN + header_len)?;
        let is_link = kind <= libc::RTM_DELLINK;
        Some(Self { is_link, headers, attributes: Attributes(attributes) })
    }

    fn needed_attributes(&self) -> impl Iterator<Item = Vec<u8>> {
        self.attributes.filter_map(|(kind, value)| match kind {
            _ if !self.is_link => Some(attribute(kind, value)),
            libc::IFLA_IFNAME | libc::IFLA_IFALIAS => {
                Some(attribute(kind, String::from_utf8_lossy(value).as_bytes()))
            }
            _ => LINK_ATTRIBUTES.contains(&kind).then(|| attribute(kind, value)),
        })
    }

    /// Adds the attributes one by one, because the format of some depends on earlier ones.
    fn decode_valid_attributes(&self) -> Decoded<RouteNetlinkMessage> {
        // A link keeps its kind if its driver's settings are rejected.
        let kind = self.attributes.nested(libc::IFLA_LINKINFO).bytes(libc::IFLA_INFO_KIND);
        let kind = kind.filter(|_| self.is_link).map(|kind| attribute(libc::IFLA_INFO_KIND, kind));
        let mut valid = Vec::from_iter(kind.map(|kind| attribute(libc::IFLA_LINKINFO, &kind)));
        for candidate in self.needed_attributes() {
            valid.push(candidate);
            if self.decode_with(&valid).is_err() {
                valid.pop();
            }
        }
        self.decode_with(&valid)
    }

    fn decode_with(&self, attributes: &[Vec<u8>]) -> Decoded<RouteNetlinkMessage> {
        let mut bytes = [self.headers, &attributes.concat()].concat();
        let length = u32::try_from(bytes.len()).map_err(|_| "the message is too long")?;
        bytes[..4].copy_from_slice(&length.to_ne_bytes());
        NetlinkMessage::deserialize(&bytes)
    }
}
