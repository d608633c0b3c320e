//! Resolves the next-hop objects and groups that routes refer to (`linux/nexthop.h`).

use std::net::IpAddr;

use netlink_packet_core::{
    DecodeError, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable, NlaBuffer, NlasIterator,
};
use rustix::io::Errno;

use super::route::{NextHop, NextHopState};
use super::{Error, Netlink, Subject};

const RTM_NEWNEXTHOP: u16 = 104;
const RTM_GETNEXTHOP: u16 = 106;

/// `struct nhmsg`: family, scope, protocol, a byte of nothing, flags.
const HEADER_BYTES: usize = 8;

const NHA_ID: u16 = 1;
const NHA_GROUP: u16 = 2;
const NHA_OIF: u16 = 5;
const NHA_GATEWAY: u16 = 6;
const NHA_ENCAP_TYPE: u16 = 7;

/// The bytes of a member of a group (`struct nexthop_grp`): number, weight without one, the weight's
/// upper byte, two bytes of nothing.
const MEMBER_BYTES: usize = 8;

/// The flags of one that packets can't take (`RTNH_F_DEAD`, `RTNH_F_LINKDOWN`).
const DOWN: u32 = 1 | 16;

/// A next hop or a group of them; as a question only its number.
#[derive(Debug, Default)]
struct Object {
    id: u32,
    flags: u32,
    device: Option<u32>,
    gateway: Option<IpAddr>,
    encapsulated: bool,
    /// The numbers of a group's members, with their weights.
    members: Vec<(u32, u16)>,
}

impl Netlink {
    /// The next hops behind a number that a route names: one, or those of a group. What is gone
    /// meanwhile is left out.
    pub(super) fn next_hops(&mut self, id: u32) -> Result<Vec<NextHop>, Error> {
        let Some(object) = self.next_hop(id)? else { return Ok(Vec::new()) };
        let mut hops: Vec<_> = object.hop(1).into_iter().collect();
        for (id, weight) in &object.members {
            hops.extend(self.next_hop(*id)?.and_then(|member| member.hop(*weight)));
        }
        Ok(hops)
    }

    fn next_hop(&mut self, id: u32) -> Result<Option<Object>, Error> {
        let name = id.to_string();
        let subject = Subject { operation: "look up next hop", device: &name };
        match self.query(subject, Object { id, ..Object::default() }) {
            Err(error) if error.is(Errno::NOENT) => Ok(None),
            found => found,
        }
    }
}

impl Object {
    fn hop(&self, weight: u16) -> Option<NextHop> {
        let standing = match (self.flags & DOWN, self.encapsulated) {
            (0, false) => NextHopState::Usable,
            (0, true) => NextHopState::Encapsulated,
            _ => NextHopState::Down,
        };
        Some(NextHop { device: self.device?, gateway: self.gateway, weight, standing })
    }

    fn read(&mut self, attribute: &NlaBuffer<&[u8]>) -> Result<(), DecodeError> {
        let value = attribute.value();
        match attribute.kind() {
            NHA_ID => self.id = number(value)?,
            NHA_OIF => self.device = Some(number(value)?),
            NHA_GATEWAY => self.gateway = Some(address(value)?),
            NHA_ENCAP_TYPE => self.encapsulated = true,
            NHA_GROUP => {
                for member in value.chunks_exact(MEMBER_BYTES) {
                    let weight = u16::from_le_bytes([member[4], member[5]]);
                    self.members.push((number(&member[..4])?, weight.saturating_add(1)));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl NetlinkSerializable for Object {
    fn message_type(&self) -> u16 {
        RTM_GETNEXTHOP
    }

    fn buffer_len(&self) -> usize {
        HEADER_BYTES + 8
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer[..HEADER_BYTES].fill(0);
        let attribute = [8u16.to_ne_bytes(), NHA_ID.to_ne_bytes()].concat();
        buffer[HEADER_BYTES..][..4].copy_from_slice(&attribute);
        buffer[HEADER_BYTES + 4..][..4].copy_from_slice(&self.id.to_ne_bytes());
    }
}

impl NetlinkDeserializable for Object {
    type Error = DecodeError;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let kind = header.message_type;
        if kind != RTM_NEWNEXTHOP {
            return Err(DecodeError::from(format!("a message of type {kind} is not a next hop")));
        }
        let (Some(flags), Some(attributes)) =
            (payload.get(4..HEADER_BYTES), payload.get(HEADER_BYTES..))
        else {
            return Err(DecodeError::from(format!("{} bytes are not a next hop", payload.len())));
        };
        let mut object = Self { flags: number(flags)?, ..Self::default() };
        for attribute in NlasIterator::new(attributes) {
            object.read(&attribute?)?;
        }
        Ok(object)
    }
}

fn number(bytes: &[u8]) -> Result<u32, DecodeError> {
    let wrong = |_| DecodeError::from(format!("{bytes:02x?} is not a 32-bit number"));
    bytes.try_into().map(u32::from_ne_bytes).map_err(wrong)
}

fn address(bytes: &[u8]) -> Result<IpAddr, DecodeError> {
    match (<[u8; 4]>::try_from(bytes), <[u8; 16]>::try_from(bytes)) {
        (Ok(four), _) => Ok(four.into()),
        (_, Ok(six)) => Ok(six.into()),
        _ => Err(DecodeError::from(format!("{bytes:02x?} is not an address"))),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use netlink_packet_core::NetlinkMessage;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::route::tests::{host, ip};
    use super::*;

    #[test]
    fn a_route_that_only_names_its_next_hops_is_found_with_all_of_them() {
        let (guard, index) = host();
        for words in [
            "id 1 via 192.0.2.2 dev a0",
            "id 2 via 2001:db8::2 dev a0",
            "id 3 group 1/2,67",
            "id 4 blackhole",
        ] {
            ip(&guard, &format!("nexthop add {words}"));
        }
        ip(&guard, "route add 198.51.100.0/24 nhid 3");
        ip(&guard, "route add 198.51.101.0/24 nhid 1");
        let hop = |gateway: &str, weight| {
            let gateway = Some(gateway.parse().unwrap());
            NextHop { device: index, gateway, weight, standing: NextHopState::Usable }
        };
        let work = || {
            let mut nl = Netlink::open().unwrap();
            for compatible in ["1", "0"] {
                fs::write("/proc/sys/net/ipv4/nexthop_compat_mode", compatible).unwrap();
                let mut hops =
                    |to: &str| nl.route(to.parse().unwrap(), None).unwrap().unwrap().hops;
                let both = [hop("192.0.2.2", 1), hop("2001:db8::2", 67)];
                assert_eq!(hops("198.51.100.1"), both, "{compatible}");
                assert_eq!(hops("198.51.101.1"), both[..1], "{compatible}");
            }
            assert_eq!(nl.next_hops(4).unwrap(), []);
            assert_eq!(nl.next_hops(5).unwrap(), []);
        };
        guard.netns.run(work).unwrap();
    }

    proptest! {
        #[test]
        fn whatever_an_answer_holds_reading_it_ends(
            content in prop_oneof![vec(any::<u8>(), 0..67), vec(0..9u8, 0..257)],
        ) {
            let length = u32::try_from(content.len() + 16).unwrap();
            let head = [&length.to_ne_bytes()[..], &RTM_NEWNEXTHOP.to_ne_bytes(), &[0; 10]].concat();
            let answer = NetlinkMessage::<Object>::deserialize(&[head, content].concat());
            let long = answer.is_ok();
            prop_assert!(!long || length >= 24);
        }
    }
}
