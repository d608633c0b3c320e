//! Prepares the device of a port or a parent as a Linux bridge prepares a member (`br_add_if` in
//! `net/bridge/br_if.c`), whatever its I/O backend is.

use std::error::Error;

use dataplane::port::af_packet::socket::Promiscuity;
use netdev::netlink::{Link, Netlink};
use netdev::netns::Netns;

use super::device_settings::{DeviceKey, DeviceSettings, LRO, Located, turn_off};
use crate::lower_devices::with_lower_devices;

type JoinError = Box<dyn Error + Send + Sync>;

/// A prepared device. It leaves promiscuous mode on drop, and when the process ends.
#[derive(Debug)]
pub(super) struct Member {
    index: u32,
    /// The device and those below it.
    devices: Vec<DeviceKey>,
    /// How often the device had lost its carrier at the last check.
    carrier_losses: u32,
    _promiscuity: Option<Promiscuity>,
}

impl Member {
    /// Prepares the device `name`. Returns `None` if it does not exist, or needs no preparation.
    pub(super) fn join(
        settings: &DeviceSettings,
        netns: &Netns,
        name: &str,
        is_lan: bool,
    ) -> Result<Option<Self>, JoinError> {
        netns.within(|| -> Result<Option<Self>, JoinError> {
            let mut netlink = Netlink::open()?;
            let Some(link) = netlink.link(name)? else { return Ok(None) };
            // These have no MAC filter and no LRO. A host may have hundreds of them as ports.
            let is_virtual = matches!(link.kind.as_deref(), Some("veth" | "tun"));
            if is_virtual && !is_lan || !link.is_ethernet {
                return Ok(None);
            }
            let promiscuity =
                (!is_virtual).then(|| Promiscuity::request(link.index)).transpose()?;
            let stack =
                if is_virtual { vec![link.clone()] } else { stack_of(&mut netlink, &link)? };
            let devices = turn_off_lro(settings, netns, &stack)?;
            if is_lan {
                settings.set_up(Located::new(netns, &link)?)?;
            }
            let carrier_losses = netlink.carrier_losses(link.index)?;
            Ok(Some(Self { index: link.index, devices, carrier_losses, _promiscuity: promiscuity }))
        })?
    }

    pub(super) fn index(&self) -> u32 {
        self.index
    }

    pub(super) fn devices(&self) -> &[DeviceKey] {
        &self.devices
    }

    /// Whether the device has lost its carrier since the last call, even if that is back.
    pub(super) fn has_lost_carrier(&mut self, netns: &Netns) -> bool {
        let index = self.index;
        // A failed query is repeated after the device's next event.
        let Ok(Ok(losses)) = netns.within(|| Netlink::open()?.carrier_losses(index)) else {
            return false;
        };
        std::mem::replace(&mut self.carrier_losses, losses) != losses
    }
}

/// A device and those below it, with the hardware last: the kernel refuses to restore LRO on a
/// device while it is off above.
fn stack_of(netlink: &mut Netlink, link: &Link) -> Result<Vec<Link>, JoinError> {
    let mut links = netlink.links()?;
    let stack = with_lower_devices(&links, &[(link.index, ())]);
    links.retain(|link| stack.contains_key(&link.index));
    links.sort_by_key(|link| link.kind.is_none());
    Ok(links)
}

/// A frame that LRO has merged has lost its segment boundaries, so it cannot be forwarded.
fn turn_off_lro(
    settings: &DeviceSettings,
    netns: &Netns,
    stack: &[Link],
) -> Result<Vec<DeviceKey>, JoinError> {
    let mut devices = Vec::new();
    // All are recorded first, because a change of a bond also changes its members.
    for link in stack {
        let device = Located::new(netns, link)?;
        settings.remember_features(device, &[LRO])?;
        devices.push(device.id);
    }
    for link in stack {
        turn_off(link, &[LRO])?;
    }
    Ok(devices)
}
