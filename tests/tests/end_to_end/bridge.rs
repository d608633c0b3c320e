//! Bridge networks: reachability, broadcast and multicast, isolation and anti-spoofing.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6, UdpSocket};
use std::time::{Duration, Instant};

use dataplane::ids::MacAddr;
use dataplane::offload::{Checksum, Offload};
use perf::lab::traffic::{Pair, tcp};
use tests::raw::{Raw, ip_builder};
use tests::{DEVICE, Family, Namespace, Plan, TIMEOUT, Testbed, eventually, wait_until};

/// How long to wait for a packet that must not arrive.
const NO_REPLY_TIMEOUT: Duration = Duration::from_millis(300);
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(239, 67, 67, 67);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0x67, 0x67);

#[test]
fn neighbours_and_gateway_reply_to_ping() {
    let bed = Testbed::start(two_networks());
    for family in Family::BOTH {
        for payload in [0, 56, 1400] {
            let targets = [bed.address("b", family), bed.plan().gateway(1, family)];
            for address in targets {
                let trips = bed.netns("a").ping(address, 3, payload);
                assert_eq!(trips.lost(), 0, "{address}, {payload} bytes");
            }
        }
        assert_eq!(bed.ping("d", "e", family).lost(), 0);
    }
    let neighbour = bed.link("b").unwrap().mac;
    assert_eq!(arp_entry(&bed, "a", bed.address("b", Family::V4)), neighbour);
    let gateway = arp_entry(&bed, "a", bed.plan().gateway(1, Family::V4));
    assert_ne!(gateway, neighbour);
    assert_ne!(gateway, gateway_mac(&bed, "d", 2), "each gateway has its own MAC");
}

#[test]
fn link_local_addresses_work() {
    let bed = Testbed::start(Plan::pair(""));
    let link_local = |port: &str| {
        eventually("a link-local address", || {
            let addresses = bed.netlink(port, |netlink| {
                let index = netlink.link(DEVICE)?.expect("the device").index;
                Ok((index, netlink.addresses(index)?))
            });
            let (index, addresses) = addresses;
            let link_local_ip = addresses.iter().find_map(|(address, _)| match address {
                IpAddr::V6(ipv6) if ipv6.is_unicast_link_local() => Some(*ipv6),
                _ => None,
            });
            link_local_ip.map(|address| (address, index))
        })
    };
    let ((server_ip, index_b), (_, index_a)) = (link_local("b"), link_local("a"));
    let server = eventually("the address can be used", || {
        let address = SocketAddrV6::new(server_ip, 0, 0, index_b);
        bed.netns("b").run(|| UdpSocket::bind(address)).unwrap().ok()
    });
    let port = server.local_addr().unwrap().port();
    server.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    eventually("a datagram between link-local addresses", || {
        let destination = SocketAddrV6::new(server_ip, port, 0, index_a);
        let send = || UdpSocket::bind("[::]:0")?.send_to(b"67", destination);
        // The sender's own address may still be tentative.
        bed.netns("a").run(send).unwrap().ok()?;
        server.recv(&mut [0; 8]).ok()
    });
}

#[test]
fn broadcast_and_multicast_stay_within_their_network() {
    let bed = Testbed::start(two_networks());
    let receivers: Vec<_> = ["b", "c", "d"].map(|port| (port, Receiver::open(&bed, port))).into();
    let sender = |address: &str| {
        let socket = UdpSocket::bind((address, 0)).unwrap();
        socket.set_broadcast(true).unwrap();
        socket
    };
    let index = bed.link("a").unwrap().index;
    let (ipv4, ipv6) = Receiver::PORTS;
    let send = || {
        let (v4, v6) = (sender("10.200.1.2"), sender("fd00:200:1::2"));
        v4.send_to(b"all", (Ipv4Addr::BROADCAST, ipv4)).unwrap();
        v4.send_to(b"net", ("10.200.1.255", ipv4)).unwrap();
        v4.send_to(b"group", (GROUP_V4, ipv4)).unwrap();
        v6.send_to(b"group", SocketAddrV6::new(GROUP_V6, ipv6, 0, index)).unwrap();
    };
    bed.netns("a").run(send).unwrap();
    for (port, receiver) in &receivers {
        let expected: &[&[u8]] = if *port == "d" { &[] } else { &[b"all", b"net", b"group"] };
        assert_eq!(receiver.read_all(&receiver.ipv4, expected.len()), expected, "v4 at {port}");
        let expected: &[&[u8]] = if *port == "d" { &[] } else { &[b"group"] };
        assert_eq!(receiver.read_all(&receiver.ipv6, expected.len()), expected, "v6 at {port}");
    }
}

#[test]
fn networks_are_isolated_from_each_other() {
    let bed = Testbed::start(two_networks());
    let foreign_mac = bed.link("d").unwrap().mac;
    for family in Family::BOTH {
        let address = bed.address("d", family);
        // First through the gateway, then directly with a static neighbour entry.
        assert!(!can_connect(&bed.pair("a", "d", family)), "{family:?} by the gateway");
        for arguments in [
            format!("route add {address} dev {DEVICE}"),
            format!("neigh replace {address} lladdr {foreign_mac} dev {DEVICE}"),
        ] {
            bed.netns("a").exec(&format!("ip {arguments}"));
        }
        assert!(!bed.can_ping("a", "d", family), "{family:?} as a neighbour");
        assert!(!can_connect(&bed.pair("a", "d", family)), "{family:?} as a neighbour");
    }
}

#[test]
fn isolated_endpoints_reach_only_the_gateway() {
    let bed = Testbed::start(Plan::pair("isolated = true").port("c", ""));
    for family in Family::BOTH {
        let gateway = bed.plan().gateway(1, family);
        let trips = bed.netns("a").ping(gateway, 3, 56);
        assert_eq!(trips.lost(), 0, "{family:?}");
        assert!(!bed.can_ping("a", "b", family), "{family:?}");
        assert!(!can_connect(&bed.pair("a", "b", family)));
        // A static neighbour entry does not bypass isolation.
        let (address, mac) = (bed.address("b", family), bed.link("b").unwrap().mac);
        bed.netns("a").exec(&format!("ip neigh replace {address} lladdr {mac} dev {DEVICE}"));
        assert!(!bed.can_ping("a", "b", family), "{family:?}");
    }
    assert!(bed.drops("isolated") > 0);
}

#[test]
fn internal_networks_have_no_default_route() {
    let plan = |web| Plan::new().network("web", web).port("a", "").network("db", "internal = true");
    let mut bed = Testbed::start(plan("").port("d", "").port("e", ""));
    assert_eq!(default_routes(&bed, "a"), 2);
    assert_eq!(default_routes(&bed, "d"), 0);
    for family in Family::BOTH {
        assert_eq!(bed.ping("d", "e", family).lost(), 0, "{family:?}");
    }
    for (web, routes) in [("internal = true", 0), ("", 2)] {
        bed.reload(plan(web).port("d", "").port("e", ""));
        wait_until("the default routes follow the setting", || default_routes(&bed, "a") == routes);
    }
}

#[test]
fn a_spoofed_source_mac_is_dropped() {
    let bed = Testbed::start(Plan::pair(""));
    let original_mac = bed.link("a").unwrap().mac;
    set_mac(&bed, "02:67:67:67:67:67".parse().unwrap());
    for family in Family::BOTH {
        assert!(!bed.can_ping("a", "b", family), "{family:?}");
    }
    assert!(bed.drops("spoofed_mac") > 0);
    set_mac(&bed, original_mac);
    for family in Family::BOTH {
        wait_until("its own MAC works again", || bed.can_ping("a", "b", family));
    }
}

/// The checksum is written after the frame was admitted, so it could rewrite a port that was already checked.
#[test]
fn a_partial_checksum_that_points_at_the_l4_port_is_dropped() {
    let bed = Testbed::start(Plan::pair(""));
    let [from, to] = ["a", "b"].map(|port| bed.mac_and_ip(port, Family::V4));
    let mut frame = Vec::new();
    ip_builder(from, to).tcp(67, 80, 1, 2).syn().write(&mut frame, &[]).unwrap();
    let [sender, mut receiver] = ["a", "b"].map(|port| Raw::open(bed.netns(port), DEVICE));
    let [forged, valid] = [2, 16].map(|csum_offset| Offload {
        checksum: Checksum::Partial,
        csum_start: 34,
        csum_offset,
        ..Offload::PLAIN
    });
    [forged, valid].into_iter().for_each(|offload| sender.send(&frame, offload));
    let received = receiver
        .receive_until(&from.0.0, |received| received.iter().any(|(bytes, _)| *bytes == frame));
    let received: Vec<_> = received.into_iter().filter(|(bytes, _)| *bytes == frame).collect();
    assert_eq!((received, bed.drops("bad_offload")), (vec![(frame, valid)], 1));
}

#[test]
fn a_spoofed_source_ip_is_dropped() {
    let bed = Testbed::start(Plan::pair(""));
    for (spoofed_ip, family, prefix) in
        [("10.200.1.99", Family::V4, 24), ("fd00:200:1::99", Family::V6, 64)]
    {
        let address: IpAddr = spoofed_ip.parse().unwrap();
        bed.netns("a")
            .change_link(DEVICE, |netlink, index| netlink.add_address(index, (address, prefix)));
        // With a static neighbour entry, the IP packet itself has to be dropped, and not only ARP.
        let (server_ip, mac) = (bed.address("b", family), bed.link("b").unwrap().mac);
        bed.netns("a").exec(&format!("ip neigh replace {server_ip} lladdr {mac} dev {DEVICE}"));
        let server = bed.netns("b").bind_udp((server_ip, 0));
        let server_address = server.local_addr().unwrap();
        let send = |from: IpAddr, timeout| {
            server.set_read_timeout(Some(timeout)).unwrap();
            let send_once = || UdpSocket::bind((from, 0))?.send_to(b"67", server_address);
            bed.netns("a").run(send_once).unwrap().unwrap();
            server.recv(&mut [0; 8])
        };
        let own_ip = bed.address("a", family);
        assert_eq!(send(own_ip, TIMEOUT).unwrap(), 2, "{own_ip}");
        let error = send(address, NO_REPLY_TIMEOUT).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{spoofed_ip}");
        // The container cannot receive traffic for the spoofed address either.
        let trips = bed.netns("b").ping(address, 1, 56);
        assert_eq!(trips.received, 0, "{spoofed_ip}");
    }
    for reason in ["spoofed_ip", "spoofed_arp"] {
        assert!(bed.drops(reason) > 0, "{reason}");
    }
}

#[test]
fn networks_without_anti_spoofing_learn_new_macs() {
    let bed = Testbed::start(Plan::pair("anti_spoof = false"));
    set_mac(&bed, "02:67:67:67:67:67".parse().unwrap());
    for family in Family::BOTH {
        wait_until("another MAC is learned", || bed.can_ping("a", "b", family));
    }
}

#[test]
fn broadcast_storms_are_rate_limited() {
    const PER_SECOND: u64 = 100;
    let limits = format!("limits = {{ storm = \"{PER_SECOND}pps\" }}");
    let plan = Plan::new().network("web", "").port("a", &limits).port("b", "").port("c", "");
    let bed = Testbed::start(plan);
    let receiver = Receiver::open(&bed, "b");
    let port = Receiver::PORTS.0;
    let started = Instant::now();
    let send = || {
        let socket = UdpSocket::bind("10.200.1.2:0").unwrap();
        socket.set_broadcast(true).unwrap();
        (0..2000).for_each(|_| drop(socket.send_to(b"storm", (Ipv4Addr::BROADCAST, port))));
    };
    bed.netns("a").run(send).unwrap();
    let delivered = receiver.read_all(&receiver.ipv4, 1).len() as u64;
    // The burst is 100 ms of the rate. ARP and ND may have used part of it.
    let maximum = PER_SECOND / 10 + PER_SECOND * (started.elapsed().as_secs() + 1);
    assert!((1..=maximum).contains(&delivered), "{delivered} of 2000 in {:?}", started.elapsed());
    assert!(bed.drops("storm") >= 2000 - delivered);
    // Unicast is not subject to the storm limit.
    let pair = bed.pair("a", "b", Family::V4);
    let time = Duration::from_millis(300);
    wait_until("unicast passes", || {
        let trips = perf::lab::traffic::udp::round_trips(&pair, 67, time, bed.cancel()).unwrap();
        trips.lost() == 0 && trips.received > PER_SECOND
    });
}

fn two_networks() -> Plan {
    let web = Plan::pair("").port("c", "");
    web.network("db", "").port("d", "").port("e", "")
}

fn can_connect(pair: &Pair<'_>) -> bool {
    tcp::reaches(pair, NO_REPLY_TIMEOUT).unwrap()
}

/// UDP sockets that receive broadcast and multicast.
struct Receiver {
    ipv4: UdpSocket,
    ipv6: UdpSocket,
}

impl Receiver {
    const PORTS: (u16, u16) = (6767, 6768);

    fn open(bed: &Testbed, port: &str) -> Self {
        let (ipv4_port, ipv6_port) = Self::PORTS;
        let index = bed.link(port).unwrap().index;
        let IpAddr::V4(local_ip) = bed.address(port, Family::V4) else { unreachable!() };
        let open = || {
            let ipv4 = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, ipv4_port))?;
            ipv4.join_multicast_v4(&GROUP_V4, &local_ip)?;
            let ipv6 = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, ipv6_port))?;
            ipv6.join_multicast_v6(&GROUP_V6, index)?;
            Ok::<_, io::Error>((ipv4, ipv6))
        };
        let (ipv4, ipv6) = bed.netns(port).run(open).unwrap().unwrap();
        Self { ipv4, ipv6 }
    }

    /// Waits for `expected` datagrams, and then reads further ones until none arrives.
    fn read_all(&self, socket: &UdpSocket, expected: usize) -> Vec<Vec<u8>> {
        let mut datagrams = Vec::new();
        let mut buffer = [0; 64];
        loop {
            let timeout = if datagrams.len() < expected { TIMEOUT } else { NO_REPLY_TIMEOUT };
            socket.set_read_timeout(Some(timeout)).unwrap();
            match socket.recv(&mut buffer) {
                Ok(length) => datagrams.push(buffer[..length].to_vec()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return datagrams,
                Err(error) => panic!("{error}"),
            }
        }
    }
}

fn set_mac(bed: &Testbed, mac: MacAddr) {
    bed.netns("a").change_link(DEVICE, |netlink, index| netlink.set_mac(index, mac));
}

/// The MAC address that a container's ARP cache has for an address.
pub(super) fn arp_entry(bed: &Testbed, port: &str, address: IpAddr) -> MacAddr {
    let table = bed.netns(port).proc_net("arp");
    let address = address.to_string();
    let line = table.lines().find(|line| line.split_whitespace().next() == Some(&address));
    let line = line.unwrap_or_else(|| panic!("{address} is not in\n{table}"));
    line.split_whitespace().nth(3).unwrap().parse().unwrap()
}

fn gateway_mac(bed: &Testbed, port: &str, network: u8) -> MacAddr {
    let gateway = bed.plan().gateway(network, Family::V4);
    assert!(bed.netns(port).can_ping(gateway));
    arp_entry(bed, port, gateway)
}

/// The number of IPv4 and IPv6 default routes through a container's device.
fn default_routes(bed: &Testbed, port: &str) -> usize {
    let [ipv4, ipv6] = ["route", "ipv6_route"].map(|file| bed.netns(port).proc_net(file));
    let ipv4 = ipv4.lines().filter(|line| {
        let mut fields = line.split_whitespace();
        fields.next() == Some(DEVICE) && fields.next() == Some("00000000")
    });
    let default_prefix = format!("{} 00 ", "0".repeat(32));
    let ipv6 =
        ipv6.lines().filter(|line| line.starts_with(&default_prefix) && line.ends_with(DEVICE));
    ipv4.count() + ipv6.count()
}
