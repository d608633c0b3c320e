//! Connects a container and a machine outside its host: by heddle, or by a Linux bridge with
//! nftables DNAT and masquerading.

use std::net::IpAddr;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::heddle::Variant;
use super::nat::{BACKEND_PORTS, Translated, route};
use super::{Connection, MTU, NETWORK, Subject, Testbed, VirtualIp};
use crate::cancel::CANCEL_POLL_INTERVAL;
use crate::lab::bridge::{self, BRIDGE, Member};
use crate::lab::host::Container;
use crate::lab::network::{DEVICE, Kind, Network};
use crate::lab::traffic::{CONNECT, Pair, tcp};
use crate::lab::{Error, process};

/// A host that translates addresses between the client and the server of a testbed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HostNat {
    Heddle(Variant, Direction),
    Nftables(Direction),
}

/// The direction of new connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    /// From outside to a container's published port.
    Published,
    /// From a container to the outside.
    Egress,
}

impl Subject for HostNat {
    fn name(&self) -> &'static str {
        match self {
            Self::Heddle(variant, _) => variant.name(),
            Self::Nftables(_) => "Linux bridge, nftables",
        }
    }

    fn lacks(&self) -> Option<String> {
        match self {
            Self::Heddle(..) => None,
            Self::Nftables(_) => VirtualIp::Nftables.lacks(),
        }
    }

    fn connect(&self, testbed: &Testbed<'_>) -> Result<Box<dyn Connection>, Error> {
        let (Self::Heddle(_, direction) | Self::Nftables(direction)) = *self;
        let [client, server] = &testbed.containers;
        let (inside, outside, address) = match direction {
            Direction::Published => (server, client, OUTSIDE.gateways()[0]),
            Direction::Egress => (client, server, OUTSIDE.member_ips(0)[0]),
        };
        if direction == Direction::Published {
            server.set_sysctl(
                "ipv4/ip_local_port_range",
                &format!("{} {}", BACKEND_PORTS.start(), BACKEND_PORTS.end()),
            )?;
        }
        let host = testbed.host()?;
        route(&host, outside, &OUTSIDE, 0)?;
        let running = match self {
            Self::Heddle(variant, _) => {
                Some(variant.start(testbed, host, &tables(inside, variant.kind(), direction))?)
            }
            Self::Nftables(_) => {
                start_bridge(testbed, &host, inside)?;
                None
            }
        };
        testbed.wait()?;
        wait_until_reachable(testbed, address)?;
        Ok(Box::new(Translated { address, replicas: Vec::new(), heddle: running }))
    }
}

/// heddle's configuration, with the service that `docker run -p` creates.
/// It has an underlay and no port ranges, so that the first release accepts it too.
fn tables(container: &Container, kind: Kind, direction: Direction) -> String {
    let network = Network { kinds: [kind; 2], ..NETWORK };
    let mut tables = format!("\n[underlay]\ndevice = \"{UPLINK}\"\n");
    tables += &network.tables(std::slice::from_ref(container));
    if direction == Direction::Published {
        let port = |port| format!("{{ target = {port}, published = {port} }}");
        let ports = BACKEND_PORTS.map(port).collect::<Vec<_>>().join(", ");
        tables += &format!(
            "\n[[service]]\nname = \"published\"\nnetwork = \"{}\"\nmode = \"dnsrr\"\n\
             ports = [{ports}]\nbackends = [{{ endpoint = \"{}\" }}]\n",
            network.name,
            container.name()
        );
    }
    tables
}

fn start_bridge(
    testbed: &Testbed<'_>,
    host: &Container,
    container: &Container,
) -> Result<(), Error> {
    let ([gateway, _], addresses) = (NETWORK.gateways(), NETWORK.addresses(0));
    let member = Member { container, device: DEVICE, addresses: &addresses };
    bridge::attach(testbed.lab, host, MTU, &[member])?;
    host.netlink(|netlink| {
        let index = bridge::index_of(netlink, BRIDGE)?;
        netlink.add_address(index, (gateway, addresses[0].prefix_len()))
    })?;
    bridge::add_default_route(container, DEVICE, gateway)?;
    host.set_sysctl("ipv4/ip_forward", "1")?;
    let (backend, subnet) = (addresses[0].addr(), addresses[0].trunc());
    let (first, last) = (BACKEND_PORTS.start(), BACKEND_PORTS.end());
    let rules = format!(
        "table ip nat {{
            chain prerouting {{
                type nat hook prerouting priority dstnat
                fib daddr type local tcp dport {first}-{last} dnat to {backend}
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                ip saddr {subnet} oifname != {BRIDGE} masquerade
            }}
        }}"
    );
    host.netns().run(|| process::run(Command::new("nft").arg(rules)))?
}

fn wait_until_reachable(testbed: &Testbed<'_>, address: IpAddr) -> Result<(), Error> {
    let (pair, deadline) =
        (Pair { address, ..testbed.pair(false) }, Instant::now() + READY_TIMEOUT);
    while !tcp::reaches(&pair, CONNECT)? {
        testbed.cancel().check()?;
        if Instant::now() > deadline {
            let reason = format!("no TCP connection to {address} within {READY_TIMEOUT:?}");
            return Err(Error::Unavailable(reason));
        }
        thread::sleep(CANCEL_POLL_INTERVAL);
    }
    Ok(())
}

/// The link between the host, which has the gateway's address, and the machine outside.
const OUTSIDE: Network = Network { name: "outside", number: 9, kinds: [Kind::Tap; 2] };

/// The host's device on that link, as [`route`] names it.
const UPLINK: &str = "near-0";

const READY_TIMEOUT: Duration = Duration::from_secs(15);
