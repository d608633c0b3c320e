//! A host whose overlay is kernel VXLAN: containers on a bridge, and a VXLAN device with static FDB
//! entries. It is the baseline for comparisons and the other end in interoperability tests. For
//! encryption, the baseline adds kernel ESP (RFC 4303, with AES-GCM per RFC 4106).

use super::Result;
use super::bridge::{self, BRIDGE, Member, index_of};
use super::host::Lab;
use super::network;
use super::overlay::{Topology, VNI, WEB, member_number};

/// The VXLAN device.
pub const DEVICE: &str = "vxlan0";

/// The AES-GCM key and salt for kernel ESP. They need not be secret, because the traffic stays on
/// this machine.
const ESP_KEY: &str = "0x000102030405060708090a0b0c0d0e0f10111213";

/// The inner MTU of all systems under test. ESP in UDP over IPv4 takes 42 bytes more than VXLAN.
const ESP_MTU: u32 = 1408;

/// Creates the bridge and the VXLAN device of a topology's host, and attaches its containers.
pub(super) fn set_up_host(lab: &Lab, topology: &Topology, host: usize) -> Result<()> {
    let (plan, namespace) = (topology.plan(), topology.host(host));
    let mtu = plan.underlay.inner_mtu();
    let addresses =
        Vec::from_iter(plan.members_of(host).map(|index| WEB.addresses(member_number(index))));
    let containers = plan.members_of(host).map(|member| topology.container(member));
    namespace.disable_ipv6()?;
    bridge::set_netfilter(namespace, false)?;
    bridge::attach(lab, namespace, mtu, &Member::list(containers, network::DEVICE, &addresses))?;
    namespace.netlink(|netlink| {
        netlink.add_vxlan(DEVICE, VNI, plan.host_address(host), plan.port)?;
        let index = index_of(netlink, DEVICE)?;
        let bridge = index_of(netlink, BRIDGE)?;
        netlink.set_mtu(index, mtu)?;
        netlink.set_master(index, Some(bridge))?;
        for peer in plan.peers_of(host) {
            // Also add an FDB entry without a MAC address, which makes the kernel replicate flooded
            // frames to this peer.
            let macs = plan.members_of(peer).map(|member| Some(plan.mac(member)));
            for mac in [None].into_iter().chain(macs) {
                netlink.add_remote_station(index, mac, plan.host_address(peer))?;
            }
        }
        netlink.set_up(index)
    })?;
    lab.wait_until_running(DEVICE, [namespace])?;
    plan.members_of(host).try_for_each(|member| {
        let (container, mac) = (topology.container(member), plan.mac(member));
        container.with_device(network::DEVICE, |netlink, index| netlink.set_mac(index, mac))
    })
}

/// Encrypts the VXLAN traffic between the first two hosts of a topology.
///
/// # Errors
/// [`Command`](super::Error::Command) if the kernel has no ESP; [`Netlink`](super::Error::Netlink).
pub(crate) fn enable_esp(topology: &Topology) -> Result<()> {
    let (plan, port) = (topology.plan(), topology.plan().port);
    for (host, from) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let src_dst_args =
            format!("src {} dst {}", plan.host_address(from), plan.host_address(1 - from));
        let (spi, direction) = (0x1001 + from, if host == from { "out" } else { "in" });
        let commands = format!(
            "xfrm state add {src_dst_args} proto esp spi {spi} reqid 1 mode transport aead rfc4106(gcm(aes)) {ESP_KEY} 128; \
             xfrm policy add {src_dst_args} proto 17 dport {port} dir {direction} tmpl {src_dst_args} proto esp reqid 1 mode transport"
        );
        topology.host(host).run("ip", &commands)?;
    }
    [0, 1].map(|member| topology.container(member)).into_iter().try_for_each(|container| {
        container.with_device(network::DEVICE, |netlink, index| netlink.set_mtu(index, ESP_MTU))
    })
}
