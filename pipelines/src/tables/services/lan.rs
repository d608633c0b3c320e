//! The LAN side of a network's services: the external backends, and the VIPs that another host
//! holds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dataplane::ids::{MacAddr, SegmentId};

use super::passed_clients::PassedClients;
use crate::packet::address::Address;
use crate::tables::routes::Subnet;

/// What the services of a network need if it can have hosts that are not endpoints. All lists are
/// sorted.
#[derive(Debug, Clone, Default)]
pub struct Lan {
    backends: Vec<ExternalBackend>,
    /// The machines on this LAN that are backends of other networks' services, each with such a
    /// network.
    foreign_backends: Vec<(Address, SegmentId)>,
    /// The VIPs that this host does not hold.
    standby_vips: Vec<Address>,
    /// Those of them whose packets this host still serves.
    finishing_vips: Vec<Address>,
    /// The VIPs and backends whose packets without an entry go to another host, each with that host.
    secondaries: Vec<(Address, MacAddr)>,
    passed_clients: PassedClients,
    /// The MAC address of the VIPs on a named bridge, whose kernel takes the gateway's frames.
    bridge_mac: Option<MacAddr>,
    /// The addresses that the control plane resolves.
    next_hops: Vec<Address>,
    /// For each next hop, the MAC address of its latest ARP or ND message, or zero. Workers store
    /// it, and the control thread takes it. No other memory depends on these words.
    heard_macs: Arc<[AtomicU64]>,
}

/// A backend that is not an endpoint: a machine on the LAN, or behind its router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExternalBackend {
    pub(crate) address: Address,
    /// The MAC address of the machine, or of the router.
    pub(crate) next_hop: MacAddr,
    /// The subnet of that next hop, with the gateway's address in it.
    pub(crate) subnet: Subnet,
    /// The network of that subnet, if it is not the service's.
    pub(crate) other_segment: Option<SegmentId>,
    /// Whether its replies to a client's own address would never pass heddle.
    pub(crate) needs_snat: bool,
}

impl ExternalBackend {
    /// A backend at `address`, reached through `next_hop` in `subnet`.
    pub const fn new(address: Address, next_hop: MacAddr, subnet: Subnet) -> Self {
        Self { address, next_hop, subnet, other_segment: None, needs_snat: false }
    }

    /// Sets whether all its external clients are masqueraded, whatever their service says.
    #[must_use]
    pub const fn with_snat(self, needs_snat: bool) -> Self {
        Self { needs_snat, ..self }
    }

    /// Sets the backend's network, if that is not the service's.
    #[must_use]
    pub const fn in_segment(self, other_segment: Option<SegmentId>) -> Self {
        Self { other_segment, ..self }
    }

    /// Whether the backend, or else its router, is on the service's own LAN in one subnet with a
    /// client.
    #[inline(always)]
    pub(crate) fn shares_subnet(&self, client: Address) -> bool {
        self.other_segment.is_none() && self.subnet.contains(client)
    }
}

impl Lan {
    /// Builds the table. The lists may be unsorted, and may have duplicates.
    pub fn new(
        mut backends: Vec<ExternalBackend>,
        mut next_hops: Vec<Address>,
        mut standby_vips: Vec<Address>,
        bridge_mac: Option<MacAddr>,
    ) -> Self {
        backends.sort_by_key(|backend| backend.address);
        backends.dedup_by_key(|backend| backend.address);
        next_hops.sort_unstable();
        next_hops.dedup();
        standby_vips.sort_unstable();
        let heard_macs = next_hops.iter().map(|_| AtomicU64::new(0)).collect();
        Self { backends, standby_vips, bridge_mac, next_hops, heard_macs, ..Self::default() }
    }

    /// Sets the standby VIPs whose packets this host still serves, and the VIPs and backends whose
    /// packets without an entry go to another host, each with that host's MAC address.
    #[must_use]
    pub fn with_handovers(
        self,
        mut finishing_vips: Vec<Address>,
        mut secondaries: Vec<(Address, MacAddr)>,
    ) -> Self {
        finishing_vips.sort_unstable();
        secondaries.sort_by_key(|(address, _)| *address);
        secondaries.dedup_by_key(|(address, _)| *address);
        Self { finishing_vips, secondaries, ..self }
    }

    /// Sets the machines that are backends of other networks' services, each with such a network.
    #[must_use]
    pub fn with_foreign_backends(self, mut foreign_backends: Vec<(Address, SegmentId)>) -> Self {
        foreign_backends.sort_unstable();
        foreign_backends.dedup();
        Self { foreign_backends, ..self }
    }

    /// The other networks that have a service with this backend.
    #[inline(always)]
    pub(crate) fn served_segments(&self, backend: Address) -> impl Iterator<Item = SegmentId> {
        let first = self.foreign_backends.partition_point(|(address, _)| *address < backend);
        let entries = self.foreign_backends[first..].iter();
        entries.take_while(move |(address, _)| *address == backend).map(|(_, segment)| *segment)
    }

    #[inline(always)]
    pub(crate) fn has_foreign_backends(&self) -> bool {
        !self.foreign_backends.is_empty()
    }

    /// Takes the next hops that have sent an ARP or ND message since the last call, with their MAC
    /// addresses.
    pub fn take_heard(&self) -> impl Iterator<Item = (Address, MacAddr)> {
        let words = self.heard_macs.iter().map(|word| word.swap(0, Ordering::Relaxed));
        let heard = self.next_hops.iter().zip(words).filter(|(_, word)| *word != 0);
        heard.map(|(address, word)| (*address, MacAddr::from_u64(word)))
    }

    pub(crate) fn record_heard(&self, address: Address, mac: MacAddr) {
        if let Ok(index) = self.next_hops.binary_search(&address) {
            self.heard_macs[index].store(mac.to_u64(), Ordering::Relaxed);
        }
    }

    /// Keeps the passed clients of the `previous` table, and its unread messages if it has the same
    /// next hops.
    pub(super) fn succeeding(mut self, previous: Option<&Self>) -> Self {
        if let Some(previous) = previous {
            self.passed_clients = previous.passed_clients.clone();
            if previous.next_hops == self.next_hops {
                self.heard_macs = Arc::clone(&previous.heard_macs);
            }
        }
        if self.has_secondaries() && !self.passed_clients.has_slots() {
            self.passed_clients = PassedClients::with_slots();
        }
        self
    }

    pub(crate) const fn passed_clients(&self) -> &PassedClients {
        &self.passed_clients
    }

    #[inline(always)]
    pub(crate) fn backend(&self, address: Address) -> Option<&ExternalBackend> {
        let index = self.backends.binary_search_by_key(&address, |backend| backend.address);
        self.backends.get(index.ok()?)
    }

    /// The source address of masqueraded connections from `vip` to a backend. On a named bridge,
    /// replies to the gateway's address would go to the kernel.
    #[inline(always)]
    pub(crate) fn snat_address(&self, backend: &ExternalBackend, vip: Address) -> Address {
        let gateway = backend.subnet.gateway.filter(|_| self.bridge_mac.is_none());
        gateway.map_or(vip, Address::from)
    }

    #[inline(always)]
    pub(crate) fn is_standby(&self, vip: Address) -> bool {
        self.standby_vips.binary_search(&vip).is_ok()
    }

    /// Whether this host drops the packets for a VIP.
    #[inline(always)]
    pub(crate) fn refuses(&self, vip: Address) -> bool {
        self.is_standby(vip) && self.finishing_vips.binary_search(&vip).is_err()
    }

    #[inline(always)]
    pub(crate) fn has_secondaries(&self) -> bool {
        !self.secondaries.is_empty()
    }

    /// The host that gets the packets without an entry, for a VIP or from a backend.
    pub(crate) fn secondary(&self, address: Address) -> Option<MacAddr> {
        let index = self.secondaries.binary_search_by_key(&address, |(address, _)| *address);
        self.secondaries.get(index.ok()?).map(|(_, mac)| *mac)
    }

    #[inline(always)]
    pub(crate) const fn bridge_mac(&self) -> Option<MacAddr> {
        self.bridge_mac
    }

    /// The addresses of the backends and VIPs that `other` lacks, or treats differently.
    pub(super) fn changed_addresses(&self, other: &Self) -> impl Iterator<Item = Address> {
        let backends = self.backends.iter().filter(|old| other.backend(old.address) != Some(old));
        let is_changed =
            |vip: &Address| !other.is_standby(*vip) || self.refuses(*vip) != other.refuses(*vip);
        let passed = self.secondaries.iter().filter(|(it, mac)| other.secondary(*it) != Some(*mac));
        let vips =
            self.standby_vips.iter().copied().filter(is_changed).chain(passed.map(|it| it.0));
        let foreign = self.foreign_backends.iter();
        let foreign = foreign.filter(|old| other.foreign_backends.binary_search(old).is_err());
        backends.map(|backend| backend.address).chain(vips).chain(foreign.map(|(old, _)| *old))
    }
}

/// What workers have recorded takes no part.
impl PartialEq for Lan {
    fn eq(&self, other: &Self) -> bool {
        (&self.backends, &self.standby_vips, self.bridge_mac, &self.next_hops)
            == (&other.backends, &other.standby_vips, other.bridge_mac, &other.next_hops)
            && self.foreign_backends == other.foreign_backends
            && self.finishing_vips == other.finishing_vips
            && self.secondaries == other.secondaries
    }
}

impl Eq for Lan {}
