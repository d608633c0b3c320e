//! Finds, lists, adds and deletes entries of the kernel's conntrack table
//! (`linux/netfilter/nfnetlink_conntrack.h`).

use std::net::{Ipv4Addr, SocketAddr};

use netlink_packet_core::NLM_F_DUMP;
use rustix::io::Errno;

use super::address::octets;
use super::netfilter::{ANY_FAMILY, Attributes, Message, attribute, nested, nfproto};
use super::{Context, Error, Netlink, ignore_errnos};

const CT_GET: u16 = 1 << 8 | 1;
const CT_DELETE: u16 = 1 << 8 | 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
/// The fields of a tuple that a filter compares (`CTA_FILTER_F_*`, `net/netfilter/nf_internals.h`).
const FILTER_SOURCE: u32 = 1;
const FILTER_PROTOCOL: u32 = 1 << 3;
const FILTER_DESTINATION_PORT: u32 = 1 << 5;

/// A netlink connection to the kernel's conntrack table, in the namespace where it was opened.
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
    /// The entry's [`status`](super::nftables::status) bits.
    pub status: u32,
}

/// The entries that the kernel includes in a dump. It visits all others too, but that is much
/// faster than sending them.
///
/// There is no selection by IPv6 address, because many kernels invert that comparison
/// (`ctnetlink_filter_match_tuple`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Selection {
    /// Every entry.
    All,
    /// Every IPv6 entry.
    Ipv6,
    /// The connections that this address has opened.
    Initiator(Ipv4Addr),
    /// The connections whose replies come from this address.
    Responder(Ipv4Addr),
    /// The IPv4 connections with this protocol and this original destination port.
    Ipv4Port(u8, u16),
}

impl Selection {
    fn to_request(self) -> Message {
        let source = |address: Ipv4Addr| nested(1, &[attribute(1, &address.octets())]);
        let (direction, fields, values) = match self {
            Self::All => return Message::new(CT_GET, ANY_FAMILY, vec![]),
            Self::Ipv6 => return Message::new(CT_GET, nfproto(false), vec![]),
            Self::Initiator(address) => (CTA_TUPLE_ORIG, FILTER_SOURCE, source(address)),
            Self::Responder(address) => (CTA_TUPLE_REPLY, FILTER_SOURCE, source(address)),
            Self::Ipv4Port(protocol, port) => {
                let values = [attribute(1, &[protocol]), attribute(3, &port.to_be_bytes())];
                (CTA_TUPLE_ORIG, FILTER_PROTOCOL | FILTER_DESTINATION_PORT, nested(2, &values))
            }
        };
        // A direction's flags have the same attribute type as its tuple, and are in host byte
        // order.
        let filter = nested(CTA_FILTER, &[attribute(direction, &fields.to_ne_bytes())]);
        Message::new(CT_GET, nfproto(true), [nested(direction, &[values]), filter].concat())
    }
}

/// An entry from a dump, which [`Conntrack::delete`] can identify.
#[derive(Debug)]
pub struct ListedEntry {
    /// The connection.
    pub entry: Entry,
    delete_request: Message,
}

impl Conntrack {
    /// Connects in the calling thread's namespace.
    pub fn open() -> Result<Self, Error> {
        Netlink::open_netfilter().map(Self)
    }

    /// The connection whose replies have this source and destination, if there is one.
    pub fn find_by_reply(&mut self, protocol: u8, reply: [SocketAddr; 2]) -> Option<Entry> {
        let context = Context { operation: "search", device: "the conntrack table" };
        let family = nfproto(reply[0].is_ipv4());
        let tuple = encode_tuple(CTA_TUPLE_REPLY, protocol, reply);
        let response = self.0.query(context, Message::new(CT_GET, family, tuple)).ok()??;
        parse_entry(Attributes(&response.attributes))
    }

    /// Visits every entry, and deletes those for which `keep` returns false. Returns the number
    /// deleted.
    ///
    /// # Errors
    /// [`enum@Error`], for example if the kernel has no conntrack.
    pub fn retain(&mut self, mut keep: impl FnMut(&Entry) -> bool) -> Result<usize, Error> {
        let entries = self.list(Selection::All, |entry| !keep(entry))?;
        let count = entries.len();
        entries.into_iter().try_for_each(|entry| self.delete(entry))?;
        Ok(count)
    }

    /// The entries of `selection` that `is_wanted` accepts.
    pub fn list(
        &mut self,
        selection: Selection,
        mut is_wanted: impl FnMut(&Entry) -> bool,
    ) -> Result<Vec<ListedEntry>, Error> {
        let context = Context { operation: "list", device: "the conntrack table" };
        let mut entries = Vec::new();
        self.0.request(context, selection.to_request(), NLM_F_DUMP, &mut |message| {
            if let Some(entry) = parse_entry(Attributes(&message.attributes)).filter(&mut is_wanted)
            {
                entries.push(ListedEntry { entry, delete_request: delete_request(&message) });
            }
        })?;
        Ok(entries)
    }

    /// Deletes an entry, unless it has ended meanwhile.
    pub fn delete(&mut self, entry: ListedEntry) -> Result<(), Error> {
        let context = Context { operation: "update", device: "the conntrack table" };
        ignore_errnos(&[Errno::NOENT], self.0.modify(context, entry.delete_request, 0))
    }
}

/// Builds the request that deletes a dumped entry. It includes the entry's ID, so a newer
/// connection with the same tuple is not deleted.
fn delete_request(entry: &Message) -> Message {
    let attributes = Attributes(&entry.attributes);
    let tuple = nested(CTA_TUPLE_ORIG, &[attributes.nested(CTA_TUPLE_ORIG).0.to_vec()]);
    let copy = |kind| attributes.bytes(kind).map_or_else(Vec::new, |value| attribute(kind, value));
    Message::new(CT_DELETE, entry.family(), [tuple, copy(CTA_ID), copy(CTA_ZONE)].concat())
}

/// Encodes a conntrack tuple (protocol, source and destination) as a nested attribute of type
/// `kind`.
fn encode_tuple(kind: u16, protocol: u8, endpoints: [SocketAddr; 2]) -> Vec<u8> {
    let address_attr = |index: u16| {
        let ip = endpoints[usize::from(index)].ip();
        attribute(if ip.is_ipv4() { 1 + index } else { 3 + index }, &octets(ip))
    };
    let port_attr =
        |index: u16| attribute(2 + index, &endpoints[usize::from(index)].port().to_be_bytes());
    let transport = nested(2, &[attribute(1, &[protocol]), port_attr(0), port_attr(1)]);
    nested(kind, &[nested(1, &[address_attr(0), address_attr(1)]), transport])
}

fn parse_entry(attributes: Attributes<'_>) -> Option<Entry> {
    let original = attributes.nested(CTA_TUPLE_ORIG);
    Some(Entry {
        protocol: *original.nested(2).bytes(1)?.first()?,
        original: parse_tuple(original)?,
        reply: parse_tuple(attributes.nested(CTA_TUPLE_REPLY))?,
        status: attributes.number(CTA_STATUS)?,
    })
}

/// Parses a conntrack tuple's source and destination. The attribute types in `CTA_TUPLE_IP` are 1
/// and 2 for IPv4, and 3 and 4 for IPv6; the ports in `CTA_TUPLE_PROTO` have types 2 and 3.
fn parse_tuple(tuple: Attributes<'_>) -> Option<[SocketAddr; 2]> {
    let ip = tuple.nested(1);
    let transport = tuple.nested(2);
    let parse_endpoint = |index: u16| {
        let address = ip.address(1 + index).or_else(|| ip.address(3 + index))?;
        let port = transport.bytes(2 + index).and_then(|port| port.try_into().ok());
        Some(SocketAddr::new(address, port.map_or(0, u16::from_be_bytes)))
    };
    Some([parse_endpoint(0)?, parse_endpoint(1)?])
}
