//! Published ports on a single host, without an underlay.

use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use dataplane::device::netlink::Netlink;
use perf::lab::process::Identity;
use serde_json::json;
use tests::Family::{V4, V6};
use tests::{Holdings, Memory, PATIENCE, Plan, eventually};

use super::probe::Source::{Address, Host};
use super::probe::Transport::Udp;
use super::probe::probe;
use super::server;
use super::site::{
    Addresses, HOST, LOOPBACK, OUTSIDE, PORT, Publication, Site, address, compare, gateway, on_link,
};

#[test]
fn a_port_answers_on_every_address_and_device_and_to_local_clients() {
    compare(|site| {
        site.publish("a", None, 8080);
        site.check(&[
            probe("outside", HOST, 8080).reaches("a", Address(OUTSIDE)),
            probe("host", HOST, 8080).reaches("a", Host),
            probe("host", gateway(1), 8080).reaches("a", Host),
            probe("host", LOOPBACK, 8080).over(V4).reaches("a", Host),
            // The backend itself, a container of its network, and one of another network.
            probe("a", HOST, 8080).reaches("a", Host),
            probe("b", HOST, 8080).reaches("a", Host),
            probe("b", gateway(1), 8080).reaches("a", Host),
            probe("c", HOST, 8080).reaches("a", Host),
            // The port of another machine is not translated.
            probe("host", OUTSIDE, 8080).is_blocked(),
            probe("b", OUTSIDE, 8080).is_blocked(),
        ]);

        add_second_addresses(site);
        let _relay = add_devices(site);
        let on_device = [2, 3, 4, 5].map(|link| {
            probe("outside", on_link(link, 1), 8080).reaches("a", Address(on_link(link, 2)))
        });
        site.check(&[probe("outside", SECOND, 8080).reaches("a", Address(OUTSIDE))]);
        site.check(&on_device);
    });
}

#[test]
fn a_port_is_exposed_exactly_as_asked() {
    compare(|site| {
        add_second_addresses(site);
        site.publish("a", Some(Ipv4Addr::UNSPECIFIED.into()), 8004);
        site.publish("a", Some(Ipv6Addr::UNSPECIFIED.into()), 8006);
        site.publish("a", Some(LOOPBACK[0]), 8127);
        for (first, second) in HOST.into_iter().zip(SECOND) {
            site.publish("a", Some(second), 8001);
            site.publish("a", Some(first), 8002);
            site.publish("b", Some(second), 8002);
        }
        let external = |to, port| probe("outside", to, port).reaches("a", Address(OUTSIDE));
        let local = |to, port| probe("host", to, port).reaches("a", Host);
        site.check(&[
            external(HOST, 8004).over(V4),
            local(LOOPBACK, 8004).over(V4),
            external(HOST, 8004).over(V6).is_blocked(),
            local(LOOPBACK, 8004).over(V6).is_blocked(),
            external(HOST, 8006).over(V6),
            external(HOST, 8006).over(V4).is_blocked(),
            local(LOOPBACK, 8006).over(V4).is_blocked(),
            local(LOOPBACK, 8127).over(V4),
            local(LOOPBACK, 8127).over(V6).is_blocked(),
            local(HOST, 8127).is_blocked(),
            external(HOST, 8127).is_blocked(),
            probe("b", gateway(1), 8127).is_blocked(),
            external(SECOND, 8001),
            local(SECOND, 8001),
            external(HOST, 8001).is_blocked(),
            local(LOOPBACK, 8001).is_blocked(),
            external(HOST, 8002),
            external(SECOND, 8002).reaches("b", Address(OUTSIDE)),
        ]);

        // The neighbour sends packets for 127.0.0.1 to the host.
        let script = format!(
            "ip -4 address flush dev lo
             echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
             ip route get 127.0.0.1 | grep 'via {}'",
            HOST[0]
        );
        site.run("outside", &script);
        site.check(&[
            external(HOST, 8004).over(V4),
            external(LOOPBACK, 8127).over(V4).is_blocked(),
            // Nor does it reach the host's own server at that address.
            external(LOOPBACK, PORT).over(V4).is_blocked(),
        ]);
    });
}

#[test]
fn the_highest_port_a_range_and_a_port_that_a_client_already_sends_to() {
    compare(|site| {
        site.publish("a", None, 65_535);
        site.check(&[probe("outside", HOST, 65_535).reaches("a", Address(OUTSIDE))]);
        let range =
            Publication { backend: "a", address: None, ports: 20_000..=20_066, target: 10_000 };
        site.publish_ports(&range);
        check_range(site, &range);

        // The first datagrams leave conntrack entries without NAT, which later ones would refresh.
        let early = probe("outside", HOST, 5060).by(Udp).source_port(5060);
        site.check(&[early.is_blocked()]);
        site.publish("b", None, 5060);
        site.check(&[early.reaches("b", Address(OUTSIDE))]);
    });
}

/// The kernel cannot translate `::1`, so Docker also needs a proxy for it.
#[test]
fn a_port_answers_at_the_ipv6_loopback_address() {
    let mut site = Site::start(Plan::pair(""));
    site.publish("a", None, 8080);
    site.publish("b", Some(LOOPBACK[1]), 8081);
    site.check(&[
        probe("host", LOOPBACK, 8080).reaches("a", Host),
        probe("host", LOOPBACK, 8081).over(V6).reaches("b", Host),
        probe("host", LOOPBACK, 8081).over(V4).is_blocked(),
        probe("outside", HOST, 8081).is_blocked(),
    ]);
}

/// Such a range has one socket for each protocol.
#[test]
fn the_proxy_serves_every_port_of_a_long_range() {
    let mut site = Site::start(Plan::pair(""));
    let ports = ["tcp", "udp"].map(|protocol| {
        json!({ "target": "10000-19999", "protocol": protocol, "published": "20000-29999" })
    });
    let backends = json!([{ "address": address(1, 2)[0] }]);
    let service = json!({ "name": "four", "network": "web", "ports": ports, "backends": backends });
    // This flow's conntrack entry is older than the rules.
    let early = probe("outside", HOST, 29_999).by(Udp).over(V6).source_port(5060);
    site.check(&[early]);
    site.world.api().create("services", &service).unwrap();
    let range = Publication { backend: "b", address: None, ports: 1000..=1999, target: 1000 };
    site.publish_ports(&range);
    site.servers.start(site.netns("b"), 1067, "b");
    for (name, offset) in [("first", 0), ("second", 1), ("last", 9999)] {
        site.servers.start(site.netns("a"), 10_000 + offset, name);
        // The same source port each time.
        let external = probe("outside", HOST, 20_000 + offset).source_port(5060);
        site.check(&[
            external.over(V4).reaches(name, Address(OUTSIDE)),
            external.over(V6).reaches(name, Host),
            probe("host", LOOPBACK, 20_000 + offset).reaches(name, Host),
        ]);
    }
    site.check(&[
        probe("host", LOOPBACK, 1067).reaches("b", Host),
        probe("outside", HOST, 1067).reaches("b", Address(OUTSIDE)),
        probe("outside", HOST, 30_000).is_blocked(),
    ]);
    // Administrators save the ruleset as text.
    site.run("host", "nft list ruleset | unshare --net nft -f -");
}

/// A reply of the proxy would leave a conntrack entry without NAT for as long as the flow lasts.
#[test]
fn a_busy_udp_client_keeps_its_address_when_its_port_is_published() {
    let mut site = Site::start(Plan::pair(""));
    let client = site.netns("outside").run(|| UdpSocket::bind((OUTSIDE[0], 0))).unwrap().unwrap();
    client.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    let deadline = Instant::now() + PATIENCE;
    let first_reply = thread::spawn(move || {
        while Instant::now() < deadline {
            client.send_to(server::request(0).as_bytes(), (HOST[0], 5060)).unwrap();
            if let Ok((reply, _)) = server::receive(&client, false) {
                return reply;
            }
        }
        panic!("no reply");
    });
    site.publish("a", None, 5060);
    let reply = first_reply.join().unwrap();
    assert_eq!(server::parse_reply(&reply).map(|(_, seen, _)| seen), Some(OUTSIDE[0]));
}

#[test]
fn a_removed_udp_port_fails_no_sender_and_sends_nothing_on() {
    let mut site = Site::start(Plan::pair(""));
    // Whatever leaves by the default route for another address than the neighbour's.
    site.nft(&format!(
        "table inet watch {{
            chain postrouting {{
                type filter hook postrouting priority 200
                oifname wan meta nfproto ipv4 meta l4proto udp ip daddr != {} counter
            }}
        }}",
        OUTSIDE[0]
    ));
    for round in 1..=3 {
        site.publish("a", None, 5060);
        site.check(&[probe("outside", HOST, 5060).by(Udp).over(V4).reaches("a", Address(OUTSIDE))]);
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            for (client, to) in [("host", LOOPBACK), ("host", HOST), ("outside", HOST), ("b", HOST)]
            {
                let socket =
                    site.netns(client).run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
                let is_done = &is_done;
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed) {
                        socket.send_to(server::request(0).as_bytes(), (to[0], 5060)).unwrap();
                        thread::sleep(Duration::from_millis(1));
                    }
                });
            }
            thread::sleep(Duration::from_millis(100));
            let removed = site.world.api().remove("services", &format!("service-{round}"));
            thread::sleep(Duration::from_millis(400));
            is_done.store(true, Ordering::Relaxed);
            removed.unwrap();
        });
        site.check(&[probe("outside", HOST, 5060).by(Udp).is_blocked()]);
    }
    let counter = site.run("host", "nft list table inet watch");
    assert!(counter.contains("counter packets 0 "), "{counter}");
}

#[test]
fn ten_thousand_ports_take_few_descriptors_and_little_memory() {
    let mut site = Site::start(Plan::pair(""));
    // What the first published port needs is not the cost of the range.
    site.publish("b", None, 8080);
    site.check(&[probe("outside", HOST, 8080).reaches("b", Address(OUTSIDE))]);
    let usage = |site: &mut Site| {
        let memory = Memory::of(site.world.switch().pid());
        let descriptors: usize = Holdings::of(&mut site.world, &[]).files.values().sum();
        (descriptors, memory.anonymous + memory.shared)
    };
    let before = usage(&mut site);
    let range = Publication { backend: "a", address: None, ports: 10_000..=19_999, target: 10_000 };
    site.publish_ports(&range);
    check_range(&mut site, &range);
    let after = usage(&mut site);
    let (descriptors, bytes) = (after.0.saturating_sub(before.0), after.1.saturating_sub(before.1));
    println!("figure: 10,000 TCP and UDP ports take {descriptors} descriptors and {bytes} bytes");
    assert!(descriptors < 20, "{descriptors} more descriptors");
    assert!(bytes < 50_000_000, "{bytes} more bytes of resident memory");
}

/// Checks both ends of a range, and the ports beside them, at which the container also listens.
fn check_range(site: &mut Site, range: &Publication) {
    let (first, last) = (*range.ports.start(), *range.ports.end());
    let ports = [("before", first - 1), ("first", first), ("last", last), ("after", last + 1)];
    let probes = ports.map(|(name, port)| {
        site.servers.start(site.netns(range.backend), range.target + port - first, name);
        let probe = probe("outside", HOST, port);
        if range.ports.contains(&port) { probe.reaches(name, Address(OUTSIDE)) } else { probe }
    });
    site.check(&probes);
}

fn add_second_addresses(site: &Site) {
    let [four, six] = SECOND;
    let script = format!("ip address add {four}/24 dev wan; ip address add {six}/64 dev wan nodad");
    site.run("host", &script);
}

/// Adds links 2 to 5 to the neighbour. The host's ends are a veth, a bridge, a macvlan and a TUN.
fn add_devices(site: &Site) -> Relay {
    for (device, link) in [("second", 2), ("member", 3), ("lower", 4)] {
        site.add_veth(device, "outside", &format!("link{link}"));
    }
    site.run(
        "host",
        "ip link add lan type bridge mcast_snooping 0; ip link set member master lan up
         ip link add virtual link lower type macvlan
         echo 1 >/proc/sys/net/ipv4/conf/lower/arp_ignore; ip link set lower up",
    );
    let relay = Relay::start(site, "tunnel", "link5");
    for (device, link) in [("second", 2), ("lan", 3), ("virtual", 4), ("tunnel", 5)] {
        site.assign("host", device, on_link(link, 1));
        site.assign("outside", &format!("link{link}"), on_link(link, 2));
    }
    relay
}

/// Two processes that copy packets between a TUN device of the host and one of the neighbour. socat
/// exits if it writes to a device that is down, so each creates its device up and in place.
struct Relay([Child; 2]);

impl Relay {
    fn start(site: &Site, near: &str, far: &str) -> Self {
        let (one, other) = UnixDatagram::pair().unwrap();
        let ends = [("host", near, one), ("outside", far, other)];
        Self(ends.map(|(namespace, device, socket)| {
            let tun = format!("TUN,tun-name={device},iff-no-pi,iff-up");
            let mut command = Command::new("socat");
            command.args([&tun, "FD:0"]).stdin(OwnedFd::from(socket));
            let child = site.netns(namespace).run(|| command.spawn()).unwrap().unwrap();
            site.world.lab().record(Identity::of(child.id()).unwrap()).unwrap();
            eventually("socat creates its device", PATIENCE, || {
                let link = site.netns(namespace).run(|| Netlink::open()?.link(device));
                link.unwrap().unwrap().filter(|link| link.up)
            });
            child
        }))
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// More addresses of the host on `wan`.
const SECOND: Addresses = on_link(1, 11);
