//! Virtual IP implementations to compare: a heddle service, and nftables DNAT and IPVS on a host
//! that routes to the backend.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use dataplane::device::netlink::Netlink;
use ipnet::IpNet;

use super::heddle::{Running, Variant};
use super::{Connection, MTU, NETWORK, Subject, Testbed};
use crate::document::HEDDLE;
use crate::lab::bridge::{self, Member};
use crate::lab::host::Container;
use crate::lab::network::{DEVICE, Kind, Network};
use crate::lab::{Error, process};

/// Who translates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VirtualIp {
    /// heddle, by a service.
    Heddle,
    /// nftables, by a rule for new connections.
    Nftables,
    /// IPVS, as Docker's swarm mode uses it.
    Ipvs,
}

/// The network of who is behind the virtual IP.
const BEHIND: Network = Network { name: "behind", number: 8, kinds: [Kind::Tap; 2] };

/// Where clients connect to: an address that no device has.
const VIRTUAL: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(198, 51, 100, 1));

/// The ports that containers behind heddle's virtual IP listen to: a service names each.
pub(super) const SERVED: std::ops::RangeInclusive<u16> = 40_000..=40_007;

/// What IPVS knows the connections by: it serves single ports otherwise.
const MARK: &str = "257";

impl Subject for VirtualIp {
    fn name(&self) -> &'static str {
        match self {
            Self::Heddle => HEDDLE,
            Self::Nftables => "nftables DNAT",
            Self::Ipvs => "IPVS",
        }
    }

    fn lacks(&self) -> Option<String> {
        let program = |name: &str| {
            let places = std::env::var_os("PATH").unwrap_or_default();
            let found = std::env::split_paths(&places).any(|place| place.join(name).exists());
            (!found).then(|| format!("the program `{name}` is not installed"))
        };
        match self {
            Self::Heddle => None,
            Self::Nftables => program("nft"),
            Self::Ipvs if !Path::new("/proc/net/ip_vs").exists() => {
                Some("this kernel has no IPVS, or its module `ip_vs` is not loaded".to_owned())
            }
            Self::Ipvs => program("ipvsadm").or_else(|| program("nft")),
        }
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        if *self == Self::Heddle {
            return Service(Variant::Default).connect(site);
        }
        let host = site.host()?;
        for (network, (container, member)) in
            [NETWORK, BEHIND].iter().zip(site.containers.iter().zip(0..))
        {
            route(&host, container, (network, member))?;
        }
        set(&host, "ip_forward", "1")?;
        let server = BEHIND.hosts_of(1)[0];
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
                 add rule ip nat before ip daddr {VIRTUAL} dnat to {server}"
                ),
            )?,
            Self::Ipvs => {
                run(
                    "nft",
                    &format!(
                        "add table ip mark ; add chain ip mark before {{ type filter hook prerouting priority mangle ; }} ; \
                     add rule ip mark before ip daddr {VIRTUAL} meta mark set {MARK}"
                    ),
                )?;
                // Only what is delivered here reaches IPVS.
                host.netlink(|netlink| netlink.add_address(1, (VIRTUAL, 32)))?;
                run("ipvsadm", &format!("-A -f {MARK} -s rr"))?;
                run("ipvsadm", &format!("-a -f {MARK} -r {server} -m"))?;
            }
        }
        site.wait()?;
        Ok(Box::new(Translating))
    }
}

/// heddle between the containers, with a service that the second one is the backend of.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Service(pub(crate) Variant);

impl Subject for Service {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        serve(site, self.0, "")
    }
}

/// A service whose clients get no template, so that a worker sees each SYN, as with several backends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceWithAffinity;

impl Subject for ServiceWithAffinity {
    fn name(&self) -> &'static str {
        "heddle, affinity"
    }

    fn connect(&self, site: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        serve(site, Variant::Default, "affinity = \"client_ip\"\n")
    }
}

/// Starts heddle with a service that has these further `keys`.
fn serve(site: &Testbed<'_>, variant: Variant, keys: &str) -> Result<Box<dyn Connection>, Error> {
    let (first, last) = (SERVED.start(), SERVED.end());
    set(&site.containers[1], "ip_local_port_range", &format!("{first} {last}"))?;
    let (address, backend) = (NETWORK.hosts_of(198)[0], site.containers[1].name());
    let both = |port| format!("{{ target = {port} }}, {{ target = {port}, protocol = \"udp\" }}");
    let (network, ports) = (NETWORK.name, SERVED.map(both).collect::<Vec<_>>().join(", "));
    let service = format!(
        "\n[[service]]\nname = \"virtual\"\nnetwork = \"{network}\"\nvip = \"{address}\"\n\
         ports = [{ports}]\nbackends = [{{ endpoint = \"{backend}\" }}]\n{keys}"
    );
    Ok(Box::new(Serving { address, _running: variant.start_bridge(site, &service)? }))
}

/// Changes a setting of a container's IPv4.
pub(super) fn set(container: &Container, setting: &str, value: &str) -> Result<(), Error> {
    let path = format!("/proc/sys/net/ipv4/{setting}");
    let written = container.netns().run(|| std::fs::write(&path, value))?;
    written.map_err(|error| Error::file("write", path.as_ref(), error))
}

/// A heddle with a service at this address.
struct Serving {
    address: IpAddr,
    _running: Running,
}

impl Connection for Serving {
    fn address(&self) -> Option<IpAddr> {
        Some(self.address)
    }
}

/// Connects a container to a host that is its router.
pub(super) fn route(
    host: &Container,
    container: &Container,
    (network, member): (&Network, u8),
) -> Result<(), Error> {
    let near = format!("near-{member}");
    let [gateway, _] = network.gateways();
    let addresses = network.addresses(member);
    host.netlink(|netlink| {
        netlink.add_veth(&near, DEVICE, 1, Some(container.netns()))?;
        let member = IpNet::new_assert(gateway, 24);
        let index = bridge::index_of(netlink, &near)?;
        netlink.set_up(index)?;
        netlink.add_address(index, (member.addr(), member.prefix_len()))
    })?;
    let member = Member { container, device: DEVICE, addresses: &addresses };
    container.netlink(|netlink: &mut Netlink| {
        bridge::address(netlink, &member, MTU)?;
        let index = bridge::index_of(netlink, DEVICE)?;
        netlink.add_default_route(gateway, index)
    })
}

/// Its rules are in a namespace that goes with the lab.
struct Translating;

impl Connection for Translating {
    fn address(&self) -> Option<IpAddr> {
        Some(VIRTUAL)
    }
}
