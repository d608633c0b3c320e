//! Updates published ports and network settings in the allocator when the
//! [catalog](crate::ipam::catalog) of cluster services changes.

use std::time::Duration;

use super::limits::{MAX_PUBLISHED_PORTS, MAX_SETTINGS_BYTES, MAX_TOTAL_SETTINGS_BYTES};
use super::{AllocError, Allocations, PortOwner, RESERVED_OWNER, port_key};
use crate::HostId;
use crate::ipam::catalog::ServiceDefinition;

impl Allocations {
    /// Releases the published ports of the `old` service, and reserves those of the `new` one
    /// cluster-wide. An error changes nothing.
    pub(crate) fn move_service_ports(
        &mut self,
        old: Option<&ServiceDefinition>,
        new: Option<&ServiceDefinition>,
        now: Duration,
    ) -> Result<(), AllocError> {
        new.map(|new| self.check_service(new, now)).transpose()?;
        for &(protocol, port) in old.into_iter().chain(new).flat_map(|service| &service.ports) {
            let key = port_key(protocol, port);
            if let Some(holder) = self.ports.holder(key).cloned() {
                self.ports.release(key, &holder, now);
            }
        }
        let Some(ServiceDefinition { name, network, ports, .. }) = new else { return Ok(()) };
        let service = name.clone();
        let network = network.clone();
        let holder = PortOwner { host: RESERVED_OWNER, service, network };
        for &(protocol, port) in ports {
            self.publish_port(protocol, Some(port), holder.clone(), now)?;
        }
        Ok(())
    }

    /// Checks that a service takes over no port that another host holds for a service of its own.
    pub(crate) fn check_no_takeover(
        &self,
        service: &ServiceDefinition,
        host: HostId,
    ) -> Result<(), AllocError> {
        for &(protocol, port) in &service.ports {
            let holder = self.ports.holder(port_key(protocol, port));
            if let Some(other) =
                holder.filter(|holder| ![host, RESERVED_OWNER].contains(&holder.host))
            {
                return Err(other.port_taken_error(port));
            }
        }
        Ok(())
    }

    pub(crate) fn update_network(&mut self, name: &str, new: String) -> Result<(), AllocError> {
        let total_bytes = self.settings_bytes();
        let network = self.network_mut(name)?;
        if new.len() > MAX_SETTINGS_BYTES
            || total_bytes - network.settings.len() + new.len() > MAX_TOTAL_SETTINGS_BYTES
            || new.bytes().any(|byte| byte < b' ')
        {
            return Err(AllocError::TooMuch);
        }
        network.settings = new;
        Ok(())
    }

    fn check_service(&mut self, new: &ServiceDefinition, now: Duration) -> Result<(), AllocError> {
        self.network_mut(&new.network)?;
        self.ports.expire(now);
        let mut port_count = self.ports.count();
        for &(protocol, port) in &new.ports {
            match self.ports.holder(port_key(protocol, port)) {
                Some(holder) if holder.service != new.name => {
                    return Err(holder.port_taken_error(port));
                }
                Some(_) => {}
                None => port_count += 1,
            }
        }
        if port_count <= MAX_PUBLISHED_PORTS { Ok(()) } else { Err(AllocError::TooMuch) }
    }
}
