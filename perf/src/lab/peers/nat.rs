//! Virtual IP implementations to compare: a heddle service, and nftables DNAT and IPVS on a host
//! that routes to the backend.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use super::heddle::{Running, Variant};
use super::{Connection, MTU, NETWORK, Subject, Testbed};
use crate::document::HEDDLE;
use crate::lab::bridge::{self, Member};
use crate::lab::host::Container;
use crate::lab::network::{DEVICE, Kind, Network};
use crate::lab::{Error, daemon, process};

/// An implementation of a virtual IP.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VirtualIp {
    /// A heddle service.
    Heddle,
    /// An nftables DNAT rule.
    Nftables,
    /// IPVS, as Docker's swarm mode uses it.
    Ipvs,
}

/// The backend's network.
const BACKEND_NETWORK: Network = Network { name: "behind", number: 8, kinds: [Kind::Tap; 2] };

/// The virtual IP, which no device has.
const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(198, 51, 100, 1));

/// The backend's possible listening ports. A heddle service has to list each of them.
pub(super) const BACKEND_PORTS: std::ops::RangeInclusive<u16> = 40_000..=40_007;

/// The firewall mark of the IPVS service, which would otherwise serve only one port.
const FIREWALL_MARK: &str = "257";

impl Subject for VirtualIp {
    fn name(&self) -> &'static str {
        match self {
            Self::Heddle => HEDDLE,
            Self::Nftables => "nftables DNAT",
            Self::Ipvs => "IPVS",
        }
    }

    fn lacks(&self) -> Option<String> {
        let program = |name| daemon::require(name).err().map(|error| error.to_string());
        match self {
            Self::Heddle => None,
            Self::Nftables => program("nft"),
            Self::Ipvs if !Path::new("/proc/net/ip_vs").exists() => {
                Some("this kernel has no IPVS, or its module `ip_vs` is not loaded".to_owned())
            }
            Self::Ipvs => program("ipvsadm").or_else(|| program("nft")),
        }
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        if *self == Self::Heddle {
            return Service(Variant::Default).connect(testbed);
        }
        let host = testbed.host()?;
        for (network, (container, member)) in
            [NETWORK, BACKEND_NETWORK].iter().zip(testbed.containers.iter().zip(0..))
        {
            route(&host, container, network, member)?;
        }
        host.set_sysctl("ipv4/ip_forward", "1")?;
        let server = BACKEND_NETWORK.member_ips(1)[0];
        let run = |program: &str, arguments: &str| {
            let words = arguments.split_whitespace();
            host.netns().run(|| process::run(Command::new(program).args(words)))?
        };
        match self {
            Self::Heddle => {}
            Self::Nftables => run(
                "nft",
                &format!(
                    "add table ip nat ; add chain ip nat before {{ type nat hook prerouting priority dstnat ; }} ; \
                 add rule ip nat before ip daddr {VIP} dnat to {server}"
                ),
            )?,
            Self::Ipvs => {
                run(
                    "nft",
                    &format!(
                        "add table ip mark ; add chain ip mark before {{ type filter hook prerouting priority mangle ; }} ; \
                     add rule ip mark before ip daddr {VIP} meta mark set {FIREWALL_MARK}"
                    ),
                )?;
                // IPVS sees only packets that are delivered locally.
                host.netlink(|netlink| netlink.add_address(1, (VIP, 32)))?;
                run("ipvsadm", &format!("-A -f {FIREWALL_MARK} -s rr"))?;
                run("ipvsadm", &format!("-a -f {FIREWALL_MARK} -r {server} -m"))?;
            }
        }
        testbed.wait()?;
        Ok(Box::new(Translated { address: VIP, _heddle: None }))
    }
}

/// heddle with a service whose backend is the second container.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Service(pub(crate) Variant);

impl Subject for Service {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        serve(testbed, self.0, "")
    }
}

/// A service with session affinity, so that a worker handles every SYN, as with several backends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceWithAffinity;

impl Subject for ServiceWithAffinity {
    fn name(&self) -> &'static str {
        "heddle, affinity"
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        serve(testbed, Variant::Default, "affinity = \"client_ip\"\n")
    }
}

/// Starts heddle with a service that has these further `keys`.
fn serve(
    testbed: &Testbed<'_>,
    variant: Variant,
    keys: &str,
) -> Result<Box<dyn Connection>, Error> {
    let (first, last) = (BACKEND_PORTS.start(), BACKEND_PORTS.end());
    testbed.containers[1].set_sysctl("ipv4/ip_local_port_range", &format!("{first} {last}"))?;
    let (address, backend) = (NETWORK.member_ips(198)[0], testbed.containers[1].name());
    let tcp_and_udp =
        |port| format!("{{ target = {port} }}, {{ target = {port}, protocol = \"udp\" }}");
    let (network, ports) =
        (NETWORK.name, BACKEND_PORTS.map(tcp_and_udp).collect::<Vec<_>>().join(", "));
    let service = format!(
        "\n[[service]]\nname = \"virtual\"\nnetwork = \"{network}\"\nvip = \"{address}\"\n\
         ports = [{ports}]\nbackends = [{{ endpoint = \"{backend}\" }}]\n{keys}"
    );
    Ok(Box::new(Translated { address, _heddle: Some(variant.start_bridge(testbed, &service)?) }))
}

/// A server that clients reach at a translated address, through heddle or the kernel.
pub(super) struct Translated {
    pub(super) address: IpAddr,
    pub(super) _heddle: Option<Running>,
}

impl Connection for Translated {
    fn address(&self) -> Option<IpAddr> {
        Some(self.address)
    }
}

/// Connects a container to a host that is its router.
pub(super) fn route(
    host: &Container,
    container: &Container,
    network: &Network,
    member: u8,
) -> Result<(), Error> {
    let host_veth = format!("near-{member}");
    let [gateway, _] = network.gateways();
    let addresses = network.addresses(member);
    host.netlink(|netlink| {
        netlink.add_veth(&host_veth, DEVICE, 1, Some(container.netns()))?;
        let index = bridge::index_of(netlink, &host_veth)?;
        netlink.set_up(index)?;
        netlink.add_address(index, (gateway, 24))
    })?;
    let member = Member { container, device: DEVICE, addresses: &addresses };
    container.netlink(|netlink| bridge::address(netlink, &member, MTU))?;
    bridge::add_default_route(container, DEVICE, gateway)
}
