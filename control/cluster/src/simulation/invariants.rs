//! The invariant checker: it tracks allocations as hosts see them, and fails as soon as two
//! overlap.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use model::ipam::{QUARANTINE, Record};
use tokio::sync::watch;

use super::world::World;
use crate::HostId;
use crate::ipam_client::grants::{AddressBlock, HeldGrants};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// Each reply's time, host and log index.
    pub(super) replies: Vec<(Duration, HostId, u64)>,
    pub(super) containers: usize,
}

type NetworkAddress = (String, IpAddr);

pub(super) struct InvariantChecker {
    world: Rc<World>,
    /// Each host's grants as it knows them, or knew them before it was killed.
    held: RefCell<BTreeMap<HostId, watch::Receiver<HeldGrants>>>,
    /// The host and name of the container at each address.
    containers: RefCell<BTreeMap<NetworkAddress, (HostId, String)>>,
    /// The record that each host is writing. It may or may not survive a restart.
    in_flight: RefCell<BTreeMap<HostId, Record>>,
    /// When a host released an address, by host, VNI and address.
    released_at: RefCell<BTreeMap<(HostId, u32, IpAddr), Duration>>,
    /// The highest log index in any reply.
    pub(super) newest: Cell<u64>,
    pub(super) history: RefCell<History>,
}

impl InvariantChecker {
    pub(super) fn new(world: Rc<World>) -> Self {
        let (held, containers, in_flight, released_at, newest, history) = Default::default();
        Self { world, held, containers, in_flight, released_at, newest, history }
    }

    /// Checks that a restarted host has every container that it had committed.
    pub(super) fn start(&self, id: HostId, held: watch::Receiver<HeldGrants>, leases: &[Record]) {
        self.held.borrow_mut().insert(id, held);
        let mut containers = self.containers.borrow_mut();
        let in_flight = self.in_flight.borrow_mut().remove(&id);
        let in_flight = in_flight.map(|record| (record.network, record.address));
        let mut expected: BTreeMap<_, _> =
            containers.extract_if(.., |_, (host, _)| *host == id).collect();
        for Record { network, address, lease } in leases {
            let lease = lease.as_ref().filter(|lease| lease.rests_until.is_none());
            let Some(lease) = lease else { continue };
            let (key, container) = ((network.clone(), *address), (id, lease.owner.clone()));
            let old_container = expected.remove(&key);
            assert!(old_container.as_ref() == Some(&container) || in_flight.as_ref() == Some(&key));
            assert_eq!(containers.insert(key, container), None);
        }
        assert!(
            expected.keys().all(|key| Some(key) == in_flight.as_ref()),
            "{expected:?} are gone"
        );
        drop(containers);
        self.check();
    }

    pub(super) fn begin(&self, id: HostId, record: &Record) {
        self.in_flight.borrow_mut().insert(id, record.clone());
    }

    /// Notes that the write is complete. `vni` is that of the record's network.
    pub(super) fn end(&self, id: HostId, vni: u32) {
        let (now, record) =
            (self.world.elapsed(), self.in_flight.borrow_mut().remove(&id).unwrap());
        let Record { network, address, lease } = record;
        let lease = lease.unwrap();
        let (key, container) = ((network, address), (id, lease.owner));
        let mut released_at = self.released_at.borrow_mut();
        if lease.rests_until.is_some() {
            assert_eq!(self.containers.borrow_mut().remove(&key), Some(container));
            released_at.insert((id, vni, address), now);
            return;
        }
        let release_time = released_at.remove(&(id, vni, address));
        assert!(
            release_time.is_none_or(|release_time| now - release_time >= QUARANTINE),
            "{address} was used at {release_time:?}"
        );
        assert_eq!(self.containers.borrow_mut().insert(key, container), None);
        self.history.borrow_mut().containers += 1;
        self.check();
    }

    /// Checks that no block or port has two holders, and that each container's address belongs to its host.
    pub(super) fn check(&self) {
        let held = self.held.borrow();
        let held: Vec<_> = held.iter().map(|(id, held)| (*id, held.borrow())).collect();
        let blocks =
            held.iter().flat_map(|(id, held)| held.slices.iter().map(|block| (block, *id)));
        let mut blocks: Vec<_> = blocks.collect();
        blocks.sort_unstable();
        for pair in blocks.windows(2) {
            let [(block, _), (successor, _)] = pair else { unreachable!() };
            assert!(block.network != successor.network || block.last < successor.first, "{pair:?}");
        }
        let ports =
            held.iter().flat_map(|(id, held)| held.ports.iter().map(|grant| (grant.port, *id)));
        let mut ports: Vec<_> = ports.collect();
        ports.sort_unstable();
        assert!(ports.windows(2).all(|pair| pair[0].0 != pair[1].0), "{ports:?}");
        for ((network, address), (id, owner)) in &*self.containers.borrow() {
            let has_address =
                |block: &AddressBlock| block.network == *network && block.contains(*address);
            let host_blocks =
                held.iter().find(|(host, _)| host == id).map(|(_, held)| &held.slices);
            assert!(
                host_blocks.is_some_and(|host_blocks| host_blocks.iter().any(has_address)),
                "{address} of {owner} on {id}"
            );
        }
    }

    pub(super) fn held_by(&self, id: HostId) -> HeldGrants {
        self.held.borrow()[&id].borrow().clone()
    }
}
