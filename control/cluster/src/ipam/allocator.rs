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
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::ranges::{Range, RangeAllocator};
use crate::HostId;

pub use request::{AllocError, AllocRequest, Grant, NetworkDefinition, SubnetRequest};
pub use usage::Usage;

/// The first automatically assigned VNI. Lower ones are left for manual configuration.
const FIRST_VNI: u128 = 4096;
const LAST_VNI: u128 = (1 << 24) - 1;
/// The range from which published ports are chosen automatically.
const DYNAMIC_PORTS: (u16, u16) = (30_000, 32_767);
/// A leased block is 1/32 of its subnet, but at most 2^[`MAX_BLOCK_BITS`] addresses and at most 1/16 of
/// the free ones.
const BLOCK_FRACTION_BITS: u32 = 5;
const MAX_BLOCK_BITS: u32 = 6;
const FREE_SPACE_DIVISOR: u128 = 16;
/// The pseudo-host that owns gateways, reserved addresses and the ports of the cluster's services.
const RESERVED_OWNER: HostId = HostId(0);

/// All cluster-wide allocations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocations {
    settings: Settings,
    networks: BTreeMap<String, Network>,
    vnis: RangeAllocator<String>,
    next_vni: u128,
    /// Keyed by the protocol number shifted left by 16 bits, plus the port.
    ports: RangeAllocator<Publisher>,
    next_port: u128,
}

/// The allocator's settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The pools for networks that specify no subnet.
    pub pools: Vec<Pool>,
    /// The quarantine of a released address, during which neighbour caches may still have its old owner.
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

/// The addresses of a subnet. IPv4 addresses are stored as IPv4-mapped IPv6 addresses (RFC 4291, 2.5.5.2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Subnet {
    prefix: IpNet,
    range: Range,
    blocks: RangeAllocator<HostId>,
    next: u128,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Publisher {
    host: HostId,
    service: String,
    #[serde(default)]
    network: String,
}

impl Default for Settings {
    /// The same pool as in Docker's swarm mode.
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

    /// The networks that have a service with a published port.
    pub fn publishing(&self) -> BTreeSet<String> {
        self.ports.held().map(|(_, publisher)| publisher.network.clone()).collect()
    }

    /// Applies a host's operation. An automatically chosen subnet contains no `underlay` address.
    /// After an error nothing has changed.
    pub fn apply(
        &mut self,
        host: HostId,
        op: AllocRequest,
        underlay: &[IpAddr],
        now: Duration,
    ) -> Result<Grant, AllocError> {
        if !self.has_room_for(&op, now) {
            return Err(AllocError::TooMuch);
        }
        match op {
            AllocRequest::Review => Ok(Grant::All(self.held_by(host))),
            // Network membership is not an allocation.
            AllocRequest::Attend { .. } => Ok(Grant::Done),
            AllocRequest::CreateNetwork { name, subnets, vni, settings } => {
                let subnets = self.subnets(&name, subnets, underlay, now)?;
                let vni = self.vni(&name, vni, now)?;
                let network = Network { vni, subnets, settings };
                let definition = network.definition(&name);
                self.networks.insert(name, network);
                Ok(Grant::Network(definition))
            }
            AllocRequest::RemoveNetwork { name } => self.remove(name, now),
            AllocRequest::Lease { network, v6 } => self.lease(network, v6, host, now),
            AllocRequest::Claim { network, address } => {
                let subnet = |subnet: &Subnet| subnet.prefix.contains(&address);
                let subnet = self.subnet(&network, subnet, || address.to_string())?;
                let number = number(address);
                // A host that claims an address of its own quarantined block gets the whole block back.
                let block = subnet.blocks.resting(number, &host).unwrap_or((number, number));
                match subnet.blocks.claim(block, host, now) {
                    Ok(()) => Ok(addresses(network, block)),
                    Err(host) => Err(AllocError::Taken { network, address, host }),
                }
            }
            AllocRequest::Return { network, first } => {
                let until = now + self.settings.rest;
                let subnet = |subnet: &Subnet| subnet.prefix.contains(&first);
                let subnet = self.subnet(&network, subnet, || first.to_string())?;
                let was_held = subnet.blocks.release(number(first), &host, until);
                if was_held { Ok(Grant::Done) } else { Err(AllocError::NotHeld) }
            }
            AllocRequest::Publish { protocol, port, service, network } => {
                self.publish(protocol, port, Publisher { host, service, network }, now)
            }
            AllocRequest::Unpublish { protocol, port, service } => {
                let key = port_key(protocol, port);
                let is_holder = |entry: &&Publisher| entry.host == host && entry.service == service;
                let holder = self.ports.holder(key).filter(is_holder).cloned();
                let was_held = holder.is_some_and(|holder| self.ports.release(key, &holder, now));
                if was_held { Ok(Grant::Done) } else { Err(AllocError::NotHeld) }
            }
        }
    }

    /// A host's address blocks and published ports. Networks belong to no host.
    pub fn held_by(&self, host: HostId) -> Vec<Grant> {
        let held_blocks = self.networks.iter().flat_map(|(name, network)| {
            let blocks = network.subnets.iter().flat_map(|subnet| subnet.blocks.held());
            blocks
                .filter(|(_, holder)| **holder == host)
                .map(|(range, _)| addresses(name.clone(), range))
        });
        let ports = self.ports.held().filter(|(_, publisher)| publisher.host == host);
        held_blocks.chain(ports.map(|((key, _), publisher)| published(key, publisher))).collect()
    }

    /// Releases all of a host's address blocks and ports.
    pub fn forget(&mut self, host: HostId, now: Duration) {
        let until = now + self.settings.rest;
        let subnets = self.networks.values_mut().flat_map(|network| &mut network.subnets);
        for subnet in subnets {
            let starts = subnet.blocks.held().filter(|(_, holder)| **holder == host);
            let starts: Vec<_> = starts.map(|((first, _), _)| first).collect();
            starts.iter().for_each(|first| _ = subnet.blocks.release(*first, &host, until));
        }
        let held = self.ports.held().filter(|(_, publisher)| publisher.host == host);
        let held: Vec<_> = held.map(|((first, _), publisher)| (first, publisher.clone())).collect();
        held.iter().for_each(|(first, publisher)| _ = self.ports.release(*first, publisher, now));
    }

    /// Leases a block from the first subnet of an IP version that has one.
    fn lease(
        &mut self,
        name: String,
        v6: bool,
        host: HostId,
        now: Duration,
    ) -> Result<Grant, AllocError> {
        let Some(network) = self.networks.get_mut(&name) else {
            return Err(AllocError::NoNetwork(name));
        };
        let subnets = network.subnets.iter_mut();
        let subnets = subnets.filter(|subnet| subnet.prefix.addr().is_ipv6() == v6);
        let wanted = if v6 { "IPv6" } else { "IPv4" }.to_owned();
        let mut result = Err(AllocError::OutsideSubnets { network: name.clone(), wanted });
        for subnet in subnets {
            result = subnet.lease(name.clone(), host, now);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn subnet(
        &mut self,
        network: &str,
        is_wanted: impl Fn(&Subnet) -> bool,
        description: impl Fn() -> String,
    ) -> Result<&mut Subnet, AllocError> {
        let entry = self.networks.get_mut(network);
        let entry = entry.ok_or_else(|| AllocError::NoNetwork(network.to_owned()))?;
        let subnet = entry.subnets.iter_mut().find(|subnet| is_wanted(subnet));
        subnet.ok_or_else(|| AllocError::OutsideSubnets {
            network: network.to_owned(),
            wanted: description(),
        })
    }

    fn remove(&mut self, name: String, now: Duration) -> Result<Grant, AllocError> {
        let Some(network) = self.networks.get(&name) else {
            return Err(AllocError::NoNetwork(name));
        };
        let blocks = network.subnets.iter().flat_map(|subnet| subnet.blocks.held());
        let mut hosts: Vec<_> =
            blocks.map(|(_, host)| *host).filter(|host| *host != RESERVED_OWNER).collect();
        hosts.sort_unstable();
        hosts.dedup();
        if !hosts.is_empty() {
            return Err(AllocError::InUse { network: name, hosts });
        }
        self.vnis.release(network.vni.into(), &name, now + self.settings.rest);
        self.networks.remove(&name);
        Ok(Grant::Done)
    }

    fn vni(&mut self, name: &str, choice: Option<u32>, now: Duration) -> Result<u32, AllocError> {
        let holder = name.to_owned();
        let Some(vni) = choice else {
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

    fn subnets(
        &self,
        name: &str,
        requests: Option<Vec<SubnetRequest>>,
        underlay: &[IpAddr],
        now: Duration,
    ) -> Result<Vec<Subnet>, AllocError> {
        if self.networks.contains_key(name) {
            return Err(AllocError::Exists(name.to_owned()));
        }
        let default_subnets = || {
            let is_v4 = |pool: &Pool| pool.base.addr().is_ipv4();
            let v4 = self.settings.pools.iter().any(is_v4).then_some(SubnetRequest::V4);
            let v6 =
                self.settings.pools.iter().any(|pool| !is_v4(pool)).then_some(SubnetRequest::V6);
            v4.into_iter().chain(v6).collect()
        };
        let mut subnets: Vec<Subnet> = Vec::new();
        for request in requests.unwrap_or_else(default_subnets) {
            let subnet = match request {
                SubnetRequest::V4 => self.choose(false, underlay, &subnets)?,
                SubnetRequest::V6 => self.choose(true, underlay, &subnets)?,
                SubnetRequest::Given { prefix, range, kept } => {
                    let outside = kept.iter().find(|address| !prefix.contains(*address));
                    let outside = outside.map(ToString::to_string).or_else(|| {
                        range.filter(|range| !prefix.contains(range)).map(|range| range.to_string())
                    });
                    if let Some(wanted) = outside {
                        return Err(AllocError::OutsideSubnets {
                            network: name.to_owned(),
                            wanted,
                        });
                    }
                    Subnet::new(prefix, range, &kept, now)
                }
            };
            subnets.push(subnet);
        }
        Ok(subnets)
    }

    /// Chooses a subnet from the pools that overlaps no other.
    fn choose(
        &self,
        v6: bool,
        underlay: &[IpAddr],
        chosen: &[Subnet],
    ) -> Result<Subnet, AllocError> {
        let networks = self.networks.values().flat_map(|network| &network.subnets);
        let used_ranges = networks.chain(chosen).map(|subnet| range(&subnet.prefix));
        let hosts = underlay.iter().map(|address| (number(*address), number(*address)));
        let mut used_ranges: Vec<Range> = used_ranges.chain(hosts).collect();
        used_ranges.sort_unstable();
        let pools = || self.settings.pools.iter().filter(|pool| pool.base.addr().is_ipv6() == v6);
        let free_prefix = pools().find_map(|pool| pool.free(&used_ranges));
        free_prefix.map(|prefix| Subnet::new(prefix, None, &[], Duration::ZERO)).ok_or_else(|| {
            let pools: Vec<_> = pools().map(|pool| pool.base.to_string()).collect();
            let version = if v6 { "IPv6: none" } else { "IPv4: none" };
            AllocError::NoSubnet(if pools.is_empty() {
                version.to_owned()
            } else {
                pools.join(", ")
            })
        })
    }

    fn publish(
        &mut self,
        protocol: u8,
        port: Option<u16>,
        publisher: Publisher,
        now: Duration,
    ) -> Result<Grant, AllocError> {
        let key = if let Some(port) = port {
            let key = port_key(protocol, port);
            // A service that has moved to another network keeps its port.
            let holder = self
                .ports
                .holder(key)
                .filter(|old| (old.host, &old.service) == (publisher.host, &publisher.service));
            if let Some(old) = holder.filter(|old| **old != publisher).cloned() {
                self.ports.release(key, &old, now);
            }
            let result = self.ports.claim((key, key), publisher.clone(), now);
            result.map_err(|other| AllocError::PortTaken {
                port,
                service: other.service,
                host: other.host,
            })?;
            key
        } else {
            let keys = (port_key(protocol, DYNAMIC_PORTS.0), port_key(protocol, DYNAMIC_PORTS.1));
            let block = self.ports.take(keys, self.next_port, 1, publisher.clone(), now);
            let (key, _) = block.ok_or(AllocError::NoPort)?;
            self.next_port = key + 1;
            key
        };
        Ok(published(key, &publisher))
    }
}

impl Network {
    fn definition(&self, name: &str) -> NetworkDefinition {
        let subnets = self.subnets.iter().map(|subnet| subnet.prefix).collect();
        NetworkDefinition {
            name: name.to_owned(),
            vni: self.vni,
            subnets,
            settings: self.settings.clone(),
        }
    }
}

impl Pool {
    /// Whether the pool has subnets, with room for a gateway and an endpoint.
    pub fn is_good(&self) -> bool {
        let Self { base, length } = self;
        *length >= base.prefix_len() && *length < base.max_prefix_len()
    }

    /// The first subnet that overlaps none of the sorted `taken` ranges.
    fn free(&self, taken: &[Range]) -> Option<IpNet> {
        let (mut first, last) = range(&self.base);
        let bits = u32::from(self.base.max_prefix_len().checked_sub(self.length)?);
        let span = 1_u128.checked_shl(bits)? - 1;
        for (start, end) in taken {
            if *start > first + span {
                break;
            }
            if *end >= first {
                first = (end | span).checked_add(1)?;
            }
        }
        let prefix = IpNet::new(address(first), self.length).ok()?;
        (first.checked_add(span)? <= last).then_some(prefix)
    }
}

impl Subnet {
    /// Reserves the subnet's first address and, in IPv4, its broadcast address (RFC 1122, 3.2.1.3; RFC
    /// 4291, 2.6.1).
    fn new(prefix: IpNet, automatic: Option<IpNet>, kept: &[IpAddr], now: Duration) -> Self {
        let prefix = prefix.trunc();
        let (first, last) = range(&prefix);
        let mut blocks = RangeAllocator::default();
        let has_ends = last - first > 1;
        let ends = [Some(first), prefix.addr().is_ipv4().then_some(last)];
        let ends = ends.into_iter().flatten().filter(|_| has_ends);
        let gateway = kept.is_empty().then_some(first + u128::from(has_ends));
        for reserved in ends.chain(gateway).chain(kept.iter().map(|address| number(*address))) {
            // An address may be reserved twice.
            let _ = blocks.claim((reserved, reserved), RESERVED_OWNER, now);
        }
        let range = automatic.map_or((first, last), |automatic| range(&automatic));
        Self { prefix, range, blocks, next: 0 }
    }

    /// Leases the next free block, or a smaller one if few addresses are left.
    fn lease(&mut self, network: String, host: HostId, now: Duration) -> Result<Grant, AllocError> {
        let span = self.range.1 - self.range.0;
        let bits = u128::BITS - span.leading_zeros();
        let free_count = span.saturating_add(1).saturating_sub(self.blocks.taken(self.range));
        let max_bits = (free_count / FREE_SPACE_DIVISOR).max(1).ilog2().min(MAX_BLOCK_BITS);
        let mut sizes = (0..=bits.saturating_sub(BLOCK_FRACTION_BITS).min(max_bits)).rev();
        let block =
            sizes.find_map(|bits| self.blocks.take(self.range, self.next, 1 << bits, host, now));
        let Some(block) = block else {
            return Err(AllocError::NoAddress {
                network,
                subnet: format!("{} to {}", address(self.range.0), address(self.range.1)),
                taken: self.blocks.taken(self.range),
                all: span.saturating_add(1),
            });
        };
        self.next = block.1.saturating_add(1);
        Ok(addresses(network, block))
    }
}

fn addresses(network: String, (first, last): Range) -> Grant {
    Grant::Addresses { network, first: address(first), last: address(last) }
}

fn published(key: u128, Publisher { service, network, .. }: &Publisher) -> Grant {
    let [.., protocol, high, low] = key.to_be_bytes();
    let port = u16::from_be_bytes([high, low]);
    Grant::Port { protocol, port, service: service.clone(), network: network.clone() }
}

fn port_key(protocol: u8, port: u16) -> u128 {
    u128::from(protocol) << 16 | u128::from(port)
}

fn range(prefix: &IpNet) -> Range {
    (number(prefix.network()), number(prefix.broadcast()))
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn address(number: u128) -> IpAddr {
    Ipv6Addr::from_bits(number).to_canonical()
}

#[cfg(test)]
mod tests;
