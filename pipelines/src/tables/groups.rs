//! The multicast group table of networks with IGMP and MLD snooping.
//!
//! The control plane tracks group membership and publishes a port list per group. A packet leaves
//! by the ports of its list and by the *open* ports, which receive every group: they lead to a
//! router, or their membership is not known yet. Link-scoped groups are flooded.

use std::sync::Arc;

use dataplane::ids::{PortId, SegmentId};
use dataplane::pipeline::List;

use crate::tables::maps::Neighbor;
use crate::tables::pages::Pages;
use crate::tables::{Segment, Tables, exact};

/// The IGMP and MLD snooping state of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snooping {
    /// The host stack's port, which receives membership reports.
    pub host: PortId,
    /// The sorted ports that receive every group.
    pub open: Vec<PortId>,
}

/// The port list of each group that has members.
pub type Keys = exact::Map<Neighbor, List, 4>;

const _: () = assert!(Keys::BUCKET == 128);

impl exact::Value for List {
    const VACANT: Self = NO_MEMBERS;
}

/// The port list of a group without members. Its packets go only to multicast router ports and
/// ports of unknown membership.
pub const NO_MEMBERS: List = List(u16::MAX - 1);

/// The maximum number of port lists.
pub const MAX_LISTS: usize = 65_000;

/// The member ports of each multicast group, by segment and group address. Clones share unchanged
/// pages.
#[derive(Debug, Clone)]
pub struct Groups {
    keys: Keys,
    lists: Pages<Slot>,
    first_free: Option<u16>,
    /// The number of slots that have ever been allocated.
    slot_count: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Slot {
    /// The sorted member ports of a group.
    Taken(Arc<[PortId]>),
    /// A free slot, with the next one in the free list.
    Free(Option<u16>),
}

impl Default for Slot {
    fn default() -> Self {
        Self::Free(None)
    }
}

impl Groups {
    /// Creates an empty table. The seed must be random: see [`Map::new`](exact::Map::new).
    pub fn new(seed: u64) -> Self {
        Self { keys: Keys::new(seed), lists: Pages::default(), first_free: None, slot_count: 0 }
    }

    /// The port list of a group; [`NO_MEMBERS`] if it has no members.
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

    /// Sets a group's sorted member ports; an empty slice removes the group. Returns false if the
    /// table is full, in which case the group reaches only the ports that receive every group.
    pub fn set(&mut self, group: Neighbor, ports: &[PortId]) -> bool {
        let old_list = self.keys.find(group).map(|List(list)| list);
        if ports.is_empty() {
            if let Some(list) = old_list {
                self.keys.remove(group);
                *self.lists.row_mut(list.into()) = Slot::Free(self.first_free.replace(list));
            }
            return true;
        }
        let Some(slot) = old_list.or_else(|| self.allocate_list()) else { return false };
        *self.lists.row_mut(slot.into()) = Slot::Taken(ports.into());
        self.keys.insert(group, List(slot));
        true
    }

    /// All groups with their member ports, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (Neighbor, &[PortId])> {
        self.keys.iter().map(|(group, list)| (group, self.ports(list)))
    }

    fn allocate_list(&mut self) -> Option<u16> {
        if let Some(list) = self.first_free {
            let Some(&Slot::Free(next)) = self.lists.row(list.into()) else { return None };
            self.first_free = next;
            return Some(list);
        }
        let list = self.slot_count;
        (usize::from(list) < MAX_LISTS).then(|| {
            self.slot_count += 1;
            list
        })
    }
}

impl Tables {
    /// An upper bound on the number of egress ports of a flood.
    #[inline]
    pub fn max_egress_ports(&self, (segment, list): (SegmentId, List)) -> usize {
        match (self.segment(segment), list) {
            (None, _) => 0,
            (Some(row), List::ALL) => row.members.len(),
            (Some(row), list) => row.all_group_ports().len() + self.groups.ports(list).len(),
        }
    }

    /// The egress port at `index` of a flood. Each port occurs at most once.
    #[inline(always)]
    pub fn egress_port(&self, (segment, list): (SegmentId, List), index: usize) -> Option<PortId> {
        let network = self.segment(segment)?;
        if list == List::ALL {
            network.members.get(index).copied()
        } else {
            self.member_port(network, list, index)
        }
    }

    #[inline(never)]
    fn member_port(&self, row: &Segment, list: List, index: usize) -> Option<PortId> {
        let all_group_ports = row.all_group_ports();
        if let Some(port) = all_group_ports.get(index) {
            return Some(*port);
        }
        let port = *self.groups.ports(list).get(index - all_group_ports.len())?;
        all_group_ports.binary_search(&port).is_err().then_some(port)
    }
}

impl Segment {
    #[inline]
    fn all_group_ports(&self) -> &[PortId] {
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
        fn group_table_agrees_with_a_hash_map(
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
            let contents: HashMap<_, _> = groups.iter().map(|(key, ports)| (key, ports.to_vec())).collect();
            prop_assert_eq!(&contents, &model);
            prop_assert!(usize::from(groups.slot_count) <= 3 * 67, "slots are reused");
        }
    }

    #[test]
    fn full_table_refuses_new_groups_until_one_is_removed() {
        let mut groups = Groups::new(0x9e37_79b9_7f4a_7c15);
        let group_count = u16::try_from(MAX_LISTS).unwrap();
        assert!((0..group_count).all(|group| groups.set(key(1, group), &[PortId(3)])));
        assert!(!groups.set(key(2, 0), &[PortId(3)]));
        assert!(groups.set(key(1, 67), &[PortId(4)]), "an existing group can still change");
        assert!(groups.set(key(1, 257), &[]) && groups.set(key(2, 0), &[PortId(3)]));
        assert_eq!(groups.ports(groups.find(key(2, 0))), [PortId(3)]);
        assert_eq!(groups.find(key(1, 257)), NO_MEMBERS);
    }
}
