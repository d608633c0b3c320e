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

/// What a history comes to.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// When, who, and the place in the log.
    pub(super) heard: Vec<(Duration, HostId, u64)>,
    /// How many containers were started.
    pub(super) containers: usize,
}

/// A network's name, and an address in it.
type NetworkAddress = (String, IpAddr);

/// Tracks the owner of each address and port.
pub(super) struct InvariantChecker {
    world: Rc<World>,
    /// What managers have given each host, as it knows it, or did before it was killed.
    held: RefCell<BTreeMap<HostId, watch::Receiver<HeldGrants>>>,
    /// Who has started containers, each with an owner's name.
    containers: RefCell<BTreeMap<NetworkAddress, (HostId, String)>>,
    /// What a host is writing. Whether it is there after another start, nobody knows.
    unsure: RefCell<BTreeMap<HostId, Record>>,
    /// Until when hosts had addresses in networks, by their numbers.
    rested: RefCell<BTreeMap<(HostId, u32, IpAddr), Duration>>,
    /// The last place in the log of which anybody has heard.
    pub(super) newest: Cell<u64>,
    pub(super) history: RefCell<History>,
}

impl InvariantChecker {
    pub(super) fn new(world: Rc<World>) -> Self {
        let (held, containers, unsure, rested, newest, history) = Default::default();
        Self { world, held, containers, unsure, rested, newest, history }
    }

    /// A host starts anew, and has what is on its disk: all containers that it said were there.
    pub(super) fn start(&self, id: HostId, held: watch::Receiver<HeldGrants>, leases: &[Record]) {
        self.held.borrow_mut().insert(id, held);
        let mut containers = self.containers.borrow_mut();
        let unsure = self.unsure.borrow_mut().remove(&id);
        let unsure = unsure.map(|record| (record.network, record.address));
        let mut before: BTreeMap<_, _> =
            containers.extract_if(.., |_, (host, _)| *host == id).collect();
        for Record { network, address, lease } in leases {
            let lease = lease.as_ref().filter(|lease| lease.rests_until.is_none());
            let Some(lease) = lease else { continue };
            let (place, container) = ((network.clone(), *address), (id, lease.owner.clone()));
            let known = before.remove(&place);
            assert!(known.as_ref() == Some(&container) || unsure.as_ref() == Some(&place));
            assert_eq!(containers.insert(place, container), None);
        }
        assert!(before.keys().all(|place| Some(place) == unsure.as_ref()), "{before:?} are gone");
        drop(containers);
        self.check();
    }

    /// A host is about to write this.
    pub(super) fn begin(&self, id: HostId, record: &Record) {
        self.unsure.borrow_mut().insert(id, record.clone());
    }

    /// It has written it. The network has a number.
    pub(super) fn end(&self, id: HostId, vni: u32) {
        let (now, record) = (self.world.age(), self.unsure.borrow_mut().remove(&id).unwrap());
        let Record { network, address, lease } = record;
        let lease = lease.unwrap();
        let (place, container) = ((network, address), (id, lease.owner));
        let mut rested = self.rested.borrow_mut();
        if lease.rests_until.is_some() {
            assert_eq!(self.containers.borrow_mut().remove(&place), Some(container));
            rested.insert((id, vni, address), now);
            return;
        }
        let until = rested.remove(&(id, vni, address));
        assert!(
            until.is_none_or(|until| now - until >= QUARANTINE),
            "{address} was used at {until:?}"
        );
        assert_eq!(self.containers.borrow_mut().insert(place, container), None);
        self.history.borrow_mut().containers += 1;
        self.check();
    }

    /// No slice and no port is with two hosts, and containers have their own hosts' addresses.
    pub(super) fn check(&self) {
        let held = self.held.borrow();
        let held: Vec<_> = held.iter().map(|(id, held)| (*id, held.borrow())).collect();
        let slices = held.iter().flat_map(|(id, held)| held.slices.iter().map(|one| (one, *id)));
        let mut slices: Vec<_> = slices.collect();
        slices.sort_unstable();
        for both in slices.windows(2) {
            let [(one, _), (next, _)] = both else { unreachable!() };
            assert!(one.network != next.network || one.last < next.first, "{both:?}");
        }
        let ports = held.iter().flat_map(|(id, held)| held.ports.iter().map(|one| (one.port, *id)));
        let mut ports: Vec<_> = ports.collect();
        ports.sort_unstable();
        assert!(ports.windows(2).all(|both| both[0].0 != both[1].0), "{ports:?}");
        for ((network, address), (id, owner)) in &*self.containers.borrow() {
            let is_there =
                |slice: &AddressBlock| slice.network == *network && slice.contains(*address);
            let own = held.iter().find(|(host, _)| host == id).map(|(_, held)| &held.slices);
            assert!(
                own.is_some_and(|own| own.iter().any(is_there)),
                "{address} of {owner} on {id}"
            );
        }
    }

    /// What a host has.
    pub(super) fn held_by(&self, id: HostId) -> HeldGrants {
        self.held.borrow()[&id].borrow().clone()
    }
}
