//! A LAN for a load balancer, with clients and machines that run nothing of heddle.
//!
//! | host | subnet | number |
//! |---|---|---|
//! | the router, whose bridge is the LAN | all | 1 |
//! | the machines | 192.0.2.0/24, 2001:db8:1::/64 | 11 to 13 |
//! | the near client | the same | 50 |
//! | the far client | 198.51.100.0/24, 2001:db8:2::/64 | 7 |
//! | the far machine | 203.0.113.0/24, 2001:db8:3::/64 | 8 |

use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

use super::host::{Container, Lab};
use super::switch::Switch;
use super::{Result, network};

/// A subnet of the lab, in both IP versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// The LAN.
    Lan,
    /// The far client's link.
    FarClient,
    /// The far machine's link.
    FarMachine,
}

impl Site {
    /// The IPv4 and the IPv6 address of the host with this number.
    pub fn addresses(self, number: u8) -> [IpAddr; 2] {
        let ([a, b, c], link) = match self {
            Self::Lan => ([192, 0, 2], 1),
            Self::FarClient => ([198, 51, 100], 2),
            Self::FarMachine => ([203, 0, 113], 3),
        };
        let v6 = Ipv6Addr::new(0x2001, 0xdb8, link, 0, 0, 0, 0, number.into());
        [[a, b, c, number].into(), v6.into()]
    }
}

/// The number of the VIP on the LAN.
pub const VIP: u8 = 100;
/// The number of the first machine on the LAN.
pub const FIRST_MACHINE: u8 = 11;

/// The hosts. Each has the router as its default route.
#[derive(Debug)]
pub struct BalancedLan {
    /// The router. Its bridge `lan` has a port with the name of each host on the LAN.
    pub router: Container,
    /// The client on the LAN.
    pub near: Container,
    /// The client behind the router's device `far`.
    pub far: Container,
    /// The machines on the LAN.
    pub machines: [Container; 3],
    /// The machine behind the router.
    pub far_machine: Container,
}

impl BalancedLan {
    /// Builds the LAN.
    pub fn build(lab: &Lab) -> Result<Self> {
        let router = new_host(lab, "router")?;
        router.set_sysctl("ipv4/ip_forward", "1")?;
        router.set_sysctl("ipv6/conf/all/forwarding", "1")?;
        // Without an address of its own, a bridge changes it when the port that has it leaves.
        router.run("ip", "link add lan up address 02:00:00:00:50:01 type bridge")?;
        add_addresses(&router, "lan", Site::Lan, 1)?;
        let behind_router = |name, site, number| -> Result<_> {
            let host = new_host(lab, name)?;
            router.add_veth(name, &host)?;
            add_addresses(&router, name, site, 1)?;
            configure(&host, site, number).map(|()| host)
        };
        let far = behind_router("far", Site::FarClient, 7)?;
        let far_machine = behind_router("far-machine", Site::FarMachine, 8)?;
        let on_lan = |name: &str, number| join(lab, &router, name, Some(number));
        let near = on_lan("near", 50)?;
        let [first, second, third] =
            [0, 1, 2].map(|index| on_lan(&format!("machine-{index}"), FIRST_MACHINE + index));
        Ok(Self { router, near, far, machines: [first?, second?, third?], far_machine })
    }

    /// Adds a host whose `eth0` is on the LAN, with addresses if it has a `number`.
    pub fn add_host(&self, lab: &Lab, name: &str, number: Option<u8>) -> Result<Container> {
        join(lab, &self.router, name, number)
    }
}

/// The network `lan`, with the gateway addresses of this number. `keys` attach it to the LAN.
pub fn network_toml(gateway: u8, keys: &str) -> String {
    let [v4, v6] = Site::Lan.addresses(gateway);
    let [router, router6] = Site::Lan.addresses(1);
    format!(
        "[[network]]\nname = \"lan\"\ndriver = \"bridge\"\n\
         subnets = [\"192.0.2.0/24\", \"2001:db8:1::/64\"]\ngateway = \"{v4}\"\ngateway6 = \"{v6}\"\n\
         reserved = {{ router = \"{router}\", router6 = \"{router6}\" }}\n{keys}\n"
    )
}

/// The service `web` at the VIPs, with a backend for each address.
pub fn service_toml(backends: impl IntoIterator<Item = IpAddr>, keys: &str) -> String {
    let [v4, v6] = Site::Lan.addresses(VIP);
    let backends = backends.into_iter().map(|address| format!("{{ address = \"{address}\" }}, "));
    format!(
        "[[service]]\nname = \"web\"\nnetwork = \"lan\"\nvip = [\"{v4}\", \"{v6}\"]\n\
         backends = [{}]\n{keys}\n",
        String::from_iter(backends)
    )
}

/// Starts heddle on a host. `toml` continues its `[host]` table.
pub fn start_heddle(lab: &Lab, host: &Container, heddle: &Path, toml: &str) -> Result<Switch> {
    Switch::start(lab, host, heddle, &(network::host_toml(lab, host, &[]) + toml))
}

/// The API socket of the heddle from [`start_heddle`].
pub fn api_socket(lab: &Lab, host: &Container) -> PathBuf {
    network::api(lab, host)
}

/// The FIFO from which that heddle reads keepalived's states.
pub fn keepalived_fifo(lab: &Lab, host: &Container) -> PathBuf {
    lab.directory().join(format!("{}.state/keepalived.fifo", host.name()))
}

/// Gives a machine the VIPs for direct routing, without answering ARP for them.
pub fn hold_vips(machine: &Container) -> Result<()> {
    machine.set_sysctl("ipv4/conf/all/arp_ignore", "1")?;
    machine.set_sysctl("ipv4/conf/all/arp_announce", "2")?;
    let [v4, v6] = Site::Lan.addresses(VIP);
    machine.run("ip", &format!("address add {v4} dev lo; address add {v6} dev lo preferred_lft 0"))
}

/// Points a host's default routes at the host of this number on the LAN.
pub fn route_through(host: &Container, number: u8) -> Result<()> {
    let [v4, v6] = Site::Lan.addresses(number);
    host.run("ip", &format!("route replace default via {v4}; route replace default via {v6}"))
}

fn new_host(lab: &Lab, name: &str) -> Result<Container> {
    let host = lab.container(name)?;
    host.set_sysctl("ipv6/conf/default/accept_dad", "0")?;
    // A balancer with one card would otherwise redirect its backends' replies to the router.
    for key in ["ipv4/conf/all", "ipv4/conf/default", "ipv6/conf/default"] {
        host.set_sysctl(&format!("{key}/accept_redirects"), "0")?;
    }
    host.run("ip", "link set lo up")?;
    Ok(host)
}

fn join(lab: &Lab, router: &Container, name: &str, number: Option<u8>) -> Result<Container> {
    let host = new_host(lab, name)?;
    router.add_veth(name, &host)?;
    router.run("ip", &format!("link set dev {name} master lan"))?;
    match number {
        Some(number) => configure(&host, Site::Lan, number)?,
        None => host.run("ip", "link set eth0 up")?,
    }
    Ok(host)
}

fn configure(host: &Container, site: Site, number: u8) -> Result<()> {
    host.run("ip", "link set eth0 up")?;
    add_addresses(host, network::DEVICE, site, number)?;
    site.addresses(1).into_iter().try_for_each(|ip| host.add_default_route(network::DEVICE, ip))
}

fn add_addresses(host: &Container, device: &str, site: Site, number: u8) -> Result<()> {
    let [v4, v6] = site.addresses(number);
    host.run(
        "ip",
        &format!("address add {v4}/24 dev {device}; address add {v6}/64 dev {device} nodad"),
    )
}
