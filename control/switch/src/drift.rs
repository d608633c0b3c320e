//! Compares one of heddle's devices with the settings that heddle has given it, and undoes what
//! other programs have changed. What they have only added, such as further addresses, stays.

use std::fs;
use std::net::IpAddr;

use dataplane::ids::MacAddr;
use dataplane::wire::ipv6::link_local;
use ipnet::IpNet;
use netdev::isolate;
use netdev::netlink::{Error, Link, Netlink};
use rustix::io::Errno;

/// The settings of a device. Those that are `None` or empty are not heddle's.
#[derive(Debug, Default)]
pub(crate) struct Expected<'a> {
    pub name: String,
    pub alias: Option<&'a str>,
    pub mac: Option<MacAddr>,
    pub min_mtu: Option<u32>,
    pub max_mtu: Option<u32>,
    pub addresses: &'a [IpNet],
    /// The next hops of default routes that all others take precedence over.
    pub gateways: &'a [IpAddr],
    /// The handle of a tc filter that keeps the device's frames from the host's stack.
    pub isolation_filter: Option<u32>,
}

/// One change by another program.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Drift {
    #[display("was renamed to {_0:?}")]
    Name(String),
    #[display("has got another alias")]
    Alias(String),
    #[display("has got the MAC address {found}")]
    Mac { found: MacAddr, expected: MacAddr },
    #[display("has got the MTU {found}")]
    Mtu { found: u32, expected: u32 },
    #[display("was set down")]
    Down,
    #[display("has lost the address {_0}")]
    Address(IpNet),
    #[display("has lost the route to the subnet of {_0}")]
    PrefixRoute(IpNet),
    #[display("has lost the default route via {_0}")]
    DefaultRoute(IpAddr),
}

/// The outcome of [`Expected::restore`].
#[derive(Debug, Default)]
pub(crate) struct Restored {
    pub undone: Vec<Drift>,
    /// The first change that could not be undone, and why.
    pub failure: Option<String>,
}

impl Expected<'_> {
    /// Undoes all changes of `link`. One that fails does not stop the others.
    pub(crate) fn restore(&self, netlink: &mut Netlink, link: &Link) -> Result<Restored, Error> {
        let (mut restored, mut link) = (Restored::default(), link.clone());
        if let Some(handle) = self.isolation_filter
            && let Err(error) = isolate::attach_last(netlink, link.index, handle)
        {
            restored.failure = Some(format!("has lost its tc filter: {error}"));
        }
        // Each kind is compared once the earlier ones are undone, since the kernel adds routes too.
        for compare in [Self::compare_link, Self::compare_addresses, Self::compare_routes] {
            for drift in compare(self, netlink, &link)? {
                match self.undo(netlink, &mut link, &drift) {
                    Ok(()) => restored.undone.push(drift),
                    Err(error) => _ = restored.failure.get_or_insert(format!("{drift}: {error}")),
                }
            }
        }
        Ok(restored)
    }

    /// The changes of the link's own attributes, in the order in which they are undone.
    pub(crate) fn link_drift(&self, link: &Link) -> Vec<Drift> {
        let alias = self.alias.filter(|alias| link.alias.as_deref() != Some(alias));
        let mac = self.mac.filter(|mac| *mac != link.mac);
        let mtu = self.min_mtu.filter(|min| link.mtu < *min);
        let mtu = mtu.or(self.max_mtu.filter(|max| link.mtu > *max));
        let drifts = [
            (link.name != self.name).then(|| Drift::Name(link.name.clone())),
            alias.map(|alias| Drift::Alias(alias.to_owned())),
            mac.map(|expected| Drift::Mac { found: link.mac, expected }),
            mtu.map(|expected| Drift::Mtu { found: link.mtu, expected }),
            (!link.up).then_some(Drift::Down),
        ];
        drifts.into_iter().flatten().collect()
    }

    pub(crate) fn compare_addresses(
        &self,
        netlink: &mut Netlink,
        link: &Link,
    ) -> Result<Vec<Drift>, Error> {
        if self.addresses.is_empty() {
            return Ok(Vec::new());
        }
        let present = netlink.addresses(link.index)?;
        let is_lost = |net: &&IpNet| !present.contains(&(net.addr(), net.prefix_len()));
        let mut lost = Vec::from_iter(self.addresses.iter().filter(is_lost).copied());
        // After a flush, the kernel cannot solicit neighbours for forwarded packets.
        if lost.iter().any(|net| net.addr().is_ipv6())
            && !present.iter().any(|(address, _)| is_link_local(*address))
        {
            lost.extend(self.mac.map(|mac| IpNet::new_assert(link_local(mac).into(), 64)));
        }
        Ok(lost.into_iter().map(Drift::Address).collect())
    }

    fn compare_link(&self, _: &mut Netlink, link: &Link) -> Result<Vec<Drift>, Error> {
        Ok(self.link_drift(link))
    }

    fn compare_routes(&self, netlink: &mut Netlink, link: &Link) -> Result<Vec<Drift>, Error> {
        // The routes of a VRF's member are in another table.
        if self.addresses.is_empty() || link.master.is_some() {
            return Ok(Vec::new());
        }
        let routes = netlink.routes_through(link.index)?;
        let lacks =
            |to: IpNet| routes.iter().all(|it| it.prefix != (to.network(), to.prefix_len()));
        let has_subnet = |net: &IpNet| (1..net.max_prefix_len()).contains(&net.prefix_len());
        let subnets = self.addresses.iter().copied().filter(|net| has_subnet(net) && lacks(*net));
        let gateways = self.gateways.iter().copied().filter(|ip| lacks(IpNet::new_assert(*ip, 0)));
        Ok(subnets.map(Drift::PrefixRoute).chain(gateways.map(Drift::DefaultRoute)).collect())
    }

    fn undo(&self, netlink: &mut Netlink, link: &mut Link, drift: &Drift) -> Result<(), Error> {
        let index = link.index;
        match *drift {
            Drift::Name(_) => {
                rename(netlink, index, &self.name)?;
                link.name.clone_from(&self.name);
                Ok(())
            }
            Drift::Alias(ref alias) => netlink.set_alias(index, alias),
            Drift::Mac { expected, .. } => restore_mac(netlink, link, expected),
            Drift::Mtu { expected, .. } => netlink.set_mtu(index, expected),
            Drift::Down => netlink.set_up(index),
            Drift::Address(net) if is_link_local(net.addr()) => {
                netlink.add_address(index, (net.addr(), net.prefix_len()))
            }
            Drift::Address(net) => {
                netlink.add_address_with_broadcast(index, (net.addr(), net.prefix_len()))
            }
            Drift::PrefixRoute(net) => {
                netlink.add_prefix_route(index, (net.network(), net.prefix_len()), net.addr())
            }
            Drift::DefaultRoute(via) => netlink.set_fallback_route(via.is_ipv6(), Some(via), index),
        }
    }
}

/// The changes as the rest of a sentence about the device.
pub(crate) fn describe(drifts: &[Drift]) -> String {
    Vec::from_iter(drifts.iter().map(Drift::to_string)).join(", ")
}

/// Sets a device's MAC address with a gratuitous ARP and NA, since endpoints may have cached another.
pub(crate) fn restore_mac(netlink: &mut Netlink, link: &Link, mac: MacAddr) -> Result<(), Error> {
    // Without these sysctls, the caches follow later.
    let set_notify = |value| {
        let _ = fs::write(format!("/proc/sys/net/ipv4/conf/{}/arp_notify", link.name), value);
        let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{}/ndisc_notify", link.name), value);
    };
    set_notify("1");
    let result = netlink.set_mac(link.index, mac);
    set_notify("0");
    result
}

pub(crate) const fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

/// Before Linux 6.2, only a device that is down can be renamed.
pub(crate) fn rename(netlink: &mut Netlink, index: u32, name: &str) -> Result<(), Error> {
    match netlink.rename(index, name) {
        Err(error) if error.errno() == Some(Errno::BUSY.raw_os_error()) => {
            netlink.set_down(index)?;
            netlink.rename(index, name).and(netlink.set_up(index))
        }
        result => result,
    }
}
