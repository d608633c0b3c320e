//! Tests of path MTU probes in namespaces, through a router and a bridge that drops silently. Needs
//! root.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use dataplane::device::netlink::Netlink;
use perf::lab::Cancel;
use perf::lab::host::{Container, Lab};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use tokio::time::timeout;

use super::*;
use crate::pmtu::{State, Timing};

const PEER: PortId = PortId(3);
const PORT: u16 = 4789;
/// How long anything may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(20);

/// A host, another one, and what is between them.
struct World {
    host: Container,
    middle: Container,
    peer: Container,
    cancel: Cancel,
    v4: bool,
    routed: bool,
    /// After how long more is tried.
    raise: Duration,
    _lab: Lab,
}

impl World {
    fn new(v4: bool, routed: bool) -> Self {
        let cancel = Cancel::new();
        let lab = Lab::new(cancel.clone()).unwrap();
        let container = |name| lab.container(name).unwrap();
        let [host, middle, peer] = ["host", "middle", "peer"].map(container);
        let world = Self {
            host,
            middle,
            peer,
            cancel,
            v4,
            routed,
            raise: Duration::from_secs(2),
            _lab: lab,
        };
        for (end, device) in [(&world.host, "m0"), (&world.peer, "m1")] {
            let add = |netlink: &mut Netlink| {
                netlink.add_veth("nic0", device, 1, Some(world.middle.netns()))
            };
            end.netlink(add).unwrap();
        }
        if routed {
            world.route()
        } else {
            world.bridge()
        }
        world.assign(&world.host, "nic0", world.ours());
        world.assign(&world.peer, "nic0", world.theirs());
        let devices = [(&world.host, "nic0"), (&world.peer, "nic0")];
        for (end, device) in devices.into_iter().chain(["m0", "m1"].map(|d| (&world.middle, d))) {
            end.wait_until_running(device, PATIENCE, &world.cancel).unwrap();
        }
        world
    }

    /// Address `host` of the network to the left or right of the router.
    fn address(&self, network: u8, host: u8) -> IpAddr {
        if self.v4 {
            return [10, network, 0, host].into();
        }
        [0xfd00, u16::from(network), 0, 0, 0, 0, 0, u16::from(host)].into()
    }

    fn ours(&self) -> IpAddr {
        self.address(1, 1)
    }

    fn theirs(&self) -> IpAddr {
        self.address(if self.routed { 2 } else { 1 }, 2)
    }

    fn assign(&self, container: &Container, device: &str, address: IpAddr) {
        let prefix = if self.v4 { 24 } else { 64 };
        let gateway = self.address(if address == self.ours() { 1 } else { 2 }, 254);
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
        self.assign_router("m0", self.address(1, 254));
        self.assign_router("m1", self.address(2, 254));
        write(&self.middle, "net/ipv4/ip_forward", "1");
        write(&self.middle, "net/ipv6/conf/all/forwarding", "1");
    }

    fn assign_router(&self, device: &str, address: IpAddr) {
        let assign = |netlink: &mut Netlink| {
            let index = netlink.link(device)?.expect("the veth").index;
            netlink.add_address(index, (address, if self.v4 { 24 } else { 64 }))?;
            netlink.set_up(index)
        };
        self.middle.netlink(assign).unwrap();
    }

    fn bridge(&self) {
        let make = |netlink: &mut Netlink| {
            netlink.add_bridge("br0")?;
            let bridge = netlink.link("br0")?.expect("it was made").index;
            for device in ["m0", "m1"] {
                let index = netlink.link(device)?.expect("the veth").index;
                netlink.set_master(index, Some(bridge))?;
                netlink.set_up(index)?;
            }
            netlink.set_up(bridge)
        };
        self.middle.netlink(make).unwrap();
    }

    /// Makes the path carry so much.
    fn set_path(&self, mtu: u16) {
        let set = |netlink: &mut Netlink| {
            let index = netlink.link("m1")?.expect("the veth").index;
            netlink.set_mtu(index, mtu.into())
        };
        self.middle.netlink(set).unwrap();
    }

    fn silence(&self) {
        let file =
            if self.v4 { "net/ipv4/icmp_echo_ignore_all" } else { "net/ipv6/icmp/echo_ignore_all" };
        write(&self.peer, file, "1");
    }

    /// Runs `work` with a prober of the path, in the host's namespace.
    fn probe(&self, work: impl AsyncFnOnce(&Prober) + Send) {
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let timing = Timing { raise: self.raise, ..Timing::default() };
                let options = Options { address: self.ours(), port: PORT, mtu: 1500, timing };
                let prober = Prober::open(options, random()).unwrap();
                prober.insert(PEER, self.theirs());
                work(&prober).await;
            });
        };
        self.host.netns().run(run).unwrap();
    }

    /// Sends the peer a datagram of `size` bytes with its IP header, which nobody may cut.
    fn send_datagram(&self, size: usize) {
        let socket = UdpSocket::bind((self.ours(), 0)).unwrap();
        let headers = if self.v4 {
            set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE).unwrap();
            28
        } else {
            set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE).unwrap();
            48
        };
        socket.send_to(&vec![0; size - headers], (self.theirs(), PORT)).unwrap();
    }
}

fn write(container: &Container, file: &str, value: &str) {
    let path = format!("/proc/sys/{file}");
    container.netns().run(|| fs::write(path, value).unwrap()).unwrap();
}

/// Numbers that differ.
fn random() -> impl FnMut() -> u64 {
    let mut seed = 67u64;
    move || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        seed ^ seed >> 31
    }
}

/// Waits until so much is known of the path. Answers how long it took.
async fn wait_for(prober: &Prober, mtu: u16, state: State) -> Duration {
    let start = Instant::now();
    let wait = async { while prober.next().await != (PathChange { peer: PEER, mtu, state }) {} };
    let done = timeout(PATIENCE, wait).await;
    assert!(done.is_ok(), "{mtu}, {state:?}: {:?}", prober.status(PEER));
    start.elapsed()
}

const BOTH: [bool; 2] = [true, false];

#[test]
fn a_path_that_changes_is_followed_with_and_without_a_word_from_it() {
    for (v4, routed) in BOTH.into_iter().flat_map(|v4| BOTH.map(|routed| (v4, routed))) {
        let world = World::new(v4, routed);
        world.probe(async |prober| {
            wait_for(prober, 1500, State::Complete).await;
            let path = if v4 { 1237 } else { 1433 };
            world.set_path(path);
            let took = wait_for(prober, path, State::Complete).await;
            let status = prober.status(PEER).unwrap();
            assert_eq!(status.counts.too_big > 0, routed, "{took:?}, {status:?}");
            world.set_path(1500);
            wait_for(prober, 1500, State::Complete).await;
        });
    }
}

#[test]
fn an_error_about_a_datagram_is_believed_at_once_and_confirmed() {
    for v4 in BOTH {
        let world = World::new(v4, true);
        world.probe(async |prober| {
            wait_for(prober, 1500, State::Complete).await;
            world.set_path(1400);
            world.send_datagram(1500);
            wait_for(prober, 1400, State::Complete).await;
            let status = prober.status(PEER).unwrap();
            assert!(status.counts.too_big > 0, "{status:?}");
        });
    }
}

#[test]
fn a_peer_that_does_not_answer_has_what_routers_say() {
    for v4 in BOTH {
        let world = World { raise: 2 * PATIENCE, ..World::new(v4, true) };
        world.silence();
        world.set_path(1400);
        world.probe(async |prober| {
            // The probes themselves are told of.
            wait_for(prober, 1400, State::Unanswered).await;
            assert_eq!(prober.status(PEER).unwrap().counts.answered, 0);
        });
    }
}

#[test]
fn pings_of_others_are_none_of_ours() {
    let world = World::new(true, false);
    world.probe(async |prober| {
        wait_for(prober, 1500, State::Complete).await;
        let host = world.host.netns();
        let ping = || perf::lab::traffic::ping::ping(host, world.theirs(), 5, 67, &world.cancel);
        assert_eq!(ping().unwrap().lost(), 0);
        let ignored = async {
            while prober.ignored().replies < 5 {
                let _ = timeout(Duration::from_millis(1), prober.next()).await;
            }
        };
        timeout(PATIENCE, ignored).await.unwrap();
        assert_eq!(prober.mtu(PEER), Some(1500));
    });
}
