//! What becomes of a port's device under a running heddle, and what is done then.

use std::os::fd::AsFd;
use std::time::Duration;

use dataplane::device::netlink::{Link, Netlink, News};
use dataplane::device::netns::{Identity, Netns};
use dataplane::port::tap::device as tap_device;
use dataplane::worker::WorkerError;

use super::backstage::{BackstageError, Hearsay};
use super::port::{Device, Owner, Port, open_or_own};
use super::wish::Wish;
use super::{Plane, device, handover};

/// How long a device that can't be had is left alone.
pub(super) const AGAIN: Duration = Duration::from_secs(2);

impl Port {
    /// Notices what has become of the device and its namespace, and serves what is there now.
    pub(super) fn look_after(&mut self, plane: &Plane, heard: &Hearsay) -> Result<(), WorkerError> {
        let there = self.wish.netns();
        if let Some(reason) = self.fault(plane, there, heard) {
            self.lose(plane, &reason)?;
        }
        self.take_in_published(plane)?;
        self.take_in_esp(plane)?;
        self.measure();
        let Device::Waiting { netns, tried, missing, .. } = &self.device else { return Ok(()) };
        let come = *missing && self.news(heard).is_some_and(|news| !news.is_empty());
        if there.is_none() || (*netns == there && tried.elapsed() < AGAIN && !come) {
            return Ok(());
        }
        self.try_again(plane)
    }

    /// Serves what it waits for, if that is there.
    pub(super) fn try_again(&mut self, plane: &Plane) -> Result<(), WorkerError> {
        let before = self.reason().map(str::to_owned);
        self.serve(plane)?;
        match self.reason() {
            None => {
                self.raise(plane);
                self.resume(device::wait_until_running);
                self.resume(device::forget_neighbors);
                tracing::info!(port = self.name(), "its device is there");
            }
            // The same again is no news.
            Some(reason) if before.as_deref() != Some(reason) => {
                tracing::warn!(port = self.name(), reason, "waiting for its device");
            }
            Some(_) => {}
        }
        Ok(())
    }

    /// Closes the queues of a device that is no more; with them its namespace can go.
    pub(super) fn lose(&mut self, plane: &Plane, reason: &str) -> Result<(), WorkerError> {
        self.retire(plane)?;
        self.release(plane, reason);
        tracing::info!(port = self.name(), "{reason}");
        Ok(())
    }

    /// The namespace of what is driven.
    pub(super) fn home(&self, plane: &Plane) -> Result<Netns, BackstageError> {
        match &self.wish {
            Wish::Existing { netns, .. } => Ok(open_or_own(netns.as_deref())?),
            Wish::Parent { .. } | Wish::Underlay { .. } => Ok(Netns::current()?),
            _ => Ok(Netns::open(plane.backstage().netns()?.path())?),
        }
    }

    /// Compares the device's MTU with its network's, and says what is new.
    pub(super) fn measure(&mut self) {
        let narrow = match &self.device {
            Device::Driven { link, .. } => self.wish.exceeds(link.mtu),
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
            Owner::Uplink(_) | Owner::Underlay(_) => Some(self.name().to_owned()),
        };
        match (&self.device, &self.wish) {
            (Device::Tap { carrier, .. }, _) => tap_device::name(carrier.as_fd()),
            (Device::Driven { .. }, Wish::Handover(_, wanted, _)) => {
                name().filter(|_| handover::is_here(wanted))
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
    fn fault(&mut self, plane: &Plane, there: Option<Identity>, heard: &Hearsay) -> Option<String> {
        let fault = match &self.device {
            Device::Memory(_) | Device::Waiting { .. } => None,
            Device::Tap { netns, .. } | Device::Driven { netns, .. } if there != Some(*netns) => {
                Some("its container is gone")
            }
            Device::Tap { carrier, .. } => {
                let gone = !tap_device::is_there(carrier.as_fd());
                gone.then_some("its device was deleted")
            }
            Device::Driven { link, .. } => {
                let news = self.news(heard).unwrap_or(&heard.backstage);
                news.concern(link.index).then(|| self.fault_of_link(plane)).flatten()
            }
        };
        fault.map(str::to_owned).or_else(|| self.fault_of_address(heard))
    }

    /// Its address may be another device's: news of any will do.
    fn fault_of_address(&self, heard: &Hearsay) -> Option<String> {
        let Wish::Underlay { tunnels, .. } = &self.wish else { return None };
        let driven = matches!(self.device, Device::Driven { .. });
        if !driven || heard.host.is_empty() {
            return None;
        }
        tunnels.missing().map(|missing| missing.to_string())
    }

    /// What was heard of the place of a device that heddle does not make.
    fn news<'h>(&self, heard: &'h Hearsay) -> Option<&'h News> {
        match &self.wish {
            Wish::Existing { netns: None, .. } | Wish::Parent { .. } | Wish::Underlay { .. } => {
                Some(&heard.host)
            }
            Wish::Existing { netns: Some(_), .. } => Some(&heard.elsewhere),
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
            Some(Link { name, .. }) if self.wish.finds().is_some_and(|wanted| name != wanted) => {
                Some("its device was renamed")
            }
            Some(now) if drive.misses_queues(&home, &now) => Some("its device has other queues"),
            Some(now) => {
                *link = now;
                None
            }
        }
    }
}
