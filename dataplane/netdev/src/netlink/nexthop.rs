//! Resolves the next-hop objects and groups that routes refer to (`linux/nexthop.h`).

use rustix::io::Errno;

use super::raw::{Attributes, RawMessage, attribute};
use super::route::{NextHop, NextHopState};
use super::{Context, Error, Netlink};

const RTM_GETNEXTHOP: u16 = 106;

/// A netlink message for a next hop or a next-hop group. Its header is `struct nhmsg`: family,
/// scope, protocol, a reserved byte, flags.
type NextHopMessage = RawMessage<8>;

const NHA_ID: u16 = 1;
const NHA_GROUP: u16 = 2;
const NHA_OIF: u16 = 5;
const NHA_GATEWAY: u16 = 6;
const NHA_ENCAP_TYPE: u16 = 7;

/// The size of a group member (`struct nexthop_grp`): ID, weight minus one, the weight's upper
/// byte, and two reserved bytes.
const GROUP_MEMBER_LEN: usize = 8;

/// The flags of an unusable next hop (`RTNH_F_DEAD`, `RTNH_F_LINKDOWN`).
const HOP_DOWN_FLAGS: u32 = 1 | 16;

impl Netlink {
    /// Resolves a next-hop ID to one next hop or to the members of a group. Members that were
    /// deleted meanwhile are omitted.
    pub(super) fn next_hops(&mut self, id: u32) -> Result<Vec<NextHop>, Error> {
        let Some(object) = self.query_next_hop(id)? else { return Ok(Vec::new()) };
        let mut hops = Vec::from_iter(parse_hop(&object, 1));
        let members = Attributes(&object.attributes).bytes(NHA_GROUP).unwrap_or_default();
        for &[a, b, c, d, low, high, ..] in members.as_chunks::<GROUP_MEMBER_LEN>().0 {
            let member = self.query_next_hop(u32::from_ne_bytes([a, b, c, d]))?;
            let weight = u16::from_le_bytes([low, high]).saturating_add(1);
            hops.extend(member.and_then(|member| parse_hop(&member, weight)));
        }
        Ok(hops)
    }

    fn query_next_hop(&mut self, id: u32) -> Result<Option<NextHopMessage>, Error> {
        let context = Context { operation: "look up next hop", device: &id.to_string() };
        let attributes = attribute(NHA_ID, &id.to_ne_bytes());
        let request = NextHopMessage { kind: RTM_GETNEXTHOP, header: [0; 8], attributes };
        match self.query(context, request) {
            Err(error) if error.has_errno(Errno::NOENT) => Ok(None),
            result => result,
        }
    }
}

/// Parses a single next hop; `None` for a next-hop group or a blackhole.
fn parse_hop(object: &NextHopMessage, weight: u16) -> Option<NextHop> {
    let [.., a, b, c, d] = object.header;
    let attributes = Attributes(&object.attributes);
    let is_down = u32::from_ne_bytes([a, b, c, d]) & HOP_DOWN_FLAGS != 0;
    Some(NextHop {
        device: attributes.host_order_number(NHA_OIF)?.try_into().ok()?,
        gateway: attributes.address(NHA_GATEWAY),
        weight,
        state: NextHopState::from_flags(is_down, attributes.bytes(NHA_ENCAP_TYPE).is_some()),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{host_with_veth, parse_ip};

    #[test]
    fn route_lookup_resolves_next_hop_objects_and_groups() {
        crate::require_root!();
        let (namespace, index) = host_with_veth();
        namespace.ip("nexthop add id 1 via 192.0.2.2 dev a0");
        namespace.ip("nexthop add id 2 via 2001:db8::2 dev a0");
        namespace.ip("nexthop add id 3 group 1/2,67");
        namespace.ip("nexthop add id 4 blackhole");
        namespace.ip("route add 198.51.100.0/24 nhid 3");
        namespace.ip("route add 198.51.101.0/24 nhid 1");
        let next_hop = |gateway: &str, weight| {
            let gateway = Some(parse_ip(gateway));
            NextHop { device: index, gateway, weight, state: NextHopState::Usable }
        };
        namespace.with_netlink(|nl| {
            for compatible in ["1", "0"] {
                fs::write("/proc/sys/net/ipv4/nexthop_compat_mode", compatible).unwrap();
                let mut hops = |to| nl.route(parse_ip(to), None).unwrap().unwrap().hops;
                let expected = [next_hop("192.0.2.2", 1), next_hop("2001:db8::2", 67)];
                assert_eq!(hops("198.51.100.1"), expected, "{compatible}");
                assert_eq!(hops("198.51.101.1"), expected[..1], "{compatible}");
            }
            assert_eq!(nl.next_hops(4).unwrap(), []);
            assert_eq!(nl.next_hops(5).unwrap(), []);
        });
    }

    const RTM_NEWNEXTHOP: u16 = 104;

    proptest! {
        #[test]
        fn arbitrary_next_hop_messages_are_parsed_safely(
            content in prop_oneof![vec(any::<u8>(), 0..67), vec(0..9u8, 0..257)],
        ) {
            let length = u32::try_from(content.len() + 16).unwrap();
            let header = [&length.to_ne_bytes()[..], &RTM_NEWNEXTHOP.to_ne_bytes(), &[0; 10]].concat();
            let response = NetlinkMessage::<NextHopMessage>::deserialize([header, content].concat());
            let is_decoded = response.is_ok();
            prop_assert!(!is_decoded || length >= 24);
            if let Ok(NetlinkPayload::InnerMessage(object)) = response.map(|response| response.payload) {
                // A message that is too short for a device attribute (`NHA_OIF`) must not yield a
                // next hop.
                prop_assert!(parse_hop(&object, 1).is_none() || length >= 30);
            }
        }
    }
}
