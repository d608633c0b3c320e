//! Detects conflicts among the services that a host applies.

use std::collections::HashMap;
use std::net::IpAddr;

use config::ServiceConfig;
use config::service::{PortClaims, protocol_name};

use crate::cluster::catalog::is_cluster_owned;
use crate::cluster::defined_services::is_same_service;

/// The worker that has defined a service; `None` for the managers. Only the services of one tenant
/// share a VIP, so that no worker answers at another host's name.
pub(super) type Tenant = Option<cluster::HostId>;

/// The names, VIPs and published ports that the accepted services use.
#[derive(Default)]
pub(super) struct ClaimedResources {
    by_name: HashMap<String, ServiceConfig>,
    /// The names of the services at each address of a network, with their tenant.
    vip_owners: HashMap<(String, IpAddr), Vec<(String, Tenant)>>,
    ports: PortClaims,
}

impl ClaimedResources {
    /// Reserves a service's name, VIPs and ports. Returns `Ok(false)` if an identical service
    /// already holds them, or an error that describes the conflict.
    pub(super) fn claim(&mut self, service: ServiceConfig, tenant: Tenant) -> Result<bool, String> {
        if let Some(other) = self.by_name.get(&service.name) {
            let is_cluster_copy = is_cluster_owned(other) && is_same_service(other, &service);
            if is_cluster_copy || service.of_host(other.host.as_deref()) == *other {
                return Ok(false);
            }
            return Err(format!("its name is already used by {}", other.title()));
        }
        let vip_keys = || service.vips.iter().map(|vip| (service.network.clone(), *vip));
        let conflict = vip_keys().find_map(|key| {
            let others = self.vip_owners.get(&key)?.iter();
            let mut others = others.map(|(name, owner)| (&self.by_name[name], *owner));
            let (other, _) = others
                .find(|(other, owner)| *owner != tenant || !service.can_share(key.1, other))?;
            Some((key.1, other.title()))
        });
        if let Some((vip, owner)) = conflict {
            return Err(format!("its address {vip} is already used by {owner}"));
        }
        // Check the service's own ports against each other too: the index of claimed ports must
        // have no overlaps.
        let mut own_ports = PortClaims::default();
        for &listener in &service.ports {
            let conflict = self.ports.conflict_for(&service, listener);
            let conflict = conflict.or_else(|| own_ports.conflict(listener));
            let Some((port, owner)) = conflict else {
                own_ports.insert(listener, "the same service");
                continue;
            };
            let protocol = protocol_name(listener.protocol);
            return Err(format!("its published port {protocol} {port} is already used by {owner}"));
        }
        for key in vip_keys() {
            self.vip_owners.entry(key).or_default().push((service.name.clone(), tenant));
        }
        self.ports.insert_service(&service);
        self.by_name.insert(service.name.clone(), service);
        Ok(true)
    }
}
