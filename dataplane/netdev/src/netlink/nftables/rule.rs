//! nftables rules, and their encoding as expressions. Attribute numbers are those of
//! `linux/netfilter/nf_tables.h`.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::super::address::Prefix;
use super::super::address::octets;
use super::super::netfilter::{INET, attribute, nested, nfproto, text, u32_attr};

/// The bits of [`Match::State`].
pub mod state {
    /// Conntrack found the packet invalid: it neither belongs to a connection nor starts one.
    pub const INVALID: u32 = 1;
    /// The packet's connection has seen traffic in both directions.
    pub const ESTABLISHED: u32 = 2;
    /// The packet is an ICMP error for a tracked connection, or is expected by a conntrack helper.
    pub const RELATED: u32 = 4;
    /// Conntrack does not track the packet, as with IPv6 neighbour discovery.
    pub const UNTRACKED: u32 = 64;
}

/// The bits of [`Match::Status`].
pub mod status {
    /// The connection is confirmed: its first packet has passed all hooks, and it is in the
    /// conntrack table.
    pub const CONFIRMED: u32 = 1 << 3;
    /// The connection's source is translated.
    pub const SNAT: u32 = 1 << 4;
    /// The connection's destination is translated.
    pub const DNAT: u32 = 1 << 5;
}

/// A condition of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Match {
    /// The name of the input device.
    Input(String),
    /// The kind of the input device, such as `bridge`.
    InputKind(&'static str),
    /// There is no input device. In [`Hook::Postrouting`](super::Hook), only routed packets have one
    /// (Linux 5.5).
    NoInput,
    /// The name of the output device.
    Output(String),
    /// The kind of the output device.
    OutputKind(&'static str),
    /// The IP version: IPv4 if true.
    IsIpv4(bool),
    /// The transport protocol.
    Protocol(u8),
    /// The source address. Packets of the other IP version never match, even if this is negated.
    Source(Prefix),
    /// The destination address. Packets of the other IP version never match.
    Destination(Prefix),
    /// The source port is in this range. It needs a [`Match::Protocol`] before it.
    SourcePorts(RangeInclusive<u16>),
    /// The destination port is in this range. It needs a [`Match::Protocol`] before it.
    DestinationPorts(RangeInclusive<u16>),
    /// The destination port is in a named set. It needs a [`Match::Protocol`] before it.
    DestinationPortIn(String),
    /// The type of an ICMP or ICMPv6 message. It needs a [`Match::Protocol`] before it.
    IcmpType(u8),
    /// The conntrack state is one of these [`state`] bits.
    State(u32),
    /// The connection has one of these [`status`] bits.
    Status(u32),
    /// The packet is in the reply direction of its connection.
    IsReply,
    /// The source address is one of this host's.
    FromLocal,
    /// The destination address is one of this host's.
    ToLocal,
    /// The destination is a unicast address of another host.
    ToUnicast,
}

/// What a rule does with a packet that matches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Accepts the packet in this chain. Other chains still process it.
    Accept,
    /// Counts and drops the packet.
    Drop,
    /// SNAT to the output device's address. The port is kept if it is free and in the range.
    Masquerade(Option<RangeInclusive<u16>>),
    /// SNAT to an address.
    Snat(IpAddr),
    /// Translates only the source port, to a port in this range.
    SourcePorts(RangeInclusive<u16>),
    /// DNAT to an address, at the same port.
    Dnat(IpAddr),
    /// Translates only the destination port.
    DestinationPort(u16),
}

/// The packet field that a rule looks up in a [`Set`](super::Set).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    /// The name of the input device.
    Input,
    /// The name of the output device.
    Output,
    /// The names of the input and the output device.
    InputAndOutput,
    /// The source address: IPv4 if the flag is true, otherwise IPv6. Packets of the other IP
    /// version never match.
    Source(bool),
    /// The destination address: IPv4 if the flag is true, otherwise IPv6.
    Destination(bool),
    /// The destination port before DNAT. The rule must also have a [`Match::Protocol`].
    OriginalPort,
}

/// A 32-bit mark, whose bits a rule can test and set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// The packet's mark, which policy rules can match.
    Packet,
    /// The mark of the packet's conntrack entry.
    Connection,
}

impl Mark {
    /// Loads the mark into register 1. Its key is 3 both as `NFT_META_MARK` and as `NFT_CT_MARK`.
    fn load(self) -> Expr {
        match self {
            Self::Packet => load_meta(REG_1, 3),
            Self::Connection => numeric_expr("ct", &[(1, REG_1), (2, 3)]),
        }
    }

    /// Stores register 1 as the mark.
    fn store(self) -> Expr {
        match self {
            Self::Packet => numeric_expr("meta", &[(2, 3), (3, REG_1)]),
            Self::Connection => numeric_expr("ct", &[(2, 3), (4, REG_1)]),
        }
    }
}

/// An nftables rule: match conditions, each possibly negated, and an action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    conditions: Vec<Expr>,
    action: Vec<Expr>,
}

/// One expression of a rule that is to be installed.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Expr {
    kind: &'static str,
    /// The set that it uses. It is not yet encoded, because a replacement stages sets under other
    /// names.
    set: Option<String>,
    attributes: Vec<u8>,
}

/// The nftables data registers `NFT_REG_1` and `NFT_REG_2`.
const REG_1: u32 = 1;
const REG_2: u32 = 2;
/// The headers that a payload expression's offset can be relative to (`enum nft_payload_bases`).
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
/// The offsets of the addresses in an IPv4 and in an IPv6 header.
const SOURCE_OFFSETS: [u32; 2] = [12, 8];
const DESTINATION_OFFSETS: [u32; 2] = [16, 24];
const RTN_UNICAST: u32 = 1;
const RTN_LOCAL: u32 = 2;

impl Rule {
    /// A rule that applies `action` to packets that meet all `conditions`.
    pub fn new(conditions: impl IntoIterator<Item = Match>, action: Action) -> Self {
        let conditions = conditions.into_iter().flat_map(|item| item.encode(true)).collect();
        Self { conditions, action: action.encode() }
    }

    /// A rule that looks up the destination port in a [map](super::Set::Sockets), and DNATs to the
    /// address and port found there.
    pub fn dnat_by_port(
        conditions: impl IntoIterator<Item = Match>,
        map: &str,
        is_v4: bool,
    ) -> Self {
        // The map lookup stores the port after the address: in `NFT_REG32_01` for IPv4, and in the
        // next 16-byte register for IPv6.
        let port_register = if is_v4 { 9 } else { REG_2 };
        let nat_attrs = [(1, 1), (2, nfproto(is_v4).into()), (3, REG_1), (5, port_register)];
        let lookup = set_lookup(map, u32_attr(3, REG_1));
        let action =
            vec![load_payload(TRANSPORT_HEADER, 2, 2), lookup, numeric_expr("nat", &nat_attrs)];
        Self { action, ..Self::new(conditions, Action::Accept) }
    }

    /// A rule that exempts packets from conntrack, and so from NAT. Its chain must come before
    /// conntrack.
    pub fn untracked(conditions: impl IntoIterator<Item = Match>) -> Self {
        Self { action: vec![expression("notrack", &[])], ..Self::new(conditions, Action::Accept) }
    }

    /// A rule for a device's egress that discards frames without an error for their sender, which
    /// [`Action::Drop`] would return. It forwards them to the index 0, which no device has, and so
    /// needs `CONFIG_NFT_FWD_NETDEV`.
    pub fn discarding_frames(conditions: impl IntoIterator<Item = Match>) -> Self {
        const NFTA_FWD_SREG_DEV: u16 = 1;
        let index = expression("immediate", &[u32_attr(1, REG_1), data_attribute(2, &[0; 4])]);
        let action = vec![index, numeric_expr("fwd", &[(NFTA_FWD_SREG_DEV, REG_1)])];
        Self { action, ..Self::new(conditions, Action::Accept) }
    }

    /// Restricts the rule to packets whose input device, or else output device, is not in this
    /// device group.
    #[must_use]
    pub fn unless_device_group(mut self, is_input: bool, group: u32) -> Self {
        const NFT_META_IIFGROUP: u32 = 21;
        const NFT_META_OIFGROUP: u32 = 22;
        let key = if is_input { NFT_META_IIFGROUP } else { NFT_META_OIFGROUP };
        self.conditions.extend([load_meta(REG_1, key), cmp_expr(&group.to_ne_bytes(), false)]);
        self
    }

    /// Restricts the rule to packets whose `key` is in a named set.
    #[must_use]
    pub fn if_in(self, key: Key, set: &str) -> Self {
        self.with_lookup(key, set, true)
    }

    /// Restricts the rule to packets whose `key` is not in a named set.
    #[must_use]
    pub fn unless_in(self, key: Key, set: &str) -> Self {
        self.with_lookup(key, set, false)
    }

    /// Restricts the rule to packets whose output device is their input device. nftables cannot
    /// compare two device names, so the rule adds the pair (input, input) to a [dynamic
    /// set](super::Set::DynamicDevicePairs), and then looks up (input, output).
    #[must_use]
    pub fn if_same_device(mut self, set: &str) -> Self {
        let insert_pair = expression("dynset", &[u32_attr(3, 0), u32_attr(4, REG_1)]).using(set);
        self.conditions.extend([load_meta(REG_1, 6), load_meta(REG_2, 6), insert_pair]);
        self.if_in(Key::InputAndOutput, set)
    }

    /// Restricts the rule to packets whose `mark` has one of `bits`.
    #[must_use]
    pub fn if_marked(mut self, mark: Mark, bits: u32) -> Self {
        let test = [mark.load(), mask_expr(&bits.to_ne_bytes()), cmp_expr(&[0; 4], false)];
        self.conditions.extend(test);
        self
    }

    /// Restricts the rule to packets whose `mark` has `value` in the bits of `mask`.
    #[must_use]
    pub fn if_mark_is(mut self, mark: Mark, value: u32, mask: u32) -> Self {
        self.conditions.extend([
            mark.load(),
            mask_expr(&mask.to_ne_bytes()),
            cmp_expr(&value.to_ne_bytes(), true),
        ]);
        self
    }

    /// Makes the rule set `bits` in `mark` before its action. The mark's other bits stay.
    #[must_use]
    pub fn marking(mut self, mark: Mark, bits: u32) -> Self {
        let set_bits = bitwise_expr(&(!bits).to_ne_bytes(), &bits.to_ne_bytes());
        self.action.splice(..0, [mark.load(), set_bits, mark.store()]);
        self
    }

    fn with_lookup(mut self, key: Key, set: &str, must_match: bool) -> Self {
        self.conditions.extend(match key {
            Key::Input => vec![load_meta(REG_1, 6)],
            Key::Output => vec![load_meta(REG_1, 7)],
            Key::InputAndOutput => vec![load_meta(REG_1, 6), load_meta(REG_2, 7)],
            Key::Source(is_v4) => load_address(is_v4, SOURCE_OFFSETS),
            Key::Destination(is_v4) => load_address(is_v4, DESTINATION_OFFSETS),
            // Loads the destination port (`NFT_CT_PROTO_DST`) of conntrack's original tuple.
            Key::OriginalPort => {
                vec![expression("ct", &[u32_attr(1, REG_1), u32_attr(2, 12), attribute(3, &[0])])]
            }
        });
        self.conditions.push(set_lookup(set, u32_attr(5, u32::from(!must_match))));
        self
    }

    /// Restricts the rule to packets that do not meet `condition`.
    #[must_use]
    pub fn unless(mut self, condition: Match) -> Self {
        self.conditions.extend(condition.encode(false));
        self
    }

    /// Restricts the rule to a share of the clients: those whose source port has a low byte below
    /// `limit`. It needs a [`Match::Protocol`].
    #[must_use]
    pub fn if_source_port_byte_below(mut self, limit: u8) -> Self {
        const NFT_CMP_LT: u32 = 2;
        let operands = [u32_attr(1, REG_1), u32_attr(2, NFT_CMP_LT), data_attribute(3, &[limit])];
        self.conditions
            .extend([load_payload(TRANSPORT_HEADER, 1, 1), expression("cmp", &operands)]);
        self
    }

    /// Encodes the rule's conditions and action as the attribute `NFTA_RULE_EXPRESSIONS`. The
    /// names of sets get `set_suffix`.
    pub(super) fn encode(&self, set_suffix: &str) -> Vec<u8> {
        let expressions = self.conditions.iter().chain(&self.action);
        nested(4, &Vec::from_iter(expressions.map(|expression| expression.encode(set_suffix))))
    }
}

impl Expr {
    fn using(self, set: &str) -> Self {
        Self { set: Some(set.to_owned()), ..self }
    }

    fn encode(&self, set_suffix: &str) -> Vec<u8> {
        // The name is the first attribute of both `lookup` and `dynset`.
        let set = self.set.as_ref().map(|name| text(1, &format!("{name}{set_suffix}")));
        let attributes = [set.unwrap_or_default(), self.attributes.clone()];
        nested(1, &[text(1, self.kind), nested(2, &attributes)])
    }
}

impl Match {
    fn encode(&self, must_match: bool) -> Vec<Expr> {
        let match_meta =
            |key, value: &[u8]| vec![load_meta(REG_1, key), cmp_expr(value, must_match)];
        let load_ct = |key| numeric_expr("ct", &[(1, REG_1), (2, key)]);
        let match_ct_bits = |key, bits: u32| {
            vec![load_ct(key), mask_expr(&bits.to_ne_bytes()), cmp_expr(&[0; 4], !must_match)]
        };
        let match_fib_type = |flag, kind: u32| {
            let fib_lookup = numeric_expr("fib", &[(1, REG_1), (2, 3), (3, flag)]);
            vec![fib_lookup, cmp_expr(&kind.to_ne_bytes(), must_match)]
        };
        let match_port = |offset, test| vec![load_payload(TRANSPORT_HEADER, offset, 2), test];
        match self {
            Self::Input(name) => match_meta(6, &padded_name(name)),
            Self::Output(name) => match_meta(7, &padded_name(name)),
            Self::InputKind(kind) => match_meta(26, &padded_name(kind)),
            Self::OutputKind(kind) => match_meta(27, &padded_name(kind)),
            Self::NoInput => match_meta(4, &[0; 4]),
            Self::IsIpv4(is_v4) => match_meta(15, &[nfproto(*is_v4)]),
            Self::Protocol(protocol) => match_meta(16, &[*protocol]),
            Self::Source(prefix) => match_prefix(*prefix, SOURCE_OFFSETS, must_match),
            Self::Destination(prefix) => match_prefix(*prefix, DESTINATION_OFFSETS, must_match),
            Self::SourcePorts(range) => match_port(0, range_expr(range, must_match)),
            Self::DestinationPorts(range) => match_port(2, range_expr(range, must_match)),
            Self::DestinationPortIn(set) => {
                match_port(2, set_lookup(set, u32_attr(5, u32::from(!must_match))))
            }
            Self::IcmpType(kind) => {
                vec![load_payload(TRANSPORT_HEADER, 0, 1), cmp_expr(&[*kind], must_match)]
            }
            Self::State(states) => match_ct_bits(0, *states),
            Self::Status(status) => match_ct_bits(2, *status),
            Self::IsReply => vec![load_ct(1), cmp_expr(&[1], must_match)],
            Self::FromLocal => match_fib_type(1, RTN_LOCAL),
            Self::ToLocal => match_fib_type(2, RTN_LOCAL),
            Self::ToUnicast => match_fib_type(2, RTN_UNICAST),
        }
    }
}

impl Action {
    fn encode(&self) -> Vec<Expr> {
        const NAT_RANGE_PROTO_SPECIFIED: u32 = 2;
        let load_immediate = |register, value: &[u8]| {
            expression("immediate", &[u32_attr(1, register), data_attribute(2, value)])
        };
        let verdict_expr = |code| {
            let verdict = nested(2, &[nested(2, &[u32_attr(1, code)])]);
            expression("immediate", &[u32_attr(1, 0), verdict])
        };
        let address_nat = |kind, to: &IpAddr| {
            let nat_attrs = [(1, kind), (2, nfproto(to.is_ipv4()).into()), (3, REG_1)];
            vec![load_immediate(REG_1, &octets(*to)), numeric_expr("nat", &nat_attrs)]
        };
        let with_port_range = |ports: &RangeInclusive<u16>, nat| {
            let first = ports.start().to_be_bytes();
            let last = ports.end().to_be_bytes();
            vec![load_immediate(REG_1, &first), load_immediate(REG_2, &last), nat]
        };
        // The NAT family is `inet`, because with `ip` or `ip6`, `nft list ruleset` prints a rule
        // that `nft` cannot parse.
        let port_nat =
            |kind| numeric_expr("nat", &[(1, kind), (2, INET.into()), (5, REG_1), (6, REG_2)]);
        match self {
            Self::Accept => vec![verdict_expr(1)],
            Self::Drop => vec![expression("counter", &[]), verdict_expr(0)],
            Self::Masquerade(None) => vec![expression("masq", &[])],
            Self::Masquerade(Some(ports)) => {
                let masquerade = [(1, NAT_RANGE_PROTO_SPECIFIED), (2, REG_1), (3, REG_2)];
                with_port_range(ports, numeric_expr("masq", &masquerade))
            }
            Self::SourcePorts(ports) => with_port_range(ports, port_nat(0)),
            Self::DestinationPort(port) => with_port_range(&(*port..=*port), port_nat(1)),
            Self::Snat(to) => address_nat(0, to),
            Self::Dnat(to) => address_nat(1, to),
        }
    }
}

/// The expressions that match an IP address against a prefix. `offsets` locates the address in the
/// IPv4 and the IPv6 header.
fn match_prefix((address, length): Prefix, offsets: [u32; 2], must_match: bool) -> Vec<Expr> {
    let octets = octets(address);
    let netmask =
        u128::MAX.checked_shl(128 - u32::from(length.min(128))).unwrap_or(0).to_be_bytes();
    let mask = &netmask[..octets.len()];
    let network: Vec<u8> = octets.iter().zip(mask).map(|(octet, bits)| octet & bits).collect();
    let mut expressions = load_address(address.is_ipv4(), offsets);
    expressions.extend((usize::from(length) < mask.len() * 8).then(|| mask_expr(mask)));
    expressions.push(cmp_expr(&network, must_match));
    expressions
}

fn load_address(is_v4: bool, [v4, v6]: [u32; 2]) -> Vec<Expr> {
    let (offset, size) = if is_v4 { (v4, 4) } else { (v6, 16) };
    [Match::IsIpv4(is_v4).encode(true), vec![load_payload(NETWORK_HEADER, offset, size)]].concat()
}

fn load_payload(base: u32, offset: u32, length: u32) -> Expr {
    numeric_expr("payload", &[(1, REG_1), (2, base), (3, offset), (4, length)])
}

fn load_meta(register: u32, key: u32) -> Expr {
    numeric_expr("meta", &[(1, register), (2, key)])
}

/// Encodes a `lookup` expression that searches a set for the value in register 1. `extra` is one
/// more attribute: the register that receives a map's result, or the flag that negates the match.
fn set_lookup(set: &str, extra: Vec<u8>) -> Expr {
    expression("lookup", &[u32_attr(2, REG_1), extra]).using(set)
}

/// An nftables expression whose attributes are all 32-bit numbers, given as `(type, value)`.
fn numeric_expr(kind: &'static str, attributes: &[(u16, u32)]) -> Expr {
    expression(kind, &Vec::from_iter(attributes.iter().map(|&(kind, value)| u32_attr(kind, value))))
}

fn cmp_expr(value: &[u8], is_equal: bool) -> Expr {
    let operator = u32_attr(2, u32::from(!is_equal));
    expression("cmp", &[u32_attr(1, REG_1), operator, data_attribute(3, value)])
}

fn range_expr(range: &RangeInclusive<u16>, is_inside: bool) -> Expr {
    let first = data_attribute(3, &range.start().to_be_bytes());
    let last = data_attribute(4, &range.end().to_be_bytes());
    expression("range", &[u32_attr(1, REG_1), u32_attr(2, u32::from(!is_inside)), first, last])
}

fn mask_expr(bits: &[u8]) -> Expr {
    bitwise_expr(bits, &vec![0; bits.len()])
}

/// Replaces register 1 with `(register & and) ^ xor`.
fn bitwise_expr(and: &[u8], xor: &[u8]) -> Expr {
    let length = u32_attr(3, u32::try_from(and.len()).unwrap_or_default());
    let and = data_attribute(4, and);
    let xor = data_attribute(5, xor);
    expression("bitwise", &[u32_attr(1, REG_1), u32_attr(2, REG_1), length, and, xor])
}

fn expression(kind: &'static str, attributes: &[Vec<u8>]) -> Expr {
    Expr { kind, set: None, attributes: attributes.concat() }
}

fn data_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    nested(kind, &[attribute(1, value)])
}

/// A device's name or kind, zero-padded to the 16 bytes that the kernel loads into a register.
pub(super) fn padded_name(name: &str) -> Vec<u8> {
    name.bytes().chain([0; 16]).take(16).collect()
}
