//! Tests of next-hop resolution against the kernel's routes and neighbours, in namespaces.

use std::net::UdpSocket;
use std::thread;
use std::time::{Duration, Instant};

use netdev::netlink::Netlink;
use netdev::testing::TempNetns;

use super::super::{ExternalRoutes, FallbackReason, FibMonitor};
use super::*;

/// How long to wait for the kernel to resolve a neighbour. It probes managed entries every 5 s,
/// whatever the device's `interval_probe_time_ms`.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Shortened neighbour timers, which are written to `/proc/sys/net/*/neigh/NAME` in the test
/// namespace.
const NEIGHBOR_TIMERS: [(&str, &str); 4] = [
    ("base_reachable_time_ms", "300"),
    ("delay_first_probe_time", "0"),
    ("retrans_time_ms", "100"),
    ("locktime", "0"),
];

/// A host whose underlay `eth0` shares a link with two routers.
struct Lan {
    host: TempNetns,
    routers: TempNetns,
    monitor: FibMonitor,
    routes: BTreeMap<PortId, PeerRoute>,
}

impl Lan {
    fn new() -> Self {
        let (host, routers) = (TempNetns::create(), TempNetns::create());
        let monitor = open_monitor(&host, vec![ip("192.0.2.100")]);
        let lan = Self { host, routers, monitor, routes: BTreeMap::new() };
        lan.routers.sysctl("ipv4/conf/all/arp_ignore", "1");
        lan.routers.sysctl("ipv4/conf/all/arp_notify", "1");
        lan.create_device();
        (2..=3).for_each(|number| lan.add_router(number, number));
        lan
    }

    fn create_device(&self) {
        let veth_peer = format!("peer name wire netns {}", self.routers.name);
        self.host.ip(&format!("link add eth0 address 02:00:00:00:00:01 type veth {veth_peer}"));
        for (timer, value) in NEIGHBOR_TIMERS {
            self.host.sysctl(&format!("ipv4/neigh/eth0/{timer}"), value);
            self.host.sysctl(&format!("ipv6/neigh/eth0/{timer}"), value);
        }
        self.host.ip("address add 192.0.2.100/24 dev eth0");
        self.host.ip("address add 2001:db8::100/64 dev eth0 nodad; link set eth0 up");
        self.routers.ip("link set dev wire up");
    }

    /// Adds a router whose MAC address ends in `number`, and whose IP addresses end in `host`.
    fn add_router(&self, number: u8, host: u8) {
        self.routers.ip(&format!(
            "link add r{number} link wire address 02:00:00:00:01:0{number} type macvlan mode bridge;
             address add 192.0.2.{host}/24 dev r{number};
             address add 2001:db8::{host}/64 dev r{number} nodad; link set r{number} up"
        ));
    }

    fn set_peer(&mut self, id: u16, address: &str) {
        self.monitor.set(PortId(id), ip(address));
    }

    fn wait_for_route(&mut self, id: u16, is_expected: impl Fn(&PeerRoute) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.routes.extend(self.monitor.tend().unwrap());
            match self.routes.get(&PortId(id)) {
                Some(route) if is_expected(route) => return,
                route => assert!(Instant::now() < deadline, "{id}: {route:?}"),
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn expect_via(&mut self, id: u16, macs: &[u8]) {
        self.wait_for_route(id, |route| *route == via(macs));
    }

    fn expect_error(&mut self, id: u16, message: &str) {
        self.wait_for_route(id, |route| {
            route.as_ref().is_err_and(|reason| reason.to_string() == message)
        });
    }

    fn expect_external(&mut self, is_expected: impl Fn(&ExternalRoutes) -> bool) {
        let (deadline, local_ips) =
            (Instant::now() + TIMEOUT, ["192.0.2.100", "2001:db8::100"].map(ip));
        let mut external = None;
        while !external.as_ref().is_some_and(&is_expected) {
            assert!(Instant::now() < deadline, "{external:?}");
            self.monitor.tend().unwrap();
            external = self.monitor.look_beyond(&local_ips).unwrap().or(external);
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits until each host resolves to the next hop whose MAC address ends in the given byte.
    /// `None` expects a fallback to the kernel.
    fn expect_next_hops(&mut self, hosts: &[(&str, Option<u8>)]) {
        self.expect_external(|external| {
            let next_hop_mac = |host| external.as_ref().ok()?.find(ip(host).into()).flatten();
            hosts.iter().all(|&(host, last_byte)| next_hop_mac(host) == last_byte.map(mac))
        });
    }

    fn with_netlink<T: Send>(&self, work: impl FnOnce(&mut Netlink, u32) -> T + Send) -> T {
        self.host.with_netlink(|netlink| {
            let index = netlink.link("eth0").unwrap().unwrap().index;
            work(netlink, index)
        })
    }

    fn managed(&self) -> BTreeSet<IpAddr> {
        self.with_netlink(Netlink::kept_neighbors).unwrap().into_iter().collect()
    }
}

fn open_monitor(host: &TempNetns, sources: Vec<IpAddr>) -> FibMonitor {
    host.run(|| FibMonitor::open("eth0".to_owned(), sources).unwrap())
}

#[test]
fn peer_routes_follow_the_kernel_routing_table() {
    netdev::require_root!();
    let mut lan = Lan::new();
    lan.host.ip("route add 198.51.100.0/24 nexthop via 192.0.2.3 nexthop via 192.0.2.2");
    lan.host.ip("-6 route add 2001:db8:1::/64 nexthop via 2001:db8::3 nexthop via 2001:db8::2");
    lan.host.ip("route add 203.0.113.0/24 via inet6 2001:db8::3");
    for (id, address, macs) in [
        (1, "192.0.2.2", &[2][..]),
        (2, "2001:db8::3", &[3]),
        (3, "198.51.100.1", &[2, 3]),
        (4, "2001:db8:1::1", &[2, 3]),
        (5, "203.0.113.1", &[3]),
    ] {
        lan.set_peer(id, address);
        lan.expect_via(id, macs);
    }
    // A more specific route, a blackhole, and no route.
    lan.host.ip("route add 198.51.100.0/25 via 192.0.2.2");
    lan.expect_via(3, &[2]);
    lan.host.ip("route del 198.51.100.0/25");
    lan.expect_via(3, &[2, 3]);
    lan.host.ip("route replace blackhole 198.51.100.0/24");
    lan.expect_error(3, "its route is a blackhole");
    lan.host.ip("route del blackhole 198.51.100.0/24");
    lan.expect_error(3, "there is no route");
    // A policy rule for the underlay's source address.
    lan.host.ip("route add default via 192.0.2.3 table 67");
    lan.host.ip("rule add from 192.0.2.100 table 67");
    lan.expect_via(3, &[3]);
    lan.host.ip("rule del from 192.0.2.100 table 67");
    lan.expect_error(3, "there is no route");
    // A route through a device other than the underlay.
    lan.host.ip("link add eth1 type veth peer name eth2; link set eth2 up; link set eth1 up");
    lan.host.ip("route add 198.51.100.0/24 dev eth1");
    lan.expect_error(3, "the route uses another device, eth1");
    // Setting the device down removes its route without a netlink event.
    lan.host.ip("route add default via 192.0.2.2");
    lan.host.ip("link set eth1 down");
    lan.expect_via(3, &[2]);
}

#[test]
fn nexthop_objects_resolve_with_and_without_compat_mode() {
    netdev::require_root!();
    let mut lan = Lan::new();
    lan.host.ip("nexthop add id 1 via 192.0.2.2 dev eth0; nexthop add id 2 via 192.0.2.3 dev eth0");
    lan.host.ip("nexthop add id 3 group 1/2");
    lan.host.ip("route add 198.51.100.0/24 nhid 3");
    lan.set_peer(1, "198.51.100.1");
    lan.expect_via(1, &[2, 3]);
    lan.host.ip("nexthop replace id 3 group 1");
    lan.expect_via(1, &[2]);
    lan.host.sysctl("ipv4/nexthop_compat_mode", "0");
    lan.host.ip("nexthop replace id 1 via 192.0.2.3 dev eth0");
    lan.expect_via(1, &[3]);
    lan.host.ip("nexthop replace id 3 group 1/2");
    lan.host.ip("nexthop replace id 1 via 192.0.2.2 dev eth0");
    lan.expect_via(1, &[2, 3]);
}

#[test]
fn failed_or_changed_neighbours_are_detected_without_traffic() {
    netdev::require_root!();
    let mut lan = Lan::new();
    lan.host.ip("route add 198.51.100.0/24 nexthop via 192.0.2.2 nexthop via 192.0.2.3");
    lan.set_peer(1, "198.51.100.1");
    lan.set_peer(2, "192.0.2.2");
    lan.expect_via(1, &[2, 3]);
    lan.routers.ip("link set r2 down");
    lan.expect_via(1, &[3]);
    lan.expect_error(2, "next hop 192.0.2.2 does not answer");
    lan.routers.ip("link set r2 address 02:00:00:00:01:43");
    lan.routers.ip("link set r2 up");
    lan.expect_via(2, &[0x43]);
    lan.expect_via(1, &[0x43, 3]);
    // The router announces its new MAC address.
    lan.routers.ip("link set r3 address 02:00:00:00:01:44");
    lan.expect_via(1, &[0x43, 0x44]);
    // The neighbour table is flushed.
    lan.host.ip("neigh flush dev eth0");
    lan.expect_via(1, &[0x43, 0x44]);
    lan.set_peer(3, "192.0.2.3");
    lan.expect_via(3, &[0x44]);
    assert_eq!(lan.managed(), ["192.0.2.2", "192.0.2.3"].map(ip).into());
    // A permanent entry is not managed by heddle.
    lan.host.ip("neigh replace 192.0.2.3 lladdr 02:00:00:00:01:77 dev eth0 nud permanent");
    lan.expect_via(3, &[0x77]);
    assert_eq!(lan.managed(), [ip("192.0.2.2")].into());
    for id in 1..=3 {
        lan.monitor.remove(PortId(id));
    }
    assert_eq!(lan.monitor.tend().unwrap(), []);
    assert!(lan.managed().is_empty());
}

#[test]
fn peer_is_unreachable_while_the_device_is_down_or_missing() {
    netdev::require_root!();
    let mut lan = Lan::new();
    lan.set_peer(1, "192.0.2.2");
    lan.expect_via(1, &[2]);
    lan.routers.ip("link set wire down");
    lan.expect_error(1, "the route uses device eth0, which is down");
    lan.routers.ip("link set wire up");
    lan.expect_via(1, &[2]);
    lan.host.ip("link set eth0 down");
    lan.wait_for_route(1, Result::is_err);
    lan.host.ip("link set eth0 up");
    lan.expect_via(1, &[2]);
    lan.host.ip("link set eth0 address 02:00:00:00:00:99");
    lan.wait_for_route(1, |route| route.iter().flatten().any(|hop| hop.source_mac.0[5] == 0x99));
    lan.host.ip("link del eth0");
    lan.expect_error(1, "there is no device eth0");
    lan.create_device();
    lan.add_router(4, 2);
    lan.expect_via(1, &[4]);
}

#[test]
fn managed_neighbour_entries_are_reused_after_a_restart() {
    netdev::require_root!();
    let mut lan = Lan::new();
    lan.set_peer(1, "192.0.2.2");
    lan.set_peer(2, "192.0.2.3");
    lan.expect_via(1, &[2]);
    lan.expect_via(2, &[3]);

    // Simulate a restart: drop the old monitor without closing it, which leaves its managed entries
    // in place.
    lan.monitor = open_monitor(&lan.host, Vec::new());
    lan.routes.clear();
    assert_eq!(lan.managed(), ["192.0.2.2", "192.0.2.3"].map(ip).into());
    lan.set_peer(2, "192.0.2.3");
    lan.expect_via(2, &[3]);
    assert_eq!(lan.managed(), [ip("192.0.2.3")].into());
    let monitor = std::mem::replace(&mut lan.monitor, open_monitor(&lan.host, Vec::new()));
    monitor.close().unwrap();
    assert!(lan.managed().is_empty());
}

#[test]
fn external_routes_with_several_next_hops_fall_back_to_the_kernel() {
    netdev::require_root!();
    let mut lan = Lan::new();
    lan.host.ip("route add default via 192.0.2.2; -6 route add default via 2001:db8::3");
    lan.host.ip("route add 198.51.100.0/24 nexthop via 192.0.2.2 nexthop via 192.0.2.3");
    lan.host.ip("route add blackhole 198.51.101.0/24");
    lan.expect_next_hops(&[
        ("203.0.113.1", Some(2)),
        ("2001:db8:1::1", Some(3)),
        ("198.51.100.1", None),
        ("198.51.101.1", None),
        ("192.0.2.100", None),
        ("192.0.2.3", None),
    ]);
    // Make the kernel resolve an on-link host.
    let send_datagram =
        || UdpSocket::bind("192.0.2.100:0").unwrap().send_to(b"67", "192.0.2.3:9").unwrap();
    lan.host.run(send_datagram);
    lan.expect_next_hops(&[("192.0.2.3", Some(3)), ("192.0.2.4", None), ("203.0.113.1", Some(2))]);
    lan.host.ip("route replace default via 192.0.2.3");
    lan.expect_next_hops(&[("203.0.113.1", Some(3))]);
    lan.host.ip("rule add from 192.0.2.100 table 67");
    lan.expect_external(|external| matches!(external, Err(FallbackReason::Rules)));
    lan.host.ip("rule del from 192.0.2.100 table 67");
    lan.expect_next_hops(&[("203.0.113.1", Some(3))]);
    assert!(!lan.managed().is_empty());
    lan.monitor.look_away().unwrap();
    assert!(lan.managed().is_empty());
}

#[test]
fn managed_neighbour_entry_inherited_in_a_hot_restart_is_released() {
    netdev::require_root!();
    let mut lan = Lan::new();
    lan.set_peer(1, "192.0.2.3");
    lan.expect_via(1, &[3]);
    lan.with_netlink(|netlink, index| netlink.keep_neighbor(index, ip("192.0.2.2"))).unwrap();
    lan.host.ip("route add default via 192.0.2.2");
    lan.expect_next_hops(&[("203.0.113.1", Some(2)), ("192.0.2.3", Some(3))]);
    lan.monitor.look_away().unwrap();
    lan.expect_via(1, &[3]);
    assert_eq!(lan.managed(), [ip("192.0.2.3")].into(), "only the peer's entry stays managed");
}
