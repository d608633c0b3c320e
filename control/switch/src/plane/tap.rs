//! TAP devices: created in heddle's namespace, moved into the container's, named and addressed
//! there, and adopted after a restart.
//!
//! A TAP is persistent and multi-queue. It is created under a temporary name, for which the
//! package turns off udev's choice of MAC addresses, and has its own address before it gets another
//! name. Its queues stay with heddle when it moves. The carrier goes up once all queues are served.
//! After a crash the device remains, and the next start finds it by its alias and reopens its queues.

use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use dataplane::engine::Placement;
use dataplane::port::tap::{Tap, device};
use model::device_location::DeviceLocation;
use netdev::netlink::{Link, Netlink};
use netdev::netns::{Identity, Netns, identity_of};

use super::device::{
    DeviceConfig, DeviceError, Management, configure, find_link, find_old_link, reconfigure,
};
use super::port::{Device, PortQueues};
use super::port_error::PortError;
use super::port_spec::DeviceKind;
use super::private_netns::PortResources;
use crate::drift::Expected;
use crate::stable_text::StableText;

/// A TAP that heddle creates and configures in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TapDevice {
    pub netns: PathBuf,
    pub config: DeviceConfig,
}

impl DeviceKind for TapDevice {
    fn open(&self, queues: PortQueues<'_>) -> Result<Device, PortError> {
        let netns = Netns::open(&self.netns)?;
        let netns_id = netns.identity()?;
        open(&netns, &self.config, queues.worker_count())?.attach(queues, netns_id)
    }

    fn netns(&self) -> Option<Identity> {
        identity_of(&self.netns).ok()
    }

    fn queue_key(&self) -> Option<String> {
        Some(format!("tap {} {} {}", self.config.name, self.config.alias, self.netns.display()))
    }

    fn settings_key(&self) -> Option<String> {
        Some(format!("Tap({}, {})", self.netns.text(), self.config.key()))
    }

    fn reconfigure(&self, _: &PortResources) -> Result<(), DeviceError> {
        reconfigure(&Netns::open(&self.netns)?, &self.config)
    }

    /// A lower MTU stays: a DHCP client may have set it, and no packet is lost to it.
    fn own_device(&self) -> Option<Expected<'_>> {
        let config = &self.config;
        let (addresses, gateways): (&[_], &[_]) = match config.management {
            _ if config.is_networks_device() => (&[], &[]),
            Management::Host => (&config.addresses, &config.gateways),
            Management::Full | Management::AddressesOnly => return None,
        };
        let (mac, max_mtu) = (Some(config.mac), Some(config.mtu.bytes().into()));
        Some(Expected { mac, max_mtu, addresses, gateways, ..config.identity() })
    }

    fn location(&self) -> Option<DeviceLocation> {
        Some(self.config.location_in(&self.netns))
    }
}

pub(super) struct Opened {
    pub(super) queues: Vec<OwnedFd>,
    /// Whether a previous process created the device.
    pub(super) is_adopted: bool,
}

impl Opened {
    /// Gives each worker its queue.
    pub(super) fn attach(
        self,
        queues: PortQueues<'_>,
        netns: Identity,
    ) -> Result<Device, PortError> {
        let vanished_error = || DeviceError::Vanished(queues.port.name().to_owned());
        let carrier_fd = self.queues.first().ok_or_else(vanished_error)?.try_clone()?;
        let to_placement = |queue| Placement::Here(Box::new(Tap::new(queues.port.id(), queue)));
        queues.attach(self.queues.into_iter().map(to_placement).collect())?;
        Ok(Device::Tap { netns, carrier: carrier_fd, adopted: self.is_adopted })
    }
}

/// Prefix of a device's temporary name, before it is moved into a container.
const TEMP_NAME_PREFIX: &str = "hdl";

/// Adopts or creates the TAP in `netns`, and opens its queues. It is up and has its addresses, but
/// no carrier yet. An error removes a new device.
fn open(netns: &Netns, config: &DeviceConfig, queues: usize) -> Result<Opened, DeviceError> {
    if let Some(queues) = netns.run(|| adopt(netns, config, queues))?? {
        return Ok(Opened { queues, is_adopted: true });
    }
    let temp_name = format!("{TEMP_NAME_PREFIX}{:06x}", config.mac.to_u64() & 0xff_ffff);
    create(&temp_name, config, queues, |netlink, new_link| {
        netlink.move_to(new_link.index, netns)?;
        netns.run(|| {
            let mut netlink = Netlink::open()?;
            let moved_link = find_link(&mut netlink, &temp_name)?;
            netlink.rename(moved_link.index, &config.name)?;
            configure(&mut netlink, &moved_link, config)
        })?
    })
}

/// Deletes the TAPs in the current namespace that have a temporary name and an alias starting with
/// `prefix`. They are left over from a process that died before moving them into a container.
pub fn remove_strays(prefix: &str) -> Result<(), DeviceError> {
    Ok(Netlink::open()?.delete_all(|link| {
        let has_prefix = link.alias.as_deref().is_some_and(|alias| alias.starts_with(prefix));
        has_prefix && link.name.starts_with(TEMP_NAME_PREFIX)
    })?)
}

fn adopt(
    netns: &Netns,
    config: &DeviceConfig,
    queues: usize,
) -> Result<Option<Vec<OwnedFd>>, DeviceError> {
    let mut netlink = Netlink::open()?;
    let Some(link) = find_old_link(&mut netlink, netns, config, "tun")? else { return Ok(None) };
    let queues = device::open(&config.name, queues)?;
    configure(&mut netlink, &link, config)?;
    Ok(Some(queues))
}

/// Creates a TAP in the current namespace. It becomes persistent only after `set_up`, so an error
/// before that deletes it.
pub(super) fn create(
    name: &str,
    config: &DeviceConfig,
    queues: usize,
    set_up: impl FnOnce(&mut Netlink, &Link) -> Result<(), DeviceError>,
) -> Result<Opened, DeviceError> {
    let queues = device::create(name, config.mac, queues)?;
    let mut netlink = Netlink::open()?;
    let new_link = find_link(&mut netlink, name)?;
    netlink.set_alias(new_link.index, &config.alias)?;
    set_up(&mut netlink, &new_link)?;
    let result = queues.first().map_or(Ok(()), |queue| device::set_persistent(queue.as_fd()));
    result.map_err(|_| DeviceError::Vanished(config.name.clone()))?;
    Ok(Opened { queues, is_adopted: false })
}
