//! Raises the carrier of a container's device once workers serve its port, so that the container's
//! first packets are not lost.

use std::os::fd::AsFd;

use dataplane::port::tap::device as tap_device;

use super::device;
use super::port::{Device, Port};
use super::port_spec::PortSpec;
use super::private_netns::PortResources;

/// Raises the carrier of each port's device. All devices must pass packets before any of them
/// flushes its unresolved neighbours, so that the new solicitations get answers.
pub(super) fn raise_carriers(resources: &PortResources, ports: &[&Port]) {
    for port in ports {
        set_carrier(resources, port);
    }
    // A new device is down until the container engine has moved it.
    let is_down = |port: &Port| {
        matches!(
            (&port.spec, &port.device),
            (PortSpec::Engine(_), Device::Socket { adopted: false, .. })
        )
    };
    for port in ports.iter().filter(|port| port.open_generation().is_some() && !is_down(port)) {
        port.spec.in_container(port.name(), &device::wait_until_running);
    }
    for port in ports {
        if let Device::Tap { adopted: true, .. } | Device::Socket { adopted: true, .. } =
            port.device
        {
            port.spec.in_container(port.name(), &device::flush_unresolved_neighbors);
        }
    }
}

/// Errors are ignored: reconciliation notices a device that has disappeared.
fn set_carrier(resources: &PortResources, port: &Port) {
    match (&port.device, &port.spec) {
        (Device::Tap { carrier, .. }, _) => {
            let _ = tap_device::set_carrier(carrier.as_fd(), true);
        }
        (Device::Socket { link, .. }, PortSpec::Veth(..)) => {
            let _ = resources.netlink().map(|mut netlink| netlink.set_up(link.index));
        }
        _ => {}
    }
}
