//! A host whose overlay is kernel VXLAN: containers on a bridge, and a VXLAN device with static FDB
//! entries. It is the baseline for comparisons and the other end in interoperability tests.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use dataplane::device::netlink;
use dataplane::ids::{MacAddr, Vni};

use super::Error;
use super::bridge::{self, BRIDGE, Member, index_of};
use super::host::{Container, Lab};

/// The VXLAN device.
pub const DEVICE: &str = "vxlan0";

/// The network, and where its other hosts and stations are.
#[derive(Debug)]
pub(super) struct Tunnels {
    pub(super) vni: Vni,
    /// UDP port.
    pub(super) port: u16,
    /// The host's own address on the underlay.
    pub(super) local: IpAddr,
    /// Of inner packets, in bytes.
    pub(super) mtu: u32,
    /// The other hosts, each of which gets group frames.
    pub(super) peers: Vec<IpAddr>,
    /// Stations elsewhere, each with the address of its host.
    pub(super) stations: Vec<(MacAddr, IpAddr)>,
}

/// Makes a host's namespace such a host.
///
/// # Errors
/// [`Error::Netns`], [`Error::Netlink`], [`Error::NotRunning`], [`Error::File`].
pub(super) fn set_up(
    lab: &Lab,
    host: &Container,
    members: &[Member<'_>],
    tunnels: &Tunnels,
) -> Result<(), Error> {
    host.netns().run(disable_ipv6)??;
    bridge::plug(lab, host, tunnels.mtu, members)?;
    host.netlink(|netlink| {
        netlink.add_vxlan(DEVICE, tunnels.vni, tunnels.local, tunnels.port)?;
        let index = index_of(netlink, DEVICE)?;
        let bridge = index_of(netlink, BRIDGE)?;
        netlink.set_mtu(index, tunnels.mtu)?;
        netlink.set_master(index, Some(bridge))?;
        for peer in &tunnels.peers {
            netlink.add_remote_station(index, None, *peer)?;
        }
        for (station, peer) in &tunnels.stations {
            netlink.add_remote_station(index, Some(*station), *peer)?;
        }
        netlink.set_up(index)
    })?;
    host.wait_until_running(DEVICE, netlink::TIMEOUT, lab.cancel()).map(drop)
}

/// Disables IPv6 on new devices, so that the bridge itself sends nothing.
pub(super) fn disable_ipv6() -> Result<(), Error> {
    let path = Path::new("/proc/sys/net/ipv6/conf/default/disable_ipv6");
    fs::write(path, "1").map_err(|e| Error::file("write", path, e))
}
