//! A worker's share of the cluster's limits: it holds at most half of each, and gets nothing of the
//! last eighth, which is for the managers.
//!
//! The state machine applies these rules, so they never change within a protocol version.

use ipnet::IpNet;

use super::limits::{MAX_BLOCKS, MAX_NETWORKS, MAX_PUBLISHED_PORTS, MAX_TOTAL_SETTINGS_BYTES};
use super::{
    AllocError, AllocRequest, AllocResult, Allocations, DYNAMIC_PORTS, Network, Pool, PortOwner,
    RESERVED_OWNER, SubnetRequest, port_key,
};
use crate::HostId;
use crate::ipam::catalog::{
    Catalog, CatalogChange, MAX_TOTAL_BYTES, ServiceDefinition, encoded_bytes,
};

const SHARE_DIVISOR: usize = 2;
const RESERVE_DIVISOR: usize = 8;
/// A worker may use all of a pool with up to this many subnets.
const SMALL_POOL_SUBNETS: usize = 16;

/// One worker's share of the current allocations.
pub(crate) struct Share<'a> {
    pub(crate) worker: HostId,
    pub(crate) allocations: &'a Allocations,
    pub(crate) catalog: &'a Catalog,
}

impl Share<'_> {
    /// Checks that an operation stays within the share. One that adds nothing always does.
    pub(crate) fn check(&self, op: &AllocRequest) -> AllocResult<()> {
        match op {
            AllocRequest::Catalog(CatalogChange::PutService { service, .. }) => {
                self.check_service(service)
            }
            AllocRequest::Catalog(CatalogChange::UpdateNetwork { name, settings, .. }) => {
                let old = self.allocations.networks.get(name).map_or(0, |old| old.settings.len());
                self.check_settings(settings.len().saturating_sub(old))
            }
            AllocRequest::CreateNetwork { name, subnets, settings, .. }
                if !self.allocations.has_network(name) =>
            {
                check("networks", MAX_NETWORKS, 1, self.networks().map(|(own, _)| (own, 1)))?;
                self.check_settings(settings.len())?;
                self.check_blocks()?;
                let mut pools = self.allocations.settings.pools.iter();
                pools.try_for_each(|pool| self.check_pool(pool, subnets.as_deref()))
            }
            AllocRequest::Publish { protocol, port, .. } => self.check_ports(&[(*protocol, *port)]),
            AllocRequest::Lease { .. } | AllocRequest::Claim { .. } => self.check_blocks(),
            _ => Ok(()),
        }
    }

    fn check_service(&self, new: &ServiceDefinition) -> AllocResult<()> {
        let services = &self.catalog.services;
        let added =
            encoded_bytes(new).saturating_sub(services.get(&new.name).map_or(0, encoded_bytes));
        let used =
            services.values().map(|old| (old.creator == Some(self.worker), encoded_bytes(old)));
        check("space for service definitions", MAX_TOTAL_BYTES, added, used)?;
        let ports: Vec<_> =
            new.ports.iter().map(|&(protocol, port)| (protocol, Some(port))).collect();
        self.check_ports(&ports)
    }

    fn check_settings(&self, added_bytes: usize) -> AllocResult<()> {
        let used = self.networks().map(|(own, network)| (own, network.settings.len()));
        check("space for network settings", MAX_TOTAL_SETTINGS_BYTES, added_bytes, used)
    }

    /// The reserved addresses of a network count for its creator.
    fn check_blocks(&self) -> AllocResult<()> {
        if self.allocations.block_count() < MAX_BLOCKS / SHARE_DIVISOR {
            return Ok(());
        }
        let own_blocks = self.networks().map(|(own, network)| {
            let is_own = |holder| holder == self.worker || own && holder == RESERVED_OWNER;
            network.held_blocks().filter(|(_, holder)| is_own(**holder)).count()
        });
        let own_blocks = own_blocks.sum();
        let used = [(true, own_blocks), (false, self.allocations.block_count() - own_blocks)];
        check("address blocks", MAX_BLOCKS, 1, used)
    }

    /// Other hosts' networks do not count, because subnets may overlap.
    fn check_pool(&self, pool: &Pool, requests: Option<&[SubnetRequest]>) -> AllocResult<()> {
        let capacity = pool.subnets_under(&pool.base);
        if capacity <= SMALL_POOL_SUBNETS {
            return Ok(());
        }
        let requests = requests.unwrap_or(&[SubnetRequest::V4, SubnetRequest::V6]);
        let added = requests.iter().map(|request| match request {
            SubnetRequest::Given { prefix, .. } => pool.subnets_under(prefix),
            SubnetRequest::V4 => pool.base.addr().is_ipv4().into(),
            SubnetRequest::V6 => pool.base.addr().is_ipv6().into(),
        });
        let own_networks = self.networks().filter(|(own, _)| *own);
        let own_subnets = own_networks.flat_map(|(_, network)| &network.subnets);
        let used = own_subnets.map(|subnet| (true, pool.subnets_under(&subnet.prefix)));
        check(
            &format!("subnets in {}", pool.base),
            capacity,
            added.fold(0, usize::saturating_add),
            used,
        )
    }

    /// Checks ports by protocol and number. One without a number is chosen automatically.
    fn check_ports(&self, ports: &[(u8, Option<u16>)]) -> AllocResult<()> {
        let held = &self.allocations.ports;
        let is_new = |&(protocol, port): &(u8, Option<u16>)| {
            port.is_none_or(|port| held.holder(port_key(protocol, port)).is_none())
        };
        let mut new_ports: Vec<_> = ports.iter().copied().filter(is_new).collect();
        let used = held.held().map(|(_, holder)| (self.owns_port(holder), 1));
        check("published ports", MAX_PUBLISHED_PORTS, new_ports.len(), used)?;
        let (first, last) = DYNAMIC_PORTS;
        new_ports.retain(|(_, port)| port.is_none_or(|port| (first..=last).contains(&port)));
        new_ports.sort_unstable();
        new_ports.chunk_by(|a, b| a.0 == b.0).try_for_each(|same_protocol| {
            let protocol = same_protocol[0].0;
            let holders = held.holders_in((port_key(protocol, first), port_key(protocol, last)));
            let used = holders.map(|holder| (self.owns_port(holder), 1));
            check("automatic ports", (first..=last).len(), same_protocol.len(), used)
        })
    }

    fn owns_port(&self, PortOwner { host, service, .. }: &PortOwner) -> bool {
        let creator = || self.catalog.services.get(service)?.creator;
        *host == self.worker || *host == RESERVED_OWNER && creator() == Some(self.worker)
    }

    /// All networks, each with whether it is the worker's.
    fn networks(&self) -> impl Iterator<Item = (bool, &Network)> {
        let is_own = |name| self.catalog.network_creators.get(name) == Some(&self.worker);
        self.allocations.networks.iter().map(move |(name, network)| (is_own(name), network))
    }
}

impl Pool {
    /// How many of the pool's subnets a prefix overlaps.
    fn subnets_under(&self, prefix: &IpNet) -> usize {
        if !self.base.contains(prefix) && !prefix.contains(&self.base) {
            return 0;
        }
        let bits = self.length.saturating_sub(prefix.prefix_len().max(self.base.prefix_len()));
        1_usize.checked_shl(bits.into()).unwrap_or(usize::MAX)
    }
}

/// Checks that a worker may add to a resource. `used` has the amounts in use, each with whether it
/// is the worker's.
fn check(
    resource: &str,
    limit: usize,
    added: usize,
    used: impl IntoIterator<Item = (bool, usize)>,
) -> AllocResult<()> {
    if added == 0 {
        return Ok(());
    }
    let (mut own, mut all) = (added, added);
    for (is_own, amount) in used {
        own = own.saturating_add(if is_own { amount } else { 0 });
        all = all.saturating_add(amount);
    }
    let fits = own <= limit / SHARE_DIVISOR && all <= limit - limit / RESERVE_DIVISOR;
    if fits { Ok(()) } else { Err(AllocError::OverShare(resource.to_owned())) }
}
