//! Tests of next-hop resolution against the kernel's routes and neighbours, in namespaces.

use std::net::UdpSocket;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, process, thread};

use dataplane::device::netlink::Netlink;
use dataplane::device::netns::Netns;

use super::super::{ExternalRoutes, FallbackReason, FibMonitor};
use super::*;

/// How long the kernel may take: it probes neighbours a few times a second here.
const PATIENCE: Duration = Duration::from_secs(10);

/// Timers of neighbours, in the namespace's `/proc/sys/net/*/neigh/NAME`.
const TIMERS: [(&str, &str); 5] = [
    ("base_reachable_time_ms", "300"),
    ("interval_probe_time_ms", "200"),
    ("delay_first_probe_time", "0"),
    ("retrans_time_ms", "100"),
    ("locktime", "0"),
];

/// A host with an underlay `eth0`, behind which two routers are on one wire.
struct Lan {
    host: Netns,
    routers: Netns,
    follower: FibMonitor,
    ways: BTreeMap<PortId, PeerRoute>,
}

impl Lan {
    fn new(name: &str) -> Self {
        let make =
            |what| Netns::create(&format!("hdlhops-{name}-{what}-{}", process::id())).unwrap();
        let (host, routers) = (make("h"), make("r"));
        let open = || FibMonitor::open("eth0".to_owned(), vec![ip("192.0.2.100")]).unwrap();
        let follower = host.run(open).unwrap();
        let lan = Self { host, routers, follower, ways: BTreeMap::new() };
        lan.plug();
        let speak_for_oneself = || {
            fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "1").unwrap();
            fs::write("/proc/sys/net/ipv4/conf/all/arp_notify", "1").unwrap();
        };
        lan.routers.run(speak_for_oneself).unwrap();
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

    /// Gives the host its device.
    fn plug(&self) {
        let routers = self.routers.path().file_name().unwrap().to_str().unwrap();
        self.host(&format!("link add eth0 type veth peer name wire netns {routers}"));
        self.host("link set eth0 address 02:00:00:00:00:01");
        let hurry = || {
            for family in ["ipv4", "ipv6"] {
                for (timer, value) in TIMERS {
                    let path = format!("/proc/sys/net/{family}/neigh/eth0/{timer}");
                    fs::write(path, value).unwrap();
                }
            }
        };
        self.host.run(hurry).unwrap();
        self.host("address add 192.0.2.100/24 dev eth0");
        self.host("address add 2001:db8::100/64 dev eth0 nodad");
        self.host("link set eth0 up");
    }

    fn host(&self, words: &str) {
        run(&self.host, words);
    }

    fn routers(&self, words: &str) {
        run(&self.routers, words);
    }

    fn set(&mut self, id: u16, address: &str) {
        self.follower.set(PortId(id), ip(address));
    }

    /// Waits until this is the way to a peer.
    fn expect(&mut self, id: u16, is_right: impl Fn(&PeerRoute) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            self.ways.extend(self.follower.tend().unwrap());
            match self.ways.get(&PortId(id)) {
                Some(way) if is_right(way) => return,
                way => assert!(Instant::now() < deadline, "{id}: {way:?}"),
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn expect_by(&mut self, id: u16, stations: &[u8]) {
        self.expect(id, |way| *way == by(stations));
    }

    fn expect_none(&mut self, id: u16, words: &str) {
        self.expect(id, |way| way.as_ref().is_err_and(|reason| reason.to_string() == words));
    }

    /// Waits until this is known of hosts outside.
    fn expect_beyond(&mut self, is_right: impl Fn(&ExternalRoutes) -> bool) {
        let (deadline, own) = (Instant::now() + PATIENCE, ["192.0.2.100", "2001:db8::100"].map(ip));
        let mut beyond = None;
        while !beyond.as_ref().is_some_and(&is_right) {
            assert!(Instant::now() < deadline, "{beyond:?}");
            self.follower.tend().unwrap();
            beyond = self.follower.look_beyond(&own).unwrap().or(beyond);
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits until these hosts are reached by these stations; by the kernel where there is none.
    fn expect_outside(&mut self, hosts: &[(&str, Option<u8>)]) {
        let is_reached = |beyond: &ExternalRoutes, (host, station): &(&str, Option<u8>)| {
            let found = beyond.as_ref().ok().and_then(|hops| hops.find(ip(host).into()).flatten());
            found == station.map(mac)
        };
        self.expect_beyond(|beyond| hosts.iter().all(|host| is_reached(beyond, host)));
    }

    fn kept(&self) -> BTreeSet<IpAddr> {
        let work = || {
            let mut netlink = Netlink::open().unwrap();
            let index = netlink.link("eth0").unwrap().unwrap().index;
            netlink.kept_neighbors(index).unwrap()
        };
        self.host.run(work).unwrap().into_iter().collect()
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        for netns in [&self.host, &self.routers] {
            let _ = Netns::remove(netns.path());
        }
    }
}

fn run(netns: &Netns, words: &str) {
    let name = netns.path().file_name().unwrap();
    let done = Command::new("ip").arg("-n").arg(name).args(words.split(' ')).output().unwrap();
    assert!(done.status.success(), "ip {words}: {}", String::from_utf8_lossy(&done.stderr));
}

#[test]
fn ways_are_those_of_the_hosts_routes() {
    let mut lan = Lan::new("ways");
    lan.host("route add 198.51.100.0/24 nexthop via 192.0.2.3 nexthop via 192.0.2.2");
    lan.host("-6 route add 2001:db8:1::/64 nexthop via 2001:db8::3 nexthop via 2001:db8::2");
    lan.host("route add 203.0.113.0/24 via inet6 2001:db8::3");
    for (id, address, stations) in [
        (1, "192.0.2.2", &[2][..]),
        (2, "2001:db8::3", &[3]),
        (3, "198.51.100.1", &[2, 3]),
        (4, "2001:db8:1::1", &[2, 3]),
        (5, "203.0.113.1", &[3]),
    ] {
        lan.set(id, address);
        lan.expect_by(id, stations);
    }
    // A better route, a worse, none.
    lan.host("route add 198.51.100.0/25 via 192.0.2.2");
    lan.expect_by(3, &[2]);
    lan.host("route del 198.51.100.0/25");
    lan.expect_by(3, &[2, 3]);
    lan.host("route replace blackhole 198.51.100.0/24");
    lan.expect_none(3, "its route is a blackhole");
    lan.host("route del blackhole 198.51.100.0/24");
    lan.expect_none(3, "there is no route");
    // A rule that leads elsewhere, for what comes from the underlay's address.
    lan.host("route add default via 192.0.2.3 table 67");
    lan.host("rule add from 192.0.2.100 table 67");
    lan.expect_by(3, &[3]);
    lan.host("rule del from 192.0.2.100 table 67");
    lan.expect_none(3, "there is no route");
    // Another device.
    lan.host("link add eth1 type veth peer name eth2");
    lan.host("link set eth2 up");
    lan.host("link set eth1 up");
    lan.host("route add 198.51.100.0/24 dev eth1");
    lan.expect_none(3, "the route uses another device, eth1");
    // Which goes, and with it the better route, of which the kernel says nothing.
    lan.host("route add default via 192.0.2.2");
    lan.host("link set eth1 down");
    lan.expect_by(3, &[2]);
}

#[test]
fn next_hops_that_are_objects_are_found_whether_or_not_routes_spell_them_out() {
    let mut lan = Lan::new("objects");
    for words in ["id 1 via 192.0.2.2 dev eth0", "id 2 via 192.0.2.3 dev eth0", "id 3 group 1/2"] {
        lan.host(&format!("nexthop add {words}"));
    }
    lan.host("route add 198.51.100.0/24 nhid 3");
    lan.set(1, "198.51.100.1");
    lan.expect_by(1, &[2, 3]);
    lan.host("nexthop replace id 3 group 1");
    lan.expect_by(1, &[2]);
    let terse = || fs::write("/proc/sys/net/ipv4/nexthop_compat_mode", "0").unwrap();
    lan.host.run(terse).unwrap();
    lan.host("nexthop replace id 1 via 192.0.2.3 dev eth0");
    lan.expect_by(1, &[3]);
    lan.host("nexthop replace id 3 group 1/2");
    lan.host("nexthop replace id 1 via 192.0.2.2 dev eth0");
    lan.expect_by(1, &[2, 3]);
}

#[test]
fn neighbours_that_fall_silent_or_change_are_noticed_without_any_traffic() {
    let mut lan = Lan::new("silent");
    lan.host("route add 198.51.100.0/24 nexthop via 192.0.2.2 nexthop via 192.0.2.3");
    lan.set(1, "198.51.100.1");
    lan.set(2, "192.0.2.2");
    lan.expect_by(1, &[2, 3]);
    lan.routers("link set r2 down");
    lan.expect_by(1, &[3]);
    lan.expect_none(2, "next hop 192.0.2.2 does not answer");
    lan.routers("link set r2 address 02:00:00:00:01:43");
    lan.routers("link set r2 up");
    lan.expect_by(2, &[0x43]);
    lan.expect_by(1, &[0x43, 3]);
    // It says so itself.
    lan.routers("link set r3 address 02:00:00:00:01:44");
    lan.expect_by(1, &[0x43, 0x44]);
    // Somebody makes room in the table.
    lan.host("neigh flush dev eth0");
    lan.expect(1, |way| *way == by(&[0x43, 0x44]));
    lan.set(3, "192.0.2.3");
    lan.expect_by(3, &[0x44]);
    assert_eq!(lan.kept(), ["192.0.2.2", "192.0.2.3"].map(ip).into());
    // An administrator knows better.
    lan.host("neigh replace 192.0.2.3 lladdr 02:00:00:00:01:77 dev eth0 nud permanent");
    lan.expect_by(3, &[0x77]);
    assert_eq!(lan.kept(), [ip("192.0.2.2")].into());
    for id in 1..=3 {
        lan.follower.remove(PortId(id));
    }
    assert_eq!(lan.follower.tend().unwrap(), []);
    assert!(lan.kept().is_empty());
}

#[test]
fn a_device_without_carrier_or_none_at_all_is_no_way() {
    let mut lan = Lan::new("device");
    lan.set(1, "192.0.2.2");
    lan.expect_by(1, &[2]);
    lan.routers("link set wire down");
    lan.expect_none(1, "the route uses device eth0, which is down");
    lan.routers("link set wire up");
    lan.expect_by(1, &[2]);
    lan.host("link set eth0 down");
    lan.expect(1, Result::is_err);
    lan.host("link set eth0 up");
    lan.expect_by(1, &[2]);
    lan.host("link set eth0 address 02:00:00:00:00:99");
    lan.expect(1, |way| way.iter().flatten().any(|hop| hop.source_mac.0[5] == 0x99));
    lan.host("link del eth0");
    lan.expect_none(1, "there is no device eth0");
    lan.plug();
    lan.routers("link set wire up");
    lan.routers("link add r4 link wire type macvlan mode bridge");
    lan.routers("link set r4 address 02:00:00:00:01:04");
    lan.routers("address add 192.0.2.2/24 dev r4");
    lan.routers("link set r4 up");
    lan.expect_by(1, &[4]);
}

#[test]
fn what_is_kept_outlives_heddle_and_is_taken_over() {
    let mut lan = Lan::new("again");
    lan.set(1, "192.0.2.2");
    lan.set(2, "192.0.2.3");
    lan.expect_by(1, &[2]);
    lan.expect_by(2, &[3]);
    let open = || FibMonitor::open("eth0".to_owned(), vec![]).unwrap();
    // The old one dies with this.
    lan.follower = lan.host.run(open).unwrap();
    lan.ways.clear();
    assert_eq!(lan.kept(), ["192.0.2.2", "192.0.2.3"].map(ip).into());
    lan.set(2, "192.0.2.3");
    lan.expect_by(2, &[3]);
    assert_eq!(lan.kept(), [ip("192.0.2.3")].into());
    let follower = std::mem::replace(&mut lan.follower, lan.host.run(open).unwrap());
    follower.close().unwrap();
    assert!(lan.kept().is_empty());
}

#[test]
fn hosts_outside_are_reached_by_what_leads_to_one_station() {
    let mut lan = Lan::new("beyond");
    for words in [
        "route add default via 192.0.2.2",
        "-6 route add default via 2001:db8::3",
        "route add 198.51.100.0/24 nexthop via 192.0.2.2 nexthop via 192.0.2.3",
        "route add blackhole 198.51.101.0/24",
    ] {
        lan.host(words);
    }
    lan.expect_outside(&[
        ("203.0.113.1", Some(2)),
        ("2001:db8:1::1", Some(3)),
        ("198.51.100.1", None),
        ("198.51.101.1", None),
        ("192.0.2.100", None),
        ("192.0.2.3", None),
    ]);
    // The kernel has found somebody on the link.
    let greet = || UdpSocket::bind("192.0.2.100:0").unwrap().send_to(b"67", "192.0.2.3:9").unwrap();
    lan.host.run(greet).unwrap();
    lan.expect_outside(&[("192.0.2.3", Some(3)), ("192.0.2.4", None), ("203.0.113.1", Some(2))]);
    lan.host("route replace default via 192.0.2.3");
    lan.expect_outside(&[("203.0.113.1", Some(3))]);
    lan.host("rule add from 192.0.2.100 table 67");
    lan.expect_beyond(|beyond| matches!(beyond, Err(FallbackReason::Rules)));
    lan.host("rule del from 192.0.2.100 table 67");
    lan.expect_outside(&[("203.0.113.1", Some(3))]);
    assert!(!lan.kept().is_empty());
    lan.follower.look_away().unwrap();
    assert!(lan.kept().is_empty());
}
