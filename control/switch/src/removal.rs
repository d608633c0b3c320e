//! Removes heddle's devices and its state in the kernel, with or without a running daemon.

use config::{Configuration, OUTSIDE};
use model::device_location::DeviceLocation;
use model::objects::Model;
use netdev::netlink::Netlink;

use crate::plane::{HOST_NETNS, remove_forgotten};
use crate::{Switch, SwitchError};

impl Switch {
    /// Removes all of heddle's devices and its state in the kernel, and restores the host's devices.
    pub fn remove_devices(&mut self) -> Result<(), SwitchError> {
        self.host_network.close();
        self.ports.reservations.set_forwards(Vec::new());
        let port_ids: Vec<_> = self.ports.iter().map(|(id, _)| *id).collect();
        for port in port_ids {
            self.ports.detach(&self.plane, port)?;
        }
        self.ports.restore_unused_devices(&self.plane);
        self.parents.apply(&Model::default(), &self.plane, &self.ports, false);
        self.isolation.set_ports(&Model::default());
        self.update_isolation();
        self.peers.next_hops.close();
        self.plane.conntrack.tables.discard();
        if let Err(error) = self.plane.port_resources_mut().remove() {
            tracing::warn!(%error, "cannot remove heddle's private namespace");
        }
        Ok(())
    }

    /// Like [`Switch::remove_devices`], for what a process with the host settings of `config` has
    /// left. `devices` are those that its store lists. That process must not be running.
    pub fn remove_leftovers(
        config: &Configuration,
        devices: &[DeviceLocation],
    ) -> Result<(), SwitchError> {
        let mut switch = Self::launch(config, None)?;
        let shared_link_alias = format!("{}{OUTSIDE}", switch.alias_prefix);
        let shared_link = find_in_host(&shared_link_alias);
        for device in devices.iter().chain(&shared_link) {
            if device.alias == shared_link_alias {
                switch.host_network.clear(device);
            }
            switch.ports.clear(device.clone());
        }
        if let Err(error) = remove_forgotten(&switch.alias_prefix, |_| false) {
            tracing::warn!(%error, "cannot remove heddle's devices");
        }
        if let Err(error) = switch.plane.port_resources_mut().sweep() {
            tracing::warn!(%error, "cannot remove heddle's XDP programs");
        }
        switch.remove_devices()
    }
}

/// Finds a device that a damaged store does not list.
fn find_in_host(alias: &str) -> Option<DeviceLocation> {
    let links = Netlink::open().and_then(|mut netlink| netlink.links()).ok()?;
    let link = links.into_iter().find(|link| link.alias.as_deref() == Some(alias))?;
    Some(DeviceLocation { netns: HOST_NETNS.into(), name: link.name, alias: alias.to_owned() })
}
