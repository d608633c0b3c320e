//! Decodes the iptables extensions in rules of iptables-nft. Their data are the structs of
//! `linux/netfilter/xt_*.h`, in host byte order.

use netdev::netlink::nftables::Attributes;

use super::super::packet::{Field, RTN_LOCAL, RTN_UNICAST, TCP_FLAGS_OFFSET};
use super::super::ruleset::{Action, Condition, Rule};

pub(super) fn add_match(rule: &mut Rule, attrs: Attributes<'_>) {
    let name = attrs.text(1).unwrap_or_default();
    let revision = attrs.number(2).unwrap_or(0);
    if name == "comment" {
        rule.comment = attrs.text(3);
        return;
    }
    let conditions = decode_match(&name, revision, MatchData(attrs.bytes(3).unwrap_or_default()));
    rule.conditions.extend(conditions.unwrap_or_else(|| vec![Condition::Unknown]));
}

pub(super) fn target_action(name: &str) -> Action {
    match name {
        "REJECT" | "TARPIT" => Action::Drop,
        "NFQUEUE" | "QUEUE" | "SYNPROXY" => Action::Unknown,
        _ => Action::Continue,
    }
}

/// A condition on the destination's route type. Bit `n` of `types` selects the `RTN_*` type with
/// number `n`.
pub(super) fn dst_type_match(types: u16) -> Condition {
    let route_types = [RTN_UNICAST, RTN_LOCAL].into_iter().filter(|kind| types & 1 << kind != 0);
    let ranges = route_types.map(|kind| kind.to_ne_bytes().to_vec()..=kind.to_ne_bytes().to_vec());
    Condition::in_ranges(Field::DestinationType, ranges.collect())
}

/// A condition that the ICMP type equals `kind`. As in iptables, 255 matches every type.
pub(super) fn icmp_type_match(kind: u8) -> Condition {
    match kind {
        u8::MAX => Condition::Constant(true),
        _ => Condition::equals(Field::Transport(0, 1), vec![kind]),
    }
}

/// The bytes of an iptables match extension's C struct.
#[derive(Clone, Copy)]
struct MatchData<'a>(&'a [u8]);

impl MatchData<'_> {
    fn u8_at(self, offset: usize) -> Option<u8> {
        self.0.get(offset).copied()
    }

    fn u16_at(self, offset: usize) -> Option<u16> {
        Some(u16::from_ne_bytes(*self.0.get(offset..)?.first_chunk()?))
    }

    fn u32_at(self, offset: usize) -> Option<u32> {
        Some(u32::from_ne_bytes(*self.0.get(offset..)?.first_chunk()?))
    }
}

fn decode_match(name: &str, revision: u32, info: MatchData<'_>) -> Option<Vec<Condition>> {
    let condition = match (name, revision) {
        ("tcp", 0) => return tcp_conditions(info),
        ("udp", 0) => return port_conditions(info, info.u8_at(8)?),
        ("multiport", 1) => decode_multiport(info)?,
        ("state", 0) => Condition::any_bit(Field::State, info.u32_at(0)?),
        ("conntrack", 2 | 3) => decode_conntrack(info)?,
        ("icmp" | "icmp6", 0) => {
            icmp_type_match(info.u8_at(0)?).negated_if(info.u8_at(3)? & 1 != 0)
        }
        // An `addrtype` match is supported only if it tests the destination and has no flag other
        // than `XT_ADDRTYPE_INVERT_DEST`.
        ("addrtype", 1) if info.u16_at(0)? == 0 && info.u32_at(4)? & !2 == 0 => {
            dst_type_match(info.u16_at(2)?).negated_if(info.u32_at(4)? != 0)
        }
        // Evaluated packets are assumed to pass the reverse path filter. The flag is
        // `XT_RPFILTER_INVERT`.
        ("rpfilter", 0) => Condition::Constant(info.u8_at(0)? & 8 == 0),
        // Simulated packets have no IPv6 routing header, so the `rt` extension never matches.
        ("rt", _) => Condition::Constant(false),
        _ => return None,
    };
    Some(vec![condition])
}

/// Decodes `struct xt_tcp` into conditions on the ports and the TCP flags.
fn tcp_conditions(info: MatchData<'_>) -> Option<Vec<Condition>> {
    let option = info.u8_at(8)?;
    let mask = info.u8_at(9)?;
    let flags = info.u8_at(10)?;
    let invert_flags = info.u8_at(11)?;
    let flags = Condition::masked(Field::Transport(TCP_FLAGS_OFFSET, 1), vec![mask], vec![flags]);
    let mut conditions = port_conditions(info, invert_flags)?;
    conditions.push(flags.negated_if(invert_flags & 4 != 0));
    (option == 0).then_some(conditions)
}

/// The source and destination port ranges at the start of `struct xt_tcp` and `struct xt_udp`.
fn port_conditions(info: MatchData<'_>, invert_flags: u8) -> Option<Vec<Condition>> {
    let port_condition = |offset: usize, bit: u8| {
        let condition = match (info.u16_at(2 * offset)?, info.u16_at(2 * offset + 2)?) {
            (0, u16::MAX) => Condition::Constant(true),
            range => Condition::port_in(offset, [range]),
        };
        Some(condition.negated_if(invert_flags & bit != 0))
    };
    Some(vec![port_condition(0, 1)?, port_condition(2, 2)?])
}

/// Decodes `struct xt_multiport_v1`: direction, port count, 15 ports, 15 flags that mark the start
/// of a range, invert flag.
fn decode_multiport(info: MatchData<'_>) -> Option<Condition> {
    let port_offset = *[0, 2].get(usize::from(info.u8_at(0)?))?;
    let mut ranges = Vec::new();
    let mut index = 0;
    while index < usize::from(info.u8_at(1)?) {
        let end_index = index + usize::from(info.u8_at(32 + index)? != 0);
        ranges.push((info.u16_at(2 + 2 * index)?, info.u16_at(2 + 2 * end_index)?));
        index = end_index + 1;
    }
    Some(Condition::port_in(port_offset, ranges).negated_if(info.u8_at(47)? != 0))
}

/// Decodes `struct xt_conntrack_mtinfo2` or `xt_conntrack_mtinfo3`; `None` if it tests more than
/// the conntrack state.
fn decode_conntrack(info: MatchData<'_>) -> Option<Condition> {
    const STATE_FLAG: u16 = 1;
    const ALIAS_FLAG: u16 = 1 << 13;
    let flags = info.u16_at(146)?;
    let invert_flags = info.u16_at(148)?;
    let states = info.u16_at(150)?;
    let condition = Condition::any_bit(Field::XtState, states.into());
    (flags & !ALIAS_FLAG == STATE_FLAG)
        .then(|| condition.negated_if(invert_flags & STATE_FLAG != 0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_match_data_is_decoded_without_a_panic(
            name in "tcp|udp|multiport|state|conntrack|icmp|addrtype",
            revision in 0..4_u32,
            bytes in prop::collection::vec(any::<u8>(), 0..167),
        ) {
            let result = decode_match(&name, revision, MatchData(&bytes));
            prop_assert!(result.is_none() || bytes.len() >= 4);
        }
    }
}
