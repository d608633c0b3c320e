//! A host whose overlay is kernel VXLAN: containers on a bridge, and a VXLAN device with static FDB
//! entries. It is the baseline for comparisons and the other end in interoperability tests.

use std::net::IpAddr;

use dataplane::ids::{MacAddr, Vni};

use super::Error;
use super::bridge::{self, BRIDGE, Member, index_of};
use super::host::{Container, Lab};

/// The VXLAN device.
pub const DEVICE: &str = "vxlan0";

/// The settings of the VXLAN device, and its static FDB entries.
#[derive(Debug)]
pub(super) struct Tunnels {
    pub(super) vni: Vni,
    /// The VXLAN UDP port.
    pub(super) port: u16,
    /// The host's own address on the underlay.
    pub(super) local: IpAddr,
    /// The inner MTU, in bytes.
    pub(super) mtu: u32,
    /// The other hosts, which each get a copy of flooded frames.
    pub(super) peers: Vec<IpAddr>,
    /// The MAC addresses of remote containers, each with its host's address.
    pub(super) remote_macs: Vec<(MacAddr, IpAddr)>,
}

/// Creates the bridge and the VXLAN device in a host's namespace.
pub(super) fn set_up(
    lab: &Lab,
    host: &Container,
    members: &[Member<'_>],
    tunnels: &Tunnels,
) -> Result<(), Error> {
    host.disable_ipv6()?;
    bridge::set_netfilter(host, false)?;
    bridge::attach(lab, host, tunnels.mtu, members)?;
    host.netlink(|netlink| {
        netlink.add_vxlan(DEVICE, tunnels.vni, tunnels.local, tunnels.port)?;
        let index = index_of(netlink, DEVICE)?;
        let bridge = index_of(netlink, BRIDGE)?;
        netlink.set_mtu(index, tunnels.mtu)?;
        netlink.set_master(index, Some(bridge))?;
        for peer in &tunnels.peers {
            netlink.add_remote_station(index, None, *peer)?;
        }
        for (mac, peer) in &tunnels.remote_macs {
            netlink.add_remote_station(index, Some(*mac), *peer)?;
        }
        netlink.set_up(index)
    })?;
    lab.wait_until_running(DEVICE, [host])
}
