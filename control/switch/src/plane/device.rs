//! Configures an endpoint's device inside its container (name, MAC, MTU, addresses, routes), finds
//! it again after a restart, and removes it.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use config::{OUTSIDE, Outside};
use dataplane::device::ethtool;
use dataplane::device::netlink::{self, Link, NO_QUEUE, Netlink};
use dataplane::device::netns::{self, Netns};
use dataplane::ids::{MacAddr, Mtu};
use dataplane::port::tap::device::TapError;
use dataplane::wire::ipv6;
use ipnet::IpNet;
use model::device_location::DeviceLocation;
use thiserror::Error;

use super::io_backend::IoBackendError;

/// What a device is to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Wanted {
    /// The name in its namespace.
    pub name: String,
    /// By which heddle knows it again: stored as the device's alias.
    pub alias: String,
    /// What the aliases of all this heddle's devices begin with.
    pub instance: String,
    /// Station address.
    pub mac: MacAddr,
    /// Largest layer 3 packet.
    pub mtu: Mtu,
    /// Addresses with the prefix lengths of their subnets.
    pub addresses: Vec<IpNet>,
    /// Default routes: one per family, at most.
    pub gateways: Vec<IpAddr>,
    /// Addresses whose answers go to this gateway, whatever the default routes are.
    pub answering: Vec<(IpAddr, IpAddr)>,
}

/// Why an endpoint has no device.
#[derive(Debug, Error)]
pub enum DeviceError {
    /// The namespace is not there, or can't be entered.
    #[error(transparent)]
    Netns(#[from] netns::Error),
    /// The kernel refused a change to the device.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// The kernel refused a queue.
    #[error(transparent)]
    Tap(#[from] TapError),
    /// The kernel refused to change what the device leaves to hardware.
    #[error(transparent)]
    Ethtool(#[from] ethtool::Error),
    /// No socket on it.
    #[error(transparent)]
    Drive(#[from] IoBackendError),
    /// Something else has the name.
    #[error(
        "the namespace `{netns}` has a device `{name}` that is not heddle's: rename one of them"
    )]
    NameTaken {
        /// Where.
        netns: String,
        /// The name.
        name: String,
    },
    /// The device vanished while it was set up.
    #[error("the device `{0}` disappeared during setup")]
    Vanished(String),
}

/// Super-packets wait here for their worker; the kernel's default of 1,000 small packets drops
/// some when eight streams burst.
const QUEUE_LENGTH: u32 = 4096;

/// Wait for the kernel to act on a carrier change. It takes a millisecond, unless the machine is
/// very busy or the device was set down externally.
const CARRIER_TIMEOUT: Duration = Duration::from_millis(100);

/// Changes a device that is in use to what it is to be now.
///
/// # Errors
///
/// [`DeviceError`] when it is gone, or the kernel refuses.
pub(super) fn change(netns: &Netns, wanted: &Wanted) -> Result<(), DeviceError> {
    netns.run(|| {
        let mut netlink = Netlink::open()?;
        let link = link(&mut netlink, &wanted.name)?;
        configure(&mut netlink, &link, wanted)
    })?
}

/// Waits until the kernel has acted on a device's carrier. Until then it drops what the container
/// sends, and a lost ARP request is repeated only after a second.
///
/// # Errors
///
/// [`DeviceError`] when the device is gone.
pub(super) fn wait_until_running(netns: &Netns, name: &str) -> Result<(), DeviceError> {
    let (mut netlink, deadline) = (connect(netns)?, Instant::now() + CARRIER_TIMEOUT);
    let is_pending = |link: Link| link.up && !link.running;
    while is_pending(link(&mut netlink, name)?) && Instant::now() < deadline {
        std::thread::sleep(CARRIER_TIMEOUT / 100);
    }
    Ok(())
}

/// Has an adopted device's kernel forget neighbours for which it asked while nobody served the
/// device. Otherwise traffic would wait for its next question, up to a second.
///
/// # Errors
///
/// [`DeviceError`] when the device is gone, or the kernel refuses.
pub(super) fn forget_neighbors(netns: &Netns, name: &str) -> Result<(), DeviceError> {
    let mut netlink = connect(netns)?;
    let index = link(&mut netlink, name)?.index;
    Ok(netlink.forget_unresolved_neighbors(index).map(drop)?)
}

/// The device that an earlier heddle has left in this namespace, if it is of this `kind`. One of
/// an endpoint that is no more is removed.
///
/// # Errors
///
/// [`DeviceError::NameTaken`]; [`DeviceError`] when the kernel refuses.
pub(super) fn earlier(
    netlink: &mut Netlink,
    netns: &Netns,
    wanted: &Wanted,
    kind: &str,
) -> Result<Option<Link>, DeviceError> {
    let Some(link) = netlink.link(&wanted.name)? else { return Ok(None) };
    let alias = link.alias.as_deref().unwrap_or_default();
    if alias == wanted.alias && link.kind.as_deref() == Some(kind) {
        return Ok(Some(link));
    }
    if !alias.starts_with(&wanted.instance) {
        let netns = netns.path().display().to_string();
        return Err(DeviceError::NameTaken { netns, name: wanted.name.clone() });
    }
    netlink.delete(link.index)?;
    Ok(None)
}

/// A connection to rtnetlink of a namespace, which any thread can use.
pub(super) fn connect(netns: &Netns) -> Result<Netlink, DeviceError> {
    Ok(netns.run(Netlink::open)??)
}

pub(super) fn delete_links(
    netlink: &mut Netlink,
    is_stale: impl Fn(&Link) -> bool,
) -> Result<(), netlink::Error> {
    netlink.links()?.into_iter().filter(is_stale).try_for_each(|link| netlink.delete(link.index))
}

pub(super) fn link(netlink: &mut Netlink, name: &str) -> Result<Link, DeviceError> {
    netlink.link(name)?.ok_or_else(|| DeviceError::Vanished(name.to_owned()))
}

/// Removes the device, if it is there, also if the container has renamed it.
///
/// # Errors
///
/// [`DeviceError`] when the namespace can't be entered, or the kernel refuses.
pub(super) fn remove_at(site: &DeviceLocation) -> Result<(), DeviceError> {
    let mut netlink = match Netns::open(&site.netns) {
        // With its namespace the device is gone as well.
        Err(error) if error.is_gone() => return Ok(()),
        netns => connect(&netns?)?,
    };
    for link in netlink.links()?.iter().filter(|link| link.alias.as_ref() == Some(&site.alias)) {
        netlink.remove_source_routes(link.index)?;
        netlink.delete(link.index)?;
    }
    Ok(())
}

/// Gives a device what it is to have, and nothing that it has already, and sets it up.
///
/// # Errors
///
/// [`DeviceError`] when the kernel refuses.
pub(super) fn configure(
    netlink: &mut Netlink,
    link: &Link,
    wanted: &Wanted,
) -> Result<(), DeviceError> {
    prepare(netlink, link, wanted)?;
    set_up(netlink, link, wanted)
}

/// Does of [`configure`] what a device can have that is down.
///
/// # Errors
///
/// [`DeviceError`] when the kernel refuses.
pub(super) fn prepare(
    netlink: &mut Netlink,
    link: &Link,
    wanted: &Wanted,
) -> Result<(), DeviceError> {
    if link.mac != wanted.mac {
        change_mac(netlink, link, wanted.mac)?;
    }
    if link.mtu != u32::from(wanted.mtu.bytes()) {
        netlink.set_mtu(link.index, u32::from(wanted.mtu.bytes()))?;
    }
    // Before it goes up, which makes the queues: and never again, since packets get lost then.
    if link.kind.as_deref() == Some("tun") && link.discipline.as_deref() != Some(NO_QUEUE) {
        netlink.remove_queue(link.index)?;
    }
    netlink.set_queue_length(link.index, QUEUE_LENGTH)?;
    // `hostnet` manages the addresses of the host's own devices.
    let port = wanted.alias.strip_prefix(&wanted.instance).unwrap_or_default();
    if Outside::is_host_port(port) && !link.up {
        hostnet::prepare_device(&wanted.name);
    }
    if Outside::is_host_port(port) || port == OUTSIDE {
        return Ok(());
    }
    for stale in netlink.addresses(link.index)? {
        let wanted = wanted.addresses.iter().any(|net| (net.addr(), net.prefix_len()) == stale);
        if !wanted && !is_link_local(stale.0) {
            netlink.remove_address(link.index, stale)?;
        }
    }
    // Last, since others of a subnet may go with its first address (`net.ipv4.conf.all.promote_secondaries`).
    for address in &wanted.addresses {
        netlink.add_address(link.index, (address.addr(), address.prefix_len()))?;
    }
    Ok(())
}

/// Does the rest of it: routes go when a device is set down.
///
/// # Errors
///
/// [`DeviceError`] when the kernel refuses.
pub(super) fn set_up(
    netlink: &mut Netlink,
    link: &Link,
    wanted: &Wanted,
) -> Result<(), DeviceError> {
    netlink.set_up(link.index)?;
    for v6 in [false, true] {
        match wanted.gateways.iter().find(|gateway| gateway.is_ipv6() == v6) {
            Some(gateway) => netlink.offer_default_route(*gateway, link.index)?,
            None => netlink.remove_default_route(v6, link.index)?,
        }
    }
    if !wanted.answering.is_empty() {
        netlink.set_source_routes(link.index, &wanted.answering)?;
    }
    Ok(())
}

/// Changes a device's address, and with it the link-local one, which the kernel makes only once.
fn change_mac(netlink: &mut Netlink, link: &Link, mac: MacAddr) -> Result<(), DeviceError> {
    netlink.set_mac(link.index, mac)?;
    let addresses = netlink.addresses(link.index)?;
    let old: Vec<_> =
        addresses.into_iter().filter(|(address, _)| is_link_local(*address)).collect();
    for address in &old {
        netlink.remove_address(link.index, *address)?;
    }
    if !old.is_empty() {
        netlink.add_address(link.index, (ipv6::link_local(mac).into(), 64))?;
    }
    Ok(())
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}
