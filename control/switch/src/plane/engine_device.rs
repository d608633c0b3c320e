//! Devices managed by a container engine (`kind = "handover"`; unrelated to hot restart). heddle
//! creates them in the namespace it was started in; the engine moves, renames, addresses and brings
//! them up. heddle finds them again by alias, and serves TAPs through their open queues in any
//! namespace.

use std::path::{Path, PathBuf};

use dataplane::device::netlink::{Link, Netlink};
use dataplane::device::netns::Netns;
use dataplane::ids::Mtu;
use dataplane::port::tap::device;

use super::device::{DeviceError, Wanted, connect, delete_links, earlier, prepare};
use super::tap::{self, Opened};

/// A device, and where it is now.
struct Found {
    netns: Netns,
    link: Link,
}

/// Opens `queues` queues of the device: of the one that is there from an earlier run, wherever it is by now, or of a
/// new one, here. Its addresses and routes, and whether it is up, are the engine's to say.
///
/// # Errors
///
/// [`DeviceError`] says what the kernel refused; a new device is gone again then.
pub(super) fn open(
    taken_to: Option<&Path>,
    wanted: &Wanted,
    queues: usize,
) -> Result<Opened, DeviceError> {
    if let Some(found) = find(taken_to, &wanted.alias)? {
        let queues = found.netns.run(|| device::open(&found.link.name, queues))??;
        return Ok(Opened { queues, adopted: true });
    }
    // This reports a foreign device with that name.
    earlier(&mut Netlink::open()?, &Netns::current()?, wanted, "tun")?;
    tap::create(&wanted.name, wanted, queues, |netlink, made| prepare(netlink, made, wanted))
}

/// Removes devices from heddle's own namespace whose aliases begin with `prefix` and go on with no endpoint's name: an
/// earlier heddle died before it could.
///
/// # Errors
///
/// [`DeviceError`] when the kernel refuses.
pub fn remove_forgotten(prefix: &str, is_known: impl Fn(&str) -> bool) -> Result<(), DeviceError> {
    Ok(delete_links(&mut Netlink::open()?, |link| {
        let name = link.alias.as_deref().and_then(|alias| alias.strip_prefix(prefix));
        let is_made = ["tun", "veth"].map(Some).contains(&link.kind.as_deref());
        is_made && name.is_some_and(|name| !is_known(name))
    })?)
}

/// Gives the device another MTU, wherever it is.
///
/// # Errors
///
/// [`DeviceError`] when the kernel refuses.
pub(super) fn resize(taken_to: Option<&Path>, alias: &str, mtu: Mtu) -> Result<(), DeviceError> {
    let Some(Found { netns, link }) = find(taken_to, alias)? else { return Ok(()) };
    Ok(connect(&netns)?.set_mtu(link.index, mtu.bytes().into())?)
}

/// Removes the device, wherever it is.
///
/// # Errors
///
/// [`DeviceError`] when the kernel refuses.
pub(super) fn clear(taken_to: Option<&Path>, alias: &str) -> Result<(), DeviceError> {
    let Some(Found { netns, link }) = find(taken_to, alias)? else { return Ok(()) };
    Ok(connect(&netns)?.delete(link.index)?)
}

/// The device's current namespace and name.
pub(super) fn locate(taken_to: Option<&Path>, alias: &str) -> Option<(PathBuf, String)> {
    let Found { netns, link } = find(taken_to, alias).ok()??;
    Some((netns.path().to_owned(), link.name))
}

/// Whether nobody has taken the device yet, or it was given back.
pub(super) fn is_here(wanted: &Wanted) -> bool {
    let found = Netlink::open().and_then(|mut netlink| netlink.link(&wanted.name));
    matches!(found, Ok(Some(link)) if link.alias.as_ref() == Some(&wanted.alias))
}

/// Looks where it was taken to, and then here. With its container the device is gone as well.
fn find(taken_to: Option<&Path>, alias: &str) -> Result<Option<Found>, DeviceError> {
    for place in [taken_to.map(Netns::open), Some(Netns::current())].into_iter().flatten() {
        let netns = match place {
            Err(error) if error.is_gone() => continue,
            netns => netns?,
        };
        let mut links = connect(&netns)?.links()?.into_iter();
        if let Some(link) = links.find(|link| link.alias.as_deref() == Some(alias)) {
            return Ok(Some(Found { netns, link }));
        }
    }
    Ok(None)
}
