//! The TAP of a virtual machine. The hypervisor holds its queues, and heddle serves the kernel's
//! side with one packet socket, as it does a veth. The TAP is persistent, so it outlives both
//! programs, and it has carrier while a hypervisor has it open.

use std::os::fd::AsFd;
use std::path::Path;

use base::unix_socket::access::{group_id, user_id};
use config::Io;
use dataplane::port::tap::device as tap_device;
use model::device_location::DeviceLocation;
use netdev::isolate;
use netdev::netlink::tap::TapAccess;
use netdev::netlink::{Link, Netlink};
use netdev::netns::{Identity, Netns};

use super::device::{DeviceConfig, DeviceError, TX_QUEUE_LEN, find_link, find_old_link};
use super::frame_match::FrameMatch;
use super::port::{Device, PortQueues};
use super::port_error::PortError;
use super::port_spec::{DeviceKind, current_netns};
use super::private_netns::{PortResources, PortResourcesError};
use crate::drift::Expected;
use crate::stable_text::StableText;

/// The namespace of guests' TAPs in the store.
pub(crate) const HOST_NETNS: &str = "/proc/self/ns/net";
/// The handle of the tc filter that discards a guest's frames behind heddle's sockets.
const ISOLATION_FILTER: u32 = 1;

/// A TAP that heddle creates in the host's namespace for a hypervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GuestDevice {
    /// Its addresses are unused: the guest's own device has them.
    pub config: DeviceConfig,
    pub opener: Opener,
}

/// Who opens a TAP, and how. The kernel cannot change all of this for an existing device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Opener {
    pub user: Option<String>,
    pub group: Option<String>,
    pub is_multi_queue: bool,
}

/// The user and the group of a hypervisor, each by name or ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Accounts {
    pub user: Option<String>,
    pub group: Option<String>,
}

impl DeviceKind for GuestDevice {
    fn open(&self, queues: PortQueues<'_>) -> Result<Device, PortError> {
        let netns = Netns::current()?;
        let mut netlink = Netlink::open().map_err(DeviceError::from)?;
        let old_link = self.adopt(&mut netlink, &netns)?;
        if old_link.is_none() {
            self.create(&mut netlink, self.opener.access()?)?;
        }
        let index = find_link(&mut netlink, &self.config.name)?.index;
        // Whatever is not offloaded ends here, so the host's stack gets no frame of the guest.
        isolate::attach_last(&mut netlink, index, ISOLATION_FILTER)?;
        let link = self.configure(&mut netlink)?;
        let backend = queues.open_backend(&netns, &link, FrameMatch::all(Io::AfPacket))?;
        Ok(Device::Socket {
            link,
            netns: netns.identity()?,
            drive: backend,
            adopted: old_link.is_some(),
        })
    }

    fn netns(&self) -> Option<Identity> {
        current_netns()
    }

    fn queue_key(&self) -> Option<String> {
        Some(format!("guest {} {}", self.config.name, self.config.alias))
    }

    fn settings_key(&self) -> Option<String> {
        let Opener { user, group, is_multi_queue } = &self.opener;
        Some(format!(
            "GuestDevice {{ config: {}, opener: Opener {{ user: {}, group: {}, \
             is_multi_queue: {is_multi_queue} }} }}",
            self.config.key(),
            user.text(),
            group.text()
        ))
    }

    fn reconfigure(&self, _: &PortResources) -> Result<(), DeviceError> {
        self.configure(&mut Netlink::open()?).map(drop)
    }

    /// The TAP's MAC address is not the guest's, so any will do.
    fn own_device(&self) -> Option<Expected<'_>> {
        Some(Expected {
            min_mtu: Some(self.config.mtu.bytes().into()),
            isolation_filter: Some(ISOLATION_FILTER),
            ..self.config.identity()
        })
    }

    fn frame_match(&self) -> Option<FrameMatch<'_>> {
        Some(FrameMatch::all(Io::AfPacket))
    }

    fn socket_netns(&self, _: &PortResources) -> Result<Netns, PortResourcesError> {
        Ok(Netns::current()?)
    }

    fn location(&self) -> Option<DeviceLocation> {
        Some(self.config.location_in(Path::new(HOST_NETNS)))
    }

    fn container_device(&self) -> Option<(std::path::PathBuf, String)> {
        None
    }
}

impl GuestDevice {
    /// Whether an existing TAP was made for another user, group or number of queues.
    pub(super) fn is_outdated(&self, link: &Link) -> bool {
        let current = Netlink::open().and_then(|mut netlink| netlink.tap_access(link.index));
        current.is_ok_and(|current| self.opener.access().ok() != Some(current))
    }

    /// Finds the TAP of an earlier process. An outdated one is deleted, unless a guest uses it.
    fn adopt(&self, netlink: &mut Netlink, netns: &Netns) -> Result<Option<Link>, DeviceError> {
        let Some(link) = find_old_link(netlink, netns, &self.config, "tun")? else {
            return Ok(None);
        };
        if !self.is_outdated(&link) {
            return Ok(Some(link));
        }
        if link.carrier {
            tracing::warn!(
                device = link.name,
                "its user, group and queues change when the guest has stopped"
            );
            return Ok(Some(link));
        }
        netlink.delete(link.index)?;
        Ok(None)
    }

    /// The TAP becomes persistent last, so an error or a crash deletes it.
    fn create(&self, netlink: &mut Netlink, access: TapAccess) -> Result<(), DeviceError> {
        let name = &self.config.name;
        let queue = tap_device::create_for(name, access)?;
        let index = find_link(netlink, name)?.index;
        netlink.set_alias(index, &self.config.alias)?;
        netlink.remove_queue(index)?;
        netlink.set_queue_length(index, TX_QUEUE_LEN)?;
        hostnet::prepare_device(name);
        tap_device::set_persistent(queue.as_fd()).map_err(|_| DeviceError::Vanished(name.clone()))
    }

    fn configure(&self, netlink: &mut Netlink) -> Result<Link, DeviceError> {
        let index = find_link(netlink, &self.config.name)?.index;
        netlink.set_mtu(index, self.config.mtu.bytes().into())?;
        netlink.set_up(index)?;
        find_link(netlink, &self.config.name)
    }
}

impl Accounts {
    /// The IDs of the user and the group.
    pub(super) fn ids(&self) -> Result<(Option<u32>, Option<u32>), PortError> {
        let resolve = |kind, name: &Option<String>, lookup: fn(&str) -> Option<u32>| {
            let Some(name) = name else { return Ok(None) };
            lookup(name).map(Some).ok_or_else(|| PortError::NoAccount { kind, name: name.clone() })
        };
        Ok((resolve("user", &self.user, user_id)?, resolve("group", &self.group, group_id)?))
    }
}

impl Opener {
    fn access(&self) -> Result<TapAccess, PortError> {
        let Self { user, group, is_multi_queue } = self.clone();
        let mut access = TapAccess::default();
        (access.user, access.group) = Accounts { user, group }.ids()?;
        access.is_multi_queue = is_multi_queue;
        // Anybody could open a TAP that has neither (`tun_not_capable` in Linux's
        // `drivers/net/tun.c`).
        if access.group.is_none() {
            access.user.get_or_insert(0);
        }
        Ok(access)
    }
}
