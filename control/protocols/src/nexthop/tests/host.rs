//! Tests of next-hop resolution against the kernel's routes and neighbours, in namespaces.

use std::net::UdpSocket;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, process, thread};

use netdev::netlink::Netlink;
use netdev::netns::Netns;

use super::super::{ExternalRoutes, FallbackReason, FibMonitor};
use super::*;

/// The timeout for the kernel, which probes neighbours a few times a second here.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Timers of neighbours, in the namespace's `/proc/sys/net/*/neigh/NAME`.
const TIMERS: [(&str, &str); 5] = [
    ("base_reachable_time_ms", "300"),
    ("interval_probe_time_ms", "200"),
    ("delay_first_probe_time", "0"),
    ("retrans_time_ms", "100"),
    ("locktime", "0"),
];

/// A host whose underlay `eth0` shares a link with two routers.
struct Lan {
    host: Netns,
    routers: Netns,
    monitor: FibMonitor,
    routes: BTreeMap<PortId, PeerRoute>,
}

impl Lan {
    fn new(name: &str) -> Self {
        let create_netns =
            |role| Netns::create(&format!("hdlhops-{name}-{role}-{}", process::id())).unwrap();
        let (host, routers) = (create_netns("h"), create_netns("r"));
        let open = || FibMonitor::open("eth0".to_owned(), vec![ip("192.0.2.100")]).unwrap();
        let monitor = host.run(open).unwrap();
        let lan = Self { host, routers, monitor, routes: BTreeMap::new() };
        lan.create_device();
        let configure_arp = || {
            fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1").unwrap();
            fs::write("/proc/sys/net/ipv4/conf/all/arp_notify", "1").unwrap();
        };
        lan.routers.run(configure_arp).unwrap();
        lan.routers("link set dev wire up");
        for number in [2, 3] {
            lan.routers(&format!("link add r{number} link wire type macvlan mode bridge"));
            lan.routers(&format!("link set r{number} address 02:00:00:00:01:0{number}"));
            lan.routers(&format!("address add 192.0.2.{number}/24 dev r{number}"));
            lan.routers(&format!("address add 2001:db8::{number}/64 dev r{number} nodad"));
            lan.routers(&format!("link set r{number} up"));
        }
        lan
    }

    fn create_device(&self) {
        let routers = self.routers.path().file_name().unwrap().to_str().unwrap();
        self.host(&format!("link add eth0 type veth peer name wire netns {routers}"));
        self.host("link set eth0 address 02:00:00:00:00:01");
        let shorten_timers = || {
            for family in ["ipv4", "ipv6"] {
                for (timer, value) in TIMERS {
                    let path = format!("/proc/sys/net/{family}/neigh/eth0/{timer}");
                    fs::write(path, value).unwrap();
                }
            }
        };
        self.host.run(shorten_timers).unwrap();
        self.host("address add 192.0.2.100/24 dev eth0");
        self.host("address add 2001:db8::100/64 dev eth0 nodad");
        self.host("link set eth0 up");
    }

    fn host(&self, args: &str) {
        run(&self.host, args);
    }

    fn routers(&self, args: &str) {
        run(&self.routers, args);
    }

    fn set(&mut self, id: u16, address: &str) {
        self.monitor.set(PortId(id), ip(address));
    }

    fn expect(&mut self, id: u16, is_right: impl Fn(&PeerRoute) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            self.routes.extend(self.monitor.tend().unwrap());
            match self.routes.get(&PortId(id)) {
                Some(route) if is_right(route) => return,
                route => assert!(Instant::now() < deadline, "{id}: {route:?}"),
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn expect_via(&mut self, id: u16, macs: &[u8]) {
        self.expect(id, |route| *route == via(macs));
    }

    fn expect_error(&mut self, id: u16, message: &str) {
        self.expect(id, |route| route.as_ref().is_err_and(|reason| reason.to_string() == message));
    }

    fn expect_external(&mut self, is_right: impl Fn(&ExternalRoutes) -> bool) {
        let (deadline, local_ips) =
            (Instant::now() + TIMEOUT, ["192.0.2.100", "2001:db8::100"].map(ip));
        let mut external = None;
        while !external.as_ref().is_some_and(&is_right) {
            assert!(Instant::now() < deadline, "{external:?}");
            self.monitor.tend().unwrap();
            external = self.monitor.look_beyond(&local_ips).unwrap().or(external);
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits until each host has the next hop with this last MAC byte; `None` leaves it to the
    /// kernel.
    fn expect_next_hops(&mut self, hosts: &[(&str, Option<u8>)]) {
        let is_reached = |external: &ExternalRoutes, (host, last_byte): &(&str, Option<u8>)| {
            let next_hop =
                external.as_ref().ok().and_then(|hops| hops.find(ip(host).into()).flatten());
            next_hop == last_byte.map(mac)
        };
        self.expect_external(|external| hosts.iter().all(|host| is_reached(external, host)));
    }

    fn managed(&self) -> BTreeSet<IpAddr> {
        let list_neighbors = || {
            let mut netlink = Netlink::open().unwrap();
            let index = netlink.link("eth0").unwrap().unwrap().index;
            netlink.kept_neighbors(index).unwrap()
        };
        self.host.run(list_neighbors).unwrap().into_iter().collect()
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        for netns in [&self.host, &self.routers] {
            let _ = Netns::remove(netns.path());
        }
    }
}

fn run(netns: &Netns, args: &str) {
    let name = netns.path().file_name().unwrap();
    let output = Command::new("ip").arg("-n").arg(name).args(args.split(' ')).output().unwrap();
    assert!(output.status.success(), "ip {args}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn peer_routes_follow_the_kernel_routing_table() {
    let mut lan = Lan::new("routes");
    lan.host("route add 198.51.100.0/24 nexthop via 192.0.2.3 nexthop via 192.0.2.2");
    lan.host("-6 route add 2001:db8:1::/64 nexthop via 2001:db8::3 nexthop via 2001:db8::2");
    lan.host("route add 203.0.113.0/24 via inet6 2001:db8::3");
    for (id, address, macs) in [
        (1, "192.0.2.2", &[2][..]),
        (2, "2001:db8::3", &[3]),
        (3, "198.51.100.1", &[2, 3]),
        (4, "2001:db8:1::1", &[2, 3]),
        (5, "203.0.113.1", &[3]),
    ] {
        lan.set(id, address);
        lan.expect_via(id, macs);
    }
    // A more specific route, a blackhole, and no route.
    lan.host("route add 198.51.100.0/25 via 192.0.2.2");
    lan.expect_via(3, &[2]);
    lan.host("route del 198.51.100.0/25");
    lan.expect_via(3, &[2, 3]);
    lan.host("route replace blackhole 198.51.100.0/24");
    lan.expect_error(3, "its route is a blackhole");
    lan.host("route del blackhole 198.51.100.0/24");
    lan.expect_error(3, "there is no route");
    // A policy rule for the underlay's source address.
    lan.host("route add default via 192.0.2.3 table 67");
    lan.host("rule add from 192.0.2.100 table 67");
    lan.expect_via(3, &[3]);
    lan.host("rule del from 192.0.2.100 table 67");
    lan.expect_error(3, "there is no route");
    // Another device.
    lan.host("link add eth1 type veth peer name eth2");
    lan.host("link set eth2 up");
    lan.host("link set eth1 up");
    lan.host("route add 198.51.100.0/24 dev eth1");
    lan.expect_error(3, "the route uses another device, eth1");
    // Setting the device down removes its route without a netlink event.
    lan.host("route add default via 192.0.2.2");
    lan.host("link set eth1 down");
    lan.expect_via(3, &[2]);
}

#[test]
fn nexthop_objects_resolve_with_and_without_compat_mode() {
    let mut lan = Lan::new("objects");
    for args in ["id 1 via 192.0.2.2 dev eth0", "id 2 via 192.0.2.3 dev eth0", "id 3 group 1/2"] {
        lan.host(&format!("nexthop add {args}"));
    }
    lan.host("route add 198.51.100.0/24 nhid 3");
    lan.set(1, "198.51.100.1");
    lan.expect_via(1, &[2, 3]);
    lan.host("nexthop replace id 3 group 1");
    lan.expect_via(1, &[2]);
    let disable_compat_mode = || fs::write("/proc/sys/net/ipv4/nexthop_compat_mode", "0").unwrap();
    lan.host.run(disable_compat_mode).unwrap();
    lan.host("nexthop replace id 1 via 192.0.2.3 dev eth0");
    lan.expect_via(1, &[3]);
    lan.host("nexthop replace id 3 group 1/2");
    lan.host("nexthop replace id 1 via 192.0.2.2 dev eth0");
    lan.expect_via(1, &[2, 3]);
}

#[test]
fn failed_or_changed_neighbours_are_detected_without_traffic() {
    let mut lan = Lan::new("silent");
    lan.host("route add 198.51.100.0/24 nexthop via 192.0.2.2 nexthop via 192.0.2.3");
    lan.set(1, "198.51.100.1");
    lan.set(2, "192.0.2.2");
    lan.expect_via(1, &[2, 3]);
    lan.routers("link set r2 down");
    lan.expect_via(1, &[3]);
    lan.expect_error(2, "next hop 192.0.2.2 does not answer");
    lan.routers("link set r2 address 02:00:00:00:01:43");
    lan.routers("link set r2 up");
    lan.expect_via(2, &[0x43]);
    lan.expect_via(1, &[0x43, 3]);
    // The router announces its new MAC address.
    lan.routers("link set r3 address 02:00:00:00:01:44");
    lan.expect_via(1, &[0x43, 0x44]);
    // The neighbour table is flushed.
    lan.host("neigh flush dev eth0");
    lan.expect(1, |route| *route == via(&[0x43, 0x44]));
    lan.set(3, "192.0.2.3");
    lan.expect_via(3, &[0x44]);
    assert_eq!(lan.managed(), ["192.0.2.2", "192.0.2.3"].map(ip).into());
    // A permanent entry is not managed by heddle.
    lan.host("neigh replace 192.0.2.3 lladdr 02:00:00:00:01:77 dev eth0 nud permanent");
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
    let mut lan = Lan::new("device");
    lan.set(1, "192.0.2.2");
    lan.expect_via(1, &[2]);
    lan.routers("link set wire down");
    lan.expect_error(1, "the route uses device eth0, which is down");
    lan.routers("link set wire up");
    lan.expect_via(1, &[2]);
    lan.host("link set eth0 down");
    lan.expect(1, Result::is_err);
    lan.host("link set eth0 up");
    lan.expect_via(1, &[2]);
    lan.host("link set eth0 address 02:00:00:00:00:99");
    lan.expect(1, |route| route.iter().flatten().any(|hop| hop.source_mac.0[5] == 0x99));
    lan.host("link del eth0");
    lan.expect_error(1, "there is no device eth0");
    lan.create_device();
    lan.routers("link set wire up");
    lan.routers("link add r4 link wire type macvlan mode bridge");
    lan.routers("link set r4 address 02:00:00:00:01:04");
    lan.routers("address add 192.0.2.2/24 dev r4");
    lan.routers("link set r4 up");
    lan.expect_via(1, &[4]);
}

#[test]
fn managed_neighbours_survive_a_restart_and_are_adopted() {
    let mut lan = Lan::new("again");
    lan.set(1, "192.0.2.2");
    lan.set(2, "192.0.2.3");
    lan.expect_via(1, &[2]);
    lan.expect_via(2, &[3]);
    let open = || FibMonitor::open("eth0".to_owned(), vec![]).unwrap();
    // This drops the old monitor without closing it.
    lan.monitor = lan.host.run(open).unwrap();
    lan.routes.clear();
    assert_eq!(lan.managed(), ["192.0.2.2", "192.0.2.3"].map(ip).into());
    lan.set(2, "192.0.2.3");
    lan.expect_via(2, &[3]);
    assert_eq!(lan.managed(), [ip("192.0.2.3")].into());
    let monitor = std::mem::replace(&mut lan.monitor, lan.host.run(open).unwrap());
    monitor.close().unwrap();
    assert!(lan.managed().is_empty());
}

#[test]
fn external_hosts_resolve_only_through_single_next_hop_routes() {
    let mut lan = Lan::new("beyond");
    for args in [
        "route add default via 192.0.2.2",
        "-6 route add default via 2001:db8::3",
        "route add 198.51.100.0/24 nexthop via 192.0.2.2 nexthop via 192.0.2.3",
        "route add blackhole 198.51.101.0/24",
    ] {
        lan.host(args);
    }
    lan.expect_next_hops(&[
        ("203.0.113.1", Some(2)),
        ("2001:db8:1::1", Some(3)),
        ("198.51.100.1", None),
        ("198.51.101.1", None),
        ("192.0.2.100", None),
        ("192.0.2.3", None),
    ]);
    // Make the kernel resolve an on-link host.
    let send = || UdpSocket::bind("192.0.2.100:0").unwrap().send_to(b"67", "192.0.2.3:9").unwrap();
    lan.host.run(send).unwrap();
    lan.expect_next_hops(&[("192.0.2.3", Some(3)), ("192.0.2.4", None), ("203.0.113.1", Some(2))]);
    lan.host("route replace default via 192.0.2.3");
    lan.expect_next_hops(&[("203.0.113.1", Some(3))]);
    lan.host("rule add from 192.0.2.100 table 67");
    lan.expect_external(|external| matches!(external, Err(FallbackReason::Rules)));
    lan.host("rule del from 192.0.2.100 table 67");
    lan.expect_next_hops(&[("203.0.113.1", Some(3))]);
    assert!(!lan.managed().is_empty());
    lan.monitor.look_away().unwrap();
    assert!(lan.managed().is_empty());
}

#[test]
fn external_routes_release_a_neighbour_that_the_previous_process_marked_late() {
    let mut lan = Lan::new("late");
    lan.set(1, "192.0.2.3");
    lan.expect_via(1, &[3]);
    let mark = || {
        let mut netlink = Netlink::open().unwrap();
        let index = netlink.link("eth0").unwrap().unwrap().index;
        netlink.keep_neighbor(index, ip("192.0.2.2")).unwrap();
    };
    lan.host.run(mark).unwrap();
    lan.host("route add default via 192.0.2.2");
    lan.expect_next_hops(&[("203.0.113.1", Some(2)), ("192.0.2.3", Some(3))]);
    lan.monitor.look_away().unwrap();
    lan.expect_via(1, &[3]);
    assert_eq!(lan.managed(), [ip("192.0.2.3")].into(), "only the peer's entry stays managed");
}
