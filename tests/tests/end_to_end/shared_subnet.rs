//! Three hosts share a subnet on one LAN, each with its own address range. Their containers reach
//! each other, the hosts, and a network behind an external router. Each address gets exactly one
//! ARP reply.

use etherparse::ArpOperation;
use tests::prelude::*;
use tests::raw::{Frame, arp_frame};

/// The names of the ports of the LAN's bridge.
const HOSTS: [&str; 3] = ["host0", "host1", "host2"];
const ROUTER: &str = "router";
const ARP_CLIENT: &str = "asker";

/// Addresses that are reachable only through the router.
const ROUTED_IPS: [&str; 2] = ["198.51.100.67", "2001:db8::67"];

/// The last octet of the gateway address, which only the third host's heddle provides.
const GATEWAY_LAST_OCTET: u8 = 3;
const UNUSED_LAST_OCTET: u8 = 250;

test_cases! {
    three_hosts_share_a_subnet_with_af_packet: check_shared_subnet("af_packet"),
    three_hosts_share_a_subnet_with_af_xdp: check_shared_subnet("af_xdp"),
}

const MTU: u32 = 9000;

fn check_shared_subnet(io: &str) {
    let first_bed = Testbed::prepare(plan(io, 0));
    let other_beds = [1, 2].map(|number| first_bed.prepare_another(plan(io, number)));
    let mut beds: Vec<_> = [first_bed].into_iter().chain(other_beds).collect();
    let lan = beds[0].add_namespace("lan");
    let [router, arp_client] = [ROUTER, ARP_CLIENT].map(|name| add_lan_host(&beds[0], &lan, name));
    configure_router(&router);
    for ((number, testbed), port) in (0..).zip(&mut beds).zip(HOSTS) {
        testbed.connect_nic(&lan, port, MTU);
        add_addresses(testbed.host(), NIC, &Family::BOTH.map(|family| host_ip(number, family)));
    }
    add_bridge(&lan, &[HOSTS.as_slice(), &[ROUTER, ARP_CLIENT]].concat(), MTU);
    beds.iter_mut().for_each(Testbed::launch_with_parent);
    let endpoints = endpoints(&beds);
    check_reachability(&beds, &router, &endpoints);
    check_tcp(&beds, &endpoints);
    check_arp_replies(&beds, [&router, &arp_client], &endpoints);
}

/// The plan of one host, with its own range of the subnet.
fn plan(io: &str, number: u8) -> Plan {
    let (range, ipv6) = (64 + 32 * number, number + 1);
    let gateway_key = format!("gateway = \"10.200.1.{GATEWAY_LAST_OCTET}\"\n");
    let gateway = if number == 2 { gateway_key.as_str() } else { "" };
    let settings = format!(
        "parent = \"{NIC}\"\nio = \"{io}\"\nmtu = {MTU}\n{gateway}\
         ip_range = [\"10.200.1.{range}/27\", \"fd00:200:1::{ipv6}:0/112\"]\n\
         reserved = {{ router = \"10.200.1.1\", router6 = \"fd00:200:1::1\" }}"
    );
    let plan = Plan::new().network("lan", &settings).port("tap", "").with_ipam_address();
    plan.port("veth", "").of(Kind::VethXdp).with_ipam_address()
}

fn add_lan_host(testbed: &Testbed, lan: &Container, name: &str) -> Container {
    let container = testbed.add_namespace(name);
    lan.with_netlink(|netlink| netlink.add_veth(name, DEVICE, 1, Some(container.netns())));
    lan.set_up_with_mtu(name, MTU);
    container.set_up_with_mtu(DEVICE, MTU);
    container
}

/// Gives the router its LAN addresses, and puts [`ROUTED_IPS`] on its loopback device.
fn configure_router(router: &Container) {
    add_addresses(router, DEVICE, &Plan::addresses_of(1, 1));
    router.exec("ip link set lo up");
    ROUTED_IPS.iter().for_each(|ip| _ = router.exec(&format!("ip address add {ip} dev lo")));
}

fn host_ip(number: u8, family: Family) -> IpAddr {
    Plan::address_of(1, 201 + number, family)
}

/// A container, with the addresses that its heddle has allocated.
struct Endpoint {
    bed_index: usize,
    port: &'static str,
    addresses: [IpAddr; 2],
}

fn endpoints(beds: &[Testbed]) -> Vec<Endpoint> {
    let mut endpoints = Vec::new();
    for (testbed, number) in beds.iter().zip(0..) {
        for port in ["tap", "veth"] {
            let prefixes = testbed.netns(port).global_addresses(DEVICE);
            let find = |v6| prefixes.iter().map(|(ip, _)| *ip).find(|ip| ip.is_ipv6() == v6);
            let addresses = [false, true].map(|v6| find(v6).expect("an address"));
            endpoints.push(Endpoint { bed_index: number, port, addresses });
        }
    }
    let distinct_ips = BTreeSet::from_iter(endpoints.iter().flat_map(|entry| entry.addresses));
    assert_eq!(distinct_ips.len(), 2 * endpoints.len(), "{distinct_ips:?}");
    endpoints
}

/// Every container reaches all others, the router, the addresses behind it and the other hosts.
/// Every host reaches the other hosts and the router.
fn check_reachability(beds: &[Testbed], router: &Container, endpoints: &[Endpoint]) {
    for (version, family) in Family::BOTH.into_iter().enumerate() {
        let router_ips = [Plan::address_of(1, 1, family), ROUTED_IPS[version].parse().unwrap()];
        for from in endpoints {
            let endpoint_ips = endpoints.iter().map(|endpoint| endpoint.addresses[version]);
            let hosts = (0..3).filter(|number| usize::from(*number) != from.bed_index);
            let hosts = hosts.map(|number| host_ip(number, family));
            for to in endpoint_ips.chain(hosts).chain(router_ips) {
                wait_for_reply(beds[from.bed_index].container(from.port), to);
            }
        }
        for (number, testbed) in (0..).zip(beds) {
            let host_ips =
                (0..3).filter(|other| *other != number).map(|number| host_ip(number, family));
            for to in host_ips.chain([router_ips[0]]) {
                wait_for_reply(testbed.host(), to);
            }
            wait_for_reply(router, host_ip(number, family));
        }
    }
    // A container cannot reach its own host: frames that heddle sends on the NIC do not return to
    // the host's stack.
    let (endpoint, to) = (&endpoints[0], host_ip(0, V4));
    let container = beds[endpoint.bed_index].container(endpoint.port);
    assert_eq!(container.ping(to, 1, 67).lost(), 1);
}

fn wait_for_reply(from: &Container, to: IpAddr) {
    wait_until(&format!("{} reaches {to}", from.name()), || from.ping(to, 1, 8000).lost() == 0);
}

/// Checks verified TCP between the containers of each pair of hosts.
fn check_tcp(beds: &[Testbed], endpoints: &[Endpoint]) {
    for (from, to) in [(0, 3), (2, 5), (4, 1)] {
        let [from, to] = [from, to].map(|index: usize| &endpoints[index]);
        for address in to.addresses {
            let client = beds[from.bed_index].netns(from.port);
            let pair = Pair { client, server: beds[to.bed_index].netns(to.port), address };
            transfer(&pair, 2, 1 << 20, Direction::ClientSends);
        }
    }
}

/// The IPv4 address and the MAC address in an ARP reply.
type ArpReply = ([u8; 4], [u8; 6]);

/// Each used address gets one ARP reply, from its owner, and an unused one gets none. heddle
/// replies as the gateway only where that is configured.
fn check_arp_replies(beds: &[Testbed], lan_hosts: [&Container; 2], endpoints: &[Endpoint]) {
    let [router, arp_client] = lan_hosts;
    let mac_of = |container: &Container, device| container.link(device).unwrap().mac.0;
    let mut expected = BTreeSet::from([([10, 200, 1, 1], mac_of(router, DEVICE))]);
    for endpoint in endpoints {
        let container = beds[endpoint.bed_index].container(endpoint.port);
        expected.insert((ipv4_octets(endpoint.addresses[0]), mac_of(container, DEVICE)));
    }
    for (number, testbed) in (0..).zip(beds) {
        expected.insert((ipv4_octets(host_ip(number, V4)), mac_of(testbed.host(), NIC)));
    }
    let gateway_mac = [2, 0x42, 10, 200, 1, GATEWAY_LAST_OCTET];
    expected.insert(([10, 200, 1, GATEWAY_LAST_OCTET], gateway_mac));
    let mut raw = Raw::open(arp_client.netns(), DEVICE);
    let own_mac = mac_of(arp_client, DEVICE);
    let mut send_arps = |unused: &[[u8; 4]]| {
        for &target in unused.iter().chain(expected.iter().map(|(address, _)| address)) {
            let sender = (own_mac, [10, 200, 1, 240]);
            raw.send(&arp_frame(ArpOperation::REQUEST, sender, target), Offload::PLAIN);
        }
        let is_complete = |frames: &[Frame]| arp_replies(frames, own_mac).len() >= expected.len();
        arp_replies(&raw.receive_until(&[], is_complete), own_mac)
    };
    // The unused addresses are requested first, so the later replies show that they got none.
    let mut replies = send_arps(&[[10, 200, 1, 2], [10, 200, 1, UNUSED_LAST_OCTET]]);
    // A duplicate reply would have arrived by the end of this second round.
    replies.extend(send_arps(&[]));
    assert_eq!(replies.len(), 2 * expected.len(), "{replies:02x?}");
    assert_eq!(replies.into_iter().collect::<BTreeSet<_>>(), expected);
}

fn arp_replies(frames: &[Frame], mac: [u8; 6]) -> Vec<ArpReply> {
    let frames = frames.iter().map(|(frame, _)| frame).filter(|frame| frame.starts_with(&mac));
    let replies = frames.filter(|frame| frame[12..14] == [8, 6] && frame[20..22] == [0, 2]);
    let parse_sender =
        |arp: &Vec<u8>| (arp[28..32].try_into().unwrap(), arp[22..28].try_into().unwrap());
    replies.map(parse_sender).collect()
}

fn ipv4_octets(address: IpAddr) -> [u8; 4] {
    let IpAddr::V4(address) = address else { panic!("{address} is an IPv6 address") };
    address.octets()
}
