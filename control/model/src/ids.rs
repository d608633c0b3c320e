//! Allocation of segment and port IDs, which index the tables that workers read.
//!
//! A worker may still hold a freed ID, as the port of a frame or the segment of a learned address.
//! An ID is therefore `retire`d when its object is removed, and `release`d once every worker has
//! reported a table generation without it. In between it has no owner and can't be allocated.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use dataplane::ids::{PortId, SegmentId};
use pipelines::tables::fdb::PortGeneration;
use thiserror::Error;

use super::id_table::{IdPoolState, IdTable, Owner, Owners};

/// Why a number can't be given or taken back.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Error {
    /// Every number is in use or waits for its grace period.
    #[error(
        "all {total} {what} IDs are taken, {retired} of them waiting for workers to release them"
    )]
    Exhausted {
        /// What the numbers are of.
        what: &'static str,
        /// How many there are.
        total: usize,
        /// How many of them are retired.
        retired: usize,
    },
    /// A number that is not in use was retired.
    #[error("{what} ID {id} is not in use")]
    NotInUse {
        /// What the numbers are of.
        what: &'static str,
        /// The number.
        id: u16,
    },
    /// A number that is not retired was released.
    #[error("{what} ID {id} is not retired")]
    NotRetired {
        /// What the numbers are of.
        what: &'static str,
        /// The number.
        id: u16,
    },
}

/// IDs of one kind. The lowest free ID is allocated first, so that tables stay short.
#[derive(Debug, Clone)]
struct IdPool {
    what: &'static str,
    range: RangeInclusive<u16>,
    /// The lowest number that was never given; `None` when all were.
    fresh: Option<u16>,
    free: BTreeSet<u16>,
    retired: BTreeSet<u16>,
    /// Those that the heddle before this one has given, by their owners.
    kept: BTreeMap<String, u16>,
}

impl IdPool {
    fn new(what: &'static str, range: RangeInclusive<u16>) -> Self {
        let fresh = Some(*range.start());
        let (free, retired, kept) = Default::default();
        Self { what, range, fresh, free, retired, kept }
    }

    fn kept_for(&mut self, owner: Owner<'_>) -> Option<u16> {
        if self.kept.is_empty() { None } else { self.kept.remove(&owner.to_string()) }
    }

    fn allocate(&mut self) -> Result<u16, Error> {
        if let Some(id) = self.free.pop_first() {
            return Ok(id);
        }
        let id = self.fresh.ok_or_else(|| Error::Exhausted {
            what: self.what,
            total: self.range.len(),
            retired: self.retired.len(),
        })?;
        self.fresh = id.checked_add(1).filter(|next| self.range.contains(next));
        Ok(id)
    }

    fn retire(&mut self, id: u16) -> Result<(), Error> {
        let given = self.range.contains(&id) && self.fresh.is_none_or(|fresh| id < fresh);
        let in_use = given && !self.free.contains(&id) && self.retired.insert(id);
        in_use.then_some(()).ok_or(Error::NotInUse { what: self.what, id })
    }

    fn release(&mut self, id: u16) -> Result<(), Error> {
        if !self.retired.remove(&id) {
            return Err(Error::NotRetired { what: self.what, id });
        }
        self.free.insert(id);
        Ok(())
    }
}

/// The numbers of all networks and endpoints.
#[derive(Debug, Clone)]
pub struct Ids {
    segments: IdPool,
    ports: IdPool,
    /// How often each port number has been given.
    generations: HashMap<PortId, PortGeneration>,
}

impl Default for Ids {
    fn default() -> Self {
        Self {
            // Zero is `SegmentId::NONE`.
            segments: IdPool::new("segment", 1..=u16::MAX),
            // The last one is left out, so that 16 bits can also say "no port".
            ports: IdPool::new("port", 0..=u16::MAX - 1),
            generations: HashMap::new(),
        }
    }
}

impl Ids {
    /// The same numbers for the same owners as in another process.
    pub(crate) fn kept(register: IdTable) -> Self {
        let IdTable { segments, ports, generations } = register;
        let mut ids = Self::default();
        for (numbers, kept) in [(&mut ids.segments, segments), (&mut ids.ports, ports)] {
            (numbers.fresh, numbers.free, numbers.kept) = (kept.fresh, kept.free, kept.owners);
        }
        let generation = |(port, number)| Some((PortId(port), PortGeneration::new(number)?));
        ids.generations = generations.into_iter().filter_map(generation).collect();
        ids
    }

    /// What another process needs for that, with the owners of segments and ports.
    pub(crate) fn register(&self, segments: Owners, ports: Owners) -> IdTable {
        let kept = |numbers: &IdPool, owners| {
            let (fresh, free) = (numbers.fresh, numbers.free.clone());
            IdPoolState { fresh, free, owners }
        };
        let generations = self.generations.iter().map(|(port, used)| (port.0, used.number()));
        IdTable {
            segments: kept(&self.segments, segments),
            ports: kept(&self.ports, ports),
            generations: generations.collect(),
        }
    }

    /// Forgets which owners had which numbers. What nobody has asked for is not given again: tables in shared
    /// memory may know it.
    pub(crate) fn forget_owners(&mut self) {
        (self.segments.kept, self.ports.kept) = Default::default();
    }

    /// The number that a network or VLAN had in the process before, or else a new one.
    ///
    /// # Errors
    ///
    /// [`Error::Exhausted`] if none is free.
    pub(crate) fn segment_of(&mut self, owner: Owner<'_>) -> Result<SegmentId, Error> {
        match self.segments.kept_for(owner) {
            Some(segment) => Ok(SegmentId(segment)),
            None => self.allocate_segment(),
        }
    }

    /// The same of a port.
    ///
    /// # Errors
    ///
    /// [`Error::Exhausted`] if none is free.
    pub(crate) fn port_of(&mut self, owner: Owner<'_>) -> Result<PortId, Error> {
        match self.ports.kept_for(owner) {
            Some(port) => Ok(PortId(port)),
            None => self.allocate_port(),
        }
    }

    /// A number for a network.
    ///
    /// # Errors
    ///
    /// [`Error::Exhausted`] if none is free.
    pub fn allocate_segment(&mut self) -> Result<SegmentId, Error> {
        self.segments.allocate().map(SegmentId)
    }

    /// A number for an endpoint, or for the host stack in a network.
    ///
    /// # Errors
    ///
    /// [`Error::Exhausted`] if none is free.
    pub fn allocate_port(&mut self) -> Result<PortId, Error> {
        let port = self.ports.allocate().map(PortId)?;
        let next = self.generations.get(&port).map_or(PortGeneration::FIRST, |used| used.next());
        self.generations.insert(port, next);
        Ok(port)
    }

    /// How often a port number has been given, so that what was learned for an earlier owner is
    /// recognised.
    pub fn generation(&self, port: PortId) -> PortGeneration {
        self.generations.get(&port).copied().unwrap_or(PortGeneration::FIRST)
    }

    /// Gives up a network's number, which starts its grace period.
    ///
    /// # Errors
    ///
    /// [`Error::NotInUse`] if it has no owner.
    pub fn retire_segment(&mut self, id: SegmentId) -> Result<(), Error> {
        self.segments.retire(id.0)
    }

    /// Gives up an endpoint's number, which starts its grace period.
    ///
    /// # Errors
    ///
    /// [`Error::NotInUse`] if it has no owner.
    pub fn retire_port(&mut self, id: PortId) -> Result<(), Error> {
        self.ports.retire(id.0)
    }

    /// Ends the grace period of a network's number.
    ///
    /// # Errors
    ///
    /// [`Error::NotRetired`] if it has none.
    pub fn release_segment(&mut self, id: SegmentId) -> Result<(), Error> {
        self.segments.release(id.0)
    }

    /// Ends the grace period of an endpoint's number.
    ///
    /// # Errors
    ///
    /// [`Error::NotRetired`] if it has none.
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
    fn a_number_rests_until_it_is_released() {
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
    fn mistakes_are_refused() {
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
    fn all_numbers_can_be_given() {
        let mut ids = Ids::default();
        let given: HashSet<_> = std::iter::from_fn(|| ids.allocate_segment().ok()).collect();
        assert_eq!(given.len(), 65_535);
        ids.retire_segment(SegmentId(7)).unwrap();
        let error = ids.allocate_segment().unwrap_err();
        assert_eq!(error, Error::Exhausted { what: "segment", total: 65_535, retired: 1 });
    }

    proptest! {
        /// Against a set of owners: no number has two, and none is given while it is retired.
        #[test]
        fn no_number_has_two_owners(steps in prop::collection::vec((0_u8..3, 0_usize..8), 1..257)) {
            let mut numbers = IdPool::new("test", 3..=8);
            let (mut owned, mut retired) = (Vec::new(), Vec::new());
            for (step, which) in steps {
                match step {
                    0 => match numbers.allocate() {
                        Ok(id) => {
                            prop_assert!(!owned.contains(&id) && !retired.contains(&id));
                            prop_assert!((3..=8).contains(&id));
                            owned.push(id);
                        }
                        Err(_) => prop_assert_eq!(owned.len() + retired.len(), 6),
                    },
                    1 if which < owned.len() => {
                        let id = owned.remove(which);
                        prop_assert!(numbers.retire(id).is_ok());
                        retired.push(id);
                    }
                    2 if which < retired.len() => {
                        prop_assert!(numbers.release(retired.remove(which)).is_ok());
                    }
                    _ => {}
                }
            }
        }
    }
}
