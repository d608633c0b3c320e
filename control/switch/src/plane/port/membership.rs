//! A port's use of a device of the host: its preparation, its carrier, and the settings it needs.

use netdev::netlink::Netlink;

use super::{Device, Port};
use crate::plane::Plane;
use crate::plane::device_settings::DevicesInUse;
use crate::plane::host_device::HostDevice;
use crate::plane::io_backend::IoBackend;
use crate::plane::member::Member;
use crate::plane::private_netns::PortEvents;

impl Port {
    /// Prepares an existing device or a parent. Call it before the port is opened, because drivers
    /// refuse XDP with LRO, and zero-copy while the device is down.
    pub(super) fn prepare_device(&mut self, plane: &Plane) {
        let Some(device) = self.spec.host_device() else { return };
        if matches!(device, HostDevice::Underlay { .. }) {
            return;
        }
        // Opening the port reports a missing namespace.
        let Ok(netns) = self.spec.socket_netns(&plane.resources) else {
            self.member = None;
            return;
        };
        let settings = &plane.resources.device_settings;
        match Member::join(settings, &netns, device.name(), device.is_lan()) {
            Ok(member) => self.member = member,
            Err(error) => tracing::warn!(port = self.name(), %error, "cannot prepare its device"),
        }
    }

    /// Whether the link has failed since the last call, however briefly.
    pub(super) fn has_lost_carrier(&mut self, plane: &Plane, events: &PortEvents) -> bool {
        let Some(member) = &mut self.member else { return false };
        self.spec.events(events).links.concern(member.index())
            && (self.spec.socket_netns(&plane.resources))
                .is_ok_and(|netns| member.has_lost_carrier(&netns))
    }

    /// Asks the kernel whether the port's device has carrier.
    pub(super) fn has_carrier_now(&self, plane: &Plane) -> bool {
        let Device::Socket { link, .. } = &self.device else { return false };
        let Ok(netns) = self.spec.socket_netns(&plane.resources) else { return false };
        let current = netns.within(|| Netlink::open()?.link_at(link.index));
        matches!(current, Ok(Ok(Some(link))) if link.carrier)
    }

    /// Drops a closed port's hold on a namespace that is gone. The socket would keep it alive.
    pub(super) fn leave_lost_netns(&mut self) {
        if self.member.is_some() && self.spec.netns().is_none() {
            self.member = None;
        }
    }

    pub(in crate::plane) fn list_devices(&self, in_use: &mut DevicesInUse) {
        in_use.members.extend(self.member.iter().flat_map(Member::devices));
        in_use.has_held_program |= matches!(self.device, Device::Waiting { left: Some(_), .. });
        for backend in self.backend().into_iter().flat_map(IoBackend::device_backends) {
            if let IoBackend::Xdp { off: Some(disabled), .. } = backend {
                in_use.receivers.insert(disabled.0);
            }
        }
    }
}
