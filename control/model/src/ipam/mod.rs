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

use pool::Pool;

/// The default time for which a released address is not reused.
pub const QUARANTINE: Duration = Duration::from_secs(60);

/// Who has an address, or had it last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The endpoint's name, or `service ` and that of a service.
    pub owner: String,
    /// `None` while it is held; otherwise when it has rested enough, since the epoch of `now`.
    pub rests_until: Option<Duration>,
}

impl Lease {
    fn blocks(&self, now: Duration) -> bool {
        self.rests_until.is_none_or(|until| now < until)
    }
}

/// What must be stored before an operation counts: the lease of an address, `None` if it has none
/// any more. Of several for one address the last one holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The network's name.
    pub network: String,
    /// The address within it.
    pub address: IpAddr,
    /// Its lease from now on.
    pub lease: Option<Lease>,
}

/// Why an address is not given or taken back.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Error {
    /// The network has no subnets.
    #[error("there is no network `{0}` with addresses")]
    NoNetwork(String),
    /// The network has no subnet of this family.
    #[error("the network `{network}` has no {family:?} subnet")]
    NoSubnet {
        /// The network's name.
        network: String,
        /// The family that was asked for.
        family: Family,
    },
    /// No address is left.
    #[error(
        "no address is left in {pool} of the network `{network}`: {held} are in use and {resting} \
         are quarantined before reuse"
    )]
    Exhausted {
        /// The network's name.
        network: String,
        /// Where addresses come from: the ranges of its subnets.
        pool: String,
        /// Addresses of the pool that endpoints have.
        held: usize,
        /// Addresses of the pool that rest.
        resting: usize,
    },
    /// An address in no subnet of the network.
    #[error("{address} is in no subnet of the network `{network}`")]
    Outside {
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
    },
    /// The gateway's, a reserved, the network's or the broadcast address, or one that another host
    /// has given.
    #[error("{address} in the network `{network}` is reserved or in use on another host")]
    NotForEndpoints {
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
    },
    /// Another endpoint has it.
    #[error("{address} in the network `{network}` belongs to `{owner}`")]
    Taken {
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
        /// Who has it.
        owner: String,
    },
    /// Another endpoint had it a moment ago.
    #[error(
        "{address} in the network `{network}` was released by `{owner}` and is quarantined for \
         another {left:?}"
    )]
    Resting {
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
        /// Who had it.
        owner: String,
        /// How long it rests yet.
        left: Duration,
    },
    /// An endpoint does not have the address that it gives up.
    #[error("{address} in the network `{network}` does not belong to `{owner}`")]
    NotHeld {
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
        /// Who does not have it.
        owner: String,
    },
}

/// The addresses of all networks.
#[derive(Debug, Clone)]
pub struct Ipam {
    rest: Duration,
    /// A copy shares them until it changes one.
    networks: BTreeMap<String, Arc<Network>>,
    /// Of networks whose addresses a cluster hands out, those that are this host's to choose.
    slices: Arc<BTreeMap<String, Vec<AddressBlock>>>,
    /// What was chosen here and turned out to be another host's, by network, until whoever has it here has another one.
    yielded: Arc<BTreeSet<(String, IpAddr)>>,
}

/// A contiguous range of addresses: the first and the last.
pub type AddressBlock = (IpAddr, IpAddr);

/// A network's pools and leases. After a restart there are leases before there are pools.
#[derive(Debug, Clone, Default)]
struct Network {
    pools: Vec<Pool>,
    leases: Map<IpAddr, Lease>,
    /// Addresses of endpoints on other hosts, who keep account of them.
    elsewhere: Map<IpAddr, ()>,
}

impl Default for Ipam {
    fn default() -> Self {
        Self::new(QUARANTINE)
    }
}

impl Ipam {
    /// No networks; released addresses will rest for `rest`.
    pub fn new(rest: Duration) -> Self {
        Self { rest, networks: BTreeMap::new(), slices: Arc::default(), yielded: Arc::default() }
    }

    /// What the stored records say. A rest that ends later than one from `now` would (the clock
    /// was set back) is cut to that.
    pub fn restore(
        rest: Duration,
        records: impl IntoIterator<Item = Record>,
        now: Duration,
    ) -> Self {
        let mut ipam = Self::new(rest);
        for Record { network, address, lease } in records {
            let Some(mut lease) = lease else { continue };
            lease.rests_until = lease.rests_until.map(|until| until.min(now.saturating_add(rest)));
            Arc::make_mut(ipam.networks.entry(network).or_default()).leases.insert(address, lease);
        }
        ipam
    }

    /// Gives a network its subnets, new or changed. Leases outside them are forgotten.
    pub fn set_network(&mut self, network: &config::Network) -> Vec<Record> {
        let name = &network.name;
        let state = Arc::make_mut(self.networks.entry(name.clone()).or_default());
        let allowed = |address: &IpAddr| network.subnet_of(*address).is_some();
        let stray: Vec<IpAddr> = state.leases.keys().copied().filter(|a| !allowed(a)).collect();
        for address in &stray {
            state.leases.remove(address);
        }
        state.reshape(network);
        stray.into_iter().map(|address| forgotten(name, address)).collect()
    }

    /// Says which addresses are this host's to choose, by networks. Others are chosen only where none of these is left.
    pub fn choose_from(&mut self, slices: BTreeMap<String, Vec<AddressBlock>>) {
        self.slices = Arc::new(slices);
    }

    /// Notes that another host has an address that was chosen here. Whoever has it here gets another one.
    pub fn yield_address(&mut self, network: &str, address: IpAddr) {
        Arc::make_mut(&mut self.yielded).insert((network.to_owned(), address));
    }

    /// Forgets that, once nobody here has any of them.
    pub fn forget_yielded(&mut self) {
        self.yielded = Arc::default();
    }

    /// Whether that is so.
    pub fn is_yielded(&self, network: &str, address: IpAddr) -> bool {
        !self.yielded.is_empty() && self.yielded.contains(&(network.to_owned(), address))
    }

    /// How many of them can be had in a network, which may be yet to come.
    pub fn left_to_choose(&self, network: &str, family: Family, now: Duration) -> usize {
        let own = self.slices.get(network).into_iter().flatten();
        let own = own.filter(|(first, _)| Family::of(*first) == family);
        own.map(|slice| self.left_in(network, *slice, now)).sum()
    }

    /// The same for one slice.
    pub fn left_in(&self, network: &str, slice: AddressBlock, now: Duration) -> usize {
        let all = pool::addresses(slice);
        let Some(Network { pools, leases, elsewhere }) = self.networks.get(network).map(|n| &**n)
        else {
            return all.count();
        };
        let is_free = |address: &IpAddr| {
            pools.iter().any(|pool| pool.is_free(*address, (leases, elsewhere), now))
        };
        all.filter(is_free).count()
    }

    /// How many addresses are left in each range of a network from which automatic ones come.
    pub fn left(&self, network: &str) -> impl Iterator<Item = (IpNet, u128)> {
        let state = self.networks.get(network).map(|state| &**state);
        state.into_iter().flat_map(|Network { pools, leases, elsewhere }| {
            pools.iter().map(move |pool| (pool.subnet.range, pool.left((leases, elsewhere))))
        })
    }

    /// Says which addresses of a network belong to endpoints on other hosts, and are not given here.
    /// Nothing becomes of those that were.
    pub fn set_elsewhere(&mut self, network: &str, addresses: impl IntoIterator<Item = IpAddr>) {
        if let Ok(state) = self.state(network) {
            state.elsewhere = addresses.into_iter().map(|address| (address, ())).collect();
        }
    }

    /// Says that one more address of a network belongs to an endpoint on another host, or does no
    /// more.
    pub fn move_elsewhere(&mut self, network: &str, address: IpAddr, is_there: bool) {
        let Ok(state) = self.state(network) else { return };
        if is_there {
            state.elsewhere.insert(address, ());
        } else {
            state.elsewhere.remove(&address);
        }
    }

    /// What is held here although it belongs to endpoints on other hosts: network, address and
    /// owner.
    pub fn held_elsewhere(&self) -> impl Iterator<Item = (&str, IpAddr, &str)> {
        self.networks.iter().flat_map(|(name, state)| {
            let held = state.leases.iter().filter(|(address, lease)| {
                lease.rests_until.is_none() && state.is_elsewhere(**address)
            });
            held.map(|(address, lease)| (name.as_str(), *address, lease.owner.as_str()))
        })
    }

    /// Forgets a network and all its leases.
    pub fn remove_network(&mut self, name: &str) -> Vec<Record> {
        let Some(state) = self.networks.remove(name) else { return Vec::new() };
        state.leases.keys().map(|address| forgotten(name, *address)).collect()
    }

    /// Ends an address's rest: whoever asks for it keeps account of addresses himself.
    pub fn wake(&mut self, network: &str, address: IpAddr) {
        if let Ok(state) = self.state(network)
            && state.leases.get(&address).is_some_and(|lease| lease.rests_until.is_some())
        {
            state.leases.remove(&address);
        }
    }

    /// Gives `owner` the address that it asks for. One that rests is given only to its last
    /// owner.
    ///
    /// # Errors
    ///
    /// [`Error::NoNetwork`], [`Error::Outside`], [`Error::NotForEndpoints`], [`Error::Taken`] and
    /// [`Error::Resting`].
    pub fn claim(
        &mut self,
        network: &str,
        address: IpAddr,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        let state = self.state(network)?;
        let name = || network.to_owned();
        let pool = state.pools.iter().find(|pool| pool.subnet.prefix.contains(&address));
        let pool = pool.ok_or_else(|| Error::Outside { network: name(), address })?;
        if !pool.is_for_endpoints(address) || state.is_elsewhere(address) {
            return Err(Error::NotForEndpoints { network: name(), address });
        }
        let net = pool.with_prefix(address);
        match state.leases.get(&address).filter(|l| l.owner != owner && l.blocks(now)) {
            None => Ok((net, state.hold(network, address, owner))),
            Some(Lease { owner, rests_until: None }) => {
                Err(Error::Taken { network: name(), address, owner: owner.clone() })
            }
            Some(Lease { owner, rests_until: Some(until) }) => {
                let left = until.saturating_sub(now);
                Err(Error::Resting { network: name(), address, owner: owner.clone(), left })
            }
        }
    }

    /// Gives `owner` the next free address of a family, from the first subnet that has one.
    ///
    /// # Errors
    ///
    /// [`Error::NoNetwork`], [`Error::NoSubnet`] and [`Error::Exhausted`].
    pub fn allocate(
        &mut self,
        network: &str,
        family: Family,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        let is_chosen = |pool: &Pool| pool.family() == family;
        if !self.state(network)?.pools.iter().any(is_chosen) {
            return Err(Error::NoSubnet { network: network.to_owned(), family });
        }
        self.allocate_from(network, is_chosen, owner, now)
    }

    /// Gives `owner` the next free address of one subnet.
    ///
    /// # Errors
    ///
    /// [`Error::NoNetwork`] and [`Error::Exhausted`].
    pub fn allocate_in(
        &mut self,
        network: &str,
        subnet: IpNet,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        self.allocate_from(network, |pool| pool.subnet.prefix == subnet, owner, now)
    }

    fn allocate_from(
        &mut self,
        network: &str,
        is_chosen: impl Fn(&Pool) -> bool,
        owner: &str,
        now: Duration,
    ) -> Result<(IpNet, Record), Error> {
        let slices = Arc::clone(&self.slices);
        let own = slices.get(network).map_or(&[][..], Vec::as_slice);
        let state = self.state(network)?;
        let Network { pools, leases, elsewhere } = &mut *state;
        let blocked = (&*leases, &*elsewhere);
        let mut chosen: Vec<_> = pools.iter_mut().filter(|pool| is_chosen(pool)).collect();
        let of_own = chosen.iter_mut().find_map(|pool| pool.next_of(own, blocked, now));
        let free =
            of_own.or_else(|| chosen.iter_mut().find_map(|pool| pool.next_free(blocked, now)));
        match free {
            Some(net) => Ok((net, state.hold(network, net.addr(), owner))),
            None => Err(state.exhausted(network, is_chosen, now)),
        }
    }

    /// Takes an address back from `owner`; it rests from `now`.
    ///
    /// # Errors
    ///
    /// [`Error::NoNetwork`] and [`Error::NotHeld`].
    pub fn release(
        &mut self,
        network: &str,
        address: IpAddr,
        owner: &str,
        now: Duration,
    ) -> Result<Record, Error> {
        let until = now.saturating_add(self.rest);
        let state = self.state(network)?;
        let lease = state.leases.get(&address);
        let lease = lease.filter(|lease| lease.owner == owner && lease.rests_until.is_none());
        let Some(lease) = lease else {
            let (network, owner) = (network.to_owned(), owner.to_owned());
            return Err(Error::NotHeld { network, address, owner });
        };
        let lease = Lease { rests_until: Some(until), ..lease.clone() };
        state.leases.insert(address, lease.clone());
        Ok(Record { network: network.to_owned(), address, lease: Some(lease) })
    }

    /// Forgets the addresses that have rested enough. Allocation does not depend on it; it keeps
    /// the state small.
    pub fn expire(&mut self, now: Duration) -> Vec<Record> {
        let mut records = Vec::new();
        for (name, state) in &mut self.networks {
            let rested = state.leases.iter().filter(|(_, lease)| !lease.blocks(now));
            let rested: Vec<IpAddr> = rested.map(|(address, _)| *address).collect();
            for address in rested {
                Arc::make_mut(state).leases.remove(&address);
                records.push(forgotten(name, address));
            }
        }
        records
    }

    /// The lease of an address, if it has one.
    pub fn lease(&self, network: &str, address: IpAddr) -> Option<&Lease> {
        self.networks.get(network)?.leases.get(&address)
    }

    /// Everything that is held or rests: network, address and lease.
    pub fn leases(&self) -> impl Iterator<Item = (&str, IpAddr, &Lease)> {
        self.networks.iter().flat_map(|(name, state)| {
            state.leases.iter().map(|(address, lease)| (name.as_str(), *address, lease))
        })
    }

    /// The same of one network.
    pub fn leases_of(&self, network: &str) -> impl Iterator<Item = (IpAddr, &Lease)> {
        let leases = self.networks.get(network).map(|state| state.leases.iter());
        leases.into_iter().flatten().map(|(address, lease)| (*address, lease))
    }

    /// The networks that there is anything about, by name.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        self.networks.keys().map(String::as_str)
    }

    fn state(&mut self, network: &str) -> Result<&mut Network, Error> {
        let state = self.networks.get_mut(network).map(Arc::make_mut);
        state.ok_or_else(|| Error::NoNetwork(network.to_owned()))
    }
}

impl Network {
    fn is_elsewhere(&self, address: IpAddr) -> bool {
        self.elsewhere.contains_key(&address)
    }

    /// New pools for the network's subnets. One that is as it was goes on where it was; another
    /// begins behind its highest lease.
    fn reshape(&mut self, network: &config::Network) {
        let mut pools: Vec<Pool> =
            network.subnets.iter().map(|subnet| Pool::new(subnet, network, &self.leases)).collect();
        for pool in &mut pools {
            let same = self.pools.iter().find(|old| old.subnet == pool.subnet);
            if let Some(old) = same {
                pool.cursor = old.cursor;
            }
        }
        self.pools = pools;
    }

    fn hold(&mut self, network: &str, address: IpAddr, owner: &str) -> Record {
        let lease = Lease { owner: owner.to_owned(), rests_until: None };
        self.leases.insert(address, lease.clone());
        Record { network: network.to_owned(), address, lease: Some(lease) }
    }

    fn exhausted(&self, network: &str, is_chosen: impl Fn(&Pool) -> bool, now: Duration) -> Error {
        let pools: Vec<&Pool> = self.pools.iter().filter(|pool| is_chosen(pool)).collect();
        let ranges: Vec<String> = pools.iter().map(|pool| pool.subnet.range.to_string()).collect();
        let inside = |address: &IpAddr| pools.iter().any(|p| p.subnet.range.contains(address));
        let (mut held, mut resting) = (0, 0);
        for (_, lease) in self.leases.iter().filter(|(address, _)| inside(address)) {
            match lease.rests_until {
                None => held += 1,
                Some(until) if now < until => resting += 1,
                Some(_) => {}
            }
        }
        Error::Exhausted { network: network.to_owned(), pool: ranges.join(", "), held, resting }
    }
}

fn forgotten(network: &str, address: IpAddr) -> Record {
    Record { network: network.to_owned(), address, lease: None }
}
