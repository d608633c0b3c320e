//! The nftables table that masquerades given source addresses (`linux/netfilter/nf_tables.h`).
//!
//! Each change is one batch, so it is atomic.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST};
use netlink_packet_route::RouteNetlinkMessage;
use rustix::net::SendFlags;
use rustix::net::netlink::NETFILTER;

use super::{Error, Netlink, Subject};

const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
/// `NFNL_SUBSYS_NFTABLES`, in the upper byte of a message's type.
const NFTABLES: u16 = 10;
const NEW_TABLE: u16 = NFTABLES << 8;
const DELETE_TABLE: u16 = NFTABLES << 8 | 2;
const NEW_CHAIN: u16 = NFTABLES << 8 | 3;
const NEW_RULE: u16 = NFTABLES << 8 | 6;
/// `NLM_F_APPEND`, of a rule.
const APPEND: u16 = 0x800;

/// `NFPROTO_INET`: IPv4 and IPv6.
const INET: u8 = 1;
const IPV4: u8 = 2;
const IPV6: u8 = 10;
/// `NF_INET_POST_ROUTING`, and the priority of source NAT there.
const POST_ROUTING: u32 = 4;
const SOURCE_NAT: u32 = 100;

/// The only chain.
const CHAIN: &[u8] = b"out\0";

impl Netlink {
    /// Has what comes from these addresses leave as the host's own, from one of `ports`, by a table of this name and
    /// nothing else in it.
    ///
    /// # Errors
    /// [`enum@Error`]; the table is as it was then.
    pub fn masquerade(
        table: &str,
        sources: &[IpAddr],
        ports: &RangeInclusive<u16>,
    ) -> Result<(), Error> {
        let name = text(table);
        let named = attribute(1, &name);
        let hook = [attribute(1, &number(POST_ROUTING)), attribute(2, &number(SOURCE_NAT))];
        let chain =
            [&named[..], &attribute(3, CHAIN), &nested(4, &hook.concat()), &attribute(7, b"nat\0")];
        let mut messages = vec![
            // It need not be there, but has to be for its removal.
            (NEW_TABLE, NLM_F_CREATE, named.clone()),
            (DELETE_TABLE, 0, named.clone()),
            (NEW_TABLE, NLM_F_CREATE, named.clone()),
            (NEW_CHAIN, NLM_F_CREATE, chain.concat()),
        ];
        messages.extend(sources.iter().map(|source| {
            let rule =
                [&attribute(1, &name)[..], &attribute(2, CHAIN), &nested(4, &rule(*source, ports))];
            (NEW_RULE, NLM_F_CREATE | APPEND, rule.concat())
        }));
        change(Subject { operation: "create nftables table", device: table }, &messages)
    }

    /// Removes a table, if it is there.
    ///
    /// # Errors
    /// [`enum@Error`] when the kernel refuses.
    pub fn remove_table(table: &str) -> Result<(), Error> {
        let named = attribute(1, &text(table));
        let messages = [(NEW_TABLE, NLM_F_CREATE, named.clone()), (DELETE_TABLE, 0, named)];
        change(Subject { operation: "remove nftables table", device: table }, &messages)
    }
}

/// What a source address is compared with, and what follows.
fn rule(source: IpAddr, ports: &RangeInclusive<u16>) -> Vec<u8> {
    const FIRST_REGISTER: u32 = 1;
    const SECOND_REGISTER: u32 = 2;
    /// `NF_NAT_RANGE_PROTO_SPECIFIED`.
    const BY_PORT: u32 = 2;
    const NETWORK_HEADER: u32 = 1;
    /// `NFT_META_NFPROTO`.
    const FAMILY: u32 = 15;
    let (family, offset, address) = match source {
        IpAddr::V4(source) => (IPV4, 12, source.octets().to_vec()),
        IpAddr::V6(source) => (IPV6, 8, source.octets().to_vec()),
    };
    let length = u32::try_from(address.len()).unwrap_or_default();
    let into = attribute(1, &number(FIRST_REGISTER));
    let equals = |value: &[u8]| {
        let equal = attribute(2, &number(0));
        expression("cmp", &[&into[..], &equal, &nested(3, &attribute(1, value))].concat())
    };
    let load = |register, port: u16| {
        let value = nested(2, &attribute(1, &port.to_be_bytes()));
        expression("immediate", &[attribute(1, &number(register)), value].concat())
    };
    [
        expression("meta", &[&into[..], &attribute(2, &number(FAMILY))].concat()),
        equals(&[family]),
        expression(
            "payload",
            &[
                &into[..],
                &attribute(2, &number(NETWORK_HEADER)),
                &attribute(3, &number(offset)),
                &attribute(4, &number(length)),
            ]
            .concat(),
        ),
        equals(&address),
        load(FIRST_REGISTER, *ports.start()),
        load(SECOND_REGISTER, *ports.end()),
        expression(
            "masq",
            &[
                attribute(1, &number(BY_PORT)),
                attribute(2, &number(FIRST_REGISTER)),
                attribute(3, &number(SECOND_REGISTER)),
            ]
            .concat(),
        ),
    ]
    .concat()
}

/// One element of a rule's list.
fn expression(name: &str, data: &[u8]) -> Vec<u8> {
    nested(1, &[attribute(1, &text(name)), nested(2, data)].concat())
}

/// Sends the messages as one batch, and waits until it is in force.
fn change(subject: Subject<'_>, messages: &[(u16, u16, Vec<u8>)]) -> Result<(), Error> {
    let mut netlink = Netlink::connect(Some(NETFILTER))?;
    // One number for all: whichever is refused, the answer is to this batch.
    netlink.sequence = 1;
    let edge = |kind| message(kind, 0, (0, NFTABLES), &[]);
    let mut batch = edge(BATCH_BEGIN);
    for (number, (kind, flags, attributes)) in messages.iter().enumerate() {
        let last = if number + 1 == messages.len() { NLM_F_ACK } else { 0 };
        batch.extend(message(*kind, flags | last, (INET, 0), attributes));
    }
    batch.extend(edge(BATCH_END));
    rustix::net::send(&netlink.socket, &batch, SendFlags::empty())
        .map_err(|errno| subject.no_answer(errno))?;
    while !netlink.receive::<RouteNetlinkMessage>(subject, &mut |_| ())?.finished {}
    Ok(())
}

/// A message with its header, and that of netfilter: family, version and resource.
fn message(kind: u16, flags: u16, (family, resource): (u8, u16), attributes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(20 + attributes.len()).unwrap_or(u32::MAX);
    let mut bytes = length.to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    bytes.extend(1_u32.to_ne_bytes());
    bytes.extend([0; 4]);
    bytes.extend([family, 0]);
    bytes.extend(resource.to_be_bytes());
    bytes.extend(attributes);
    bytes
}

fn nested(kind: u16, attributes: &[u8]) -> Vec<u8> {
    const NESTED: u16 = 1 << 15;
    attribute(kind | NESTED, attributes)
}

/// An attribute, padded to a multiple of four bytes.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// Numbers are in network byte order here.
const fn number(value: u32) -> [u8; 4] {
    value.to_be_bytes()
}

fn text(value: &str) -> Vec<u8> {
    [value.as_bytes(), b"\0"].concat()
}
