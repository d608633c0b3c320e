//! The invariant checker: it tracks allocations as hosts see them, and fails as soon as two
//! overlap.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use model::ipam::{QUARANTINE, Record};
use tokio::sync::watch;

use crate::ipam_client::grants::GrantStore;
use crate::{AddressBlock, HeldGrants, HostId};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// Each reply's time, host and log index.
    pub(super) replies: Vec<(Duration, HostId, u64)>,
    pub(super) container_count: usize,
}

#[derive(Default)]
pub(super) struct InvariantChecker {
    /// Each host's own list of its grants. For a killed host, this is its last list.
    pub(super) grants: BTreeMap<HostId, watch::Receiver<HeldGrants>>,
    containers: BTreeMap<(String, IpAddr), (HostId, String)>,
    /// The lease record that each host is currently writing to disk. It may or may not survive a
    /// crash.
    pub(super) pending_writes: BTreeMap<HostId, Record>,
    /// When a host released an address, by host, VNI and address.
    released_at: BTreeMap<(HostId, u32, IpAddr), Duration>,
    pub(super) newest_index: u64,
    pub(super) history: History,
}

impl InvariantChecker {
    /// Checks that a restarted host has every container that it had committed.
    pub(super) fn check_restart(&mut self, id: HostId, grants: &GrantStore, leases: &[Record]) {
        self.grants.insert(id, grants.watch());
        let in_flight =
            self.pending_writes.remove(&id).map(|record| (record.network, record.address));
        let mut expected: BTreeMap<_, _> =
            self.containers.extract_if(.., |_, (host, _)| *host == id).collect();
        for Record { network, address, lease } in leases {
            let lease = lease.as_ref().filter(|lease| lease.rests_until.is_none());
            let Some(lease) = lease else { continue };
            let (key, container) = ((network.clone(), *address), (id, lease.owner.clone()));
            let old_container = expected.remove(&key);
            assert!(old_container.as_ref() == Some(&container) || in_flight.as_ref() == Some(&key));
            assert_eq!(self.containers.insert(key, container), None);
        }
        expected.retain(|key, _| Some(key) != in_flight.as_ref());
        assert!(expected.is_empty(), "{expected:?} are gone");
        self.assert_no_conflicts();
    }

    /// Notes that a host has finished writing its pending lease record. `vni` is that of the
    /// record's network.
    pub(super) fn finish_write(&mut self, id: HostId, vni: u32, now: Duration) {
        let Record { network, address, lease } = self.pending_writes.remove(&id).unwrap();
        let lease = lease.unwrap();
        let (key, container) = ((network, address), (id, lease.owner));
        if lease.rests_until.is_some() {
            assert_eq!(self.containers.remove(&key), Some(container));
            self.released_at.insert((id, vni, address), now);
            return;
        }
        if let Some(time) = self.released_at.remove(&(id, vni, address)) {
            assert!(now - time >= QUARANTINE, "{address} was used at {time:?}");
        }
        assert_eq!(self.containers.insert(key, container), None);
        self.history.container_count += 1;
        self.assert_no_conflicts();
    }

    /// Checks that no block or port has two holders, and that each container's address belongs to
    /// its host.
    pub(super) fn assert_no_conflicts(&self) {
        let (mut blocks, mut ports) = (Vec::new(), BTreeSet::new());
        for (id, held) in &self.grants {
            let held = held.borrow();
            blocks.extend(held.slices.iter().map(|block| (block.clone(), *id)));
            assert!(held.ports.iter().all(|grant| ports.insert(grant.port)), "{id}: {:?}", *held);
        }
        blocks.sort_unstable();
        for pair in blocks.windows(2) {
            let [(block, _), (successor, _)] = pair else { unreachable!() };
            assert!(block.network != successor.network || block.last < successor.first, "{pair:?}");
        }
        for ((network, address), (id, owner)) in &self.containers {
            let has_address = |(block, host): &(AddressBlock, HostId)| {
                host == id && block.network == *network && block.contains(*address)
            };
            assert!(blocks.iter().any(has_address), "{address} of {owner} on {id}");
        }
    }
}
