//! Multicast forwarding in networks with IGMP and MLD snooping.
//!
//! The control plane tracks group membership and publishes a port list per group. A packet leaves
//! by the ports of its list and by the open ports, which get every group: they lead to a router, or
//! their membership is not known yet. Link-scoped groups are flooded.

use std::net::IpAddr;
use std::ops::ControlFlow::Break;
use std::sync::Arc;

use dataplane::drops::NO_HOST_STACK;
use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{List, Step, Trace, Verdict};
use dataplane::wire::{icmpv6, igmp, ipv4, ipv6, membership, mld, protocol};

use crate::address::Neighbor;
use crate::classify::Addresses;
use crate::drops;
use crate::exact;
use crate::guard::{layer3, layer4};
use crate::origin::Origin;
use crate::pages::Pages;
use crate::state::WorkerState;
use crate::tables::{Role, Segment, Tables};
use crate::trace::Told;

/// What prunes the multicast of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snooping {
    /// Where heddle hears listeners: its host stack's port there.
    pub host: PortId,
    /// The ports that get every group, in the order of their numbers.
    pub open: Vec<PortId>,
}

/// The source MAC address of heddle's queries, proxy reports and convergence probes. It is the same
/// on every host, since it identifies frames from another heddle.
pub const STATION: MacAddr = MacAddr([0x02, 0x68, 0x65, 0x64, 0x64, 0x6c]);

/// The groups that somebody listens to.
pub type Keys = exact::Map<Neighbor, List, 4>;

const _: () = assert!(Keys::BUCKET == 128);

impl exact::Value for List {
    const VACANT: Self = NOBODY;
}

/// The list of groups without members: only open ports get them.
pub const NOBODY: List = List(u16::MAX - 1);

/// The maximum number of port lists.
pub const MOST_LISTS: usize = 65_000;

/// Who wants which group: lists of ports, by segment and group. A copy shares what is not changed.
#[derive(Debug, Clone)]
pub struct Groups {
    keys: Keys,
    lists: Pages<Place>,
    /// The free place that is used next.
    free: Option<u16>,
    /// Places that were used at some time.
    used: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Place {
    /// The ports of a group, in the order of their numbers.
    Taken(Arc<[PortId]>),
    /// Nothing, and which place is free as well.
    Free(Option<u16>),
}

impl Default for Place {
    fn default() -> Self {
        Self::Free(None)
    }
}

impl Groups {
    /// No group. The seed is to be random: see [`Map::new`](exact::Map::new).
    pub fn new(seed: u64) -> Self {
        Self { keys: Keys::new(seed), lists: Pages::default(), free: None, used: 0 }
    }

    /// The list of a group; [`NOBODY`] if nobody has asked for it.
    #[inline]
    pub fn find(&self, group: Neighbor) -> List {
        self.keys.find(group).unwrap_or(NOBODY)
    }

    /// The ports of a list.
    #[inline]
    pub fn ports(&self, List(list): List) -> &[PortId] {
        match self.lists.row(list.into()) {
            Some(Place::Taken(ports)) => ports,
            _ => &[],
        }
    }

    /// Says who wants a group, in the order of their numbers; nobody takes it out. Answers whether
    /// there was room: without, only open ports get it.
    pub fn set(&mut self, group: Neighbor, ports: &[PortId]) -> bool {
        let place = match (self.keys.find(group), ports) {
            (None, []) => return true,
            (Some(List(list)), []) => {
                self.keys.remove(group);
                *self.lists.row_mut(list.into()) = Place::Free(self.free.replace(list));
                return true;
            }
            (Some(List(list)), _) => list,
            (None, _) => match self.allocate() {
                Some(list) => list,
                None => return false,
            },
        };
        *self.lists.row_mut(place.into()) = Place::Taken(ports.into());
        self.keys.insert(group, List(place));
        true
    }

    /// All groups with who wants them, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (Neighbor, &[PortId])> {
        self.keys.iter().map(|(group, list)| (group, self.ports(list)))
    }

    fn allocate(&mut self) -> Option<u16> {
        if let Some(list) = self.free {
            let Some(&Place::Free(next)) = self.lists.row(list.into()) else { return None };
            self.free = next;
            return Some(list);
        }
        let list = self.used;
        (usize::from(list) < MOST_LISTS).then(|| {
            self.used += 1;
            list
        })
    }
}

impl Tables {
    /// How many ways out a flood may have.
    #[inline]
    pub fn ways(&self, (segment, list): (SegmentId, List)) -> usize {
        match (self.segment(segment), list) {
            (None, _) => 0,
            (Some(row), List::ALL) => row.members.len(),
            (Some(row), list) => row.open().len() + self.groups.ports(list).len(),
        }
    }

    /// One of them; each port is named once.
    #[inline(always)]
    pub fn way(&self, (segment, list): (SegmentId, List), index: usize) -> Option<PortId> {
        let row = self.segment(segment)?;
        if list == List::ALL {
            row.members.get(index).copied()
        } else {
            self.wanted(row, list, index)
        }
    }

    #[inline(never)]
    fn wanted(&self, row: &Segment, list: List, index: usize) -> Option<PortId> {
        let open = row.open();
        if let Some(port) = open.get(index) {
            return Some(*port);
        }
        let port = *self.groups.ports(list).get(index - open.len())?;
        open.binary_search(&port).is_err().then_some(port)
    }
}

impl Segment {
    #[inline]
    fn open(&self) -> &[PortId] {
        self.snooping.as_ref().map_or(&[], |snooping| &snooping.open)
    }
}

/// Ends the walk of a frame for a group: it reaches who wants the group, or all; what listeners say
/// is heard by heddle alone, which speaks for them to others.
#[inline(never)]
pub fn spread<R, T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: Addresses,
    packet: &Packet,
) -> Step<R> {
    // 01:80:c2:00:00:00 to 0f (IEEE 802.1Q-2018, table 8-1): they address bridges themselves.
    if addresses.destination & !0xf == 0x0180_c200_0000 {
        return Break(Verdict::Drop(drops::RESERVED_GROUP));
    }
    let all = Break(Verdict::Flood(from.segment, List::ALL));
    let Some(row) = tables.segment(from.segment) else { return all };
    let Some(snooping) = &row.snooping else { return all };
    if is_message(packet) && !matches!(from.port.role, Role::Host(_)) {
        return Break(overhear(state, from, snooping.host));
    }
    let Some(group) = group(packet) else { return all };
    let list = tables.groups.find(Neighbor { segment: from.segment, address: group.into() });
    state.tell::<T>(|| Told::Group { group: group.into(), known: list != NOBODY });
    Break(Verdict::Flood(from.segment, list))
}

/// Gives what a listener or another heddle says to this one, by its port in the network, within the limit of the sender's.
pub(crate) fn overhear(state: &WorkerState, from: &Origin<'_>, host: PortId) -> Verdict {
    match &from.port.messages {
        Some(limit) if limit.admits(state.now) => Verdict::Punt(host),
        Some(_) => Verdict::Drop(drops::PUNT_LIMIT),
        None => Verdict::Drop(NO_HOST_STACK),
    }
}

/// The group that an IP packet is for, if it may leave its link. Behind a tag there is another link.
#[inline]
fn group(packet: &Packet) -> Option<IpAddr> {
    let group: IpAddr = match packet.layers.kind {
        _ if !packet.layers.are_plain() => return None,
        Kind::Ipv4 => layer3::<ipv4::Header>(packet)?.0.destination().into(),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet)?.0.destination().into(),
        Kind::Arp | Kind::Other | Kind::Malformed => return None,
    };
    (group.is_multicast() && !membership::is_link_scoped(group)).then_some(group)
}

/// Whether a packet says who listens, or asks (IGMP, MLD).
#[inline]
pub fn is_message(packet: &Packet) -> bool {
    let kind = match (packet.layers.kind, packet.layers.protocol) {
        _ if !packet.layers.are_plain() => None,
        (Kind::Ipv4, protocol::IGMP) => {
            layer4::<u8>(packet).map(|(kind, _)| igmp::is_of_membership(*kind))
        }
        (Kind::Ipv6, protocol::ICMPV6) => {
            layer4::<icmpv6::Header>(packet).map(|(header, _)| mld::is_of_membership(header.kind))
        }
        _ => None,
    };
    kind.unwrap_or(false)
}

/// Whether a packet says so to heddle, and reaches nobody else.
#[cold]
pub fn is_heard(
    tables: &Tables,
    segment: SegmentId,
    addresses: Addresses,
    packet: &Packet,
) -> bool {
    let snooped = tables.segment(segment).is_some_and(|row| row.snooping.is_some());
    snooped && addresses.is_to_group() && is_message(packet)
}

/// Whether a peer may say so although its source is none of the peer's stations: another heddle speaks
/// for its listeners, and bridges ask.
pub fn is_of_switch(
    tables: &Tables,
    segment: SegmentId,
    addresses: Addresses,
    packet: &Packet,
) -> bool {
    if !is_heard(tables, segment, addresses, packet) {
        return false;
    }
    let kind = layer4::<u8>(packet).map(|(kind, _)| *kind);
    addresses.source == STATION.to_u64() || matches!(kind, Some(igmp::QUERY | mld::QUERY))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    fn key(segment: u16, group: u16) -> Neighbor {
        let address = IpAddr::from([239, 1, (group >> 8) as u8, (group & 0xff) as u8]).into();
        Neighbor { segment: SegmentId(segment), address }
    }

    proptest! {
        #[test]
        fn lists_agree_with_a_map(
            steps in prop::collection::vec(
                (1u16..4, 0u16..67, prop::collection::btree_set(0u16..9, 0..4)), 0..1000)
        ) {
            let mut groups = Groups::new(0x1234_5678_9abc_def1);
            let mut model = HashMap::new();
            for (segment, group, ports) in steps {
                let ports: Vec<_> = ports.into_iter().map(PortId).collect();
                prop_assert!(groups.set(key(segment, group), &ports));
                match ports.is_empty() {
                    true => model.remove(&key(segment, group)),
                    false => model.insert(key(segment, group), ports),
                };
            }
            let all: HashMap<_, _> = groups.iter().map(|(key, ports)| (key, ports.to_vec())).collect();
            prop_assert_eq!(&all, &model);
            prop_assert!(usize::from(groups.used) <= 3 * 67, "places are used again");
        }
    }

    #[test]
    fn there_is_an_end_of_lists() {
        let mut groups = Groups::new(0x9e37_79b9_7f4a_7c15);
        let most = u16::try_from(MOST_LISTS).unwrap();
        assert!((0..most).all(|group| groups.set(key(1, group), &[PortId(3)])));
        assert!(!groups.set(key(2, 0), &[PortId(3)]));
        assert!(groups.set(key(1, 67), &[PortId(4)]), "who is there may change");
        assert!(groups.set(key(1, 257), &[]) && groups.set(key(2, 0), &[PortId(3)]));
        assert_eq!(groups.ports(groups.find(key(2, 0))), [PortId(3)]);
        assert_eq!(groups.find(key(1, 257)), NOBODY);
    }
}
