//! Configures heddle, VPP and Open vSwitch for the rows of the packet benchmark.
//!
//! In the rows with a tunnel, the testbed's second container is the peer's end of the underlay.

use std::net::IpAddr;
use std::time::Duration;

use dataplane::ids::MacAddr;

use super::Traffic;
use crate::document::HEDDLE;
use crate::generator::AddressRange;
use crate::lab::host::Container;
use crate::lab::network::{self, DEVICE, Kind, Network};
use crate::lab::overlay::VNI;
use crate::lab::peers::{ConnectResult, Connection, Instance, NETWORK, Setup, Testbed, ovs};
use crate::lab::process::set_paused;
use crate::lab::traffic::ping::until_answered;
use crate::lab::vpp::Vpp;
use crate::lab::{Error, Result, keys};
use crate::machine::Worker;

pub(super) const HEDDLE_BRIDGE: Setup =
    Setup(HEDDLE, |testbed| heddle_bridge(testbed, Kind::VethByAfXdp, ""));
pub(super) const OVS_AF_XDP: &str = "Open vSwitch, afxdp";

/// The switch's ends of the containers' veths.
const PORTS: [&str; 2] = ["port0", "port1"];
const LOCAL_VTEP: &str = "192.0.2.1";
const PEER_VTEP: &str = "192.0.2.2";
const REMOTE_MAC: MacAddr = MacAddr([2, 0x42, 10, 200, NETWORK.subnet_id, 3]);

/// The addresses that the generator sends to. A ping finds the MAC address, and lets the switch
/// learn it.
pub(super) fn resolve_destination(testbed: &Testbed<'_>, traffic: Traffic) -> Result<AddressRange> {
    const TIMEOUT: Duration = Duration::from_secs(30);
    let address = match traffic {
        Traffic::Tunnelled => return Ok(AddressRange::one(REMOTE_MAC, testbed.address(1, false))),
        Traffic::ToService | Traffic::SingleFramesToService => service_address(),
        Traffic::Direct | Traffic::SingleFrames => testbed.address(1, false),
    };
    let client = &testbed.containers[0];
    let reply = until_answered(client.netns(), address, TIMEOUT, testbed.lab.cancel())?;
    let mac = reply.and(client.arp_lookup(address)?).and_then(|mac| mac.parse().ok());
    let mac = mac.ok_or_else(|| Error::timed_out("an echo reply", TIMEOUT))?;
    Ok(AddressRange::one(mac, address))
}

fn service_address() -> IpAddr {
    NETWORK.member_ips(197)[0]
}

/// A heddle that is stopped between its turns, like the switches that poll.
struct StoppableHeddle(Instance);

impl Connection for StoppableHeddle {
    fn worker(&self) -> Option<Worker> {
        self.0.worker()
    }

    fn rest(&mut self, is_paused: bool) -> Result<()> {
        set_paused(self.0.switch.pid(), is_paused);
        Ok(())
    }
}

fn start_heddle(testbed: &Testbed<'_>, host: Container, tables: &str) -> ConnectResult {
    let toml = format!("offload = \"off\"\n{tables}{}", network::idle_service_toml(&NETWORK, 1));
    let instance = Instance::spawn(testbed, host, &[testbed.core], &toml)?;
    testbed.wait()?;
    Ok(Box::new(StoppableHeddle(instance)))
}

fn heddle_bridge(testbed: &Testbed<'_>, kind: Kind, service: &str) -> ConnectResult {
    let bridge = Network { kinds: [kind; 2], ..NETWORK }.to_toml(&testbed.containers);
    start_heddle(testbed, testbed.create_host()?, &(bridge + service))
}

pub(super) fn heddle_dedicated(testbed: &Testbed<'_>) -> ConnectResult {
    let bridge = Network { kinds: [Kind::VethByAfXdp; 2], ..NETWORK }.to_toml(&testbed.containers);
    start_heddle(testbed, testbed.create_host()?, &format!("dedicated_cores = true\n{bridge}"))
}

pub(super) fn heddle_packet_sockets(testbed: &Testbed<'_>) -> ConnectResult {
    heddle_bridge(testbed, Kind::VethByPacketSockets, "")
}

pub(super) fn heddle_service(testbed: &Testbed<'_>) -> ConnectResult {
    heddle_bridge(testbed, Kind::VethByAfXdp, &service_toml(testbed))
}

pub(super) fn heddle_machine_dnat(testbed: &Testbed<'_>) -> ConnectResult {
    heddle_balancer(testbed, "")
}

pub(super) fn heddle_machine_snat(testbed: &Testbed<'_>) -> ConnectResult {
    heddle_balancer(testbed, "masquerade = true\n")
}

pub(super) fn heddle_machine_direct(testbed: &Testbed<'_>) -> ConnectResult {
    heddle_balancer(testbed, "forwarding = \"direct\"\n")
}

/// Both containers are machines behind LAN ports. `keys` end the service's table.
fn heddle_balancer(testbed: &Testbed<'_>, keys: &str) -> ConnectResult {
    let mut toml = network::network_toml(NETWORK.name, "bridge", &NETWORK.subnets_toml());
    let [gateway, gateway6] = NETWORK.gateways();
    toml += &format!("gateway = \"{gateway}\"\ngateway6 = \"{gateway6}\"\n");
    for port in PORTS {
        toml += &format!(
            "\n[[port]]\nname = \"{port}\"\nnetwork = \"{}\"\nkind = \"device\"\n\
             device = \"{port}\"\nlan = true\nio = \"af_xdp\"\n",
            NETWORK.name
        );
    }
    start_heddle(testbed, host_with_veths(testbed)?, &(toml + &service_toml(testbed) + keys))
}

/// The kernel routes between the veths, on the generator's core.
pub(super) fn nftables_dnat(testbed: &Testbed<'_>) -> ConnectResult {
    struct Router {
        _host: Container,
    }
    impl Connection for Router {}
    let (vip, backend) = (service_address(), testbed.address(1, false));
    let host = host_with_veths(testbed)?;
    host.set_sysctl("ipv4/ip_forward", "1")?;
    host.run("ip", &format!("address add {vip}/24 dev port0; route add {backend} dev port1"))?;
    // The sink takes ARP requests too.
    let mac = testbed.containers[1].link(DEVICE)?.mac;
    host.run("ip", &format!("neighbour replace {backend} lladdr {mac} dev port1"))?;
    host.load_nft_rules(&format!(
        "table ip balancer {{ chain dnat_vip {{ type nat hook prerouting priority -100; \
         ip daddr {vip} udp dport 9 dnat to {backend}; }}; }}"
    ))?;
    Ok(Box::new(Router { _host: host }))
}

fn service_toml(testbed: &Testbed<'_>) -> String {
    format!(
        "\n[[service]]\nname = \"discard\"\nnetwork = \"{}\"\nvip = \"{}\"\n\
         ports = [{{ target = 9, protocol = \"udp\" }}]\nbackends = [{{ address = \"{}\" }}]\n",
        NETWORK.name,
        service_address(),
        testbed.address(1, false),
    )
}

pub(super) fn heddle_vxlan(testbed: &Testbed<'_>) -> ConnectResult {
    heddle_overlay(testbed, "")
}

pub(super) fn heddle_esp(testbed: &Testbed<'_>) -> ConnectResult {
    let mut toml = "encrypted = true\n".to_owned();
    for (direction, spi) in [("out", 0x1000), ("in", 0x1001)] {
        let file = testbed.lab.directory().join(format!("{}-{direction}.sa", testbed.name));
        keys::write_random_key(&file).map_err(|error| Error::file_io("write", &file, error))?;
        toml += &keys::sa_toml("sink", direction, spi, &file);
    }
    heddle_overlay(testbed, &toml)
}

/// `encryption` follows the keys of the network's table.
fn heddle_overlay(testbed: &Testbed<'_>, encryption: &str) -> ConnectResult {
    let [sender, sink] = &testbed.containers;
    let underlay = PORTS[1];
    let host = testbed.create_host()?;
    host.add_veth(underlay, sink)?;
    testbed.configure_device(1)?;
    host.run("ip", &format!("address add {LOCAL_VTEP}/24 dev {underlay}"))?;
    let next_hop = sink.link(DEVICE)?.mac;
    host.run("ip", &format!("neighbour add {PEER_VTEP} lladdr {next_hop} dev {underlay}"))?;
    let overlay = network::network_toml(NETWORK.name, "overlay", &NETWORK.subnets_toml());
    let port = network::port(&NETWORK, Kind::VethByAfXdp, 0, sender);
    let toml = format!(
        "\n[underlay]\ndevice = \"{underlay}\"\nio = \"af_xdp\"\n{overlay}vni = {VNI}\n{encryption}{port}\
         \n[[peer]]\nname = \"sink\"\naddress = \"{PEER_VTEP}\"\n\
         \n[[remote]]\nnetwork = \"{}\"\npeer = \"sink\"\naddress = \"{}\"\nmac = \"{REMOTE_MAC}\"\n",
        NETWORK.name,
        NETWORK.addresses(1)[0],
    );
    start_heddle(testbed, host, &toml)
}

impl Connection for Vpp {
    fn worker(&self) -> Option<Worker> {
        Some(Worker { pid: self.pid(), thread: "vpp_wk_0" })
    }

    fn rest(&mut self, is_paused: bool) -> Result<()> {
        set_paused(self.pid(), is_paused);
        Ok(())
    }
}

const VPP_BRIDGE: &str = "set interface l2 bridge host-port1 1";

pub(super) fn vpp_bridge(testbed: &Testbed<'_>) -> ConnectResult {
    Ok(Box::new(start_vpp(testbed, Kind::VethByAfXdp, VPP_BRIDGE)?))
}

pub(super) fn vpp_packet_sockets(testbed: &Testbed<'_>) -> ConnectResult {
    Ok(Box::new(start_vpp(testbed, Kind::VethByPacketSockets, VPP_BRIDGE)?))
}

pub(super) fn vpp_vxlan(testbed: &Testbed<'_>) -> ConnectResult {
    let address = format!("set interface ip address host-port1 {LOCAL_VTEP}/24");
    let vpp = start_vpp(testbed, Kind::VethByAfXdp, &address)?;
    let next_hop = testbed.containers[1].link(DEVICE)?.mac;
    vpp.configure(&format!(
        "set ip neighbor host-port1 {PEER_VTEP} {next_hop} static\n\
         create vxlan tunnel src {LOCAL_VTEP} dst {PEER_VTEP} vni {VNI}\n\
         set interface l2 bridge vxlan_tunnel0 1 1\nl2fib add {REMOTE_MAC} 1 vxlan_tunnel0 static"
    ))?;
    Ok(Box::new(vpp))
}

/// Starts VPP with the first container in bridge domain 1. `commands` configure the second
/// container's interface.
fn start_vpp(testbed: &Testbed<'_>, kind: Kind, commands: &str) -> Result<Vpp> {
    Vpp::check_installed()?;
    let host = host_with_veths(testbed)?;
    let [main_core, _] = crate::pipeline::measure::default_cores()?;
    let vpp =
        Vpp::start(testbed.lab, &host, [main_core, testbed.core], &[kind.io_mode(), "vxlan"])?;
    for port in PORTS {
        let create = match kind {
            Kind::VethByAfXdp => format!("create interface af_xdp host-if {port} name host-{port}"),
            _ => format!("create host-interface name {port}"),
        };
        vpp.configure(&format!(
            "{create}\nset interface rx-mode host-{port} polling\nset interface state host-{port} up"
        ))?;
    }
    vpp.configure(&format!("set interface l2 bridge host-port0 1\n{commands}"))?;
    Ok(vpp)
}

/// The userspace datapath routes tunnel packets through a second bridge, which has the underlay's
/// address.
pub(super) fn ovs_vxlan(testbed: &Testbed<'_>) -> ConnectResult {
    let host = host_with_veths(testbed)?;
    let ovs = ovs::start_pinned(testbed, &host, ovs::Interface::AfXdp)?;
    let commands = format!(
        "add-port br0 port0 -- set interface port0 type=afxdp -- \
         add-br underlay -- set bridge underlay datapath_type=netdev -- \
         add-port underlay port1 -- set interface port1 type=afxdp -- \
         add-port br0 tunnel -- set interface tunnel type=vxlan options:remote_ip={PEER_VTEP} options:key={VNI}"
    );
    ovs.vsctl(&Vec::from_iter(commands.split(' ')))?;
    host.run("ip", &format!("address add {LOCAL_VTEP}/24 dev underlay; link set underlay up"))?;
    let next_hop = testbed.containers[1].link(DEVICE)?.mac;
    ovs.appctl(&format!("tnl/neigh/set underlay {PEER_VTEP} {next_hop}"))?;
    ovs.appctl(&format!("fdb/add underlay port1 0 {next_hop}"))?;
    ovs.appctl(&format!("fdb/add br0 tunnel 0 {REMOTE_MAC}"))?;
    Ok(ovs::connection(ovs, ovs::Interface::AfXdp))
}

fn host_with_veths(testbed: &Testbed<'_>) -> Result<Container> {
    let host = testbed.create_host()?;
    host.disable_ipv6()?;
    for (member, (port, container)) in (0..).zip(PORTS.iter().zip(&testbed.containers)) {
        host.add_veth(port, container)?;
        testbed.configure_device(member)?;
    }
    testbed.wait()?;
    Ok(host)
}
