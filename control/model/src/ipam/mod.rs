//! IP address management (IPAM): leases of endpoint and service addresses.
//!
//! A state machine without I/O: `now` is an argument, and each operation returns the [`Record`]s
//! that make it durable. Allocation is next-fit, so an address is reused as late as possible. A
//! released address is quarantined for a while, because neighbour caches and connections still
//! refer to its old owner. Memory grows with the number of leased or quarantined addresses, never
//! with the size of a subnet.

mod pool;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::cow_map::Map;
use config::Family;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use pool::{InUse, Pool};

/// The default time for which a released address is not reused.
pub const QUARANTINE: Duration = Duration::from_secs(60);

/// The current or last owner of an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// An endpoint's name, or `service ` followed by a service's name.
    pub owner: String,
    /// `None` while the address is in use; otherwise the time at which its quarantine ends.
    pub rests_until: Option<Duration>,
}

impl Lease {
    fn prevents_reuse(&self, now: Duration) -> bool {
        self.rests_until.is_none_or(|until| now < until)
    }
}

/// A change of a lease, which must be stored before it takes effect. A later record for the same
/// address replaces an earlier one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The network's name.
    pub network: String,
    /// The address.
    pub address: IpAddr,
    /// The new lease; `None` deletes it.
    pub lease: Option<Lease>,
}

/// An error of address allocation or release.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("there is no network `{0}` with addresses")]
    NoNetwork(String),
    #[error("the network `{network}` has no {family:?} subnet")]
    NoSubnet { network: String, family: Family },
    #[error(
        "no address is left in {pool} of the network `{network}`: {held} are in use and {resting} \
         are quarantined before reuse"
    )]
    Exhausted { network: String, pool: String, held: usize, resting: usize },
    #[error("{address} is in no subnet of the network `{network}`")]
    Outside { network: String, address: IpAddr },
    /// The address is the gateway's, is reserved, is the network or broadcast address, or is in use
    /// on another host.
    #[error("{address} in the network `{network}` is reserved or in use on another host")]
    NotForEndpoints { network: String, address: IpAddr },
    #[error("{address} in the network `{network}` belongs to `{owner}`")]
    Taken { network: String, address: IpAddr, owner: String },
    #[error(
        "{address} in the network `{network}` was released by `{owner}` and is quarantined for \
         another {left:?}"
    )]
    Resting { network: String, address: IpAddr, owner: String, left: Duration },
    #[error("{address} in the network `{network}` does not belong to `{owner}`")]
    NotHeld { network: String, address: IpAddr, owner: String },
}

/// The address pools and leases of all networks.
#[derive(Debug, Clone)]
pub struct Ipam {
    quarantine: Duration,
    /// The state of each network, copy-on-write.
    networks: BTreeMap<String, Arc<Network>>,
    /// This host's address blocks in networks whose addresses the cluster manages.
    address_blocks: Arc<BTreeMap<String, Vec<AddressBlock>>>,
    /// Locally allocated addresses that turned out to belong to another host. They stay listed
    /// until their local owners are readdressed.
    conflicting_ips: Arc<BTreeSet<(String, IpAddr)>>,
}

/// A contiguous range of addresses: the first and the last.
pub type AddressBlock = (IpAddr, IpAddr);

/// A network's pools and leases. After a restart, leases are restored before the pools exist.
#[derive(Debug, Clone, Default)]
struct Network {
    pools: Vec<Pool>,
    leases: Map<IpAddr, Lease>,
    /// The addresses of remote endpoints. Their leases are stored on their own hosts.
    remote_ips: Map<IpAddr, ()>,
}

impl Default for Ipam {
    fn default() -> Self {
        Self::new(QUARANTINE)
    }
}

impl Ipam {
    /// Creates an empty IPAM that quarantines released addresses for `quarantine`.
    pub fn new(quarantine: Duration) -> Self {
        let (networks, address_blocks, conflicting_ips) = Default::default();
        Self { quarantine, networks, address_blocks, conflicting_ips }
    }

    /// Restores the leases from stored records. No quarantine ends later than `now + quarantine`,
    /// in case the clock was set back.
    pub fn restore(
        quarantine: Duration,
        records: impl IntoIterator<Item = Record>,
        now: Duration,
    ) -> Self {
        let mut ipam = Self::new(quarantine);
        for Record { network, address, lease } in records {
            let Some(mut lease) = lease else { continue };
            lease.rests_until =
                lease.rests_until.map(|until| until.min(now.saturating_add(quarantine)));
            Arc::make_mut(ipam.networks.entry(network).or_default()).leases.insert(address, lease);
        }
        ipam
    }

    /// Adds or updates a network's subnets, and deletes the leases outside them.
    pub fn configure_network(&mut self, network: &config::NetworkConfig) -> Vec<Record> {
        let name = &network.name;
        let state = Arc::make_mut(self.networks.entry(name.clone()).or_default());
        let is_in_subnet = |address: &IpAddr| network.subnet_of(*address).is_some();
        let stale_addresses: Vec<IpAddr> =
            state.leases.keys().copied().filter(|a| !is_in_subnet(a)).collect();
        for address in &stale_addresses {
            state.leases.remove(address);
        }
        state.rebuild_pools(network);
        stale_addresses.into_iter().map(|address| deletion_record(name, address)).collect()
    }

    /// Sets this host's address blocks, by network. Other addresses are allocated only once these
    /// are exhausted.
    pub fn set_local_blocks(&mut self, address_blocks: BTreeMap<String, Vec<AddressBlock>>) {
        self.address_blocks = Arc::new(address_blocks);
    }

    /// Marks a locally allocated address as belonging to another host, so that its local owner is
    /// readdressed.
    pub fn yield_address(&mut self, network: &str, address: IpAddr) {
        Arc::make_mut(&mut self.conflicting_ips).insert((network.to_owned(), address));
    }

    /// Clears the conflicts that [`Ipam::yield_address`] recorded. Call it once their owners have
    /// new addresses.
    pub fn forget_yielded(&mut self) {
        self.conflicting_ips = Arc::default();
    }

    /// Whether a locally allocated address has turned out to belong to another host: see
    /// [`Ipam::yield_address`].
    pub fn is_yielded(&self, network: &str, address: IpAddr) -> bool {
        !self.conflicting_ips.is_empty()
            && self.conflicting_ips.contains(&(network.to_owned(), address))
    }

    /// The number of free addresses in this host's blocks of a network, which need not exist yet.
    pub fn free_in_local_blocks(&self, network: &str, family: Family, now: Duration) -> usize {
        let local_blocks = self.address_blocks.get(network).into_iter().flatten();
        let local_blocks = local_blocks.filter(|(first, _)| Family::of(*first) == family);
        local_blocks.map(|block| self.free_in_block(network, *block, now)).sum()
    }

    /// The number of free addresses in one block.
    pub fn free_in_block(&self, network: &str, block: AddressBlock, now: Duration) -> usize {
        let addresses = pool::block_addresses(block);
        let Some(state) = self.networks.get(network) else { return addresses.count() };
        let is_free = |address: &IpAddr| {
            state.pools.iter().any(|pool| pool.is_free(*address, state.in_use(), now))
        };
        addresses.filter(is_free).count()
    }

    /// The number of free addresses in each allocation range of a network.
    pub fn free_by_range(&self, network: &str) -> impl Iterator<Item = (IpNet, u128)> {
        self.networks.get(network).into_iter().flat_map(|state| {
            state.pools.iter().map(|pool| (pool.subnet.range, pool.free_count(state.in_use())))
        })
    }

    /// Sets the addresses that endpoints on other hosts use, so that they are not allocated on this
    /// host. Existing leases are unaffected.
    pub fn set_remote_addresses(
        &mut self,
        network: &str,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) {
        if let Ok(state) = self.network_mut(network) {
            state.remote_ips = addresses.into_iter().map(|address| (address, ())).collect();
        }
    }

    /// Marks or unmarks one address as used by an endpoint on another host.
    pub fn mark_remote_address(&mut self, network: &str, address: IpAddr, is_remote: bool) {
        let Ok(state) = self.network_mut(network) else { return };
        if is_remote {
            state.remote_ips.insert(address, ());
        } else {
            state.remote_ips.remove(&address);
        }
    }

    /// The network, address and owner of each local lease whose address another host uses too.
    pub fn conflicting_leases(&self) -> impl Iterator<Item = (&str, IpAddr, &str)> {
        self.networks.iter().flat_map(|(name, state)| {
            let leases = state.leases.iter().filter(|(address, lease)| {
                lease.rests_until.is_none() && state.is_remote(**address)
            });
            leases.map(|(address, lease)| (name.as_str(), *address, lease.owner.as_str()))
        })
    }

    /// Deletes a network and all its leases.
    pub fn remove_network(&mut self, name: &str) -> Vec<Record> {
        let Some(state) = self.networks.remove(name) else { return Vec::new() };
        state.leases.keys().map(|address| deletion_record(name, *address)).collect()
    }

    /// Ends an address's quarantine early, for a caller that has its own IPAM.
    pub fn end_quarantine(&mut self, network: &str, address: IpAddr) {
        if let Ok(state) = self.network_mut(network)
            && state.leases.get(&address).is_some_and(|lease| lease.rests_until.is_some())
        {
            state.leases.remove(&address);
        }
    }

    /// Leases an address to `owner`, whoever has it. The next full plan must follow, which checks
    /// it against the network's subnets.
    pub(crate) fn reinstate(&mut self, network: &str, address: IpAddr, owner: &str) -> Record {
        let state = Arc::make_mut(self.networks.entry(network.to_owned()).or_default());
        state.add_lease(network, address, owner)
    }

    /// Leases a specific address to `owner`. Only its last owner can claim a quarantined address.
    pub fn claim(
        &mut self,
        network: &str,
        address: IpAddr,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        let state = self.network_mut(network)?;
        let name = || network.to_owned();
        let pool = state.pools.iter().find(|pool| pool.subnet.prefix.contains(&address));
        let pool = pool.ok_or_else(|| Error::Outside { network: name(), address })?;
        if !pool.is_for_endpoints(address) || state.is_remote(address) {
            return Err(Error::NotForEndpoints { network: name(), address });
        }
        let net = pool.with_prefix(address);
        match state.leases.get(&address).filter(|l| l.owner != owner && l.prevents_reuse(now)) {
            None => Ok((net, state.add_lease(network, address, owner))),
            Some(Lease { owner, rests_until: None }) => {
                Err(Error::Taken { network: name(), address, owner: owner.clone() })
            }
            Some(Lease { owner, rests_until: Some(until) }) => {
                let left = until.saturating_sub(now);
                Err(Error::Resting { network: name(), address, owner: owner.clone(), left })
            }
        }
    }

    /// Leases the next free address of `family` to `owner`, from the first subnet that has one.
    pub fn allocate(
        &mut self,
        network: &str,
        family: Family,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        let is_candidate = |pool: &Pool| pool.family() == family;
        if !self.network_mut(network)?.pools.iter().any(is_candidate) {
            return Err(Error::NoSubnet { network: network.to_owned(), family });
        }
        self.allocate_from(network, is_candidate, owner, now)
    }

    /// Leases the next free address of one subnet to `owner`.
    pub fn allocate_in(
        &mut self,
        network: &str,
        subnet: IpNet,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        self.allocate_from(network, |pool| pool.subnet.prefix == subnet, owner, now)
    }

    /// Leases the highest free address of one subnet to `owner`. Docker and CNI's IPAM plugins know
    /// no lease, and allocate from the lowest address upwards.
    pub(crate) fn allocate_last_in(
        &mut self,
        network: &str,
        subnet: IpNet,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        if self.address_blocks.contains_key(network) {
            return self.allocate_in(network, subnet, owner, now);
        }
        let state = self.network_mut(network)?;
        let is_candidate = |pool: &Pool| pool.subnet.prefix == subnet;
        let pool = state.pools.iter().find(|pool| is_candidate(pool));
        match pool.and_then(|pool| pool.last_free(state.in_use(), now)) {
            Some(net) => Ok((net, state.add_lease(network, net.addr(), owner))),
            None => Err(state.exhausted_error(network, is_candidate, now)),
        }
    }

    fn allocate_from(
        &mut self,
        network: &str,
        is_candidate: impl Fn(&Pool) -> bool,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        let address_blocks = Arc::clone(&self.address_blocks);
        let local_blocks = address_blocks.get(network).map_or(&[][..], Vec::as_slice);
        let state = self.network_mut(network)?;
        let Network { pools, leases, remote_ips } = &mut *state;
        let in_use = InUse { leases, remote_ips };
        let mut candidates: Vec<_> = pools.iter_mut().filter(|pool| is_candidate(pool)).collect();
        let in_local_block = candidates
            .iter_mut()
            .find_map(|pool| pool.next_free_in_blocks(local_blocks, in_use, now));
        let free_net = in_local_block
            .or_else(|| candidates.iter_mut().find_map(|pool| pool.next_free(in_use, now)));
        match free_net {
            Some(net) => Ok((net, state.add_lease(network, net.addr(), owner))),
            None => Err(state.exhausted_error(network, is_candidate, now)),
        }
    }

    /// Releases `owner`'s address, and starts its quarantine at `now`.
    pub fn release(
        &mut self,
        network: &str,
        address: IpAddr,
        owner: &str,
        now: Duration,
    ) -> Result<Record, Error> {
        let quarantine_end = now.saturating_add(self.quarantine);
        let state = self.network_mut(network)?;
        let network = network.to_owned();
        let owner = owner.to_owned();
        let mut lease = Lease { owner, rests_until: None };
        if state.leases.get(&address) != Some(&lease) {
            return Err(Error::NotHeld { network, address, owner: lease.owner });
        }
        lease.rests_until = Some(quarantine_end);
        state.leases.insert(address, lease.clone());
        Ok(Record { network, address, lease: Some(lease) })
    }

    /// Makes a released address's quarantine last `until`. `None` if it has no quarantine, or one
    /// that lasts as long.
    pub(crate) fn extend_quarantine(
        &mut self,
        network: &str,
        address: IpAddr,
        until: Duration,
    ) -> Option<Record> {
        let old = self.lease(network, address)?;
        if old.rests_until? >= until {
            return None;
        }
        let lease = Lease { owner: old.owner.clone(), rests_until: Some(until) };
        self.network_mut(network).ok()?.leases.insert(address, lease.clone());
        Some(Record { network: network.to_owned(), address, lease: Some(lease) })
    }

    /// Deletes the leases whose quarantine has ended. This only keeps the state small; allocation
    /// does not depend on it.
    pub fn expire(&mut self, now: Duration) -> Vec<Record> {
        let mut records = Vec::new();
        for (name, state) in &mut self.networks {
            let expired = state.leases.iter().filter(|(_, lease)| !lease.prevents_reuse(now));
            let expired: Vec<IpAddr> = expired.map(|(address, _)| *address).collect();
            for address in expired {
                Arc::make_mut(state).leases.remove(&address);
                records.push(deletion_record(name, address));
            }
        }
        records
    }

    /// The lease of an address, if it has one.
    pub fn lease(&self, network: &str, address: IpAddr) -> Option<&Lease> {
        self.networks.get(network)?.leases.get(&address)
    }

    /// The network, address and lease of every held or quarantined address.
    pub fn leases(&self) -> impl Iterator<Item = (&str, IpAddr, &Lease)> {
        self.networks.iter().flat_map(|(name, state)| {
            state.leases.iter().map(|(address, lease)| (name.as_str(), *address, lease))
        })
    }

    /// The leases of one network.
    pub fn leases_of(&self, network: &str) -> impl Iterator<Item = (IpAddr, &Lease)> {
        let leases = self.networks.get(network).map(|state| state.leases.iter());
        leases.into_iter().flatten().map(|(address, lease)| (*address, lease))
    }

    /// The names of the networks that have pools or leases.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        self.networks.keys().map(String::as_str)
    }

    fn network_mut(&mut self, network: &str) -> Result<&mut Network, Error> {
        let state = self.networks.get_mut(network).map(Arc::make_mut);
        state.ok_or_else(|| Error::NoNetwork(network.to_owned()))
    }
}

impl Network {
    fn in_use(&self) -> InUse<'_> {
        InUse { leases: &self.leases, remote_ips: &self.remote_ips }
    }

    fn is_remote(&self, address: IpAddr) -> bool {
        self.remote_ips.contains_key(&address)
    }

    /// Rebuilds the pools from the network's subnets. An unchanged subnet keeps its next-fit
    /// cursor; a new one starts after its highest lease.
    fn rebuild_pools(&mut self, network: &config::NetworkConfig) {
        let rebuild_pool = |subnet| {
            let mut pool = Pool::new(subnet, network, &self.leases);
            let old = self.pools.iter().find(|old| old.subnet == *subnet);
            pool.cursor = old.map_or(pool.cursor, |old| old.cursor);
            pool
        };
        self.pools = network.subnets.iter().map(rebuild_pool).collect();
    }

    fn add_lease(&mut self, network: &str, address: IpAddr, owner: &str) -> Record {
        let lease = Lease { owner: owner.to_owned(), rests_until: None };
        self.leases.insert(address, lease.clone());
        Record { network: network.to_owned(), address, lease: Some(lease) }
    }

    fn exhausted_error(
        &self,
        network: &str,
        is_candidate: impl Fn(&Pool) -> bool,
        now: Duration,
    ) -> Error {
        let pools: Vec<&Pool> = self.pools.iter().filter(|pool| is_candidate(pool)).collect();
        let ranges: Vec<String> = pools.iter().map(|pool| pool.subnet.range.to_string()).collect();
        let is_in_pools = |address: &IpAddr| pools.iter().any(|p| p.subnet.range.contains(address));
        let mut held = 0;
        let mut resting = 0;
        for (_, lease) in self.leases.iter().filter(|(address, _)| is_in_pools(address)) {
            match lease.rests_until {
                None => held += 1,
                Some(until) if now < until => resting += 1,
                Some(_) => {}
            }
        }
        Error::Exhausted { network: network.to_owned(), pool: ranges.join(", "), held, resting }
    }
}

fn deletion_record(network: &str, address: IpAddr) -> Record {
    Record { network: network.to_owned(), address, lease: None }
}
