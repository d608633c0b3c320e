//! The underlay between the hosts of a scenario, with documentation addresses (RFC 5737, RFC 3849).
//!
//! Two hosts are joined by a veth pair, more by a bridge. A veth never segments or fills in
//! checksums, and drops what it has no room for. To resemble hardware, by default the sending side
//! has its offloads disabled and gets a qdisc, and the receiving side has GRO enabled.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Instant;

use dataplane::device::ethtool;
use dataplane::device::netlink::{self, Netlink};
use ipnet::IpNet;

use super::Error;
use super::bridge::{self, Member, index_of};
use super::host::{Container, Lab};
use super::traffic::ping::ping;
#[doc(hidden)]
pub use crate::released::lab::underlay::*;

/// A host's device on the underlay.
pub const DEVICE: &str = "underlay";

/// A router's device on the side of its host, and on that of the other routers.
const NEAR: &str = "near";
const CORE: &str = "core";

/// What a veth would spare its host: cutting super-packets, and checksums. Gathering stays, which
/// hardware does as well.
const OFFLOADS: [&str; 11] = [
    "tx-checksum-ipv4",
    "tx-checksum-ip-generic",
    "tx-checksum-ipv6",
    "tx-generic-segmentation",
    "tx-tcp-segmentation",
    "tx-tcp-ecn-segmentation",
    "tx-tcp-mangleid-segmentation",
    "tx-tcp6-segmentation",
    "tx-udp-segmentation",
    "tx-udp_tnl-segmentation",
    "tx-udp_tnl-csum-segmentation",
];

/// The ethtool feature name of GRO.
const GRO_FEATURE: &str = "rx-gro";

/// Maximum number of hosts on a routed underlay.
pub const MAX_ROUTED_HOSTS: usize = 4;

/// How hosts reach each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Underlay {
    /// The family of its addresses.
    pub family: Family,
    /// The largest layer 3 packet of every device, in bytes.
    pub mtu: u32,
    /// Whether the veths stay as they are, so that super-packets go from host to host whole.
    pub plain: bool,
    /// Whether each host has a router of its own between itself and the others. With routers the
    /// path's MTU can become less than that of the devices: [`Fabric::set_path_mtu`].
    pub routed: bool,
    /// Whether two hosts are joined by a bridge as well, so that somebody can sit on the wire:
    /// [`Fabric::middle`].
    pub tapped: bool,
}

/// IPv4 or IPv6.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Family {
    /// IPv4.
    #[default]
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// The one and the other, in the order of all addresses.
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// Bytes of the outer headers of VXLAN: Ethernet's inside, VXLAN's, UDP's and IP's (RFC 7348, 5).
    pub fn overhead(self) -> u32 {
        match self {
            Self::V4 => 14 + 8 + 8 + 20,
            Self::V6 => 14 + 8 + 8 + 40,
        }
    }
}

impl Default for Underlay {
    /// IPv4 over Ethernet, which segments as a wire does.
    fn default() -> Self {
        Self { family: Family::V4, mtu: 1500, plain: false, routed: false, tapped: false }
    }
}

impl Underlay {
    /// The address of a host, counted from zero.
    pub fn address(&self, host: usize) -> IpAddr {
        self.on_link(host, 11).addr()
    }

    /// The largest inner packet that fits.
    pub fn inner_mtu(&self) -> u32 {
        self.mtu - self.family.overhead()
    }

    /// An address on a host's link, which without routers is that of all.
    fn on_link(&self, host: usize, number: u8) -> IpNet {
        let host = u8::try_from(host).unwrap_or(u8::MAX);
        // All lengths are in range.
        match (self.family, self.routed) {
            (Family::V4, false) => IpNet::new_assert([192, 0, 2, number + host].into(), 24),
            (Family::V4, true) => IpNet::new_assert([192, 0, 2, 64 * host + number].into(), 26),
            (Family::V6, false) => IpNet::new_assert(documentation(0, number + host), 64),
            (Family::V6, true) => IpNet::new_assert(documentation(host.into(), number), 64),
        }
    }

    /// The address of a host's router on the side of the host.
    fn near(&self, host: usize) -> IpNet {
        self.on_link(host, 1)
    }

    /// The address of a host's router on the side of the other routers.
    fn core(&self, host: usize) -> IpNet {
        let number = u8::try_from(host + 1).unwrap_or(u8::MAX);
        match self.family {
            Family::V4 => IpNet::new_assert([198, 51, 100, number].into(), 24),
            Family::V6 => IpNet::new_assert(documentation(0xffff, number), 64),
        }
    }

    /// Has a device be like hardware without offloads, unless the underlay is plain: it cuts and
    /// sums nothing, merges what it receives, and has a queue in front. Without that, a veth loses
    /// what comes while it is busy, which no sender learns of.
    fn dress(&self, container: &Container, device: &str) -> Result<(), Error> {
        if self.plain {
            return Ok(());
        }
        let switch = || {
            ethtool::switch(device, &OFFLOADS, false)?;
            ethtool::switch(device, &[GRO_FEATURE], true)
        };
        container.netns().run(switch)??;
        container.netlink(|netlink| {
            let index = index_of(netlink, device)?;
            netlink.add_queue(index)
        })
    }
}

fn documentation(link: u16, number: u8) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, link, 0, 0, 0, number.into()))
}

/// The links, bridge and routers between the hosts. They are removed with the lab.
#[derive(Debug)]
pub struct Fabric {
    underlay: Underlay,
    routers: Vec<Container>,
    middle: Option<Container>,
}

impl Fabric {
    /// Joins hosts, which get a device called [`DEVICE`] with their address, and waits until they
    /// reach each other. `name` is where the names of what is between them begin.
    ///
    /// # Errors
    /// [`Error::Netns`], [`Error::Netlink`], [`Error::Features`], [`Error::NotRunning`],
    /// [`Error::Unreachable`], [`Error::Cancelled`].
    ///
    /// # Panics
    /// With more than [`MAX_ROUTED_HOSTS`] hosts behind routers.
    pub fn join(
        lab: &Lab,
        name: &str,
        underlay: Underlay,
        hosts: &[&Container],
    ) -> Result<Self, Error> {
        assert!(!underlay.routed || hosts.len() <= MAX_ROUTED_HOSTS, "{} hosts", hosts.len());
        let mut wire = Self { underlay, routers: Vec::new(), middle: None };
        if underlay.routed {
            for (number, host) in hosts.iter().enumerate() {
                let router = lab.container(&format!("{name}router-{}", number + 1))?;
                wire.link(
                    lab,
                    [
                        (host, DEVICE, underlay.on_link(number, 11)),
                        (&router, NEAR, underlay.near(number)),
                    ],
                )?;
                wire.routers.push(router);
            }
            wire.route(lab, name, hosts)?;
        } else if let (&[one, other], false) = (hosts, underlay.tapped) {
            let [here, there] = [0, 1].map(|number| underlay.on_link(number, 11));
            wire.link(lab, [(one, DEVICE, here), (other, DEVICE, there)])?;
        } else {
            let addresses: Vec<_> = (0..hosts.len()).map(|n| underlay.on_link(n, 11)).collect();
            wire.plug(lab, name, hosts, DEVICE, &addresses)?;
        }
        wire.wait_until_passable(lab, hosts)?;
        Ok(wire)
    }

    /// Sets the MTU of the path at the router of one host. What comes from that host and does not
    /// fit is answered by the router with an ICMP error; what comes from the others for that host
    /// vanishes if it is more than 4 bytes longer, unless their routers have the same MTU.
    ///
    /// # Errors
    /// [`Error::Netlink`].
    ///
    /// # Panics
    /// If the underlay has no routers.
    pub fn set_path_mtu(&self, host: usize, mtu: u32) -> Result<(), Error> {
        self.routers[host].netlink(|netlink| {
            let index = index_of(netlink, CORE)?;
            netlink.set_mtu(index, mtu)
        })
    }

    /// Parts the wire: these hosts reach each other, and the others do, but nobody beyond. Without any, it is whole.
    ///
    /// # Errors
    /// [`Error::Netlink`].
    ///
    /// # Panics
    /// If no bridge joins the hosts.
    pub fn part(&self, hosts: &[usize]) -> Result<(), Error> {
        let middle = self.middle.as_ref().expect("a bridge between the hosts");
        middle.netlink(|netlink| bridge::partition(netlink, hosts))
    }

    /// Where all hosts' frames pass, if a bridge joins them.
    pub fn middle(&self) -> Option<&Container> {
        self.middle.as_ref()
    }

    /// The router of a host, if the underlay has routers.
    pub fn router(&self, host: usize) -> Option<&Container> {
        self.routers.get(host)
    }

    /// A running device is not yet a way: there are bridges and routers on it.
    fn wait_until_passable(&self, lab: &Lab, hosts: &[&Container]) -> Result<(), Error> {
        let deadline = Instant::now() + netlink::TIMEOUT;
        for (number, host) in hosts.iter().enumerate() {
            for far in (0..hosts.len()).filter(|&far| far != number) {
                let address = self.underlay.address(far);
                while ping(host.netns(), address, 1, 0, lab.cancel())?.received == 0 {
                    if Instant::now() > deadline {
                        let (host, within) = (host.name().to_owned(), netlink::TIMEOUT);
                        return Err(Error::Unreachable { host, address, within });
                    }
                }
            }
        }
        Ok(())
    }

    /// A veth with its two ends in place.
    fn link(&self, lab: &Lab, ends: [(&Container, &str, IpNet); 2]) -> Result<(), Error> {
        let [(near, name, _), (far, peer, _)] = ends;
        near.netlink(|netlink| netlink.add_veth(name, peer, 1, Some(far.netns())))?;
        for (container, device, address) in ends {
            container.netlink(|netlink| set_up(netlink, device, address, self.underlay.mtu))?;
            self.underlay.dress(container, device)?;
        }
        for (container, device, _) in ends {
            container.wait_until_running(device, netlink::TIMEOUT, lab.cancel())?;
        }
        Ok(())
    }

    /// A bridge as the wire of many.
    fn plug(
        &mut self,
        lab: &Lab,
        name: &str,
        containers: &[&Container],
        device: &str,
        addresses: &[IpNet],
    ) -> Result<(), Error> {
        let members: Vec<_> = containers
            .iter()
            .zip(addresses.chunks(1))
            .map(|(container, addresses)| Member { container, device, addresses })
            .collect();
        self.middle =
            Some(bridge::connect(lab, &format!("{name}wire"), self.underlay.mtu, &members)?);
        containers.iter().try_for_each(|container| self.underlay.dress(container, device))
    }

    fn route(&mut self, lab: &Lab, name: &str, hosts: &[&Container]) -> Result<(), Error> {
        let underlay = self.underlay;
        let routers = std::mem::take(&mut self.routers);
        let addresses: Vec<_> = (0..hosts.len()).map(|number| underlay.core(number)).collect();
        self.plug(lab, name, &routers.iter().collect::<Vec<_>>(), CORE, &addresses)?;
        for (number, (host, router)) in hosts.iter().zip(&routers).enumerate() {
            let gateway = underlay.near(number).addr();
            host.netlink(|netlink| {
                let index = index_of(netlink, DEVICE)?;
                netlink.add_default_route(gateway, index)
            })?;
            router.netns().run(forward)??;
            for far in (0..hosts.len()).filter(|&far| far != number) {
                let (link, via) = (underlay.near(far).trunc(), underlay.core(far).addr());
                router.netlink(|netlink| {
                    let index = index_of(netlink, CORE)?;
                    netlink.add_route((link.addr(), link.prefix_len()), Some(via), index)
                })?;
            }
        }
        self.routers = routers;
        Ok(())
    }
}

fn set_up(
    netlink: &mut Netlink,
    device: &str,
    address: IpNet,
    mtu: u32,
) -> Result<(), netlink::Error> {
    let index = index_of(netlink, device)?;
    netlink.set_mtu(index, mtu)?;
    netlink.set_up(index)?;
    netlink.add_address(index, (address.addr(), address.prefix_len()))
}

/// Makes the calling thread's namespace a router.
fn forward() -> Result<(), Error> {
    for switch in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        let path = std::path::Path::new("/proc/sys/net").join(switch);
        fs::write(&path, "1").map_err(|e| Error::file("write", &path, e))?;
    }
    Ok(())
}
