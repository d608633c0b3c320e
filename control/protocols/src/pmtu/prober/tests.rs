//! Tests of path MTU probes in namespaces, through a router and a bridge that drops silently. Needs
//! root.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use netdev::netlink::Netlink;
use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use tokio::time::timeout;

use super::*;
use crate::pmtu::{State, Timing, random};

const PEER: PortId = PortId(3);
const PORT: u16 = 4789;
/// A timeout that is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Two hosts with a router or a bridge between them.
struct Topology {
    host: Container,
    middle: Container,
    peer: Container,
    cancel: Cancel,
    is_v4: bool,
    routed: bool,
    /// The interval after which a larger MTU is probed.
    raise: Duration,
    _lab: Lab,
}

impl Topology {
    fn new(is_v4: bool, routed: bool) -> Self {
        let cancel = Cancel::new();
        let lab = Lab::new(cancel.clone()).unwrap();
        let container = |name| lab.container(name).unwrap();
        let [host, middle, peer] = ["host", "middle", "peer"].map(container);
        let raise = Duration::from_secs(2);
        let topology = Self { host, middle, peer, cancel, is_v4, routed, raise, _lab: lab };
        for (end, device) in [(&topology.host, "m0"), (&topology.peer, "m1")] {
            let add = |netlink: &mut Netlink| {
                netlink.add_veth("nic0", device, 1, Some(topology.middle.netns()))
            };
            end.netlink(add).unwrap();
        }
        if routed {
            topology.route()
        } else {
            topology.bridge()
        }
        topology.assign(&topology.host, "nic0", topology.local_address(), 1);
        topology.assign(&topology.peer, "nic0", topology.peer_address(), 2);
        let devices = [(&topology.host, "nic0"), (&topology.peer, "nic0")];
        for (end, device) in
            devices.into_iter().chain(["m0", "m1"].map(|device| (&topology.middle, device)))
        {
            end.wait_until_running(device, TIMEOUT, &topology.cancel).unwrap();
        }
        topology
    }

    /// An address in subnet `network`, on either side of the router.
    fn address(&self, network: u8, host: u8) -> IpAddr {
        if self.is_v4 {
            return [10, network, 0, host].into();
        }
        [0xfd00, u16::from(network), 0, 0, 0, 0, 0, u16::from(host)].into()
    }

    fn local_address(&self) -> IpAddr {
        self.address(1, 1)
    }

    fn peer_address(&self) -> IpAddr {
        self.address(if self.routed { 2 } else { 1 }, 2)
    }

    /// Gives a device its address, and a host its default route through the router in `network`.
    fn assign(&self, container: &Container, device: &str, address: IpAddr, network: u8) {
        let (prefix, gateway) = (if self.is_v4 { 24 } else { 64 }, self.address(network, 254));
        let assign = |netlink: &mut Netlink| {
            let index = netlink.link(device)?.expect("the veth").index;
            netlink.add_address(index, (address, prefix))?;
            netlink.set_up(index)?;
            if !self.routed || address == gateway {
                return Ok(());
            }
            netlink.add_default_route(gateway, index)
        };
        container.netlink(assign).unwrap();
    }

    fn route(&self) {
        self.assign(&self.middle, "m0", self.address(1, 254), 1);
        self.assign(&self.middle, "m1", self.address(2, 254), 2);
        write(&self.middle, "net/ipv4/ip_forward", "1");
        write(&self.middle, "net/ipv6/conf/all/forwarding", "1");
    }

    fn bridge(&self) {
        let create_bridge = |netlink: &mut Netlink| {
            netlink.add_bridge("br0")?;
            let bridge = netlink.link("br0")?.expect("the bridge exists").index;
            for device in ["m0", "m1"] {
                let index = netlink.link(device)?.expect("the veth").index;
                netlink.set_master(index, Some(bridge))?;
                netlink.set_up(index)?;
            }
            netlink.set_up(bridge)
        };
        self.middle.netlink(create_bridge).unwrap();
    }

    fn set_path_mtu(&self, mtu: u16) {
        let set_mtu = |netlink: &mut Netlink| {
            let index = netlink.link("m1")?.expect("the veth").index;
            netlink.set_mtu(index, mtu.into())
        };
        self.middle.netlink(set_mtu).unwrap();
    }

    fn ignore_echo(&self) {
        let file =
            if self.is_v4 { "ipv4/icmp_echo_ignore_all" } else { "ipv6/icmp/echo_ignore_all" };
        write(&self.peer, &format!("net/{file}"), "1");
    }

    /// Runs `work` with a prober of the path, in the host's namespace.
    fn probe(&self, work: impl AsyncFnOnce(&Prober) + Send) {
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let timing = Timing { raise: self.raise, ..Timing::default() };
                let options =
                    Options { address: self.local_address(), port: PORT, mtu: 1500, timing };
                let mut seed = 67;
                let prober = Prober::open(options, move || random(&mut seed)).unwrap();
                prober.insert(PEER, self.peer_address());
                work(&prober).await;
            });
        };
        self.host.netns().run(run).unwrap();
    }

    /// Sends the peer a datagram of `size` bytes including its IP header, with fragmentation
    /// forbidden.
    fn send_datagram(&self, size: usize) {
        let socket = UdpSocket::bind((self.local_address(), 0)).unwrap();
        let headers_len = if self.is_v4 {
            set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE).unwrap();
            28
        } else {
            set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE).unwrap();
            48
        };
        socket.send_to(&vec![0; size - headers_len], (self.peer_address(), PORT)).unwrap();
    }
}

fn write(container: &Container, file: &str, value: &str) {
    let path = format!("/proc/sys/{file}");
    container.netns().run(|| fs::write(path, value).unwrap()).unwrap();
}

/// Waits for this path MTU and state, and returns how long that took.
async fn wait_for(prober: &Prober, mtu: u16, state: State) -> Duration {
    let start = Instant::now();
    let wait = async { while prober.next().await != (PathChange { peer: PEER, mtu, state }) {} };
    let result = timeout(TIMEOUT, wait).await;
    assert!(result.is_ok(), "{mtu}, {state:?}: {:?}", prober.status(PEER));
    start.elapsed()
}

const BOOLS: [bool; 2] = [true, false];

#[test]
fn mtu_changes_are_detected_with_and_without_icmp_errors() {
    for (is_v4, routed) in BOOLS.into_iter().flat_map(|is_v4| BOOLS.map(|routed| (is_v4, routed))) {
        let topology = Topology::new(is_v4, routed);
        topology.probe(async |prober| {
            wait_for(prober, 1500, State::Complete).await;
            let path_mtu = if is_v4 { 1237 } else { 1433 };
            topology.set_path_mtu(path_mtu);
            let elapsed = wait_for(prober, path_mtu, State::Complete).await;
            let status = prober.status(PEER).unwrap();
            assert_eq!(status.counts.too_big > 0, routed, "{elapsed:?}, {status:?}");
            topology.set_path_mtu(1500);
            wait_for(prober, 1500, State::Complete).await;
        });
    }
}

#[test]
fn too_big_for_a_tunnel_packet_lowers_the_mtu_and_is_confirmed() {
    for is_v4 in BOOLS {
        let topology = Topology::new(is_v4, true);
        topology.probe(async |prober| {
            wait_for(prober, 1500, State::Complete).await;
            topology.set_path_mtu(1400);
            topology.send_datagram(1500);
            wait_for(prober, 1400, State::Complete).await;
            let status = prober.status(PEER).unwrap();
            assert!(status.counts.too_big > 0, "{status:?}");
        });
    }
}

#[test]
fn peer_that_ignores_echo_gets_the_mtu_from_icmp_errors() {
    for is_v4 in BOOLS {
        let topology = Topology { raise: 2 * TIMEOUT, ..Topology::new(is_v4, true) };
        topology.ignore_echo();
        topology.set_path_mtu(1400);
        topology.probe(async |prober| {
            // The router sends ICMP errors for the probes themselves.
            wait_for(prober, 1400, State::Unanswered).await;
            assert_eq!(prober.status(PEER).unwrap().counts.answered, 0);
        });
    }
}

#[test]
fn echo_replies_for_other_processes_are_ignored() {
    let topology = Topology::new(true, false);
    topology.probe(async |prober| {
        wait_for(prober, 1500, State::Complete).await;
        let host = topology.host.netns();
        let ping = || {
            perf::lab::traffic::ping::ping(host, topology.peer_address(), 5, 67, &topology.cancel)
        };
        assert_eq!(ping().unwrap().lost(), 0);
        let wait_for_replies = async {
            while prober.ignored().replies < 5 {
                let _ = timeout(Duration::from_millis(1), prober.next()).await;
            }
        };
        timeout(TIMEOUT, wait_for_replies).await.unwrap();
        assert_eq!(prober.mtu(PEER), Some(1500));
    });
}
