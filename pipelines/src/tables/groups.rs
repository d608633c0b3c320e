//! The multicast group table of networks with IGMP and MLD snooping.
//!
//! The control plane tracks group membership and publishes a port list per group. A packet leaves
//! by the ports of its list and by the open ports, which get every group: they lead to a router, or
//! their membership is not known yet. Link-scoped groups are flooded.

use std::sync::Arc;

use dataplane::ids::{PortId, SegmentId};
use dataplane::pipeline::List;

use crate::tables::maps::Neighbor;
use crate::tables::pages::Pages;
use crate::tables::{Segment, Tables, exact};

/// What prunes the multicast of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snooping {
    /// Where heddle hears listeners: its host stack's port there.
    pub host: PortId,
    /// The ports that get every group, in the order of their numbers.
    pub open: Vec<PortId>,
}

/// The groups that somebody listens to.
pub type Keys = exact::Map<Neighbor, List, 4>;

const _: () = assert!(Keys::BUCKET == 128);

impl exact::Value for List {
    const VACANT: Self = NO_MEMBERS;
}

/// The list of groups without members: only open ports get them.
pub const NO_MEMBERS: List = List(u16::MAX - 1);

/// The maximum number of port lists.
pub const MAX_LISTS: usize = 65_000;

/// Who wants which group: lists of ports, by segment and group. A copy shares what is not changed.
#[derive(Debug, Clone)]
pub struct Groups {
    keys: Keys,
    lists: Pages<Slot>,
    /// The free place that is used next.
    free: Option<u16>,
    /// Places that were used at some time.
    used: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Slot {
    /// The ports of a group, in the order of their numbers.
    Taken(Arc<[PortId]>),
    /// Nothing, and which place is free as well.
    Free(Option<u16>),
}

impl Default for Slot {
    fn default() -> Self {
        Self::Free(None)
    }
}

impl Groups {
    /// No group. The seed is to be random: see [`Map::new`](exact::Map::new).
    pub fn new(seed: u64) -> Self {
        Self { keys: Keys::new(seed), lists: Pages::default(), free: None, used: 0 }
    }

    /// The list of a group; [`NO_MEMBERS`] if nobody has asked for it.
    #[inline]
    pub fn find(&self, group: Neighbor) -> List {
        self.keys.find(group).unwrap_or(NO_MEMBERS)
    }

    /// The ports of a list.
    #[inline]
    pub fn ports(&self, List(list): List) -> &[PortId] {
        match self.lists.row(list.into()) {
            Some(Slot::Taken(ports)) => ports,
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
                *self.lists.row_mut(list.into()) = Slot::Free(self.free.replace(list));
                return true;
            }
            (Some(List(list)), _) => list,
            (None, _) => match self.allocate() {
                Some(list) => list,
                None => return false,
            },
        };
        *self.lists.row_mut(place.into()) = Slot::Taken(ports.into());
        self.keys.insert(group, List(place));
        true
    }

    /// All groups with who wants them, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (Neighbor, &[PortId])> {
        self.keys.iter().map(|(group, list)| (group, self.ports(list)))
    }

    fn allocate(&mut self) -> Option<u16> {
        if let Some(list) = self.free {
            let Some(&Slot::Free(next)) = self.lists.row(list.into()) else { return None };
            self.free = next;
            return Some(list);
        }
        let list = self.used;
        (usize::from(list) < MAX_LISTS).then(|| {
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

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::net::IpAddr;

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
        let most = u16::try_from(MAX_LISTS).unwrap();
        assert!((0..most).all(|group| groups.set(key(1, group), &[PortId(3)])));
        assert!(!groups.set(key(2, 0), &[PortId(3)]));
        assert!(groups.set(key(1, 67), &[PortId(4)]), "who is there may change");
        assert!(groups.set(key(1, 257), &[]) && groups.set(key(2, 0), &[PortId(3)]));
        assert_eq!(groups.ports(groups.find(key(2, 0))), [PortId(3)]);
        assert_eq!(groups.find(key(1, 257)), NO_MEMBERS);
    }
}
