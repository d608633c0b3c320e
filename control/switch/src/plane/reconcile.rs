//! Periodic port reconciliation on the control thread: detects devices and namespaces that appear,
//! change or disappear, and reopens or releases the port.

use std::os::fd::AsFd;
use std::time::Duration;

use dataplane::device::netlink::{Link, LinkEvents, Netlink};
use dataplane::device::netns::{Identity, Netns};
use dataplane::port::tap::device as tap_device;
use dataplane::worker::WorkerError;

use super::io_backend::IoBackend;
use super::offloads::TurnedOff;
use super::port::{Device, Owner, Port};
use super::port_open::left_on;
use super::port_spec::PortSpec;
use super::private_netns::{PortLinkEvents, PortResourcesError};
use super::{Plane, engine_device};

/// Wait before retrying a device that could not be opened.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);

impl Port {
    /// Notices what has become of the device and its namespace, and serves what is there now.
    pub(super) fn look_after(
        &mut self,
        plane: &Plane,
        heard: &PortLinkEvents,
    ) -> Result<(), WorkerError> {
        let there = self.spec.netns();
        if let Some(reason) = self.fault(plane, there, heard) {
            self.lose(plane, &reason)?;
        } else if self.misses_queues(plane, heard) {
            self.rebind(plane, "the queue count of its device has changed")?;
        }
        self.take_in_published(plane)?;
        self.take_in_esp(plane)?;
        self.measure();
        let Device::Waiting { netns, tried, missing, .. } = &self.device else { return Ok(()) };
        let come = *missing && self.news(heard).is_some_and(|news| !news.is_empty());
        if there.is_none() || (*netns == there && tried.elapsed() < RETRY_INTERVAL && !come) {
            return Ok(());
        }
        self.try_again(plane)
    }

    /// Whether it waits for its device, or has one whose changes the host's netlink events may not show.
    pub(crate) fn needs_polling(&self) -> bool {
        match (&self.device, &self.spec) {
            (Device::Tap { .. } | Device::Memory(_), _) => false,
            (Device::Driven { drive, .. }, PortSpec::Underlay { .. }) => drive.is_xdp(),
            _ => true,
        }
    }

    /// Serves what it waits for, if that is there.
    pub(super) fn try_again(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        let before = self.reason().map(str::to_owned);
        self.serve(plane)?;
        match self.reason() {
            None => {
                self.raise(plane);
                self.wait_until_running();
                self.forget_neighbors();
                tracing::info!(port = self.name(), "device is available");
            }
            // The same again is no news.
            Some(reason) if before.as_deref() != Some(reason) => {
                tracing::warn!(port = self.name(), reason, "waiting for its device");
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Whether AF_XDP serves other queues than the device uses. Hardware sends no notification of
    /// that, so it is polled; the veths that heddle makes do, and there may be hundreds.
    fn misses_queues(&self, plane: &Plane, heard: &PortLinkEvents) -> bool {
        let Device::Driven { link, drive, .. } = &self.device else { return false };
        let may_differ = self.spec.finds().is_some() || heard.backstage.concern(link.index);
        drive.is_xdp()
            && may_differ
            && !plane.is_heir()
            && self.home(plane).is_ok_and(|home| drive.misses_queues(&home))
    }

    /// Binds sockets to the queues that the device has now. Its program stays attached meanwhile:
    /// detaching resets the link of many cards, and the host would reset published connections.
    pub(super) fn rebind(&mut self, plane: &Plane, reason: &str) -> Result<(), WorkerError> {
        let Some(IoBackend::Xdp { .. }) = self.driven() else { return self.lose(plane, reason) };
        self.retire(plane)?;
        tracing::info!(port = self.name(), "{reason}");
        self.closed = self.sockets();
        let before = std::mem::replace(&mut self.device, Device::waiting(reason.to_owned(), None));
        let Device::Driven { link, drive: IoBackend::Xdp { program, off, fill, .. }, .. } = before
        else {
            return Ok(());
        };
        drop((program, fill));
        let Ok(home) = self.home(plane) else { return Ok(()) };
        if let Device::Waiting { left, .. } = &mut self.device {
            *left = left_on(plane, &home, &link);
        }
        self.try_again(plane)?;
        match &mut self.device {
            Device::Driven { drive: IoBackend::Xdp { off: adopted, .. }, .. } => *adopted = off,
            _ => _ = home.run(|| off.iter().for_each(TurnedOff::put_back)),
        }
        Ok(())
    }

    /// The namespace of what is driven.
    pub(super) fn home(&self, plane: &Plane) -> Result<Netns, PortResourcesError> {
        match &self.spec {
            PortSpec::Existing { netns, .. } => {
                Ok(netns.as_ref().map_or_else(Netns::current, Netns::open)?)
            }
            PortSpec::Parent { .. } | PortSpec::Underlay { .. } => Ok(Netns::current()?),
            _ => Ok(Netns::open(plane.backstage().netns()?.path())?),
        }
    }

    /// Compares the device's MTU with its network's, and says what is new.
    pub(super) fn measure(&mut self) {
        let narrow = match &self.device {
            Device::Driven { link, .. } => self.spec.exceeds(link.mtu),
            _ => None,
        };
        let before = std::mem::replace(&mut self.narrow, narrow);
        match &self.narrow {
            Some(narrow) if before.as_ref() != Some(narrow) => {
                tracing::warn!(port = self.name(), "{narrow}");
            }
            None if before.is_some() && self.reason().is_none() => {
                tracing::info!(port = self.name(), "its MTU is large enough now");
            }
            _ => {}
        }
    }

    /// What its device is called: a container engine gives it another name for as long as a container has it. `None` if it is
    /// gone, if there is none, or if an engine has taken one end of a veth.
    pub fn device_name(&self) -> Option<String> {
        let name = || match &self.owner {
            Owner::Endpoint(endpoint) => endpoint.spec.device.name().map(str::to_owned),
            Owner::Uplink(_) | Owner::Underlay(_) => self.spec.finds().map(str::to_owned),
        };
        match (&self.device, &self.spec) {
            (Device::Tap { carrier, .. }, _) => tap_device::name(carrier.as_fd()),
            (Device::Driven { .. }, PortSpec::Handover(_, wanted, _)) => {
                name().filter(|_| engine_device::is_here(wanted))
            }
            _ => name(),
        }
    }

    /// Why it is not served, if it waits for its device.
    pub fn reason(&self) -> Option<&str> {
        match &self.device {
            Device::Waiting { reason, .. } => Some(reason),
            _ => None,
        }
    }

    /// Why a device can't be served any more, if that is so.
    fn fault(
        &mut self,
        plane: &Plane,
        there: Option<Identity>,
        heard: &PortLinkEvents,
    ) -> Option<String> {
        let fault = match &self.device {
            Device::Memory(_) | Device::Waiting { .. } => None,
            Device::Tap { netns, .. } | Device::Driven { netns, .. } if there != Some(*netns) => {
                Some("its container is gone")
            }
            Device::Tap { carrier, .. } => {
                let gone = !tap_device::is_there(carrier.as_fd());
                gone.then_some("its device was deleted")
            }
            _ if !heard.backstage.is_empty() && self.has_lost_vxlan_device(plane) => {
                Some("its VXLAN device was deleted")
            }
            Device::Driven { link, drive, .. } => {
                let news = self.news(heard).unwrap_or(&heard.backstage);
                // Any device may have joined a bond or a bridge.
                let is_stacked = matches!(drive, IoBackend::Lower { .. }) && !news.is_empty();
                (is_stacked || news.concern(link.index))
                    .then(|| self.fault_of_link(plane))
                    .flatten()
            }
        };
        fault.map(str::to_owned).or_else(|| self.fault_of_address(heard))
    }

    /// Its address may be another device's: news of any will do.
    fn fault_of_address(&self, heard: &PortLinkEvents) -> Option<String> {
        let PortSpec::Underlay { tunnels, .. } = &self.spec else { return None };
        let driven = matches!(self.device, Device::Driven { .. });
        if !driven || heard.host.is_empty() {
            return None;
        }
        tunnels.missing().map(|missing| missing.to_string())
    }

    /// What was heard of the place of a device that heddle does not make.
    fn news<'h>(&self, heard: &'h PortLinkEvents) -> Option<&'h LinkEvents> {
        match &self.spec {
            PortSpec::Existing { netns: None, .. }
            | PortSpec::Parent { .. }
            | PortSpec::Underlay { .. } => Some(&heard.host),
            PortSpec::Existing { netns: Some(_), .. } => Some(&heard.elsewhere),
            _ => None,
        }
    }

    /// The same for a device of which something was heard. What can't be asked now is asked again
    /// with the next news.
    fn fault_of_link(&mut self, plane: &Plane) -> Option<&'static str> {
        let home = self.home(plane).ok()?;
        let Device::Driven { link, drive, .. } = &mut self.device else { return None };
        let found = home.run(|| Netlink::open()?.link_at(link.index)).ok()?.ok()?;
        match found {
            None => Some("its device was deleted"),
            Some(Link { name, .. }) if self.spec.finds().is_some_and(|wanted| name != wanted) => {
                Some("its device was renamed")
            }
            Some(now) => {
                let outdated = drive.outdated(&home, link, &now);
                *link = now;
                outdated
            }
        }
    }
}
