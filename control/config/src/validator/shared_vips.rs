//! The services of each VIP. Services with different ports can share one.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::problems::conflict;
use crate::service::Listener;
use crate::{Problem, ServiceConfig};

/// Each new service of a VIP is compared with all others.
const MAX_SERVICES_PER_VIP: usize = 1024;

/// The services by network and explicit VIP.
#[derive(Debug, Clone, Default)]
pub(super) struct VipServices(HashMap<String, HashMap<IpAddr, Vec<Arc<ServiceConfig>>>>);

impl VipServices {
    pub(super) fn at(&self, network: &str, vip: IpAddr) -> &[Arc<ServiceConfig>] {
        self.0.get(network).and_then(|vips| vips.get(&vip)).map_or(&[], Vec::as_slice)
    }

    pub(super) fn insert(&mut self, service: &ServiceConfig) {
        let shared = Arc::new(service.clone());
        let vips = self.0.entry(service.network.clone()).or_default();
        for vip in &service.vips {
            vips.entry(*vip).or_default().push(Arc::clone(&shared));
        }
    }

    pub(super) fn remove(&mut self, service: &ServiceConfig) {
        let Some(vips) = self.0.get_mut(&service.network) else { return };
        for vip in &service.vips {
            let Some(services) = vips.get_mut(vip) else { continue };
            services.retain(|other| other.name != service.name);
            if services.is_empty() {
                vips.remove(vip);
            }
        }
    }

    /// The first conflict with a service that has one of the same VIPs.
    pub(super) fn conflict(&self, service: &ServiceConfig) -> Option<Problem> {
        let mut compared = HashSet::new();
        service.vips.iter().find_map(|&vip| {
            let others = self.at(&service.network, vip);
            if others.len() >= MAX_SERVICES_PER_VIP {
                let expected = format!("an address of at most {MAX_SERVICES_PER_VIP} services");
                return Some(conflict("vip", vip, expected));
            }
            let mut others = others.iter().filter(|other| compared.insert(&other.name));
            others.find_map(|other| sharing_conflict(service, other, vip))
        })
    }
}

impl ServiceConfig {
    /// Whether this service and `other` can both have `vip`.
    pub fn can_share(&self, vip: IpAddr, other: &Self) -> bool {
        sharing_conflict(self, other, vip).is_none()
    }
}

fn sharing_conflict(
    service: &ServiceConfig,
    other: &ServiceConfig,
    vip: IpAddr,
) -> Option<Problem> {
    let overlaps = |port: &&Listener| {
        other.ports.iter().any(|used| {
            used.protocol == port.protocol
                && (used.ports().contains(&port.port) || port.ports().contains(&used.port))
        })
    };
    if let Some(port) = service.ports.iter().find(overlaps) {
        let expected =
            format!("a port or an address not used by {}, which has {vip}", other.title());
        return Some(conflict("ports", port, expected));
    }
    let keys = if service.failover != other.failover {
        "`keepalived` and `failover_hosts`"
    } else if service.route_table != other.route_table {
        "`route_table`"
    } else {
        return None;
    };
    let expected =
        format!("the same {keys} as in {}: an address moves with all its ports", other.title());
    Some(conflict("vip", vip, expected))
}
