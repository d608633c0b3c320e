//! Planning for address leases: releases, claims of explicit addresses, and automatic allocation.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use config::{Family, NetworkConfig, PortConfig};
use ipnet::IpNet;

use super::planner::Planner;
use super::service;
use crate::{Desired, Inventory, PlanError, ipam};

impl Planner<'_> {
    /// Releases unused leases, claims all explicit addresses, and only then allocates automatic
    /// ones.
    pub(super) fn plan_leases(&mut self, desired: &Desired) {
        self.release_unused_leases(desired);
        for (_, port) in &desired.ports {
            self.claim_addresses(port);
        }
        let local_services = || desired.services().filter(|service| service.host.is_none());
        let explicit_vips =
            local_services().flat_map(|it| it.vips.iter().map(|vip| (&*it.name, *vip)));
        let explicit_vips = HashSet::from_iter(explicit_vips);
        let remote_services = desired.services().filter(|service| service.host.is_some());
        let remote_vips = remote_services
            .flat_map(|service| service.vips.iter().map(|vip| (&*service.network, *vip)));
        let remote_vips = HashSet::from_iter(remote_vips);
        for service in local_services() {
            self.claim_vips(service, &explicit_vips, &remote_vips);
        }
        for (_, port) in &desired.ports {
            self.allocate_addresses(port);
        }
        for service in desired.services() {
            self.allocate_vips(service);
        }
    }

    fn release_unused_leases(&mut self, desired: &Desired) {
        let ports: HashMap<&str, _> =
            desired.ports.iter().map(|(_, port)| (&*port.name, port)).collect();
        let services: HashMap<&str, _> =
            desired.services().map(|spec| (&*spec.name, spec)).collect();
        let Inventory { model, ipam, .. } = &self.next;
        let mut unused_leases = Vec::new();
        for (network, address, lease) in ipam.leases().filter(|(.., l)| l.rests_until.is_none()) {
            let spec = model.networks.get(network).map(|network| &*network.spec);
            let kept_addresses = self.leased_ips.entry(lease.owner.clone()).or_default();
            let is_yielded = ipam.is_yielded(network, address);
            let keeps_lease = if let Some(name) = service::service_of_owner(&lease.owner) {
                let service = services.get(name).filter(|service| service.network == network);
                let service = service.filter(|service| !is_yielded || !service.is_allocated());
                let keeps_vip = |(service, spec): (&&_, _)| {
                    service::keeps_vip(service, spec, address, kept_addresses)
                };
                service.zip(spec).is_some_and(keeps_vip)
            } else {
                let port = ports.get(&*lease.owner).filter(|port| port.network == network);
                let port = port.filter(|port| !is_yielded || is_explicit(port, address));
                let port =
                    port.filter(|port| spec.is_none_or(|it| !it.needs_no_subnet(port, address)));
                port.zip(spec)
                    .is_some_and(|(port, spec)| keeps_address(port, spec, address, kept_addresses))
            };
            if !keeps_lease {
                unused_leases.push((network.to_owned(), address, lease.owner.clone()));
            }
        }
        for (network, address, owner) in unused_leases {
            self.release_lease(&network, address, &owner);
            self.released_addresses.insert((network, address));
        }
        self.next.ipam.forget_yielded();
    }

    pub(super) fn release_lease(&mut self, network: &str, address: IpAddr, owner: &str) {
        self.plan.records.extend(self.next.ipam.release(network, address, owner, self.now));
    }

    pub(super) fn claim_addresses(&mut self, port: &PortConfig) {
        let network = self.next.model.networks.get(&port.network).cloned();
        let is_leased = |address: &&config::Address| {
            network.as_ref().is_none_or(|network| !network.spec.needs_no_subnet(port, address.ip))
        };
        for address in port.addresses.iter().filter(is_leased) {
            if port.reuse {
                self.next.ipam.end_quarantine(&port.network, address.ip);
            }
            self.claim_address(&port.network, address.ip, &port.name);
        }
    }

    /// Claims a service's explicit VIPs in the network's subnets, unless another host defines the
    /// service. Of the services that share a VIP, as `explicit_vips` lists them, one has the lease.
    /// None needs it if `remote_vips` has the address with its network.
    pub(super) fn claim_vips(
        &mut self,
        spec: &config::ServiceConfig,
        explicit_vips: &HashSet<(&str, IpAddr)>,
        remote_vips: &HashSet<(&str, IpAddr)>,
    ) {
        let network = self.next.model.networks.get(&spec.network).cloned();
        for &vip in spec.vips.iter().filter(|_| spec.host.is_none()) {
            let lease =
                self.next.ipam.lease(&spec.network, vip).filter(|it| it.rests_until.is_none());
            let holder = lease.and_then(|lease| service::service_of_owner(&lease.owner));
            let is_shared = match holder {
                Some(name) => name != spec.name && explicit_vips.contains(&(name, vip)),
                None => remote_vips.contains(&(&*spec.network, vip)),
            };
            if !is_shared && network.as_ref().is_none_or(|it| it.spec.subnet_of(vip).is_some()) {
                self.claim_address(&spec.network, vip, &service::lease_owner(&spec.name));
            }
        }
    }

    fn claim_address(&mut self, network: &str, address: IpAddr, owner: &str) {
        // An address that this plan moves to another owner skips the quarantine.
        if self.released_addresses.contains(&(network.to_owned(), address)) {
            self.next.ipam.end_quarantine(network, address);
        }
        let old_lease = self.next.ipam.lease(network, address).cloned();
        let claim = self.next.ipam.claim(network, address, owner, self.now);
        self.record_lease(owner, old_lease, claim);
    }

    /// Allocates an address of each IP version that the port lacks and its network has.
    pub(super) fn allocate_addresses(&mut self, port: &PortConfig) {
        for family in [Family::V4, Family::V6] {
            let leased_addresses = self.leased_ips.get(&port.name).into_iter().flatten();
            let network =
                self.next.model.networks.get(&port.network).map(|it| &it.spec).into_iter();
            let mut subnets =
                network.flat_map(|network| &network.subnets).map(|subnet| subnet.prefix);
            let Some(subnet) = subnets.find(|subnet| has_family(std::iter::once(subnet), family))
            else {
                continue;
            };
            if !port.is_given(family) || has_family(leased_addresses, family) {
                continue;
            }
            let ipam = &mut self.next.ipam;
            // Docker's IPAM would give the lowest free address to its next container too.
            let result = if config::container::is_of_docker(&port.network) {
                ipam.allocate_last_in(&port.network, subnet, &port.name, self.now)
                    .or_else(|_| ipam.allocate(&port.network, family, &port.name, self.now))
            } else {
                ipam.allocate(&port.network, family, &port.name, self.now)
            };
            self.record_lease(&port.name, None, result);
        }
    }

    pub(super) fn allocate_vips(&mut self, spec: &config::ServiceConfig) {
        let Some(network) = self.next.model.networks.get(&spec.network) else { return };
        let network = &network.spec;
        let owner = service::lease_owner(&spec.name);
        let kept_vips = self.leased_ips.get(&owner).map_or(&[][..], Vec::as_slice);
        for result in
            service::allocate_vips(&mut self.next.ipam, spec, network, kept_vips, self.now)
        {
            self.record_lease(&owner, None, result);
        }
    }

    /// Removes and returns the addresses leased for a port: IPv4 before IPv6, each in the
    /// configured order.
    pub(super) fn take_leased_ips(&mut self, port: &PortConfig) -> Vec<IpNet> {
        let mut addresses = self.leased_ips.remove(&port.name).unwrap_or_default();
        let position = |net: &IpNet| port.addresses.iter().position(|a| a.ip == net.addr());
        addresses.sort_by_key(|net| (net.addr().is_ipv6(), position(net)));
        addresses
    }

    fn record_lease(
        &mut self,
        owner: &str,
        old_lease: Option<ipam::Lease>,
        result: Result<(IpNet, ipam::Record), ipam::Error>,
    ) {
        match result {
            Ok((net, record)) => {
                self.leased_ips.entry(owner.to_owned()).or_default().push(net);
                self.plan.records.extend((old_lease != record.lease).then_some(record));
            }
            // The network failed to plan, and that error is already recorded.
            Err(ipam::Error::NoNetwork(_)) if !self.errors.is_empty() => {}
            Err(source) => self.errors.push(PlanError::from_ipam(owner, source)),
        }
    }
}

/// Whether a port keeps a leased address. It keeps its explicit addresses, and the first still
/// valid automatic address of each IP version, which is also added to `kept_addresses`.
fn keeps_address(
    port: &PortConfig,
    network: &NetworkConfig,
    address: IpAddr,
    kept_addresses: &mut Vec<IpNet>,
) -> bool {
    let family = Family::of(address);
    let needs_address = port.is_given(family) && !has_family(kept_addresses.iter(), family);
    let kept_net = assignable_address(network, address).filter(|_| needs_address);
    kept_addresses.extend(kept_net);
    kept_net.is_some() || is_explicit(port, address)
}

/// The address with its subnet's prefix length, if it may be allocated in the network.
pub(super) fn assignable_address(network: &NetworkConfig, address: IpAddr) -> Option<IpNet> {
    let subnet = network.subnet_of(address).filter(|subnet| subnet.is_host(address))?;
    let is_free = subnet.gateway != Some(address) && network.reservation(address).is_none();
    is_free.then(|| IpNet::new_assert(address, subnet.prefix.prefix_len()))
}

fn is_explicit(port: &PortConfig, address: IpAddr) -> bool {
    port.addresses.iter().any(|explicit| explicit.ip == address)
}

fn has_family<'n>(mut nets: impl Iterator<Item = &'n IpNet>, family: Family) -> bool {
    nets.any(|net| Family::of(net.addr()) == family)
}
