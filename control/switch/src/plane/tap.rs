//! TAP devices: created in heddle's namespace, moved into the container's, named and addressed
//! there, and adopted after a restart.
//!
//! A TAP is persistent and multi-queue. It is created under a temporary name and marked with an alias;
//! its queues stay with heddle when it moves. The carrier goes up once all queues are served. After a
//! crash the device remains, and the next start finds it by its alias and reopens its queues.

use std::os::fd::{AsFd, OwnedFd};

use dataplane::device::netlink::{Link, Netlink};
use dataplane::device::netns::Netns;
use dataplane::port::tap::device;

use super::device::{DeviceError, Wanted, configure, delete_links, earlier, link};

/// A device whose queues are open.
pub(super) struct Opened {
    /// As many as were asked for.
    pub(super) queues: Vec<OwnedFd>,
    /// Whether an earlier heddle has served it.
    pub(super) adopted: bool,
}

/// Prefix of a device's temporary name, before it is moved into a container.
const TEMP_NAME_PREFIX: &str = "hdl";

/// Opens `queues` queues of the device in `netns`: of the one that is there from an earlier run, or
/// of a new one. It is up and has its addresses, but no carrier yet.
///
/// # Errors
///
/// [`DeviceError`] says what the kernel refused; a new device is gone again then.
pub(super) fn open(netns: &Netns, wanted: &Wanted, queues: usize) -> Result<Opened, DeviceError> {
    if let Some(queues) = netns.run(|| adopt(netns, wanted, queues))?? {
        return Ok(Opened { queues, adopted: true });
    }
    let temporary = format!("{TEMP_NAME_PREFIX}{:06x}", wanted.mac.to_u64() & 0xff_ffff);
    create(&temporary, wanted, queues, |netlink, made| {
        netlink.move_to(made.index, netns)?;
        netns.run(|| {
            let mut netlink = Netlink::open()?;
            let moved = link(&mut netlink, &temporary)?;
            netlink.rename(moved.index, &wanted.name)?;
            configure(&mut netlink, &moved, wanted)
        })?
    })
}

/// Removes devices with an alias that begins with `prefix` from heddle's own namespace: they were
/// on their way into a container when an earlier heddle died.
///
/// # Errors
///
/// [`DeviceError`] when the kernel refuses.
pub fn remove_strays(prefix: &str) -> Result<(), DeviceError> {
    Ok(delete_links(&mut Netlink::open()?, |link| {
        let ours = link.alias.as_deref().is_some_and(|alias| alias.starts_with(prefix));
        ours && link.name.starts_with(TEMP_NAME_PREFIX)
    })?)
}

/// Takes the device over that an earlier heddle has left in this namespace.
fn adopt(
    netns: &Netns,
    wanted: &Wanted,
    queues: usize,
) -> Result<Option<Vec<OwnedFd>>, DeviceError> {
    let mut netlink = Netlink::open()?;
    let Some(link) = earlier(&mut netlink, netns, wanted, "tun")? else { return Ok(None) };
    let queues = device::open(&wanted.name, queues)?;
    configure(&mut netlink, &link, wanted)?;
    Ok(Some(queues))
}

/// Creates a TAP in this namespace. It becomes persistent only after `set_up`, so until then it
/// goes with its queues.
pub(super) fn create(
    name: &str,
    wanted: &Wanted,
    queues: usize,
    set_up: impl FnOnce(&mut Netlink, &Link) -> Result<(), DeviceError>,
) -> Result<Opened, DeviceError> {
    let (queues, mut netlink) = (device::open(name, queues)?, Netlink::open()?);
    let made = link(&mut netlink, name)?;
    netlink.set_alias(made.index, &wanted.alias)?;
    set_up(&mut netlink, &made)?;
    let persisted = queues.first().map_or(Ok(()), |queue| device::set_persistent(queue.as_fd()));
    persisted.map_err(|_| DeviceError::Vanished(wanted.name.clone()))?;
    Ok(Opened { queues, adopted: false })
}
