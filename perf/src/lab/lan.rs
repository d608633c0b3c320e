//! A test LAN of many hosts on one Linux bridge.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::lab::bridge::{self, Member};
use crate::lab::host::{Container, Lab};
use crate::lab::{Result, write_file};

pub(crate) const DEVICE: &str = "eth0";

pub(crate) struct Lan {
    pub(crate) hosts: Vec<Container>,
    bridge: Container,
}

impl Lan {
    /// Creates a LAN of `count` hosts. Neighbour entries are permanent, because the kernel's limit
    /// on dynamic ones spans all namespaces.
    pub(crate) fn build(lab: &Lab, count: usize) -> Result<Self> {
        let hosts = (0..count).map(|host| lab.container(&host_name(host)));
        let hosts = hosts.collect::<Result<Vec<_>, _>>()?;
        let prefixes: Vec<_> =
            (0..count).map(|host| [IpNet::new_assert(host_address(host), 24)]).collect();
        let bridge = bridge::connect(lab, "lan", 1500, &Member::list(&hosts, DEVICE, &prefixes))?;
        let host_mac = |host: usize| format!("02:00:00:00:02:{host:02x}");
        let batch_file = lab.directory().join("neighbours");
        for (index, host) in hosts.iter().enumerate() {
            let mut commands = format!("link set {DEVICE} address {}\n", host_mac(index));
            for peer in (0..count).filter(|peer| *peer != index) {
                let (address, mac) = (host_address(peer), host_mac(peer));
                commands += &format!("neighbour replace {address} lladdr {mac} dev {DEVICE}\n");
            }
            write_file(&batch_file, &commands)?;
            host.run("ip", &format!("-batch {}", batch_file.display()))?;
        }
        Ok(Self { hosts, bridge })
    }

    /// Partitions the LAN between `hosts` and all other hosts, without a loss of carrier.
    pub(crate) fn partition(&self, hosts: &[usize]) -> Result<()> {
        self.bridge.netlink(|netlink| bridge::partition(netlink, hosts))
    }
}

pub(crate) fn host_name(host: usize) -> String {
    format!("host-{host}")
}

pub(crate) fn host_address(host: usize) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, u8::try_from(host + 1).unwrap_or(u8::MAX)).into()
}
