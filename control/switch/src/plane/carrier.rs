//! Raises the carrier of a container's device once its port is served, so that its first packets pass.

use std::os::fd::AsFd;

use dataplane::device::netns::Netns;
use dataplane::port::tap::device as tap_device;

use super::device::{self, DeviceError};
use super::port::{Device, Port};
use super::port_spec::PortSpec;
use super::{Plane, engine_device};

impl Port {
    /// Tells the container that its device is served. One that is gone meanwhile is noticed by
    /// [`Port::look_after`].
    pub(super) fn raise(&self, plane: &Plane) {
        match (&self.device, &self.spec) {
            (Device::Tap { carrier, .. }, _) => {
                let _ = tap_device::set_carrier(carrier.as_fd(), true);
            }
            (Device::Driven { link, .. }, PortSpec::Veth(..)) => {
                if let Ok(private) = plane.backstage().netns() {
                    let _ = device::connect(private).map(|mut netlink| netlink.set_up(link.index));
                }
            }
            _ => {}
        }
    }

    /// Waits until the container's device sends packets.
    pub(super) fn wait_until_running(&self) {
        if self.served().is_some() {
            self.in_container(device::wait_until_running);
        }
    }

    /// Removes the neighbours that an adopted device could not resolve while it was not served.
    pub(super) fn forget_neighbors(&self) {
        if let Device::Tap { adopted: true, .. } | Device::Driven { adopted: true, .. } =
            self.device
        {
            self.in_container(device::forget_neighbors);
        }
    }

    pub(super) fn in_container(&self, work: impl FnOnce(&Netns, &str) -> Result<(), DeviceError>) {
        let place = match &self.spec {
            PortSpec::Tap(path, wanted) | PortSpec::Veth(path, wanted, _) => {
                Some((path.clone(), wanted.name.clone()))
            }
            PortSpec::Handover(taken_to, wanted, _) => {
                engine_device::locate(taken_to.as_deref(), &wanted.alias)
            }
            _ => None,
        };
        let Some((path, name)) = place else { return };
        let done =
            Netns::open(path).map_err(DeviceError::from).and_then(|netns| work(&netns, &name));
        if let Err(error) = done {
            tracing::warn!(
                port = self.name(),
                %error,
                "cannot refresh the container's device; traffic may stall"
            );
        }
    }
}
