//! Connects a container and a machine outside its host: by heddle, or by a Linux bridge with
//! nftables DNAT and masquerading.

use std::time::Duration;

use super::heddle::{Instance, Variant};
use super::nat::{BACKEND_PORTS, NatConnection, connect_routed, restrict_ports};
use super::{ConnectResult, MTU, NETWORK, Testbed};
use crate::cancel::CANCEL_POLL_INTERVAL;
use crate::lab::Result;
use crate::lab::bridge::{self, BRIDGE, Member};
use crate::lab::host::Container;
use crate::lab::network::{DEVICE, Kind, Network};
use crate::lab::traffic::{CONNECT, Pair, tcp};

/// The direction of new connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    /// From outside to a container's published port.
    Published,
    /// From a container to the outside.
    Egress,
}

/// The implementation that connects the container to its host and performs NAT.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Driver {
    /// heddle creates the veth, and leaves moving and configuring it to the container engine, as
    /// with Docker.
    Handover,
    /// heddle creates and configures the container's device, as with CNI. With published ports, it
    /// also adds a source route.
    Heddle(Variant),
    Bridge,
}

/// Connects a testbed through a host that translates addresses.
pub(crate) fn connect(
    testbed: &Testbed<'_>,
    driver: Driver,
    direction: Direction,
) -> ConnectResult {
    let [client, server] = &testbed.containers;
    let (inside, outside, address) = match direction {
        Direction::Published => (server, client, EXTERNAL_NET.gateways()[0]),
        Direction::Egress => (client, server, EXTERNAL_NET.member_ips(0)[0]),
    };
    if direction == Direction::Published {
        restrict_ports(server)?;
    }
    let host = testbed.create_host()?;
    connect_routed(&host, outside, &EXTERNAL_NET, 0)?;
    let heddle = match driver {
        Driver::Handover => Some(start_with_handover(testbed, host, inside, direction)?),
        Driver::Heddle(variant) => {
            Some(variant.start(testbed, host, &heddle_config(inside, variant.kind(), direction))?)
        }
        Driver::Bridge => start_bridge(testbed, &host, inside).map(|()| None)?,
    };
    let (pair, event) =
        (Pair { address, ..testbed.pair(false) }, format!("a TCP connection to {address}"));
    let mut is_reachable = || Ok(tcp::reaches(&pair, CONNECT)?);
    testbed.lab.cancel().poll(&event, CANCEL_POLL_INTERVAL, READY_TIMEOUT, &mut is_reachable)?;
    NatConnection::when_ready(testbed, address, Vec::new(), heddle)
}

/// Builds heddle's configuration, with the service that `docker run -p` would create.
fn heddle_config(container: &Container, kind: Kind, direction: Direction) -> String {
    let network = Network { kinds: [kind; 2], ..NETWORK };
    let mut toml = format!("\n[underlay]\ndevice = \"{UPLINK}\"\n");
    toml += &network.to_toml(std::slice::from_ref(container));
    if direction == Direction::Published {
        let port_toml = |port| format!("{{ target = {port}, published = {port} }}");
        let ports = BACKEND_PORTS.map(port_toml).collect::<Vec<_>>().join(", ");
        toml += &format!(
            "\n[[service]]\nname = \"published\"\nnetwork = \"{}\"\nmode = \"dnsrr\"\n\
             ports = [{ports}]\nbackends = [{{ endpoint = \"{}\" }}]\n",
            network.name,
            container.name()
        );
    }
    toml
}

/// Starts heddle, then moves the device into the container and configures it, as Docker Engine
/// would.
fn start_with_handover(
    testbed: &Testbed<'_>,
    host: Container,
    container: &Container,
    direction: Direction,
) -> Result<Instance> {
    let toml = heddle_config(container, Kind::VethByPacketSockets, direction);
    let tables = toml.replace("kind = \"veth\"", "kind = \"handover\"");
    let heddle = Instance::spawn(testbed, host, &[], &tables)?;
    heddle.host.with_device(DEVICE, |netlink, index| netlink.move_to(index, container.netns()))?;
    Member { container, device: DEVICE, addresses: &NETWORK.addresses(0) }.configure_device(MTU)?;
    container.add_default_route(DEVICE, NETWORK.gateways()[0])?;
    Ok(heddle)
}

fn start_bridge(testbed: &Testbed<'_>, host: &Container, container: &Container) -> Result<()> {
    let ([gateway, _], addresses) = (NETWORK.gateways(), NETWORK.addresses(0));
    let member = Member { container, device: DEVICE, addresses: &addresses };
    bridge::attach(testbed.lab, host, MTU, &[member])?;
    host.with_device(BRIDGE, |netlink, index| {
        netlink.add_address(index, (gateway, addresses[0].prefix_len()))
    })?;
    container.add_default_route(DEVICE, gateway)?;
    host.set_sysctl("ipv4/ip_forward", "1")?;
    let (backend, subnet) = (addresses[0].addr(), addresses[0].trunc());
    let (first, last) = (BACKEND_PORTS.start(), BACKEND_PORTS.end());
    host.load_nft_rules(&format!(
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
    ))
}

/// The subnet of the link between the host and the external machine. The host has the gateway
/// address.
const EXTERNAL_NET: Network = Network { name: "outside", subnet_id: 9, kinds: [Kind::Tap; 2] };

/// The name that [`connect_routed`] gives the host's device on the link to the external machine.
const UPLINK: &str = "near-0";

const READY_TIMEOUT: Duration = Duration::from_secs(15);
