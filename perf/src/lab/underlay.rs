//! The underlay between the hosts of a scenario, with documentation addresses (RFC 5737, RFC 3849).
//!
//! Two hosts are joined by a veth pair, more by a bridge. A veth never segments or fills in
//! checksums, and drops what it has no room for. To resemble hardware, by default the sending side
//! has its offloads disabled and gets a qdisc, and the receiving side has GRO enabled.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use netdev::ethtool;
use netdev::netlink;

use super::Error;
use super::bridge::{self, Member};
use super::host::{Container, Lab};
#[doc(hidden)]
pub use crate::released::lab::underlay::*;

/// A host's device on the underlay.
pub const DEVICE: &str = "underlay";

/// A router's devices towards its host and towards the other routers.
const EDGE_DEVICE: &str = "near";
const CORE_DEVICE: &str = "core";

/// The segmentation and checksum offloads to disable. Scatter-gather stays on, since hardware has it too.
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

const GRO_FEATURE: &str = "rx-gro";

/// Maximum number of hosts on a routed underlay.
pub const MAX_ROUTED_HOSTS: usize = 4;

/// The description of the network between hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Underlay {
    /// The family of its addresses.
    pub family: Family,
    /// The largest layer 3 packet of every device, in bytes.
    pub mtu: u32,
    /// Whether the veths keep their offloads, so that GSO packets cross between hosts unsegmented.
    pub plain: bool,
    /// Whether each host has a router of its own between itself and the others. With routers the
    /// path's MTU can become less than that of the devices: [`Fabric::set_path_mtu`].
    pub routed: bool,
    /// Whether even two hosts are joined by a bridge, on which frames can be captured and injected:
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
    /// Both families, in the order of every address pair.
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    /// The VXLAN overhead in bytes: the inner Ethernet, VXLAN, UDP and outer IP headers (RFC 7348, 5).
    pub fn overhead(self) -> u32 {
        match self {
            Self::V4 => 14 + 8 + 8 + 20,
            Self::V6 => 14 + 8 + 8 + 40,
        }
    }
}

impl Default for Underlay {
    /// IPv4 with an MTU of 1,500 and without offloads.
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

    /// An address on a host's link. Without routers, all hosts share one link.
    fn on_link(&self, host: usize, number: u8) -> IpNet {
        let host = u8::try_from(host).unwrap_or(u8::MAX);
        // All lengths are in range.
        match (self.family, self.routed) {
            (Family::V4, false) => IpNet::new_assert([192, 0, 2, number + host].into(), 24),
            (Family::V4, true) => IpNet::new_assert([192, 0, 2, 64 * host + number].into(), 26),
            (Family::V6, false) => IpNet::new_assert(documentation_address(0, number + host), 64),
            (Family::V6, true) => IpNet::new_assert(documentation_address(host.into(), number), 64),
        }
    }

    /// The address of a host's router on the side of the host.
    fn edge_address(&self, host: usize) -> IpNet {
        self.on_link(host, 1)
    }

    /// The address of a host's router on the side of the other routers.
    fn core_address(&self, host: usize) -> IpNet {
        let number = u8::try_from(host + 1).unwrap_or(u8::MAX);
        match self.family {
            Family::V4 => IpNet::new_assert([198, 51, 100, number].into(), 24),
            Family::V6 => IpNet::new_assert(documentation_address(0xffff, number), 64),
        }
    }

    /// Makes a veth resemble hardware without offloads, unless the underlay is plain: no segmentation or
    /// checksum offload, GRO, and a qdisc. Without a qdisc, a busy veth drops packets without backpressure.
    fn emulate_hardware(&self, container: &Container, device: &str) -> Result<(), Error> {
        if self.plain {
            return Ok(());
        }
        let set_offloads = || {
            ethtool::switch(device, &OFFLOADS, false)?;
            ethtool::switch(device, &[GRO_FEATURE], true)
        };
        container.netns().run(set_offloads)??;
        container.with_device(device, |netlink, index| netlink.add_queue(index))
    }
}

fn documentation_address(link: u16, number: u8) -> IpAddr {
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
    /// Gives each host a device [`DEVICE`] with its address, and waits until all reach each other. `name` is
    /// the prefix of the bridge's and routers' namespace names.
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
        let mut fabric = Self { underlay, routers: Vec::new(), middle: None };
        if underlay.routed {
            for (number, host) in hosts.iter().enumerate() {
                let router = lab.container(&format!("{name}router-{}", number + 1))?;
                fabric.link(
                    lab,
                    [
                        (host, DEVICE, underlay.on_link(number, 11)),
                        (&router, EDGE_DEVICE, underlay.edge_address(number)),
                    ],
                )?;
                fabric.routers.push(router);
            }
            fabric.route(lab, name, hosts)?;
        } else if let (&[left, right], false) = (hosts, underlay.tapped) {
            let [first, second] = [0, 1].map(|number| underlay.on_link(number, 11));
            fabric.link(lab, [(left, DEVICE, first), (right, DEVICE, second)])?;
        } else {
            let addresses: Vec<_> = (0..hosts.len()).map(|n| underlay.on_link(n, 11)).collect();
            fabric.add_bridge(lab, name, hosts, DEVICE, &addresses)?;
        }
        fabric.wait_until_reachable(lab, hosts)?;
        Ok(fabric)
    }

    /// Sets the path MTU at one host's router. Larger packets from that host get an ICMP error. Packets to that
    /// host are silently dropped if they are more than 4 bytes larger, unless the sender's router has the same
    /// MTU.
    ///
    /// # Panics
    /// If the underlay has no routers.
    pub fn set_path_mtu(&self, host: usize, mtu: u32) -> Result<(), Error> {
        self.routers[host].with_device(CORE_DEVICE, |netlink, index| netlink.set_mtu(index, mtu))
    }

    /// Partitions the underlay into these hosts and all others. An empty list heals the partition.
    ///
    /// # Panics
    /// If no bridge joins the hosts.
    pub fn part(&self, hosts: &[usize]) -> Result<(), Error> {
        let middle = self.middle.as_ref().expect("a bridge between the hosts");
        middle.netlink(|netlink| bridge::partition(netlink, hosts))
    }

    /// The namespace of the bridge between the hosts, if there is one.
    pub fn middle(&self) -> Option<&Container> {
        self.middle.as_ref()
    }

    /// The router of a host, if the underlay has routers.
    pub fn router(&self, host: usize) -> Option<&Container> {
        self.routers.get(host)
    }

    /// Pings between all hosts, because a running device does not prove that the bridges and routers forward.
    fn wait_until_reachable(&self, lab: &Lab, hosts: &[&Container]) -> Result<(), Error> {
        for (number, host) in hosts.iter().enumerate() {
            for peer in (0..hosts.len()).filter(|&peer| peer != number) {
                host.reach(self.underlay.address(peer), netlink::TIMEOUT, lab.cancel())?;
            }
        }
        Ok(())
    }

    /// Creates and configures a veth pair between two namespaces.
    fn link(&self, lab: &Lab, ends: [(&Container, &str, IpNet); 2]) -> Result<(), Error> {
        let [(left, name, _), (right, peer, _)] = ends;
        left.netlink(|netlink| netlink.add_veth(name, peer, 1, Some(right.netns())))?;
        for (container, device, address) in ends {
            Member { container, device, addresses: &[address] }.configure(self.underlay.mtu)?;
            self.underlay.emulate_hardware(container, device)?;
        }
        ends.into_iter()
            .try_for_each(|(container, device, _)| lab.wait_until_running(device, [container]))
    }

    fn add_bridge(
        &mut self,
        lab: &Lab,
        name: &str,
        containers: &[&Container],
        device: &str,
        addresses: &[IpNet],
    ) -> Result<(), Error> {
        let addresses: Vec<_> = addresses.chunks(1).collect();
        let members = Member::all(containers.iter().copied(), device, &addresses);
        self.middle =
            Some(bridge::connect(lab, &format!("{name}wire"), self.underlay.mtu, &members)?);
        containers
            .iter()
            .try_for_each(|container| self.underlay.emulate_hardware(container, device))
    }

    fn route(&mut self, lab: &Lab, name: &str, hosts: &[&Container]) -> Result<(), Error> {
        let underlay = self.underlay;
        let routers = std::mem::take(&mut self.routers);
        let addresses: Vec<_> =
            (0..hosts.len()).map(|number| underlay.core_address(number)).collect();
        self.add_bridge(lab, name, &routers.iter().collect::<Vec<_>>(), CORE_DEVICE, &addresses)?;
        for (number, (host, router)) in hosts.iter().zip(&routers).enumerate() {
            let gateway = underlay.edge_address(number).addr();
            bridge::add_default_route(host, DEVICE, gateway)?;
            router.set_sysctl("ipv4/ip_forward", "1")?;
            router.set_sysctl("ipv6/conf/all/forwarding", "1")?;
            for peer in (0..hosts.len()).filter(|&peer| peer != number) {
                let (link, via) =
                    (underlay.edge_address(peer).trunc(), underlay.core_address(peer).addr());
                router.with_device(CORE_DEVICE, |netlink, index| {
                    netlink.add_route((link.addr(), link.prefix_len()), Some(via), index)
                })?;
            }
        }
        self.routers = routers;
        Ok(())
    }
}
