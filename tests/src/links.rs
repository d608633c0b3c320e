//! Devices that a test creates itself, and the kernel's counters of a device.

use std::net::IpAddr;

use netdev::ethtool;
use netdev::netlink::Netlink;
use perf::lab::host::Container;

use crate::{DEVICE, Namespace, container_mac, host_veth_name};

/// The name of the simulated physical NIC of the host, which networks use as their parent device.
pub const NIC: &str = "nic0";

/// The name of the veth peer of [`NIC`], which is in the namespace that represents the LAN.
pub const NIC_PEER: &str = "wire0";

const BRIDGE: &str = "br0";

/// A device's line in `/proc/net/dev`. A GSO packet counts as one packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, derive_more::Sub)]
pub struct DeviceCounters {
    /// Bytes received.
    pub rx_bytes: u64,
    /// Packets received.
    pub rx_packets: u64,
    /// Bytes sent.
    pub tx_bytes: u64,
    /// Packets sent.
    pub tx_packets: u64,
    /// Receive errors and drops.
    pub rx_lost: u64,
    /// Transmit errors and drops.
    pub tx_lost: u64,
}

impl DeviceCounters {
    /// Reads the counters of a device.
    pub fn of(namespace: &impl Namespace, device: &str) -> Self {
        let text = namespace.proc_net("dev");
        let mut lines = text.lines().filter_map(|line| line.trim().split_once(':'));
        let (_, values) = lines.find(|(name, _)| *name == device).expect(device);
        let values: Vec<u64> = values.split_whitespace().map(|v| v.parse().unwrap()).collect();
        // Each direction has eight columns, which start with bytes, packets, errs and drop.
        Self {
            rx_bytes: values[0],
            rx_packets: values[1],
            tx_bytes: values[8],
            tx_packets: values[9],
            rx_lost: values[2] + values[3],
            tx_lost: values[10] + values[11],
        }
    }
}

/// Adds addresses to a device, with a prefix of /24 or /64.
pub fn add_addresses(container: &Container, device: &str, addresses: &[IpAddr]) {
    for &address in addresses {
        let prefix = (address, if address.is_ipv4() { 24 } else { 64 });
        container.change_link(device, |netlink, index| netlink.add_address(index, prefix));
    }
}

/// Creates a Linux bridge with these ports. It has IPv6 disabled, so it sends nothing by itself.
pub fn add_bridge(container: &Container, ports: &[&str], mtu: u32) {
    container.netlink(|netlink| netlink.add_bridge(BRIDGE)).unwrap();
    container.set_sysctl(&format!("ipv6/conf/{BRIDGE}/disable_ipv6"), "1");
    container.change_link(BRIDGE, |netlink, bridge| {
        for port in ports {
            let index = netlink.link(port)?.expect(port).index;
            netlink.set_master(index, Some(bridge))?;
            netlink.set_up(index)?;
        }
        netlink.set_mtu(bridge, mtu)?;
        netlink.set_up(bridge)
    });
}

/// Creates a veth pair for a port with `kind = "device"`, and assigns the addresses to the
/// container's end. The host's end has IPv6 disabled. As with the kernel's defaults, the veth has
/// more queues allocated than enabled.
pub fn add_port_veth(host: &Container, port: &str, container: &Container, addresses: &[IpAddr]) {
    const ALLOCATED_QUEUES: u32 = 3;
    const ACTIVE_QUEUES: ethtool::Queues = ethtool::Queues { receive: 1, send: 1 };
    let name = host_veth_name(port);
    // The device gets its name last, because a running heddle then opens it, and the kernel refuses
    // to disable a queue that has an AF_XDP socket.
    let temporary_name = format!("new-{port}");
    let create_veth = |netlink: &mut Netlink| {
        // A veth of this name may remain from a deleted namespace, because the kernel removes it
        // only after a delay.
        if let Some(previous) = netlink.link(&name)? {
            netlink.delete(previous.index)?;
        }
        netlink.add_veth(&temporary_name, DEVICE, ALLOCATED_QUEUES, Some(container.netns()))
    };
    host.netlink(create_veth).unwrap();
    host.set_sysctl(&format!("ipv6/conf/{temporary_name}/disable_ipv6"), "1");
    container.change_link(DEVICE, |netlink, index| netlink.set_mac(index, container_mac(port)));
    for (namespace, device) in [(host, &*temporary_name), (container, DEVICE)] {
        namespace.inside(|| ethtool::set_queues(device, ACTIVE_QUEUES));
    }
    host.change_link(&temporary_name, |netlink, index| {
        netlink.rename(index, &name)?;
        netlink.set_up(index)
    });
    container.change_link(DEVICE, Netlink::set_up);
    add_addresses(container, DEVICE, addresses);
}
