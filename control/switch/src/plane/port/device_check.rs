//! Detects that the device of an open port has disappeared or changed.

use std::os::fd::AsFd;

use dataplane::port::tap::device as tap_device;
use netdev::netlink::{Link, Netlink};
use netdev::netns::Identity;

use super::Device;
use crate::plane::Plane;
use crate::plane::io_backend::IoBackend;
use crate::plane::offload::{PortOffload, vxlan};
use crate::plane::port_spec::PortSpec;
use crate::plane::private_netns::PortEvents;

pub(super) struct DeviceCheck<'a> {
    pub plane: &'a Plane,
    pub spec: &'a PortSpec,
    pub events: &'a PortEvents,
}

impl DeviceCheck<'_> {
    /// The reason to close the port; `None` if its device is still usable. Also refreshes the link
    /// attributes stored in `device`.
    pub(super) fn close_reason(
        &self,
        device: &mut Device,
        current_netns: Option<Identity>,
        offload: &PortOffload,
    ) -> Option<String> {
        let fault = match device {
            Device::Memory(_) | Device::Waiting { .. } => return None,
            Device::Tap { netns, .. } | Device::Socket { netns, .. }
                if current_netns != Some(*netns) =>
            {
                Some("its container is gone")
            }
            Device::Tap { carrier, .. } => {
                tap_device::is_deleted(carrier.as_fd()).then_some("its device was deleted")
            }
            _ if offload.is_attached() && self.has_lost_vxlan_device() => {
                Some("its VXLAN device was deleted or set down")
            }
            Device::Socket { link, drive, .. } => self.link_problem(link, drive),
        };
        fault.map(str::to_owned).or_else(|| self.address_problem())
    }

    /// Whether the device's queue count has changed since its AF_XDP sockets were bound. Hardware
    /// is polled, as it sends no netlink event for that. heddle's veths, of which there may be
    /// hundreds, are checked only after an event.
    pub(super) fn has_changed_queues(&self, device: &Device) -> bool {
        let Device::Socket { link, drive, .. } = device else { return false };
        let may_have_changed = self.spec.host_device().is_some()
            || self.events.private_netns.links.concern(link.index);
        let netns = || self.spec.socket_netns(&self.plane.resources);
        drive.is_xdp()
            && may_have_changed
            && !self.plane.is_taking_over()
            && netns().is_ok_and(|netns| drive.has_changed_queues(&netns))
    }

    fn has_lost_vxlan_device(&self) -> bool {
        let tunnels = self.spec.tunnels().filter(|_| !self.events.private_netns.links.is_empty());
        tunnels.is_some_and(|tunnels| vxlan::is_broken(&self.plane.resources, tunnels.port))
    }

    /// Checks that the underlay's address still exists. It may be on any device, so every link
    /// event of the host triggers this check.
    fn address_problem(&self) -> Option<String> {
        let tunnels = self.spec.tunnels().filter(|_| !self.events.host_netns.links.is_empty())?;
        tunnels.missing_address().map(|missing| missing.to_string())
    }

    /// Queries a link after a netlink event, and returns why its port must be reopened. A failed
    /// query is repeated after the next event.
    fn link_problem(&self, link: &mut Link, backend: &IoBackend) -> Option<&'static str> {
        let host_device = self.spec.host_device();
        let events = &self.spec.events(self.events).links;
        // Recheck a bond or bridge after an event on any link, since that link may have become one
        // of its members.
        let is_stacked = matches!(backend, IoBackend::Lower { .. }) && !events.is_empty();
        if !is_stacked && !events.concern(link.index) {
            return None;
        }
        let netns = self.spec.socket_netns(&self.plane.resources).ok()?;
        match netns.within(|| Netlink::open()?.link_at(link.index)).ok()?.ok()? {
            None => Some("its device was deleted"),
            Some(new_link) if host_device.is_some_and(|device| device.name() != new_link.name) => {
                Some("its device was renamed")
            }
            Some(new_link) if matches!(self.spec, PortSpec::Guest(tap) if !new_link.carrier && tap.is_outdated(&new_link)) => {
                Some("its TAP gets another user, group or number of queues")
            }
            Some(new_link) => {
                let reason = backend.reason_to_reopen(&netns, link, &new_link);
                if new_link.carrier && host_device.is_some() {
                    backend.socket_stats().for_each(|socket| socket.wake_driver());
                }
                *link = new_link;
                reason
            }
        }
    }
}
