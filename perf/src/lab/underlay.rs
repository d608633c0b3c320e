//! The underlay between the hosts of a scenario, with documentation addresses (RFC 5737, RFC 3849).
//!
//! Two hosts are joined by a veth pair, more by a bridge. A veth never segments or fills in
//! checksums, and drops what it has no room for. To resemble hardware, by default the sending side
//! has its offloads disabled and gets a qdisc, and the receiving side has GRO enabled.

use std::net::{IpAddr, Ipv6Addr, SocketAddrV4};

use ipnet::IpNet;
use netdev::{ethtool, netlink};

use super::Result;
use super::bridge::{self, Member};
use super::host::{Container, Lab};

/// A host's device on the underlay.
pub const DEVICE: &str = "underlay";

/// A router's devices towards its host and towards the other routers.
const EDGE_DEVICE: &str = "near";
const CORE_DEVICE: &str = "core";

/// The segmentation and checksum offloads to disable. Scatter-gather stays on, since hardware has
/// it too.
const TX_OFFLOADS: [&str; 11] = [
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

/// The parameters of the underlay network between the lab's hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Underlay {
    /// The IP version of the underlay.
    pub family: Family,
    /// The MTU of every underlay device, in bytes.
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

    /// The VXLAN overhead in bytes: the inner Ethernet, VXLAN, UDP and outer IP headers (RFC 7348,
    /// 5).
    pub fn overhead(self) -> u32 {
        14 + 8 + 8 + if self == Self::V4 { 20 } else { 40 }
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
        self.link_address(host, 11).addr()
    }

    /// The overlay's MTU: the underlay's MTU minus the VXLAN overhead.
    pub fn inner_mtu(&self) -> u32 {
        self.mtu - self.family.overhead()
    }

    /// An address on a host's link. Without routers, all hosts share one link.
    fn link_address(&self, host: usize, number: u8) -> IpNet {
        let host = u8::try_from(host).unwrap_or(u8::MAX);
        // All prefix lengths below are valid for their address family.
        match (self.family, self.routed) {
            (Family::V4, false) => IpNet::new_assert([192, 0, 2, number + host].into(), 24),
            (Family::V4, true) => IpNet::new_assert([192, 0, 2, 64 * host + number].into(), 26),
            (Family::V6, false) => IpNet::new_assert(documentation_address(0, number + host), 64),
            (Family::V6, true) => IpNet::new_assert(documentation_address(host.into(), number), 64),
        }
    }

    /// The address of a host's router on the link to that host.
    fn edge_address(&self, host: usize) -> IpNet {
        self.link_address(host, 1)
    }

    /// The address of a host's router on the link between the routers.
    fn core_address(&self, host: usize) -> IpNet {
        let host_id = u8::try_from(host + 1).unwrap_or(u8::MAX);
        match self.family {
            Family::V4 => IpNet::new_assert([198, 51, 100, host_id].into(), 24),
            Family::V6 => IpNet::new_assert(documentation_address(0xffff, host_id), 64),
        }
    }

    /// Makes a veth resemble hardware without offloads, unless the underlay is plain: no
    /// segmentation or checksum offload, GRO, and a qdisc. Without a qdisc, a busy veth drops
    /// packets without backpressure.
    fn emulate_basic_nic(&self, container: &Container, device: &str) -> Result<()> {
        if self.plain {
            return Ok(());
        }
        let set_offloads = || {
            ethtool::switch(device, &TX_OFFLOADS, false)?;
            ethtool::switch(device, &[GRO_FEATURE], true)
        };
        container.netns().run(set_offloads)??;
        container.with_device(device, |netlink, index| netlink.add_queue(index))
    }

    fn add_link(&self, lab: &Lab, ends: [(&Container, &str, IpNet); 2]) -> Result<()> {
        let [(left, name, _), (right, peer, _)] = ends;
        left.netlink(|netlink| {
            netlink.add_veth(name, peer, lab.card_queues(), Some(right.netns()))
        })?;
        for (container, device, address) in ends {
            Member { container, device, addresses: &[address] }.configure_device(self.mtu)?;
            self.emulate_basic_nic(container, device)?;
        }
        ends.iter()
            .try_for_each(|&(container, device, _)| lab.wait_until_running(device, [container]))
    }

    /// Attaches containers to a new bridge, and returns its namespace.
    fn add_bridge(
        &self,
        lab: &Lab,
        name: &str,
        containers: &[&Container],
        device: &str,
        address: impl Fn(usize) -> IpNet,
    ) -> Result<Container> {
        let addresses: Vec<_> = (0..containers.len()).map(|number| [address(number)]).collect();
        let members = Member::list(containers.iter().copied(), device, &addresses);
        let bridge = bridge::connect(lab, &format!("{name}wire"), self.mtu, &members)?;
        containers.iter().try_for_each(|container| self.emulate_basic_nic(container, device))?;
        Ok(bridge)
    }

    fn add_routes(&self, hosts: &[&Container], routers: &[Container]) -> Result<()> {
        for (number, (host, router)) in hosts.iter().zip(routers).enumerate() {
            host.add_default_route(DEVICE, self.edge_address(number).addr())?;
            router.set_sysctl("ipv4/ip_forward", "1")?;
            router.set_sysctl("ipv6/conf/all/forwarding", "1")?;
            for peer in (0..hosts.len()).filter(|&peer| peer != number) {
                let (link, via) = (self.edge_address(peer).trunc(), self.core_address(peer).addr());
                router.with_device(CORE_DEVICE, |netlink, index| {
                    netlink.add_route((link.addr(), link.prefix_len()), Some(via), index)
                })?;
            }
        }
        Ok(())
    }
}

fn documentation_address(link: u16, number: u8) -> IpAddr {
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, link, 0, 0, 0, number.into()))
}

/// The links, bridge and routers between the hosts. They are removed with the lab.
#[derive(Debug)]
pub struct Fabric {
    routers: Vec<Container>,
    bridge: Option<Container>,
}

impl Fabric {
    /// Gives each host a device [`DEVICE`] with its address, and waits until all reach each other.
    /// `name` is the prefix of the bridge's and routers' namespace names.
    ///
    /// # Panics
    /// With more than [`MAX_ROUTED_HOSTS`] hosts behind routers.
    pub fn join(lab: &Lab, name: &str, underlay: Underlay, hosts: &[&Container]) -> Result<Self> {
        assert!(!underlay.routed || hosts.len() <= MAX_ROUTED_HOSTS, "{} hosts", hosts.len());
        let host_address = |number| underlay.link_address(number, 11);
        let mut routers = Vec::new();
        let bridge = if underlay.routed {
            routers = lab.containers(&format!("{name}router"), hosts.len())?;
            for (number, (host, router)) in hosts.iter().zip(&routers).enumerate() {
                let router_end = (router, EDGE_DEVICE, underlay.edge_address(number));
                underlay.add_link(lab, [(host, DEVICE, host_address(number)), router_end])?;
            }
            let (members, address) = (Vec::from_iter(&routers), |host| underlay.core_address(host));
            let bridge = underlay.add_bridge(lab, name, &members, CORE_DEVICE, address)?;
            underlay.add_routes(hosts, &routers)?;
            Some(bridge)
        } else if let (&[left, right], false) = (hosts, underlay.tapped) {
            let veth_ends = [(left, DEVICE, host_address(0)), (right, DEVICE, host_address(1))];
            underlay.add_link(lab, veth_ends)?;
            None
        } else {
            Some(underlay.add_bridge(lab, name, hosts, DEVICE, host_address)?)
        };
        // Check reachability, because a device with carrier does not prove that the bridges and
        // routers forward.
        for (number, host) in hosts.iter().enumerate() {
            for peer in (0..hosts.len()).filter(|&peer| peer != number) {
                host.time_to_reply(underlay.address(peer), netlink::TIMEOUT, lab.cancel())?;
            }
        }
        Ok(Self { routers, bridge })
    }

    /// Sets the path MTU at one host's router. Larger packets from that host get an ICMP error.
    /// Packets to that host are silently dropped if they are more than 4 bytes larger, unless the
    /// sender's router has the same MTU.
    ///
    /// # Panics
    /// If the underlay has no routers.
    pub fn set_path_mtu(&self, host: usize, mtu: u32) -> Result<()> {
        self.routers[host].with_device(CORE_DEVICE, |netlink, index| netlink.set_mtu(index, mtu))
    }

    /// Puts a host behind NAT without a forwarded port. Its router translates its packets to the
    /// address of `public`, which must be in 198.51.100.0/24, and UDP port 4500 to its port. A
    /// call with another port discards all earlier mappings.
    ///
    /// # Panics
    /// If the underlay has no routers.
    pub fn set_nat(&self, host: usize, public: SocketAddrV4) -> Result<()> {
        let (address, port) = (public.ip(), public.port());
        self.routers[host].run("ip", &format!("address replace {address}/32 dev {CORE_DEVICE}"))?;
        // A new conntrack zone has none of the earlier entries.
        self.routers[host].load_nft_rules(&format!(
            "add table ip site; delete table ip site; table ip site {{ \
             chain zones {{ type filter hook prerouting priority -300; ct zone set {port}; }}; \
             chain filter {{ type filter hook forward priority 0; \
             iifname {CORE_DEVICE} ct state != {{ established, related }} drop; }}; \
             chain sources {{ type nat hook postrouting priority 100; \
             iifname {EDGE_DEVICE} udp sport 4500 snat to {public}; \
             iifname {EDGE_DEVICE} snat to {address}; }}; }}"
        ))
    }

    /// Partitions the underlay into these hosts and all others. An empty list heals the partition.
    ///
    /// # Panics
    /// If no bridge joins the hosts.
    pub fn part(&self, hosts: &[usize]) -> Result<()> {
        let bridge_host = self.middle().expect("a bridge between the hosts");
        bridge_host.netlink(|netlink| bridge::partition(netlink, hosts))
    }

    /// The namespace of the bridge between the hosts, if there is one.
    pub fn middle(&self) -> Option<&Container> {
        self.bridge.as_ref()
    }

    /// The router of a host, if the underlay has routers.
    pub fn router(&self, host: usize) -> Option<&Container> {
        self.routers.get(host)
    }
}
