//! Overlay networks: interoperability with kernel VXLAN, MTU limits, forged packets, path MTU
//! changes and peer restarts.

use etherparse::Icmpv4Type::DestinationUnreachable;
use etherparse::icmpv4::DestUnreachableHeader::FragmentationNeeded;
use etherparse::{Icmpv6Type, NetSlice, SlicedPacket, TransportSlice};
use perf::lab::overlay::VNI;
use perf::lab::traffic::multicast::{self, GroupMember};
use perf::lab::vxlan;
use tests::prelude::*;
use tests::raw::{self, MacAndIp};

/// The number of multicast datagrams per direction.
const DATAGRAMS: u16 = 67;

test_cases! {
    vxlan_interoperates_with_the_kernel_over_ipv4: check_interoperability(V4, 1500),
    vxlan_interoperates_with_the_kernel_over_ipv6: check_interoperability(V6, 1500),
    vxlan_interoperates_with_the_kernel_with_jumbo_frames: check_interoperability(V4, 9000),
}

fn check_interoperability(outer: Family, mtu: u32) {
    let plan = overlay_hosts(&[1]).with_kernel_host(1).with_family(outer);
    let testbed = Testbed::start(plan.with(|plan| plan.underlay.mtu = mtu));
    enable_neighbour_suppression(&testbed);
    assert_no_arp_or_nd_on_underlay(&testbed);
    for family in Family::BOTH {
        assert_eq!(full_mtu_pings_lost(&testbed, family), 0, "{family:?}");
        testbed.check_tcp(family);
        for [from, to] in [[0, 1], [1, 0]] {
            let [from, to] = [from, to].map(|member| group_member(&testbed, member, family));
            assert_eq!(multicast::flood(from, to, DATAGRAMS).unwrap(), DATAGRAMS, "{family:?}");
        }
    }
    // `spoofed_remote` is not checked: the Linux bridge sends multicast reports from its own MAC
    // addresses.
    testbed.on(0).assert_no_drops(&["unknown_peer", "unknown_vni", "bad_offload", "too_big"]);
}

fn group_member(testbed: &Testbed<Overlay>, container: usize, family: Family) -> GroupMember<'_> {
    let Pair { server: netns, address, .. } = testbed.pair(0, container, family);
    GroupMember { netns, device: netns.link(DEVICE).unwrap().index, address }
}

/// Makes the peer's Linux bridge answer ARP and ND on behalf of heddle's container, as heddle does
/// for the peer's container.
fn enable_neighbour_suppression(testbed: &Testbed<Overlay>) {
    let (plan, device) = (testbed.plan(), vxlan::DEVICE);
    let run_on_peer = |command: &str| testbed.host(1).exec(command);
    run_on_peer(&format!("bridge link set dev {device} neigh_suppress on"));
    run_on_peer(&format!("bridge fdb replace {} dev {device} master static", plan.mac(0)));
    // Once it has a querier, a snooping bridge sends solicitations to its router port despite that
    // setting.
    run_on_peer("ip link set br0 type bridge mcast_snooping 0");
    // The bridge holds IPv6 neighbours only if IPv6 is enabled on it. It gets no address.
    run_on_peer("ip link set br0 addrgenmode none");
    run_on_peer("sysctl -q net.ipv6.conf.br0.disable_ipv6=0");
    for address in plan.addresses(0) {
        let neighbor = format!("{address} lladdr {} dev br0 nud permanent", plan.mac(0));
        run_on_peer(&format!("ip neighbour replace {neighbor}"));
    }
}

fn assert_no_arp_or_nd_on_underlay(testbed: &Testbed<Overlay>) {
    let listener = Listener::open(testbed.host(1).netns()).unwrap();
    for family in Family::BOTH {
        assert_eq!(testbed.pings_lost([0, 1], family, 56), 0, "{family:?}");
    }
    let frames = listener.frames().unwrap();
    let inner_frames: Vec<_> = frames.iter().filter_map(|frame| Tunnelled::parse(frame)).collect();
    assert!(inner_frames.len() >= 6, "{} frames were captured", inner_frames.len());
    for address in [0, 1].into_iter().flat_map(|member| testbed.plan().addresses(member)) {
        let request = inner_frames.iter().find(|frame| frame.asks_for(address));
        assert!(request.is_none(), "ARP or ND for {address} crosses the underlay: {request:02x?}");
    }
}

fn full_mtu_pings_lost(testbed: &Testbed<Overlay>, family: Family) -> u64 {
    let payload = echo_payload(testbed.plan().underlay.inner_mtu(), family);
    testbed.pings_lost([0, 1], family, payload) + testbed.pings_lost([1, 0], family, payload)
}

/// The payload size of an echo request whose IP packet has `bytes` bytes.
fn echo_payload(bytes: u32, family: Family) -> usize {
    let header_len = if family == V4 { 20 + 8 } else { 40 + 8 };
    usize::try_from(bytes - header_len).unwrap()
}

test_cases! {
    oversized_packets_get_icmp_errors_over_ipv4: check_mtu_limit(V4, "udp", 1450),
    oversized_packets_get_icmp_errors_over_ipv6: check_mtu_limit(V6, "udp", 1430),
    oversized_packets_get_icmp_errors_over_ipv4_with_af_xdp: check_mtu_limit(V4, "af_xdp", 1450),
    oversized_packets_get_icmp_errors_over_ipv6_with_af_xdp: check_mtu_limit(V6, "af_xdp", 1430),
}

/// A container whose MTU exceeds the network's gets an ICMP error from heddle. It then sends
/// fragments, which pass.
fn check_mtu_limit(outer: Family, io: &str, mtu: u16) {
    let testbed = Testbed::start(overlay_pair(outer, io));
    for family in Family::BOTH {
        assert_eq!(full_mtu_pings_lost(&testbed, family), 0, "{family:?}");
    }
    testbed.container(0).change_link(DEVICE, |netlink, index| netlink.set_mtu(index, 1500));
    for family in Family::BOTH {
        let listener = Listener::open(testbed.container(0).netns()).unwrap();
        let pair = testbed.pair(0, 1, family);
        let ping = |bytes| pair.client.ping(pair.address, 1, echo_payload(bytes, family));
        assert_eq!(ping(u32::from(mtu)).lost(), 0);
        assert_eq!(ping(u32::from(mtu) + 1).lost(), 1, "{family:?}: one byte too many passes");
        let source = testbed.plan().addresses(0)[family as usize];
        let frames = listener.frames().unwrap();
        let icmp_errors: Vec<_> =
            frames.iter().filter_map(|frame| parse_too_big(frame, source)).collect();
        assert_eq!(icmp_errors, [(mtu, pair.address)], "{family:?}");
        assert_eq!(ping(u32::from(mtu) + 1).lost(), 0, "{family:?}: fragments pass");
    }
    assert_eq!(testbed.on(1).drops("too_big"), 0);
}

/// A VLAN tag uses four bytes of the MTU. A packet that fits passes, and one byte more causes an
/// ICMP error that reports the MTU minus four.
#[test]
fn vlan_tags_count_towards_the_overlay_mtu() {
    for (io, outer) in underlay_modes() {
        let testbed = Testbed::start(overlay_pair(outer, io));
        let tagged_mtu = u16::try_from(testbed.plan().underlay.inner_mtu()).unwrap() - 4;
        testbed.container(0).change_link(DEVICE, |netlink, index| netlink.set_mtu(index, 1500));
        let [mut sender, mut receiver] =
            [0, 1].map(|member| Raw::open(testbed.container(member), DEVICE));
        let plan = testbed.plan();
        for family in [0, 1] {
            let [from, to] =
                [0, 1].map(|member| (plan.mac(member), plan.addresses(member)[family]));
            let tagged_frame = |bytes: u16| {
                let frame = sized_datagram(from, to, bytes);
                raw::tagged(&frame[..12], &[(raw::C_TAG, 67)], &frame[12..])
            };
            let (max_frame, oversized) = (tagged_frame(tagged_mtu), tagged_frame(tagged_mtu + 1));
            sender.send(&oversized, Offload::PLAIN);
            let find_too_big = |frames: &[raw::Frame]| {
                frames.iter().find_map(|(frame, _)| parse_too_big(frame, from.1))
            };
            let replies = sender.receive_until(&[], |frames| find_too_big(frames).is_some());
            assert_eq!(find_too_big(&replies), Some((tagged_mtu, to.1)), "{io} over {outer:?}");
            sender.send(&max_frame, Offload::PLAIN);
            let received = receiver
                .receive_until(&from.0.0, |frames| frames.iter().any(|(f, _)| *f == max_frame));
            assert!(received.iter().any(|(frame, _)| *frame == max_frame), "{io} over {outer:?}");
            assert!(received.iter().all(|(frame, _)| frame.len() != oversized.len()));
        }
    }
}

/// The MTU in an ICMP error to `source`, and the destination of the quoted packet.
fn parse_too_big(frame: &[u8], source: IpAddr) -> Option<(u16, IpAddr)> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let quoted_destination = |payload: &[u8]| match source {
        IpAddr::V4(_) => IpAddr::from(<[u8; 4]>::try_from(&payload[16..20]).unwrap()),
        IpAddr::V6(_) => IpAddr::from(<[u8; 16]>::try_from(&payload[24..40]).unwrap()),
    };
    let destination = match packet.net? {
        NetSlice::Ipv4(ipv4) => IpAddr::from(ipv4.header().destination_addr()),
        NetSlice::Ipv6(ipv6) => IpAddr::from(ipv6.header().destination_addr()),
        NetSlice::Arp(_) => return None,
    };
    let (mtu, payload) = match packet.transport? {
        TransportSlice::Icmpv4(icmp) => match icmp.icmp_type() {
            DestinationUnreachable(FragmentationNeeded { next_hop_mtu: mtu }) => {
                (mtu, icmp.payload())
            }
            _ => return None,
        },
        TransportSlice::Icmpv6(icmp) => match icmp.icmp_type() {
            Icmpv6Type::PacketTooBig { mtu } => (mtu.try_into().unwrap(), icmp.payload()),
            _ => return None,
        },
        _ => return None,
    };
    (destination == source).then(|| (mtu, quoted_destination(payload)))
}

test_cases! {
    forged_vxlan_packets_are_dropped_over_ipv4: check_forged_packets(V4, "192.0.2.99"),
    forged_vxlan_packets_are_dropped_over_ipv6: check_forged_packets(V6, "2001:db8::99"),
}

/// The payload that identifies forged packets.
const MARKER: &[u8] = b"forged, or as good as that";

fn check_forged_packets(outer: Family, unknown_peer: &str) {
    let testbed = Testbed::start(overlay_hosts(&[1]).with_kernel_host(1).with_family(outer));
    let (kernel_host, unknown_peer) = (testbed.host(1), unknown_peer.parse().unwrap());
    add_addresses(kernel_host, underlay::DEVICE, &[unknown_peer]);
    let bind_udp = |address| kernel_host.wait_for_udp_socket((address, 0));
    let [peer, unknown_peer] = [testbed.host_address(1), unknown_peer].map(bind_udp);
    let capture = Listener::open(testbed.container(0).netns()).unwrap();
    let send = |socket: &UdpSocket, vni: u32, frame: &[u8]| {
        let header = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
        let to = SocketAddr::new(testbed.host_address(0), testbed.plan().port);
        socket.send_to(&[&header, frame].concat(), to).unwrap();
    };
    let plan = testbed.plan();
    let (vni, mac) = (VNI.to_u32(), plan.mac(1));
    let unknown_mac = MacAddr([2, 0x42, 10, 200, 1, 77]);
    let duplicate_owner = |mac: MacAddr| {
        let row = testbed.on(0).row("duplicates", "mac", &mac.to_string())?;
        assert_eq!((&row["network"], &row["state"]), (&"web".into(), &"misplaced".into()));
        assert_eq!(row["seen_at"], plan.host_name(1));
        Some(row["belongs"].clone())
    };
    for family in [0, 1] {
        let endpoint = |member: usize| (plan.mac(member), plan.addresses(member)[family]);
        let valid_frame = datagram(endpoint(1), endpoint(0));
        let forged_packets: [(&UdpSocket, u32, Vec<u8>, &str); 5] = [
            (&unknown_peer, vni, valid_frame.clone(), "unknown_peer"),
            (&peer, vni + 1, valid_frame.clone(), "unknown_vni"),
            (&peer, vni, datagram((unknown_mac, endpoint(1).1), endpoint(0)), "spoofed_remote"),
            (&peer, vni, datagram((plan.mac(0), endpoint(1).1), endpoint(0)), "spoofed_remote"),
            (&peer, vni, datagram((mac, plan.addresses(9)[family]), endpoint(0)), "spoofed_remote"),
        ];
        for (case, (socket, vni, frame, reason)) in forged_packets.into_iter().enumerate() {
            let old_drops = testbed.on(0).drops(reason);
            send(socket, vni, &frame);
            wait_until(&format!("case {case}: {reason}"), || {
                testbed.on(0).drops(reason) > old_drops
            });
            assert_eq!(count_marked(&capture), 0, "{reason}");
        }
        for (mac, is_known) in [(unknown_mac, false), (plan.mac(0), true)] {
            let owner = eventually("the MAC is reported as misplaced", || duplicate_owner(mac));
            assert_eq!(owner.is_string(), is_known, "{mac} at {owner}");
        }
        assert_eq!(duplicate_owner(mac), None, "the peer's own MAC is not reported");
        send(&peer, vni, &valid_frame);
        wait_until("the valid packet arrives", || count_marked(&capture) > 0);
    }
}

/// A frame with a UDP datagram whose IP packet has `bytes` bytes.
fn sized_datagram(from: MacAndIp, to: MacAndIp, bytes: u16) -> Vec<u8> {
    let header_len = datagram(from, to).len() - MARKER.len() - 14;
    raw::udp_frame(from, to, [67, 257], &vec![67; usize::from(bytes) - header_len])
}

fn datagram(from: MacAndIp, to: MacAndIp) -> Vec<u8> {
    raw::udp_frame(from, to, [67, 257], MARKER)
}

/// Counts the UDP datagrams with [`MARKER`] captured since the last call. ICMP errors that quote
/// such a datagram are not counted, because they may be captured later.
fn count_marked(capture: &Listener) -> usize {
    let is_udp = |frame: &[u8]| {
        let transport = SlicedPacket::from_ethernet(frame).ok().and_then(|packet| packet.transport);
        matches!(transport, Some(TransportSlice::Udp(_)))
    };
    let frames = capture.frames().unwrap();
    frames.iter().filter(|frame| frame.ends_with(MARKER) && is_udp(frame)).count()
}

/// The path MTU drops during a TCP transfer. The transfer continues whether or not routers send
/// ICMP errors, and `show peers` reports the new MTU.
#[test]
fn tcp_continues_when_the_path_mtu_drops() {
    let testbed = Testbed::start(overlay_hosts(&[1, 1]).routed());
    let peer_row = |host: usize| testbed.on(host).show("peers")["peers"][0].clone();
    for host in [0, 1] {
        wait_until("the path MTU is known", || peer_row(host)["path"]["state"] == "complete");
        assert_eq!(peer_row(host)["path"]["mtu"], 1500);
    }
    let streams = Streams::start(&testbed.pair(0, 1, V4));
    let tx_bytes = || peer_row(0)["tx_bytes"].as_u64().unwrap();
    wait_until("TCP is under way", || tx_bytes() > 1 << 20);
    (0..2).for_each(|host| testbed.wire().set_path_mtu(host, 1400).unwrap());
    wait_until("the path MTUs drop", || (0..2).all(|host| peer_row(host)["path"]["mtu"] == 1400));
    let old_tx_bytes = tx_bytes();
    wait_until("TCP continues", || tx_bytes() > old_tx_bytes + (1 << 20));
    assert_eq!(peer_row(0)["mtu"], 1350);
    streams.stop();
}

test_cases! {
    traffic_resumes_after_a_peer_restarts_with_udp_sockets: check_host_restart("udp"),
    traffic_resumes_after_a_peer_restarts_with_af_xdp: check_host_restart("af_xdp"),
}

/// Traffic resumes after a peer restarts, even if its NIC then has another MAC address.
fn check_host_restart(io: &str) {
    let cases = [(Exit::Killed, false), (Exit::Stopped, false), (Exit::Killed, true)];
    for (exit, has_new_mac) in cases {
        let mut testbed = Testbed::start(overlay_pair(V4, io));
        let flows = Family::BOTH
            .map(|family| Paced::start(&testbed.pair(0, 1, family), Duration::from_millis(1)));
        testbed.stop(1, exit);
        if has_new_mac {
            let mac = MacAddr([2, 0, 0, 0, 2, 67]);
            testbed
                .host(1)
                .change_link(underlay::DEVICE, |netlink, index| netlink.set_mac(index, mac));
        }
        testbed.launch(1);
        for pair in Family::BOTH.map(|family| testbed.pair(0, 1, family)) {
            pair.client.wait_for_pings(pair.address);
        }
        flows.iter().for_each(Paced::wait_for_arrival);
    }
}
