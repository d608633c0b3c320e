//! Configures an endpoint's device inside its container (name, MAC, MTU, addresses, routes), finds
//! it again after a restart, and removes it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use config::{OUTSIDE, Outside};
use dataplane::ids::{MacAddr, Mtu};
use dataplane::port::tap::device::TapError;
use ipnet::IpNet;
use model::device_location::DeviceLocation;
use netdev::ethtool;
use netdev::netlink::address::Prefix;
use netdev::netlink::{self, Link, NO_QUEUE, Netlink};
use netdev::netns::{self, Netns};
use thiserror::Error;

use super::io_backend::IoBackendError;
use crate::drift::{Expected, is_link_local};
use crate::stable_text::StableText;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DeviceConfig {
    pub name: String,
    /// The device's `ifalias`, by which heddle recognises it after a restart.
    pub alias: String,
    /// The prefix of the aliases of all devices of this heddle instance.
    pub instance: String,
    pub mac: MacAddr,
    pub mtu: Mtu,
    pub addresses: Vec<IpNet>,
    /// Default gateways, at most one per address family.
    pub gateways: Vec<IpAddr>,
    /// Pairs of a source address and the gateway for its packets, overriding the default routes.
    pub source_routes: Vec<(IpAddr, IpAddr)>,
    pub management: Management,
}

/// How much of a device's configuration is heddle's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Management {
    /// heddle adds the default routes, and undoes what others have changed.
    Full,
    /// `manage_devices = false`: once the device is up, heddle only adds its addresses.
    AddressesOnly,
    /// Like `Full`, but the host's other default routes take precedence, and stay.
    Host,
}

impl DeviceConfig {
    /// Its part of a [settings key](super::port_spec::DeviceKind::settings_key).
    pub(super) fn key(&self) -> String {
        let Self { name, alias, instance, mac, mtu, addresses, gateways, source_routes, .. } = self;
        format!(
            "Wanted {{ name: {}, alias: {}, instance: {}, mac: {mac}, mtu: Mtu({}), addresses: {}, \
             gateways: {}, answering: {} }}",
            name.text(),
            alias.text(),
            instance.text(),
            mtu.bytes(),
            addresses.text(),
            gateways.text(),
            source_routes.text()
        )
    }

    pub(super) fn port_name(&self) -> &str {
        self.alias.strip_prefix(&self.instance).unwrap_or_default()
    }

    /// Only the name and the alias.
    pub(super) fn identity(&self) -> Expected<'_> {
        Expected { name: self.name.clone(), alias: Some(&self.alias), ..Expected::default() }
    }

    /// Whether it is a network's host port or the shared link, whose addresses `hostnet` manages.
    pub(super) fn is_networks_device(&self) -> bool {
        Outside::is_host_port(self.port_name()) || self.port_name() == OUTSIDE
    }

    pub(super) fn location_in(&self, netns: &Path) -> DeviceLocation {
        let name = self.name.clone();
        let alias = self.alias.clone();
        DeviceLocation { netns: netns.to_owned(), name, alias }
    }
}

/// An error in creating or configuring an endpoint's device.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DeviceError {
    #[error(transparent)]
    Netns(#[from] netns::Error),
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Tap(#[from] TapError),
    #[error(transparent)]
    Ethtool(#[from] ethtool::Error),
    /// The device's sockets cannot be opened.
    #[error(transparent)]
    Drive(#[from] IoBackendError),
    #[error(
        "the namespace `{netns}` has a device `{name}` that is not heddle's: rename one of them"
    )]
    NameTaken { netns: String, name: String },
    #[error("the device `{0}` disappeared during setup")]
    Vanished(String),
}

/// The transmit queue length. The kernel's default of 1,000 drops GSO packets when eight TCP
/// streams burst.
pub(super) const TX_QUEUE_LEN: u32 = 4096;

/// How long to wait for the kernel to act on a carrier change. It takes a millisecond, unless the
/// machine is very busy or the device was set down externally.
const CARRIER_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) fn reconfigure(netns: &Netns, config: &DeviceConfig) -> Result<(), DeviceError> {
    netns.within(|| {
        let mut netlink = Netlink::open()?;
        let link = find_link(&mut netlink, &config.name)?;
        configure(&mut netlink, &link, config)
    })?
}

/// Waits until the device is operationally up (`IFF_RUNNING`). Until then the kernel drops the
/// container's packets, and a lost ARP request is repeated only after a second.
pub(super) fn wait_until_running(netns: &Netns, name: &str) -> Result<(), DeviceError> {
    let mut netlink = open_netlink(netns)?;
    let deadline = Instant::now() + CARRIER_TIMEOUT;
    let is_pending = |link: Link| link.up && !link.running;
    while is_pending(find_link(&mut netlink, name)?) && Instant::now() < deadline {
        std::thread::sleep(CARRIER_TIMEOUT / 100);
    }
    Ok(())
}

/// Flushes the neighbour entries that an adopted device failed to resolve while heddle was down.
/// Otherwise traffic would wait up to a second for the next solicitation.
pub(super) fn flush_unresolved_neighbors(netns: &Netns, name: &str) -> Result<(), DeviceError> {
    let mut netlink = open_netlink(netns)?;
    let index = find_link(&mut netlink, name)?.index;
    Ok(netlink.forget_unresolved_neighbors(index).map(drop)?)
}

/// Finds the device of this `kind` that a previous process left in the namespace. Deletes a device
/// of that name that belongs to a removed endpoint, and fails if it is not heddle's.
pub(super) fn find_old_link(
    netlink: &mut Netlink,
    netns: &Netns,
    config: &DeviceConfig,
    kind: &str,
) -> Result<Option<Link>, DeviceError> {
    let Some(link) = netlink.link(&config.name)? else { return Ok(None) };
    let alias = link.alias.as_deref().unwrap_or_default();
    if alias == config.alias && link.kind.as_deref() == Some(kind) {
        return Ok(Some(link));
    }
    if !alias.starts_with(&config.instance) {
        let netns = netns.path().display().to_string();
        return Err(DeviceError::NameTaken { netns, name: config.name.clone() });
    }
    netlink.delete(link.index)?;
    Ok(None)
}

/// Opens an rtnetlink socket in a namespace. Any thread can use it.
pub(super) fn open_netlink(netns: &Netns) -> Result<Netlink, DeviceError> {
    Ok(netns.within(Netlink::open)??)
}

pub(super) fn find_link(netlink: &mut Netlink, name: &str) -> Result<Link, DeviceError> {
    netlink.link(name)?.ok_or_else(|| DeviceError::Vanished(name.to_owned()))
}

/// Removes the devices of a namespace that have these aliases, even if they were renamed.
pub(super) fn remove_devices(netns: &Path, aliases: &BTreeSet<&str>) -> Result<(), DeviceError> {
    let mut netlink = match Netns::open(netns) {
        // The devices were deleted with their namespace.
        Err(error) if error.is_gone() => return Ok(()),
        netns => open_netlink(&netns?)?,
    };
    let has_alias = |link: &Link| link.alias.as_deref().is_some_and(|it| aliases.contains(it));
    for link in netlink.links()?.into_iter().filter(has_alias) {
        netlink.remove_source_routes(link.index)?;
    }
    Ok(netlink.delete_all(has_alias)?)
}

/// Configures a device and sets it up. Settings that are already correct are not touched.
pub(super) fn configure(
    netlink: &mut Netlink,
    link: &Link,
    config: &DeviceConfig,
) -> Result<(), DeviceError> {
    configure_link(netlink, link, config)?;
    set_up(netlink, link, config)
}

/// Applies the settings of [`configure`] that do not need the device to be up.
pub(super) fn configure_link(
    netlink: &mut Netlink,
    link: &Link,
    config: &DeviceConfig,
) -> Result<(), DeviceError> {
    if link.up && config.management == Management::AddressesOnly {
        // The network would drop larger packets.
        if link.mtu > u32::from(config.mtu.bytes()) {
            netlink.set_mtu(link.index, u32::from(config.mtu.bytes()))?;
        }
        return add_addresses(netlink, link, config);
    }
    if link.mac != config.mac {
        change_mac(netlink, link, config.mac)?;
    }
    if link.mtu != u32::from(config.mtu.bytes()) {
        netlink.set_mtu(link.index, u32::from(config.mtu.bytes()))?;
    }
    // Remove the qdisc before the device goes up, and only once: replacing it loses packets.
    if link.kind.as_deref() == Some("tun") && link.discipline.as_deref() != Some(NO_QUEUE) {
        netlink.remove_queue(link.index)?;
    }
    netlink.set_queue_length(link.index, TX_QUEUE_LEN)?;
    if Outside::is_host_port(config.port_name()) && !link.up {
        hostnet::prepare_device(&config.name);
    }
    if config.is_networks_device() {
        return Ok(());
    }
    for stale in stale_addresses(&netlink.marked_addresses(link.index)?, &config.addresses) {
        netlink.remove_address(link.index, stale)?;
    }
    // Add addresses last: removing a subnet's primary address may remove its secondaries
    // (`net.ipv4.conf.all.promote_secondaries`).
    add_addresses(netlink, link, config)
}

/// The `present` addresses that heddle has added, and that are no longer `configured`. Those of
/// other programs, such as keepalived, stay.
///
/// Before Linux 5.18, addresses get no mark. If none of an IP version has one, those
/// with the prefix length of a subnet count as heddle's.
fn stale_addresses(present: &[(Prefix, bool)], configured: &[IpNet]) -> Vec<Prefix> {
    let is_ours = |&((address, prefix_len), is_marked): &(Prefix, bool)| {
        let is_same_version = |other: IpAddr| other.is_ipv4() == address.is_ipv4();
        let is_unmarked_device = configured.iter().any(|net| is_same_version(net.addr()))
            && !present.iter().any(|((other, _), is_marked)| *is_marked && is_same_version(*other));
        let is_host_prefix = prefix_len == IpNet::from(address).max_prefix_len();
        is_marked || is_unmarked_device && !is_host_prefix && !is_link_local(address)
    };
    let is_configured =
        |prefix: &Prefix| configured.iter().any(|net| (net.addr(), net.prefix_len()) == *prefix);
    let ours = present.iter().filter(|address| is_ours(address)).map(|(prefix, _)| *prefix);
    ours.filter(|prefix| !is_configured(prefix)).collect()
}

fn add_addresses(
    netlink: &mut Netlink,
    link: &Link,
    config: &DeviceConfig,
) -> Result<(), DeviceError> {
    for address in &config.addresses {
        netlink.add_address_with_broadcast(link.index, (address.addr(), address.prefix_len()))?;
    }
    Ok(())
}

/// Sets the device up and adds its routes, which the kernel removes when it goes down.
pub(super) fn set_up(
    netlink: &mut Netlink,
    link: &Link,
    config: &DeviceConfig,
) -> Result<(), DeviceError> {
    netlink.set_up(link.index)?;
    for is_ipv6 in [false, true] {
        let gateway = config.gateways.iter().copied().find(|ip| ip.is_ipv6() == is_ipv6);
        match (config.management, gateway) {
            (Management::Full, Some(gateway)) => {
                netlink.offer_default_route(gateway, link.index)?
            }
            (Management::Full, None) => netlink.remove_default_route(is_ipv6, link.index)?,
            (Management::Host, _) => netlink.set_fallback_route(is_ipv6, gateway, link.index)?,
            (Management::AddressesOnly, _) => {}
        }
    }
    if !config.source_routes.is_empty() {
        netlink.set_source_routes(link.index, &config.source_routes)?;
    } else if link.up && !config.addresses.is_empty() {
        // An engine's device has no addresses here, and gets its routes from `reply_routes`.
        netlink.clear_source_routes(link.index)?;
    }
    Ok(())
}

/// Changes a device's MAC address and its IPv6 link-local address, which the kernel derives only
/// once.
fn change_mac(netlink: &mut Netlink, link: &Link, mac: MacAddr) -> Result<(), DeviceError> {
    netlink.set_mac(link.index, mac)?;
    Ok(netlink.renew_link_local(link.index, mac)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A `*` marks an address as heddle's.
    fn stale(present: &str, configured: &str) -> String {
        let parse = |text: &str| {
            let net: IpNet = text.trim_end_matches('*').parse().unwrap();
            ((net.addr(), net.prefix_len()), text.ends_with('*'))
        };
        let present = Vec::from_iter(present.split_whitespace().map(parse));
        let configured = configured.split_whitespace().map(|net| net.parse().unwrap());
        let stale = stale_addresses(&present, &Vec::from_iter(configured));
        Vec::from_iter(stale.iter().map(|(address, _)| address.to_string())).join(" ")
    }

    #[test]
    fn only_addresses_that_heddle_has_added_become_stale() {
        assert_eq!(stale("10.0.0.2/24* 10.0.0.9/24 fd00::9/64", "10.0.0.2/24"), "");
        assert_eq!(stale("10.0.0.2/24* 10.0.0.9/24", "10.0.0.3/24"), "10.0.0.2");
        assert_eq!(stale("10.0.0.2/24* fd00::2/64*", "10.0.0.2/24"), "fd00::2");
        assert_eq!(stale("10.0.0.9/24", ""), "");
    }

    #[test]
    fn device_without_marks_keeps_its_host_addresses() {
        assert_eq!(stale("10.0.0.2/24 10.0.0.9/32", "10.0.0.3/24"), "10.0.0.2");
        assert_eq!(stale("fd00::2/64 fd00::9/128 fe80::2/64", "fd00::3/64"), "fd00::2");
    }
}
