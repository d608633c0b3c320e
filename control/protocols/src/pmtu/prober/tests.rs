//! Tests of path MTU probes in namespaces, through a router and a bridge that drops silently. Needs
//! root.

use std::net::UdpSocket;
use std::time::Duration;

use netdev::testing::{TempNetns, wait_until};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use tokio::time::timeout;

use super::*;
use crate::pmtu::{State, Timing};

const PEER: PortId = PortId(3);
const VXLAN_PORT: u16 = 4789;
/// A timeout that is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Two hosts with a router or a bridge between them.
struct Topology {
    host: TempNetns,
    transit: TempNetns,
    peer: TempNetns,
    is_v4: bool,
    is_routed: bool,
    /// The interval after which a larger MTU is probed.
    raise_interval: Duration,
}

impl Topology {
    fn new(is_v4: bool, is_routed: bool) -> Self {
        let [host, transit, peer] = [(); 3].map(|()| TempNetns::create());
        let lab =
            Self { host, transit, peer, is_v4, is_routed, raise_interval: Duration::from_secs(2) };
        lab.transit.sysctl("ipv4/ip_forward", "1");
        lab.transit.sysctl("ipv6/conf/all/forwarding", "1");
        lab.transit.ip("link add br0 up type bridge");
        let prefix_len = if is_v4 { "24" } else { "64 nodad" };
        for (end, side, address) in
            [(&lab.host, 1, lab.local_address()), (&lab.peer, 2, lab.peer_address())]
        {
            // Disable duplicate address detection: the router cannot resolve neighbours while its
            // link-local addresses are tentative.
            lab.transit.sysctl("ipv6/conf/default/accept_dad", "0");
            lab.transit.ip(&format!("link add m{side} up type veth peer nic0 netns {}", end.name));
            end.ip(&format!("address add dev nic0 {address}/{prefix_len}; link set nic0 up"));
            if is_routed {
                let router = lab.address(side, 254);
                lab.transit.ip(&format!("address add dev m{side} {router}/{prefix_len}"));
                end.ip(&format!("route add default via {router}"));
            } else {
                lab.transit.ip(&format!("link set m{side} master br0"));
            }
        }
        let link_states = || lab.transit.ip("-brief link show type veth");
        wait_until("both links have a carrier", || link_states().matches(" UP ").count() == 2);
        // The kernel adds an IPv6 address's local route after `ip` has returned.
        let mut ends = vec![(&lab.host, lab.local_address()), (&lab.peer, lab.peer_address())];
        if is_routed {
            ends.extend([1, 2].map(|side| (&lab.transit, lab.address(side, 254))));
        }
        for (end, address) in ends {
            let is_local = || end.ip("route show table all").contains(&format!("local {address} "));
            wait_until("the address has its local route", is_local);
        }
        lab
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
        self.address(if self.is_routed { 2 } else { 1 }, 2)
    }

    fn set_path_mtu(&self, mtu: u16) {
        self.transit.ip(&format!("link set m2 mtu {mtu}"));
    }

    /// Opens a prober of the path. Each seed gives another echo identifier.
    fn open_prober(&self, seed: u64) -> Prober {
        let timing = Timing { raise: self.raise_interval, ..Timing::default() };
        let options =
            Options { address: self.local_address(), port: VXLAN_PORT, mtu: 1500, timing };
        let mut random = SmallRng::seed_from_u64(seed);
        let prober = Prober::open(options, move || random.next_u64()).unwrap();
        prober.insert(PEER, self.peer_address());
        prober
    }

    /// Runs `work` with a prober of the path, in the host's namespace.
    fn with_prober(&self, work: impl AsyncFnOnce(&Prober) + Send) {
        self.host.run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async { work(&self.open_prober(67)).await });
        });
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
        socket.send_to(&vec![0; size - headers_len], (self.peer_address(), VXLAN_PORT)).unwrap();
    }
}

async fn wait_for(prober: &Prober, mtu: u16, state: State) {
    let wait = async { while prober.next().await != (PathChange { peer: PEER, mtu, state }) {} };
    assert!(timeout(TIMEOUT, wait).await.is_ok(), "{mtu}, {state:?}: {:?}", prober.status(PEER));
}

#[test]
fn mtu_changes_are_detected_with_and_without_icmp_errors() {
    netdev::require_root!();
    for (is_v4, is_routed) in [(true, true), (true, false), (false, true), (false, false)] {
        let topology = Topology::new(is_v4, is_routed);
        topology.with_prober(async |prober| {
            wait_for(prober, 1500, State::Complete).await;
            let path_mtu = if is_v4 { 1237 } else { 1433 };
            topology.set_path_mtu(path_mtu);
            wait_for(prober, path_mtu, State::Complete).await;
            let status = prober.status(PEER).unwrap();
            assert_eq!(status.counts.too_big > 0, is_routed, " {status:?}");
            topology.set_path_mtu(1500);
            wait_for(prober, 1500, State::Complete).await;
        });
    }
}

#[test]
fn icmp_too_big_for_a_tunnel_packet_lowers_the_mtu_and_probes_confirm_it() {
    netdev::require_root!();
    for is_v4 in [true, false] {
        let topology = Topology::new(is_v4, true);
        topology.with_prober(async |prober| {
            wait_for(prober, 1500, State::Complete).await;
            topology.set_path_mtu(1400);
            topology.send_datagram(1500);
            wait_for(prober, 1400, State::Complete).await;
            assert_ne!(prober.status(PEER).unwrap().counts.too_big, 0);
        });
    }
}

#[test]
fn mtu_is_learned_from_icmp_errors_if_the_peer_ignores_echo_requests() {
    netdev::require_root!();
    for is_v4 in [true, false] {
        let topology = Topology { raise_interval: 2 * TIMEOUT, ..Topology::new(is_v4, true) };
        let sysctl = if is_v4 { "ipv4/icmp_echo_ignore_all" } else { "ipv6/icmp/echo_ignore_all" };
        topology.peer.sysctl(sysctl, "1");
        topology.set_path_mtu(1400);
        topology.with_prober(async |prober| {
            // The router sends ICMP errors for the probes themselves.
            wait_for(prober, 1400, State::Unanswered).await;
            assert_eq!(prober.status(PEER).unwrap().counts.answered, 0);
        });
    }
}

#[test]
fn echo_replies_for_other_processes_are_ignored() {
    netdev::require_root!();
    let topology = Topology::new(true, false);
    topology.with_prober(async |prober| {
        wait_for(prober, 1500, State::Complete).await;
        wait_for(&topology.open_prober(257), 1500, State::Complete).await;
        let wait_for_replies = async {
            while prober.ignored().replies < 2 {
                let _ = timeout(Duration::from_millis(1), prober.next()).await;
            }
        };
        timeout(TIMEOUT, wait_for_replies).await.unwrap();
        assert_eq!(prober.mtu(PEER), Some(1500));
    });
}
