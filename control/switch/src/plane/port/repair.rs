//! Repairs what other programs do to a port's device and its tc filters, and reports what stays.
//!
//! heddle repairs its devices in the host's namespace and in its own, after each of their netlink
//! events. A device in a container is that container's to change, so it is only reported.

use std::error::Error;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use config::container::is_attachment;
use dataplane::port::tap::device as tap_device;
use netdev::netlink::{Link, Netlink};
use netdev::netns::Netns;

use super::{Device, Port};
use crate::drift::{Expected, Restored, describe};
use crate::plane::Plane;
use crate::plane::device::{Management, open_netlink};
use crate::plane::port_spec::PortSpec;
use crate::plane::private_netns::PortEvents;
use crate::plane::tap::TapDevice;
use crate::plane::veth::VethDevice;

/// This many repairs within [`CONFLICT_PERIOD`] mean that another program manages the device too.
const CONFLICT_REPAIRS: usize = 10;
const CONFLICT_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// The port's [open count](Port::open_generation) at the last check, and its device's index.
    checked: Option<(u32, u32)>,
    /// The change that the last check could not undo. The check is repeated while there is one.
    failure: Option<String>,
    /// When the recent repairs took place, and what the last one has undone.
    times: Vec<Instant>,
    last_undone: String,
}

impl Port {
    /// Checks the device once after the port has opened, and then after each of its events.
    pub(super) fn repair(&mut self, plane: &Plane, all_events: &PortEvents) {
        // Until a hot restart is complete, the device has the old process's settings.
        let Some(open_count) = self.open_generation().filter(|_| !plane.is_taking_over()) else {
            self.repairs.failure = None;
            return;
        };
        let checked = self.repairs.checked.filter(|(count, _)| *count == open_count);
        let index = self.link().map(|link| link.index).or(checked.map(|(_, index)| index));
        let events = self.spec.events(all_events);
        // The underlay's filter is on the VXLAN device.
        if index.is_some_and(|index| events.filters.concern(index))
            || self.spec.tunnels().is_some() && !all_events.private_netns.filters.is_empty()
        {
            self.offload.note_removal();
        }
        if self.repairs.failure.is_none() && checked.is_some_and(|(_, it)| !events.concern(it)) {
            return;
        }
        let Some(expected) = self.spec.own_device() else { return };
        let (index, restored) = self.restore(plane, &expected, index).unwrap_or_else(|error| {
            (None, Restored { failure: Some(error.to_string()), ..Restored::default() })
        });
        if self.repairs.failure.is_some() && restored.failure.is_none() {
            self.offload.reset();
        }
        self.repairs.checked = index.map(|index| (open_count, index));
        self.repairs.record(&expected.name, restored);
    }

    /// What other programs have changed and heddle does not undo, and the remedy. It may query the
    /// port's container.
    pub(crate) fn foreign_change(&self) -> Option<(String, &'static str)> {
        self.open_generation()?;
        if let Some(error) = self.offload.repair_error() {
            let problem =
                format!("it has lost its tc filter, so workers forward its flows: {error}");
            return Some((problem, "remove the other program's filter from its place"));
        }
        let Repairs { failure, last_undone, .. } = &self.repairs;
        let Some(Expected { name, .. }) =
            self.spec.own_device().filter(|_| self.repairs.has_problem())
        else {
            let fix = "undo that in the container, or set `manage_devices = false` in its network";
            return Some((self.container_change()?, fix));
        };
        Some(match failure {
            Some(failure) => (
                format!("its device {name} {failure}"),
                "remove the cause; heddle then restores the device",
            ),
            None => (
                format!("another program keeps changing its device {name}, which {last_undone}"),
                "make the network manager ignore the device",
            ),
        })
    }

    const fn link(&self) -> Option<&Link> {
        if let Device::Socket { link, .. } = &self.device { Some(link) } else { None }
    }

    /// Also returns the device's index.
    fn restore(
        &self,
        plane: &Plane,
        expected: &Expected<'_>,
        index: Option<u32>,
    ) -> Result<(Option<u32>, Restored), Box<dyn Error>> {
        let is_veth = self.spec.is_container_device();
        // A further query would wait for the RTNL lock, which a starting container holds.
        if is_veth && self.link().is_some_and(|link| expected.link_drift(link).is_empty()) {
            return Ok((index, Restored::default()));
        }
        let netlink =
            if is_veth { &mut *plane.resources.netlink()? } else { &mut Netlink::open()? };
        let link = match (index, &self.device) {
            (Some(index), _) => netlink.link_at(index)?,
            (None, Device::Tap { carrier, .. }) => {
                let name = tap_device::name(carrier.as_fd()).unwrap_or_default();
                netlink.link(&name)?.filter(|link| link.alias.as_deref() == expected.alias)
            }
            (None, _) => None,
        };
        let link =
            link.ok_or("was moved to another namespace, or is no longer marked as heddle's")?;
        Ok((Some(link.index), expected.restore(netlink, &link)?))
    }

    /// A runtime's containers are left out, because other plugins may configure their devices too.
    fn container_change(&self) -> Option<String> {
        let (PortSpec::Tap(TapDevice { netns, config })
        | PortSpec::Veth(VethDevice { netns, config, .. })) = &self.spec
        else {
            return None;
        };
        if config.management != Management::Full
            || config.is_networks_device()
            || is_attachment(self.name())
        {
            return None;
        }
        let (mac, addresses) = (Some(config.mac), &*config.addresses);
        let expected = Expected { mac, addresses, ..config.identity() };
        let mut netlink = open_netlink(&Netns::open(netns).ok()?).ok()?;
        let is_own = |link: &Link| link.alias.as_deref() == expected.alias;
        let link = netlink.links().ok()?.into_iter().find(is_own)?;
        let mut drifts = expected.link_drift(&link);
        drifts.extend(expected.compare_addresses(&mut netlink, &link).ok()?);
        let name = &config.name;
        (!drifts.is_empty()).then(|| format!("in its container, {name} {}", describe(&drifts)))
    }
}

impl Repairs {
    fn record(&mut self, device: &str, Restored { undone, failure }: Restored) {
        if !undone.is_empty() {
            self.last_undone = describe(&undone);
            self.times.retain(|time| time.elapsed() < CONFLICT_PERIOD);
            if self.times.len() < CONFLICT_REPAIRS {
                tracing::warn!(device, "restored a device that {}", self.last_undone);
            }
            self.times.push(Instant::now());
        }
        // An error has the device's name, which another program has chosen.
        let failure = failure.map(|failure| failure.replace(char::is_control, "?"));
        if let Some(new) = failure.as_ref().filter(|_| failure != self.failure) {
            tracing::warn!(device, "cannot restore a device that {new}");
        }
        self.failure = failure;
    }

    fn has_problem(&self) -> bool {
        let recent = self.times.iter().filter(|time| time.elapsed() < CONFLICT_PERIOD);
        self.failure.is_some() || recent.count() >= CONFLICT_REPAIRS
    }
}
