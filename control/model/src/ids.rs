//! Allocation of segment and port IDs, which index the tables that workers read.
//!
//! A worker may still hold a freed ID, as the port of a frame or the segment of a learned address.
//! An ID is therefore `retire`d when its object is removed, and `release`d once every worker has
//! reported a table generation without it. In between it has no owner and can't be allocated.

use std::collections::{BTreeSet, HashMap};
use std::ops::RangeInclusive;

use dataplane::ids::{PortId, SegmentId};
use pipelines::tables::fdb::PortGeneration;
use thiserror::Error;

use super::id_table::{IdPoolState, IdTable, Owner, Owners};

/// An error of ID allocation.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(
        "all {total} {what} IDs are taken, {retired} of them waiting for workers to release them"
    )]
    Exhausted { what: &'static str, total: usize, retired: usize },
    #[error("{what} ID {id} is not in use")]
    NotInUse { what: &'static str, id: u16 },
    #[error("{what} ID {id} is not retired")]
    NotRetired { what: &'static str, id: u16 },
}

/// An allocator for one kind of ID. It hands out the lowest free ID, so that tables indexed by ID
/// stay short.
#[derive(Debug, Clone)]
struct IdPool {
    kind_name: &'static str,
    range: RangeInclusive<u16>,
    /// The allocator's state. Its `owners` map holds the assignments imported from the previous
    /// process in a hot restart.
    state: IdPoolState,
    retired_ids: BTreeSet<u16>,
}

impl IdPool {
    fn new(kind_name: &'static str, range: RangeInclusive<u16>) -> Self {
        let state = IdPoolState { next_unused: Some(*range.start()), ..IdPoolState::default() };
        Self { kind_name, range, state, retired_ids: BTreeSet::new() }
    }

    fn take_inherited_id(&mut self, owner: Owner<'_>) -> Option<u16> {
        let owners = &mut self.state.owners;
        if owners.is_empty() { None } else { owners.remove(&owner.to_string()) }
    }

    fn allocate(&mut self) -> Result<u16, Error> {
        let Self { kind_name, range, state, retired_ids } = self;
        if let Some(id) = state.free.pop_first() {
            return Ok(id);
        }
        let id = state.next_unused.ok_or(Error::Exhausted {
            what: kind_name,
            total: range.len(),
            retired: retired_ids.len(),
        })?;
        state.next_unused = id.checked_add(1).filter(|next| range.contains(next));
        Ok(id)
    }

    fn retire(&mut self, id: u16) -> Result<(), Error> {
        let IdPoolState { next_unused, free, .. } = &self.state;
        let was_allocated = self.range.contains(&id) && next_unused.is_none_or(|next| id < next);
        let was_in_use = was_allocated && !free.contains(&id) && self.retired_ids.insert(id);
        was_in_use.then_some(()).ok_or(Error::NotInUse { what: self.kind_name, id })
    }

    fn release(&mut self, id: u16) -> Result<(), Error> {
        if !self.retired_ids.remove(&id) {
            return Err(Error::NotRetired { what: self.kind_name, id });
        }
        self.state.free.insert(id);
        Ok(())
    }
}

/// The allocators of segment and port IDs.
#[derive(Debug, Clone)]
pub struct Ids {
    segments: IdPool,
    ports: IdPool,
    /// The generation of each port ID, which advances whenever the ID is reallocated.
    generations: HashMap<PortId, PortGeneration>,
}

impl Default for Ids {
    fn default() -> Self {
        Self {
            // Segment IDs start at 1, because 0 is `SegmentId::NONE`.
            segments: IdPool::new("segment", 1..=u16::MAX),
            // `u16::MAX` is left out, so that it can mean "no port".
            ports: IdPool::new("port", 0..=u16::MAX - 1),
            generations: HashMap::new(),
        }
    }
}

impl Ids {
    /// Restores the ID assignments that the previous process exported for a hot restart.
    pub(crate) fn import(table: IdTable) -> Self {
        let IdTable { segments, ports, generations } = table;
        let mut ids = Self::default();
        ids.segments.state = segments;
        ids.ports.state = ports;
        let decode_entry = |(port, number)| Some((PortId(port), PortGeneration::new(number)?));
        ids.generations = generations.into_iter().filter_map(decode_entry).collect();
        ids
    }

    /// Exports the allocators' state, with the owners of the segments and ports.
    pub(crate) fn export(&self, segments: Owners, ports: Owners) -> IdTable {
        let generations = self.generations.iter().map(|(port, last)| (port.0, last.number()));
        IdTable {
            segments: IdPoolState { owners: segments, ..self.segments.state.clone() },
            ports: IdPoolState { owners: ports, ..self.ports.state.clone() },
            generations: generations.collect(),
        }
    }

    /// Drops the assignments imported in a hot restart. IDs that no object claimed stay allocated,
    /// because shared tables may still refer to them.
    pub(crate) fn clear_inherited(&mut self) {
        (self.segments.state.owners, self.ports.state.owners) = Default::default();
    }

    /// The segment ID that `owner` had in the previous process, or else a new one.
    pub(crate) fn assign_segment(&mut self, owner: Owner<'_>) -> Result<SegmentId, Error> {
        self.segments
            .take_inherited_id(owner)
            .map_or_else(|| self.segments.allocate(), Ok)
            .map(SegmentId)
    }

    /// The port ID that `owner` had in the previous process, or else a new one.
    pub(crate) fn assign_port(&mut self, owner: Owner<'_>) -> Result<PortId, Error> {
        self.ports.take_inherited_id(owner).map(PortId).map_or_else(|| self.allocate_port(), Ok)
    }

    /// Allocates a segment ID, if one is free.
    pub fn allocate_segment(&mut self) -> Result<SegmentId, Error> {
        self.segments.allocate().map(SegmentId)
    }

    /// Allocates a port ID, if one is free, and advances its generation.
    pub fn allocate_port(&mut self) -> Result<PortId, Error> {
        let port = self.ports.allocate().map(PortId)?;
        let generation =
            self.generations.get(&port).map_or(PortGeneration::FIRST, |last| last.next());
        self.generations.insert(port, generation);
        Ok(port)
    }

    /// The generation of a port ID. It lets the MAC table detect entries that were learned before
    /// the ID was reused.
    pub fn generation(&self, port: PortId) -> PortGeneration {
        self.generations.get(&port).copied().unwrap_or(PortGeneration::FIRST)
    }

    /// Marks a segment ID, which must be in use, as retired. It cannot be reallocated until it is
    /// released.
    pub fn retire_segment(&mut self, id: SegmentId) -> Result<(), Error> {
        self.segments.retire(id.0)
    }

    /// Marks a port ID, which must be in use, as retired. It cannot be reallocated until it is
    /// released.
    pub fn retire_port(&mut self, id: PortId) -> Result<(), Error> {
        self.ports.retire(id.0)
    }

    /// Makes a retired segment ID available again, once no worker refers to it.
    pub fn release_segment(&mut self, id: SegmentId) -> Result<(), Error> {
        self.segments.release(id.0)
    }

    /// Makes a retired port ID available again, once no worker refers to it.
    pub fn release_port(&mut self, id: PortId) -> Result<(), Error> {
        self.ports.release(id.0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn retired_id_is_not_reused_until_released() {
        let mut ids = Ids::default();
        let (first, second) = (ids.allocate_port().unwrap(), ids.allocate_port().unwrap());
        assert_eq!((first, second), (PortId(0), PortId(1)));
        ids.retire_port(first).unwrap();
        assert_eq!(ids.allocate_port(), Ok(PortId(2)));
        ids.release_port(first).unwrap();
        assert_eq!(ids.generation(first), PortGeneration::FIRST);
        assert_eq!(ids.allocate_port(), Ok(first));
        assert_eq!(ids.generation(first), PortGeneration::FIRST.next());
    }

    #[test]
    fn only_used_ids_can_be_retired_and_only_retired_ids_released() {
        let mut ids = Ids::default();
        let id = ids.allocate_segment().unwrap();
        assert_eq!(id, SegmentId(1));
        assert!(ids.release_segment(id).is_err());
        ids.retire_segment(id).unwrap();
        assert!(ids.retire_segment(id).is_err());
        ids.release_segment(id).unwrap();
        assert!(ids.retire_segment(id).is_err() && ids.release_segment(id).is_err());
        assert!(ids.retire_segment(SegmentId::NONE).is_err());
        assert!(ids.retire_segment(SegmentId(2)).is_err());
    }

    #[test]
    fn every_segment_id_can_be_allocated() {
        let mut ids = Ids::default();
        let segments: HashSet<_> = std::iter::from_fn(|| ids.allocate_segment().ok()).collect();
        assert_eq!(segments.len(), 65_535);
        ids.retire_segment(SegmentId(7)).unwrap();
        let error = ids.allocate_segment().unwrap_err();
        assert_eq!(error, Error::Exhausted { what: "segment", total: 65_535, retired: 1 });
    }

    proptest! {
        #[test]
        fn allocated_ids_are_never_in_use_or_retired(operations in prop::collection::vec((0_u8..3, 0_usize..8), 1..257)) {
            let mut pool = IdPool::new("test", 3..=8);
            let (mut owned_ids, mut retired_ids) = (Vec::new(), Vec::new());
            for (operation, index) in operations {
                match operation {
                    0 => match pool.allocate() {
                        Ok(id) => {
                            prop_assert!(!owned_ids.contains(&id) && !retired_ids.contains(&id));
                            prop_assert!((3..=8).contains(&id));
                            owned_ids.push(id);
                        }
                        Err(_) => prop_assert_eq!(owned_ids.len() + retired_ids.len(), 6),
                    },
                    1 if index < owned_ids.len() => {
                        let id = owned_ids.remove(index);
                        prop_assert!(pool.retire(id).is_ok());
                        retired_ids.push(id);
                    }
                    2 if index < retired_ids.len() => {
                        prop_assert!(pool.release(retired_ids.remove(index)).is_ok());
                    }
                    _ => {}
                }
            }
        }
    }
}
