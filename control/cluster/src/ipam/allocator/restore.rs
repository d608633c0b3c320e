//! Overrides the managers' allocations with those that hosts report, when a cluster recovers from a
//! lost quorum.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use config::is_name;
use ipnet::IpNet;

use super::limits::MAX_PUBLISHED_PORTS;
use super::{
    Allocations, Grant, Network, NetworkDefinition, PortOwner, RESERVED_OWNER, Subnet, port_key,
    to_number,
};
use crate::HostId;
use crate::ipam::grants::{AddressBlock, HeldGrants, PortGrant};

/// How many blocks and ports a host may report beyond the recorded ones, so that one report cannot
/// fill the cluster's limits.
const MAX_NEW_GRANTS: usize = MAX_PUBLISHED_PORTS / 2;

impl Allocations {
    /// Replaces all networks with `definitions`. A network whose name, VNI and subnets are
    /// unchanged keeps its address blocks.
    pub(crate) fn restore_networks(&mut self, definitions: &[NetworkDefinition], now: Duration) {
        let mut old_networks = std::mem::take(&mut self.networks);
        for (name, network) in &old_networks {
            self.vnis.release(network.vni.into(), name, now + self.settings.rest);
        }
        for NetworkDefinition { name, vni, subnets, settings } in definitions {
            let is_same_network = |old: &Network| {
                old.vni == *vni && old.subnets.iter().map(|subnet| &subnet.prefix).eq(subnets)
            };
            let new_subnet = |prefix: &IpNet| subnet_from_settings(*prefix, settings);
            let old = old_networks.remove(name).filter(is_same_network);
            let subnets =
                old.map_or_else(|| subnets.iter().map(new_subnet).collect(), |old| old.subnets);
            self.vnis.reassign(((*vni).into(), (*vni).into()), name.clone());
            let network = Network { vni: *vni, subnets, settings: settings.clone() };
            self.networks.insert(name.clone(), network);
        }
    }

    /// Replaces the address blocks and ports of each host with those that it reports. Returns the
    /// hosts of which some were refused.
    ///
    /// A report can take a grant from a host that does not report, which may have released it. Of
    /// two hosts that report one grant, the recorded holder keeps it, or else the first in `reports`.
    pub(crate) fn restore_grants(
        &mut self,
        reports: &[(HostId, &HeldGrants)],
        now: Duration,
    ) -> BTreeSet<HostId> {
        let (mut recorded, mut new) = (Vec::new(), Vec::new());
        for &(host, HeldGrants { slices, ports }) in reports {
            let held: HashSet<_> = self.held_by(host).into_iter().collect();
            self.forget(host, now);
            let blocks = slices.iter().cloned().map(|AddressBlock { network, first, last }| {
                Grant::Addresses { network, first, last }
            });
            let ports =
                ports.iter().cloned().map(|PortGrant { protocol, port, service, network }| {
                    Grant::Port { protocol, port, service, network }
                });
            let (known, unknown): (Vec<_>, Vec<_>) =
                blocks.chain(ports).partition(|grant| held.contains(grant));
            recorded.push((host, known, usize::MAX));
            new.push((host, unknown, MAX_NEW_GRANTS));
        }
        let protected = reports.iter().map(|(host, _)| *host).chain([RESERVED_OWNER]).collect();
        let mut refused = BTreeSet::new();
        for (host, grants, limit) in recorded.into_iter().chain(new) {
            for (index, grant) in grants.into_iter().enumerate() {
                if index >= limit || self.restore_grant(host, grant, &protected).is_none() {
                    refused.insert(host);
                }
            }
        }
        refused
    }

    /// Gives a grant to `host`; `None` if it is invalid, or if a `protected` host holds any of it.
    fn restore_grant(
        &mut self,
        host: HostId,
        grant: Grant,
        protected: &BTreeSet<HostId>,
    ) -> Option<()> {
        match grant {
            Grant::Addresses { network, first, last } => {
                let subnet = self.subnet_of(&network, first).ok()?;
                let range = (to_number(first), to_number(last));
                let is_allowed = first <= last
                    && subnet.prefix.contains(&last)
                    && !subnet.blocks.holders_in(range).any(|holder| protected.contains(holder));
                is_allowed.then(|| subnet.blocks.reassign(range, host))
            }
            Grant::Port { protocol, port, service, network } => {
                let key = port_key(protocol, port);
                // A stored grant may name no network.
                let is_allowed = is_name(&service)
                    && (network.is_empty() || is_name(&network))
                    && self
                        .ports
                        .holder(key)
                        .is_none_or(|holder| !protected.contains(&holder.host));
                is_allowed
                    .then(|| self.ports.reassign((key, key), PortOwner { host, service, network }))
            }
            Grant::All(_) | Grant::Network(_) | Grant::Done => None,
        }
    }
}

/// Builds a subnet with the allocation range, gateway and reserved addresses from its network's
/// JSON `settings`.
fn subnet_from_settings(prefix: IpNet, settings: &str) -> Subnet {
    let spec = serde_json::from_str(settings).ok();
    let spec = spec.and_then(|spec| config::NetworkConfig::from_json(spec).ok());
    let configured_subnet = spec.as_ref().and_then(|spec| {
        let subnet = spec.subnets.iter().find(|subnet| subnet.prefix == prefix)?;
        let reserved = spec.reserved.iter().map(|reserved| reserved.address);
        let excluded = reserved.filter(|address| prefix.contains(address)).chain(subnet.gateway);
        Some(Subnet::new(prefix, Some(subnet.range), &excluded.collect::<Vec<_>>()))
    });
    configured_subnet.unwrap_or_else(|| Subnet::new(prefix, None, &[]))
}
