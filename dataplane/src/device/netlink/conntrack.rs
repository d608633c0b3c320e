//! Finds, lists and deletes entries of the kernel's conntrack table (`linux/netfilter/nfnetlink_conntrack.h`).

use std::net::{IpAddr, SocketAddr};

use rustix::io::Errno;

use super::address::unless;
use super::netfilter::{ANY_FAMILY, Attributes, IPV4, IPV6, Message, attribute, nested};
use super::{Error, Netlink, Subject};

/// `NFNL_SUBSYS_CTNETLINK` in the upper byte.
const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
/// `enum ctattr_type`.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const ID: u16 = 12;
const ZONE: u16 = 18;

/// A connection to conntrack of the namespace in which it was opened.
#[derive(Debug)]
pub struct Conntrack(Netlink);

/// A tracked connection. Ports are zero for protocols without them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The transport protocol.
    pub protocol: u8,
    /// Source and destination of the first packet, before NAT.
    pub original: [SocketAddr; 2],
    /// Source and destination of replies, before NAT is undone.
    pub reply: [SocketAddr; 2],
    /// Its [`status`](super::nftables::status) bits.
    pub status: u32,
}

impl Conntrack {
    /// Connects in the calling thread's namespace.
    ///
    /// # Errors
    /// [`Error::Open`].
    pub fn open() -> Result<Self, Error> {
        Netlink::open_netfilter().map(Self)
    }

    /// The connection whose replies have this source and destination, if there is one.
    pub fn find_by_reply(&mut self, protocol: u8, reply: [SocketAddr; 2]) -> Option<Entry> {
        let subject = Subject { operation: "search", device: "the conntrack table" };
        let address = |index: u16| match reply[usize::from(index)].ip() {
            IpAddr::V4(v4) => attribute(1 + index, &v4.octets()),
            IpAddr::V6(v6) => attribute(3 + index, &v6.octets()),
        };
        let port =
            |index: u16| attribute(2 + index, &reply[usize::from(index)].port().to_be_bytes());
        let transport = nested(2, &[attribute(1, &[protocol]), port(0), port(1)]);
        let tuple = nested(REPLY, &[nested(1, &[address(0), address(1)]), transport]);
        let family = if reply[0].is_ipv4() { IPV4 } else { IPV6 };
        let found = self.0.query(subject, Message::new(GET, family, tuple)).ok()??;
        entry(Attributes(&found.attributes))
    }

    /// Visits every entry, and deletes those for which `keep` returns false. Returns their number.
    ///
    /// # Errors
    /// [`enum@Error`], for example if the kernel has no conntrack.
    pub fn retain(&mut self, mut keep: impl FnMut(&Entry) -> bool) -> Result<usize, Error> {
        let subject = Subject { operation: "update", device: "the conntrack table" };
        let mut deletions = Vec::new();
        self.0.each(subject, Message::new(GET, ANY_FAMILY, vec![]), &mut |message| {
            let attributes = Attributes(&message.attributes);
            if entry(attributes).is_some_and(|entry| !keep(&entry)) {
                // With the ID, a newer connection with the same tuple stays.
                let tuple = nested(ORIGINAL, &[attributes.nested(ORIGINAL).0.to_vec()]);
                let copy = |kind| attributes.bytes(kind).map(|value| attribute(kind, value));
                let key = [Some(tuple), copy(ID), copy(ZONE)].into_iter().flatten().flatten();
                deletions.push(Message::new(DELETE, message.family, key.collect()));
            }
        })?;
        let count = deletions.len();
        for deletion in deletions {
            unless(Errno::NOENT, self.0.query(subject, deletion).map(drop))?;
        }
        Ok(count)
    }
}

fn entry(attributes: Attributes<'_>) -> Option<Entry> {
    let original = attributes.nested(ORIGINAL);
    Some(Entry {
        protocol: *original.nested(2).bytes(1)?.first()?,
        original: tuple(original)?,
        reply: tuple(attributes.nested(REPLY))?,
        status: attributes.number(STATUS)?,
    })
}

/// `CTA_TUPLE_IP` holds the IPv4 addresses as 1 and 2, and the IPv6 addresses as 3 and 4;
/// `CTA_TUPLE_PROTO` holds the ports as 2 and 3.
fn tuple(tuple: Attributes<'_>) -> Option<[SocketAddr; 2]> {
    let (ip, transport) = (tuple.nested(1), tuple.nested(2));
    let end = |index: u16| {
        let address = match ip.bytes(1 + index) {
            Some(v4) => IpAddr::from(<[u8; 4]>::try_from(v4).ok()?),
            None => IpAddr::from(<[u8; 16]>::try_from(ip.bytes(3 + index)?).ok()?),
        };
        let port = transport.bytes(2 + index).and_then(|port| port.try_into().ok());
        Some(SocketAddr::new(address, port.map_or(0, u16::from_be_bytes)))
    };
    Some([end(0)?, end(1)?])
}
