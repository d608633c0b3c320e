//! Descriptors that outlive the process, so that packets and queries wait in the kernel until the
//! next one reads them.
//!
//! The store holds a duplicate of each. A hot restart passes them to the new process, and systemd
//! keeps a copy across crashes and restarts. A start *claims* what it can use, and removes the
//! rest. Dropping the store removes nothing from systemd.
//!
//! Descriptors are stored in groups, such as the queues of one device. Each is named `+`, its
//! kind's letter, its group's hash, `.` and its position. A group is sent from its last descriptor
//! to its first, so a crash or a full store leaves a group without position 0, which the next start
//! discards.
//!
//! systemd passes all names in one environment variable, which the kernel limits to 128 KiB. That
//! is enough for 5,000 of them.

mod manager;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use dataplane::socket_activation::{self, STORED_PREFIX};
use serde::{Deserialize, Serialize};

use crate::descriptors::{FdIndex, FdList};
use crate::hash::fnv1a;
use crate::service_thread::ServiceThread;
use manager::Request;

/// What a group of descriptors is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The queues of an endpoint's device or of a parent.
    Port,
    /// The underlay's sockets.
    Underlay,
    /// The DNS sockets of one network namespace.
    Dns,
}

impl Kind {
    fn prefix(self) -> String {
        let letter = match self {
            Self::Port => 'p',
            Self::Underlay => 'u',
            Self::Dns => 'd',
        };
        format!("{STORED_PREFIX}{letter}")
    }
}

/// The name of a group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Key(String);

impl Key {
    /// `description` must contain everything that decides whether another process can use the
    /// descriptors, and change with their layout.
    pub fn new(kind: Kind, description: &str) -> Self {
        Self(format!("{}{:016x}", kind.prefix(), fnv1a(description.bytes())))
    }

    fn member(&self, position: usize) -> String {
        format!("{}.{position}", self.0)
    }
}

/// The contents of a store, for the new process of a hot restart.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoreHandoff(BTreeMap<Key, Vec<FdIndex>>);

/// A handle on the store; a clone is the same store. The default one is empty, and ends with the
/// process.
#[derive(Debug, Clone, Default)]
pub struct DescriptorStore(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    groups: BTreeMap<Key, Group>,
    manager: Option<ServiceThread<Request>>,
    /// The requests of a hot restart's new process, until the service manager takes it for the main
    /// process.
    backlog: Option<Vec<Request>>,
    last_removal: Option<Instant>,
    is_closed: bool,
}

#[derive(Debug)]
struct Group {
    descriptors: Vec<OwnedFd>,
    /// False for a group of an earlier process that this one does not use yet.
    is_claimed: bool,
}

impl DescriptorStore {
    /// Opens the store with the descriptors that systemd has passed to this process.
    pub fn open() -> Self {
        let mut state = State::connect();
        let (groups, unusable_names) = group_by_name(socket_activation::take_stored());
        state.groups = groups;
        unusable_names.into_iter().for_each(|name| state.send(Request::Remove(name)));
        Self(Arc::new(Mutex::new(state)))
    }

    /// Opens the store with the contents of the old process's. systemd learns of changes only at
    /// [`finish_takeover`](Self::finish_takeover).
    pub fn take_over(handoff: StoreHandoff, files: &mut FdList) -> Self {
        let take_group = |(key, indices): (Key, Vec<FdIndex>)| {
            let descriptors = indices.into_iter().map(|index| files.take(index));
            Some((key, Group::unclaimed(descriptors.collect::<Option<_>>()?)))
        };
        let groups = handoff.0.into_iter().filter_map(take_group).collect();
        Self(Arc::new(Mutex::new(State { groups, backlog: Some(Vec::new()), ..State::connect() })))
    }

    /// Sends systemd the changes since [`take_over`](Self::take_over). Call it after the old
    /// process has exited.
    pub fn finish_takeover(&self) {
        let mut state = self.state();
        state.backlog.take().into_iter().flatten().for_each(|request| state.send(request));
    }

    /// Duplicates the contents for the new process of a hot restart.
    pub fn export(&self, files: &mut FdList) -> io::Result<StoreHandoff> {
        let mut handoff = StoreHandoff::default();
        for (key, group) in &self.state().groups {
            let copies = duplicate(&group.descriptors)?;
            handoff.0.insert(key.clone(), copies.into_iter().map(|copy| files.add(copy)).collect());
        }
        Ok(handoff)
    }

    /// Whether the contents survive a crash.
    pub fn is_persistent(&self) -> bool {
        self.state().manager.is_some()
    }

    /// Returns duplicates of a group that an earlier process has stored, and keeps it in the store.
    /// A group is claimed only once.
    pub fn claim(&self, key: &Key) -> Option<Vec<OwnedFd>> {
        let mut state = self.state();
        let group = state.groups.get_mut(key).filter(|group| !group.is_claimed)?;
        let copies = duplicate(&group.descriptors).ok()?;
        group.is_claimed = true;
        Some(copies)
    }

    /// Stores duplicates of a group, in place of one with the same key. Fails if the process is out
    /// of descriptors.
    pub fn insert(&self, key: &Key, descriptors: &[impl AsFd]) -> io::Result<()> {
        let mut state = self.state();
        state.remove(key);
        if state.is_closed {
            return Ok(());
        }
        let group = Group { descriptors: duplicate(descriptors)?, is_claimed: true };
        if state.manager.is_some() {
            for (position, copy) in duplicate(descriptors)?.into_iter().enumerate().rev() {
                state.send(Request::Store(key.member(position), copy));
            }
        }
        state.groups.insert(key.clone(), group);
        Ok(())
    }

    /// Removes a group. systemd closes its copies a little later.
    pub fn remove(&self, key: &Key) {
        self.state().remove(key);
    }

    /// Removes the groups of this kind that nothing has claimed.
    pub fn remove_unclaimed(&self, kind: Kind) {
        let prefix = kind.prefix();
        self.state().remove_if(|key, group| !group.is_claimed && key.0.starts_with(&prefix));
    }

    /// Removes all groups, and stores no more.
    pub fn close(&self) {
        let mut state = self.state();
        state.is_closed = true;
        state.remove_if(|_, _| true);
    }

    /// When systemd was last told to close a descriptor.
    pub fn last_removal(&self) -> Option<Instant> {
        self.state().last_removal
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn connect() -> Self {
        let manager = manager::connect().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot use systemd's descriptor store: a restart will lose packets");
            None
        });
        Self { manager, ..Self::default() }
    }

    fn remove(&mut self, key: &Key) {
        let count = self.groups.remove(key).map_or(0, |group| group.descriptors.len());
        (0..count).for_each(|position| self.send(Request::Remove(key.member(position))));
    }

    fn remove_if(&mut self, is_stale: impl Fn(&Key, &Group) -> bool) {
        let stale = self.groups.iter().filter(|(key, group)| is_stale(key, group));
        let keys: Vec<Key> = stale.map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| self.remove(key));
    }

    fn send(&mut self, request: Request) {
        let Some(manager) = &self.manager else { return };
        if let Some(backlog) = &mut self.backlog {
            return backlog.push(request);
        }
        if matches!(request, Request::Remove(_)) {
            self.last_removal = Some(Instant::now());
        }
        manager.ask(request);
    }
}

impl Group {
    fn unclaimed(descriptors: Vec<OwnedFd>) -> Self {
        Self { descriptors, is_claimed: false }
    }
}

fn duplicate(descriptors: &[impl AsFd]) -> io::Result<Vec<OwnedFd>> {
    descriptors.iter().map(|descriptor| descriptor.as_fd().try_clone_to_owned()).collect()
}

/// Sorts named descriptors into groups. Also returns the names of those whose group has a missing
/// or a repeated position.
fn group_by_name(named: Vec<(String, OwnedFd)>) -> (BTreeMap<Key, Group>, Vec<String>) {
    let mut members_by_key: BTreeMap<Key, Vec<(String, OwnedFd)>> = BTreeMap::new();
    for (name, descriptor) in named {
        let key = Key(name.split('.').next().unwrap_or_default().to_owned());
        members_by_key.entry(key).or_default().push((name, descriptor));
    }
    let mut groups = BTreeMap::new();
    let mut unusable_names = Vec::new();
    for (key, mut members) in members_by_key {
        // A shorter name has a lower position.
        members.sort_by(|(one, _), (other, _)| (one.len(), one).cmp(&(other.len(), other)));
        let (names, descriptors): (Vec<_>, Vec<_>) = members.into_iter().unzip();
        if names.iter().enumerate().all(|(position, name)| *name == key.member(position)) {
            groups.insert(key, Group::unclaimed(descriptors));
        } else {
            unusable_names.extend(names);
        }
    }
    (groups, unusable_names)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    fn descriptor() -> OwnedFd {
        tempfile::tempfile().unwrap().into()
    }

    #[test]
    fn groups_are_sorted_by_position_and_incomplete_ones_are_discarded() {
        let [whole, partial, repeated] = ["a", "b", "c"].map(|name| Key::new(Kind::Port, name));
        let unusable = [partial.member(1), repeated.member(0), repeated.member(0)];
        let names = (0..17).rev().map(|position| whole.member(position)).chain(unusable.clone());
        let named: Vec<_> = names.map(|name| (name, descriptor())).collect();
        let expected: Vec<_> = named[..17].iter().rev().map(|(_, fd)| fd.as_raw_fd()).collect();

        let (groups, mut unusable_names) = group_by_name(named);
        assert_eq!(Vec::from_iter(groups.keys()), [&whole]);
        assert_eq!(
            Vec::from_iter(groups[&whole].descriptors.iter().map(AsRawFd::as_raw_fd)),
            expected
        );
        unusable_names.sort_by_key(|name| *name != partial.member(1));
        assert_eq!(unusable_names, unusable);
    }

    #[test]
    fn only_claimed_groups_and_other_kinds_survive_the_cleanup_after_a_hot_restart() {
        let [used, unused] = ["a", "b"].map(|name| Key::new(Kind::Port, name));
        let other_kind = Key::new(Kind::Dns, "b");
        let old = DescriptorStore::default();
        for key in [&used, &unused, &other_kind] {
            old.insert(key, &[descriptor(), descriptor()]).unwrap();
        }
        let mut files = FdList::default();
        let new = DescriptorStore::take_over(old.export(&mut files).unwrap(), &mut files);
        assert_eq!(new.claim(&used).map(|group| group.len()), Some(2));
        assert!(new.claim(&used).is_none());
        new.remove_unclaimed(Kind::Port);
        assert_eq!(Vec::from_iter(new.state().groups.keys()), [&other_kind, &used]);
    }
}
