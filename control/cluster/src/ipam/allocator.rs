//! Cluster-wide IPAM, part of the managers' replicated state: networks with their subnets and VNIs,
//! addresses, and published ports.
//!
//! Hosts lease address blocks in advance and assign from them locally, so a container can start
//! while no manager is reachable. The allocator reads no clock and uses no randomness: the same
//! requests in the same order give the same results.

mod catalog;
mod limits;
mod request;
mod restore;
mod shares;
mod spares;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::ranges::{Range, RangeAllocator};
use crate::HostId;

pub use request::{AllocError, AllocRequest, Grant, NetworkDefinition, SubnetRequest};
pub(crate) use shares::Share;
pub use spares::Shortage;
pub use usage::Usage;

/// The first automatically assigned VNI. Lower ones are left for manual configuration.
const FIRST_VNI: u128 = 4096;
const LAST_VNI: u128 = (1 << 24) - 1;
/// The range from which published ports are chosen automatically.
const DYNAMIC_PORTS: (u16, u16) = (30_000, 32_767);
/// A leased address block covers 2^-5 of its subnet, but at most 2^[`MAX_BLOCK_BITS`] addresses and
/// 1/16 of the free addresses.
const BLOCK_FRACTION_BITS: u32 = 5;
const MAX_BLOCK_BITS: u32 = 6;
const FREE_SPACE_DIVISOR: u128 = 16;
/// The pseudo host ID that is recorded as the owner of gateways, reserved addresses and the ports
/// of cluster-wide services.
const RESERVED_OWNER: HostId = HostId(0);

pub(crate) type AllocResult<T = Grant> = Result<T, AllocError>;

/// All cluster-wide allocations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocations {
    pub(crate) settings: Settings,
    networks: BTreeMap<String, Network>,
    vnis: RangeAllocator<String>,
    next_vni: u128,
    /// Keyed by the protocol number shifted left by 16 bits, plus the port.
    ports: RangeAllocator<PortOwner>,
    next_port: u128,
}

/// The allocator's settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The pools for networks that specify no subnet.
    pub pools: Vec<Pool>,
    /// The quarantine of a released address, during which neighbour caches may still have its old
    /// owner.
    pub rest: Duration,
}

/// An address pool that is divided into subnets of one size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Pool {
    /// The prefix that contains all of the pool's subnets.
    #[schemars(with = "String")]
    pub base: IpNet,
    /// The prefix length of each subnet.
    pub length: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Network {
    vni: u32,
    subnets: Vec<Subnet>,
    settings: String,
}

/// The addresses of a subnet. IPv4 addresses are stored as IPv4-mapped IPv6 addresses (RFC 4291,
/// 2.5.5.2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Subnet {
    prefix: IpNet,
    range: Range,
    blocks: RangeAllocator<HostId>,
    next: u128,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PortOwner {
    host: HostId,
    service: String,
    #[serde(default)]
    network: String,
}

impl Default for Settings {
    /// The default pool is that of Docker's swarm mode.
    fn default() -> Self {
        let base = IpNet::new(IpAddr::from([10, 0, 0, 0]), 8).expect("an address has 32 bits");
        Self { pools: vec![Pool { base, length: 24 }], rest: Duration::from_secs(60) }
    }
}

impl Allocations {
    /// The current settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Replaces the settings. Existing allocations stay.
    pub fn configure(&mut self, settings: Settings) {
        self.settings = settings;
    }

    /// All networks.
    pub fn networks(&self) -> impl Iterator<Item = NetworkDefinition> {
        self.networks.iter().map(|(name, network)| network.definition(name))
    }

    pub(crate) fn has_network(&self, name: &str) -> bool {
        self.networks.contains_key(name)
    }

    /// The names of the networks that have a service with a published port.
    pub fn publishing(&self) -> BTreeSet<String> {
        self.ports.held().map(|(_, publisher)| publisher.network.clone()).collect()
    }

    /// Applies a host's allocation request. Automatically chosen subnets avoid the `underlay`
    /// addresses. An error changes nothing.
    pub fn apply(
        &mut self,
        host: HostId,
        op: AllocRequest,
        underlay: &[IpAddr],
        now: Duration,
    ) -> Result<Grant, AllocError> {
        if !self.is_within_limits(&op, now) {
            return Err(AllocError::TooMuch);
        }
        match op {
            AllocRequest::Review => Ok(Grant::All(self.held_by(host))),
            // The replicated state has applied these, and they allocate nothing here.
            AllocRequest::Attend { .. } | AllocRequest::Catalog(_) => Ok(Grant::Done),
            AllocRequest::CreateNetwork { name, subnets, vni, settings } => {
                let subnets = self.new_subnets(&name, subnets, underlay)?;
                let vni = self.allocate_vni(&name, vni, now)?;
                let network = Network { vni, subnets, settings };
                let definition = network.definition(&name);
                self.networks.insert(name, network);
                Ok(Grant::Network(definition))
            }
            AllocRequest::RemoveNetwork { name } => self.remove_network(name, now),
            AllocRequest::Lease { network, v6 } => self.lease_block(network, v6, host, now),
            AllocRequest::Claim { network, address } => {
                let subnet = self.subnet_of(&network, address)?;
                let number = to_number(address);
                // If the address is in a quarantined block that this host released, the host gets
                // the whole block back.
                let block = subnet.blocks.resting(number, &host).unwrap_or((number, number));
                match subnet.blocks.claim(block, host, now) {
                    Ok(()) => Ok(address_grant(network, block)),
                    Err(host) => Err(AllocError::Taken { network, address, host }),
                }
            }
            AllocRequest::Return { network, first } => {
                let quarantine_end = now + self.settings.rest;
                let subnet = self.subnet_of(&network, first)?;
                let was_held = subnet.blocks.release(to_number(first), &host, quarantine_end);
                if was_held { Ok(Grant::Done) } else { Err(AllocError::NotHeld) }
            }
            AllocRequest::Publish { protocol, port, service, network } => {
                self.publish_port(protocol, port, PortOwner { host, service, network }, now)
            }
            AllocRequest::Unpublish { protocol, port, service } => {
                let key = port_key(protocol, port);
                let is_holder = |entry: &&PortOwner| entry.host == host && entry.service == service;
                let holder = self.ports.holder(key).filter(is_holder).cloned();
                let was_held = holder.is_some_and(|holder| self.ports.release(key, &holder, now));
                if was_held { Ok(Grant::Done) } else { Err(AllocError::NotHeld) }
            }
        }
    }

    /// The address blocks and published ports that are allocated to `host`.
    pub fn held_by(&self, host: HostId) -> Vec<Grant> {
        let held_blocks = self.networks.iter().flat_map(|(name, network)| {
            let blocks = network.held_blocks().filter(|(_, holder)| **holder == host);
            blocks.map(|(range, _)| address_grant(name.clone(), range))
        });
        let ports = self.ports.held().filter(|(_, publisher)| publisher.host == host);
        held_blocks.chain(ports.map(|((key, _), publisher)| port_grant(key, publisher))).collect()
    }

    /// Releases all of a host's address blocks and ports.
    pub fn forget(&mut self, host: HostId, now: Duration) {
        let quarantine_end = now + self.settings.rest;
        for subnet in self.networks.values_mut().flat_map(|network| &mut network.subnets) {
            subnet.blocks.release_all(|holder| *holder == host, quarantine_end);
        }
        self.ports.release_all(|publisher| publisher.host == host, now);
    }

    /// Leases an address block from the network's first subnet of the requested IP version that
    /// still has free addresses.
    fn lease_block(&mut self, name: String, v6: bool, host: HostId, now: Duration) -> AllocResult {
        let subnets = self.network_mut(&name)?.subnets.iter_mut();
        let subnets = subnets.filter(|subnet| subnet.prefix.addr().is_ipv6() == v6);
        let mut result = Err(outside_subnets_error(&name, ip_version(v6)));
        for subnet in subnets {
            result = subnet.lease(name.clone(), host, now);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn network_mut(&mut self, name: &str) -> Result<&mut Network, AllocError> {
        self.networks.get_mut(name).ok_or_else(|| AllocError::NoNetwork(name.to_owned()))
    }

    fn subnet_of(&mut self, network: &str, address: IpAddr) -> Result<&mut Subnet, AllocError> {
        let mut subnets = self.network_mut(network)?.subnets.iter_mut();
        let subnet = subnets.find(|subnet| subnet.prefix.contains(&address));
        subnet.ok_or_else(|| outside_subnets_error(network, address))
    }

    fn pools(&self, v6: bool) -> impl Iterator<Item = &Pool> {
        self.settings.pools.iter().filter(move |pool| pool.base.addr().is_ipv6() == v6)
    }

    fn subnets(&self) -> impl Iterator<Item = &Subnet> {
        self.networks.values().flat_map(|network| &network.subnets)
    }

    fn remove_network(&mut self, name: String, now: Duration) -> Result<Grant, AllocError> {
        let network = self.network_mut(&name)?;
        let mut hosts: BTreeSet<_> = network.held_blocks().map(|(_, host)| *host).collect();
        hosts.remove(&RESERVED_OWNER);
        if !hosts.is_empty() {
            return Err(AllocError::InUse { network: name, hosts: hosts.into_iter().collect() });
        }
        let vni = network.vni.into();
        self.vnis.release(vni, &name, now + self.settings.rest);
        self.networks.remove(&name);
        Ok(Grant::Done)
    }

    fn allocate_vni(&mut self, name: &str, vni: Option<u32>, now: Duration) -> AllocResult<u32> {
        let holder = name.to_owned();
        let Some(vni) = vni else {
            let range = (FIRST_VNI, LAST_VNI);
            let block =
                self.vnis.take(range, self.next_vni, 1, holder, now).ok_or(AllocError::NoVni)?;
            self.next_vni = block.1 + 1;
            return u32::try_from(block.0).map_err(|_| AllocError::NoVni);
        };
        let number = u128::from(vni);
        if number > LAST_VNI {
            return Err(AllocError::NoVni);
        }
        let result = self.vnis.claim((number, number), holder, now);
        result.map_err(|network| AllocError::VniTaken { vni, network }).map(|()| vni)
    }

    fn new_subnets(
        &self,
        name: &str,
        requests: Option<Vec<SubnetRequest>>,
        underlay: &[IpAddr],
    ) -> AllocResult<Vec<Subnet>> {
        if self.networks.contains_key(name) {
            return Err(AllocError::Exists(name.to_owned()));
        }
        let if_pool_exists = |(v6, request)| self.pools(v6).next().map(|_| request);
        let ip_versions = [(false, SubnetRequest::V4), (true, SubnetRequest::V6)];
        let default_subnets = || ip_versions.into_iter().filter_map(if_pool_exists).collect();
        let mut subnets: Vec<Subnet> = Vec::new();
        for request in requests.unwrap_or_else(default_subnets) {
            let free_prefix = |v6| self.free_prefix(v6, underlay, &subnets);
            let subnet = match request {
                SubnetRequest::V4 => Subnet::new(free_prefix(false)?, None, &[]),
                SubnetRequest::V6 => Subnet::new(free_prefix(true)?, None, &[]),
                SubnetRequest::Given { prefix, range, kept } => {
                    if let Some(address) = kept.iter().find(|address| !prefix.contains(*address)) {
                        return Err(outside_subnets_error(name, address));
                    }
                    if let Some(range) = range.filter(|range| !prefix.contains(range)) {
                        return Err(outside_subnets_error(name, range));
                    }
                    Subnet::new(prefix, range, &kept)
                }
            };
            subnets.push(subnet);
        }
        Ok(subnets)
    }

    /// Chooses a subnet from the pools that overlaps no other.
    fn free_prefix(&self, v6: bool, underlay: &[IpAddr], chosen: &[Subnet]) -> AllocResult<IpNet> {
        let used_ranges = self.subnets().chain(chosen).map(|subnet| prefix_range(&subnet.prefix));
        let host_ranges = underlay.iter().map(|address| (to_number(*address), to_number(*address)));
        let mut used_ranges: Vec<Range> = used_ranges.chain(host_ranges).collect();
        used_ranges.sort_unstable();
        if let Some(prefix) = self.pools(v6).find_map(|pool| pool.first_free_subnet(&used_ranges)) {
            return Ok(prefix);
        }
        let pools = self.pools(v6).map(|pool| pool.base.to_string()).reduce(|a, b| a + ", " + &b);
        Err(AllocError::NoSubnet(pools.unwrap_or_else(|| format!("{}: none", ip_version(v6)))))
    }

    fn publish_port(
        &mut self,
        protocol: u8,
        port: Option<u16>,
        publisher: PortOwner,
        now: Duration,
    ) -> AllocResult {
        let key = if let Some(port) = port {
            let key = port_key(protocol, port);
            // A service that has moved to another network keeps its port.
            let changed_network = |old: &&PortOwner| {
                (old.host, &old.service) == (publisher.host, &publisher.service)
                    && **old != publisher
            };
            if let Some(old) = self.ports.holder(key).filter(changed_network).cloned() {
                self.ports.release(key, &old, now);
            }
            let result = self.ports.claim((key, key), publisher.clone(), now);
            result.map_err(|holder| holder.port_taken_error(port))?;
            key
        } else {
            let key_range =
                (port_key(protocol, DYNAMIC_PORTS.0), port_key(protocol, DYNAMIC_PORTS.1));
            let block = self.ports.take(key_range, self.next_port, 1, publisher.clone(), now);
            let (key, _) = block.ok_or(AllocError::NoPort)?;
            self.next_port = key + 1;
            key
        };
        Ok(port_grant(key, &publisher))
    }
}

impl PortOwner {
    fn port_taken_error(&self, port: u16) -> AllocError {
        AllocError::PortTaken { port, service: self.service.clone(), host: self.host }
    }
}

impl Network {
    fn definition(&self, name: &str) -> NetworkDefinition {
        let subnets = self.subnets.iter().map(|subnet| subnet.prefix).collect();
        let name = name.to_owned();
        let settings = self.settings.clone();
        NetworkDefinition { name, vni: self.vni, subnets, settings }
    }

    fn held_blocks(&self) -> impl Iterator<Item = (Range, &HostId)> {
        self.subnets.iter().flat_map(|subnet| subnet.blocks.held())
    }
}

impl Pool {
    /// Whether the pool is valid: it contains at least one subnet, and each subnet has room for a
    /// gateway and an endpoint.
    pub fn is_good(&self) -> bool {
        let Self { base, length } = self;
        *length >= base.prefix_len() && *length < base.max_prefix_len()
    }

    /// The pool's first subnet that overlaps none of the address ranges in `taken`, which must be
    /// sorted.
    fn first_free_subnet(&self, taken: &[Range]) -> Option<IpNet> {
        let (mut first, last) = prefix_range(&self.base);
        let host_bits = u32::from(self.base.max_prefix_len().checked_sub(self.length)?);
        let last_offset = 1_u128.checked_shl(host_bits)? - 1;
        for (start, end) in taken {
            if *start > first + last_offset {
                break;
            }
            if *end >= first {
                first = (end | last_offset).checked_add(1)?;
            }
        }
        let prefix = IpNet::new(to_address(first), self.length).ok()?;
        (first.checked_add(last_offset)? <= last).then_some(prefix)
    }
}

impl Subnet {
    /// Creates a subnet and reserves its first address and, in IPv4, its broadcast address (RFC
    /// 1122, 3.2.1.3; RFC 4291, 2.6.1).
    fn new(prefix: IpNet, auto_range: Option<IpNet>, reserved: &[IpAddr]) -> Self {
        let prefix = prefix.trunc();
        let (first, last) = prefix_range(&prefix);
        let mut blocks = RangeAllocator::default();
        let has_reserved_ends = last - first > 1;
        let edge_addrs = [Some(first), prefix.addr().is_ipv4().then_some(last)];
        let reserved_ends = edge_addrs.into_iter().flatten().filter(|_| has_reserved_ends);
        let gateway = reserved.is_empty().then_some(first + u128::from(has_reserved_ends));
        for key in reserved.iter().copied().map(to_number).chain(reserved_ends).chain(gateway) {
            blocks.reassign((key, key), RESERVED_OWNER);
        }
        let range = auto_range.as_ref().map_or((first, last), prefix_range);
        Self { prefix, range, blocks, next: 0 }
    }

    /// Leases the next free block, or a smaller one if few addresses are left.
    fn lease(&mut self, network: String, host: HostId, now: Duration) -> Result<Grant, AllocError> {
        let max_offset = self.range.1 - self.range.0;
        let host_bits = u128::BITS - max_offset.leading_zeros();
        let free_count = max_offset.saturating_add(1).saturating_sub(self.blocks.taken(self.range));
        let max_bits = (free_count / FREE_SPACE_DIVISOR).max(1).ilog2().min(MAX_BLOCK_BITS);
        let mut size_bits = (0..=host_bits.saturating_sub(BLOCK_FRACTION_BITS).min(max_bits)).rev();
        let block = size_bits
            .find_map(|bits| self.blocks.take(self.range, self.next, 1 << bits, host, now));
        let Some(block) = block else {
            return Err(AllocError::NoAddress {
                network,
                subnet: format!("{} to {}", to_address(self.range.0), to_address(self.range.1)),
                taken: self.blocks.taken(self.range),
                all: max_offset.saturating_add(1),
            });
        };
        self.next = block.1.saturating_add(1);
        Ok(address_grant(network, block))
    }
}

fn outside_subnets_error(network: &str, requested: impl ToString) -> AllocError {
    AllocError::OutsideSubnets { network: network.to_owned(), wanted: requested.to_string() }
}

fn ip_version(v6: bool) -> &'static str {
    if v6 { "IPv6" } else { "IPv4" }
}

fn address_grant(network: String, (first, last): Range) -> Grant {
    Grant::Addresses { network, first: to_address(first), last: to_address(last) }
}

fn port_grant(key: u128, PortOwner { service, network, .. }: &PortOwner) -> Grant {
    let [.., protocol, high, low] = key.to_be_bytes();
    let port = u16::from_be_bytes([high, low]);
    Grant::Port { protocol, port, service: service.clone(), network: network.clone() }
}

fn port_key(protocol: u8, port: u16) -> u128 {
    u128::from(protocol) << 16 | u128::from(port)
}

fn prefix_range(prefix: &IpNet) -> Range {
    (to_number(prefix.network()), to_number(prefix.broadcast()))
}

fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn to_address(number: u128) -> IpAddr {
    Ipv6Addr::from_bits(number).to_canonical()
}

#[cfg(test)]
mod tests;
