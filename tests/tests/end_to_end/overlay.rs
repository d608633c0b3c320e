//! Overlay networks between hosts: with the kernel's VXLAN as the other host, at the MTU's limit, on
//! paths that narrow, and when hosts die.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dataplane::ids::MacAddr;
use dataplane::offload::Offload;
use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::{Icmpv4Type, Icmpv6Type, NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use perf::lab::overlay::{DEVICE, Family, HostKind, Plan, VNI};
use perf::lab::traffic::listen::Listener;
use perf::lab::traffic::multicast;
use perf::lab::traffic::ping::ping;
use perf::lab::traffic::tcp::{self, Amount, Bulk, Direction};
use perf::lab::tunnelled::Tunnelled;
use perf::lab::underlay::{self, Underlay};
use perf::lab::vxlan;
use tests::raw::{self, Raw};
use tests::{End, PATIENCE, Paced, Sites, eventually};

/// Datagrams to a group.
const DATAGRAMS: u16 = 67;

#[test]
fn the_kernel_is_the_other_host_over_v4() {
    interop(Underlay { family: Family::V4, ..Underlay::default() });
}

#[test]
fn the_kernel_is_the_other_host_over_v6() {
    interop(Underlay { family: Family::V6, ..Underlay::default() });
}

#[test]
fn the_kernel_is_the_other_host_over_jumbo_frames() {
    interop(Underlay { family: Family::V4, mtu: 9000, ..Underlay::default() });
}

fn interop(underlay: Underlay) {
    let sites = Sites::start(Plan::pair("", underlay, [HostKind::Heddle, HostKind::Kernel]));
    suppress(&sites);
    nobody_asks_across(&sites);
    for family in Family::BOTH {
        assert_eq!(exact_pings_lost(&sites, family), 0, "{family:?}");
        sites.transfer(family);
        for [from, to] in [[0, 1], [1, 0]] {
            let [from, to] = [from, to].map(|member| sites.station(member, family));
            assert_eq!(multicast::flood(from, to, DATAGRAMS).unwrap(), DATAGRAMS, "{family:?}");
        }
    }
    // The kernel's bridge has stations of its own, which report their groups: `spoofed_remote`.
    for reason in ["unknown_peer", "unknown_vni", "bad_offload", "too_big"] {
        assert_eq!(sites.drops(0, reason), 0, "{reason}");
    }
}

/// Has the kernel's bridge answer for the container on the other host, as heddle does for the kernel's.
fn suppress(sites: &Sites) {
    let (plan, device) = (sites.topology().plan(), vxlan::DEVICE);
    let on_kernel = |command: &str| sites.run(1, command);
    on_kernel(&format!("bridge link set dev {device} neigh_suppress on"));
    on_kernel(&format!("bridge fdb replace {} dev {device} master static", plan.mac(0)));
    // The bridge has neighbours of IPv6 only where its own stack has that: without an address here.
    on_kernel("ip link set br0 addrgenmode none");
    on_kernel("sysctl -q net.ipv6.conf.br0.disable_ipv6=0");
    for address in plan.addresses(0) {
        let neighbor = format!("{address} lladdr {} dev br0 nud permanent", plan.mac(0));
        on_kernel(&format!("ip neighbour replace {neighbor}"));
    }
}

/// Containers find each other without a question on the wire.
fn nobody_asks_across(sites: &Sites) {
    let listener = Listener::open(sites.topology().host(1).netns()).unwrap();
    for family in Family::BOTH {
        assert_eq!(sites.lost([0, 1], family, 56), 0, "{family:?}");
    }
    let frames = listener.frames().unwrap();
    let inner: Vec<_> = frames.iter().filter_map(|frame| Tunnelled::parse(frame)).collect();
    assert!(inner.len() >= 6, "{} frames were heard", inner.len());
    for address in [0, 1].into_iter().flat_map(|member| sites.topology().plan().addresses(member)) {
        assert!(!inner.iter().any(|frame| frame.asks_for(address)), "somebody asks for {address}");
    }
}

/// Echoes as large as the MTU, both ways.
fn exact_pings_lost(sites: &Sites, family: Family) -> u64 {
    let payload = echo_of(sites.topology().plan().underlay.inner_mtu(), family);
    sites.lost([0, 1], family, payload) + sites.lost([1, 0], family, payload)
}

/// The contents of an echo whose packet has so many bytes.
fn echo_of(bytes: u32, family: Family) -> usize {
    let headers = if family == Family::V4 { 20 + 8 } else { 40 + 8 };
    usize::try_from(bytes - headers).unwrap()
}

#[test]
fn what_does_not_fit_is_refused_over_v4() {
    limit(Family::V4, "udp", 1450);
}

#[test]
fn what_does_not_fit_is_refused_over_v6() {
    limit(Family::V6, "udp", 1430);
}

#[test]
fn what_does_not_fit_is_refused_over_v4_by_af_xdp() {
    limit(Family::V4, "af_xdp", 1450);
}

#[test]
fn what_does_not_fit_is_refused_over_v6_by_af_xdp() {
    limit(Family::V6, "af_xdp", 1430);
}

/// A container whose own kernel would let more through than the network carries is told so by
/// heddle, and then sends fragments, which pass.
fn limit(outer: Family, io: &str, mtu: u16) {
    let underlay = Underlay { family: outer, ..Underlay::default() };
    let mut plan = Plan::pair("", underlay, [HostKind::Heddle; 2]);
    plan.settings.underlay = format!("io = \"{io}\"\n");
    let sites = Sites::start(plan);
    for family in Family::BOTH {
        assert_eq!(exact_pings_lost(&sites, family), 0, "{family:?}");
    }
    sites.change(sites.container(0), DEVICE, |netlink, index| netlink.set_mtu(index, 1500));
    for family in Family::BOTH {
        let listener = Listener::open(sites.container(0).netns()).unwrap();
        let pair = sites.topology().pair(0, 1, family);
        let echo = |bytes| {
            ping(pair.client, pair.address, 1, echo_of(bytes, family), sites.cancel()).unwrap()
        };
        assert_eq!(echo(u32::from(mtu)).lost(), 0);
        assert_eq!(echo(u32::from(mtu) + 1).lost(), 1, "{family:?}: one byte too many passes");
        let own = sites.topology().plan().addresses(0)[usize::from(family == Family::V6)];
        let frames = listener.frames().unwrap();
        let told: Vec<_> = frames.iter().filter_map(|frame| refusal(frame, own)).collect();
        assert_eq!(told, [(mtu, pair.address)], "{family:?}");
        assert_eq!(echo(u32::from(mtu) + 1).lost(), 0, "{family:?}: fragments pass");
    }
    assert_eq!(sites.drops(1, "too_big"), 0);
}

/// A VLAN tag takes four bytes of the room: a packet that fits with it passes, one more is refused with
/// the MTU that is left.
#[test]
fn tags_count_at_the_limit() {
    for (io, outer) in ["udp", "af_xdp"].into_iter().flat_map(|io| Family::BOTH.map(|f| (io, f))) {
        let underlay = Underlay { family: outer, ..Underlay::default() };
        let mut plan = Plan::pair("", underlay, [HostKind::Heddle; 2]);
        plan.settings.underlay = format!("io = \"{io}\"\n");
        let sites = Sites::start(plan);
        let room = u16::try_from(underlay.inner_mtu()).unwrap() - 4;
        sites.change(sites.container(0), DEVICE, |netlink, index| netlink.set_mtu(index, 1500));
        let [mut here, mut there] =
            [0, 1].map(|member| Raw::open(sites.container(member).netns(), DEVICE));
        let plan = sites.topology().plan();
        for family in [0, 1] {
            let [from, to] =
                [0, 1].map(|member| (plan.mac(member), plan.addresses(member)[family]));
            let tagged = |bytes: u16| {
                let mut frame = datagram_of(from, to, bytes);
                let rest = frame.split_off(12);
                raw::tagged(&frame, &[(raw::CUSTOMER, 67)], &rest)
            };
            let (fits, exceeds) = (tagged(room), tagged(room + 1));
            here.send(&exceeds, Offload::PLAIN);
            let told =
                |frames: &[raw::Frame]| frames.iter().find_map(|(frame, _)| refusal(frame, from.1));
            let answers = here.gather(&[], |frames| told(frames).is_some());
            assert_eq!(told(&answers), Some((room, to.1)), "{io} over {outer:?}");
            here.send(&fits, Offload::PLAIN);
            let came = there.gather(&from.0.0, |frames| frames.iter().any(|(f, _)| *f == fits));
            assert!(came.iter().any(|(frame, _)| *frame == fits), "{io} over {outer:?}");
            assert!(!came.iter().any(|(frame, _)| frame.len() == exceeds.len()), "it passes");
        }
    }
}

/// The MTU that an ICMP error to `own` tells, and the destination of the packet that it quotes.
fn refusal(frame: &[u8], own: IpAddr) -> Option<(u16, IpAddr)> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let quoted = |payload: &[u8]| match own {
        IpAddr::V4(_) => IpAddr::from(<[u8; 4]>::try_from(&payload[16..20]).unwrap()),
        IpAddr::V6(_) => IpAddr::from(<[u8; 16]>::try_from(&payload[24..40]).unwrap()),
    };
    let to = match packet.net? {
        NetSlice::Ipv4(four) => IpAddr::from(four.header().destination_addr()),
        NetSlice::Ipv6(six) => IpAddr::from(six.header().destination_addr()),
        NetSlice::Arp(_) => return None,
    };
    let (mtu, payload) = match packet.transport? {
        TransportSlice::Icmpv4(icmp) => match icmp.icmp_type() {
            Icmpv4Type::DestinationUnreachable(DestUnreachableHeader::FragmentationNeeded {
                next_hop_mtu,
            }) => (next_hop_mtu, icmp.payload()),
            _ => return None,
        },
        TransportSlice::Icmpv6(icmp) => match icmp.icmp_type() {
            Icmpv6Type::PacketTooBig { mtu } => (mtu.try_into().unwrap(), icmp.payload()),
            _ => return None,
        },
        _ => return None,
    };
    (to == own).then(|| (mtu, quoted(payload)))
}

#[test]
fn forged_packets_reach_nobody_over_v4() {
    forge(Family::V4, "192.0.2.99".parse().unwrap());
}

#[test]
fn forged_packets_reach_nobody_over_v6() {
    forge(Family::V6, "2001:db8::99".parse().unwrap());
}

/// What marks the contents of forged packets.
const MARK: &[u8] = b"forged, or as good as that";

/// A station: its addresses.
type Identity = (MacAddr, IpAddr);

fn forge(outer: Family, stranger: IpAddr) {
    let underlay = Underlay { family: outer, ..Underlay::default() };
    let sites = Sites::start(Plan::pair("", underlay, [HostKind::Heddle, HostKind::Kernel]));
    let forger = sites.topology().host(1);
    let prefix = (stranger, if stranger.is_ipv4() { 24 } else { 64 });
    sites.change(forger, underlay::DEVICE, |netlink, index| netlink.add_address(index, prefix));
    let socket = |address: IpAddr| {
        eventually("the forger has its address", PATIENCE, || {
            forger.netns().run(|| UdpSocket::bind((address, 0))).unwrap().ok()
        })
    };
    let [peer, stranger] = [underlay.address(1), stranger].map(socket);
    let heard = Listener::open(sites.container(0).netns()).unwrap();
    let send = |socket: &UdpSocket, vni: u32, frame: &[u8]| {
        let header = [[8, 0, 0, 0], (vni << 8).to_be_bytes()].concat();
        let to = SocketAddr::new(underlay.address(0), sites.topology().plan().port);
        socket.send_to(&[&header, frame].concat(), to).unwrap();
    };
    let plan = sites.topology().plan();
    let (vni, mac) = (VNI.to_u32(), plan.mac(1));
    let nobody = MacAddr([2, 0x42, 10, 200, 1, 77]);
    let seen_twice = |mac: MacAddr| {
        let shown = sites.show(0, "duplicates");
        let mut rows = shown["duplicates"].as_array().unwrap().iter();
        let row = rows.find(|row| row["mac"] == mac.to_string())?;
        assert_eq!((&row["network"], &row["state"]), (&"web".into(), &"misplaced".into()));
        assert_eq!(row["seen_at"], plan.host_name(1));
        Some(row["belongs"].clone())
    };
    for family in [0, 1] {
        let of = |member: usize| (plan.mac(member), plan.addresses(member)[family]);
        let good = datagram(of(1), of(0));
        let forged: [(&UdpSocket, u32, Vec<u8>, &str); 5] = [
            (&stranger, vni, good.clone(), "unknown_peer"),
            (&peer, vni + 1, good.clone(), "unknown_vni"),
            (&peer, vni, datagram((nobody, of(1).1), of(0)), "spoofed_remote"),
            (&peer, vni, datagram((plan.mac(0), of(1).1), of(0)), "spoofed_remote"),
            (&peer, vni, datagram((mac, plan.addresses(9)[family]), of(0)), "spoofed_remote"),
        ];
        for (case, (socket, vni, frame, reason)) in forged.into_iter().enumerate() {
            let before = sites.drops(0, reason);
            send(socket, vni, &frame);
            eventually(&format!("case {case}: {reason} is counted"), PATIENCE, || {
                (sites.drops(0, reason) > before).then_some(())
            });
            assert_eq!(marked(&heard), 0, "{reason}");
        }
        for (mac, known) in [(nobody, false), (plan.mac(0), true)] {
            let belongs = eventually("it is told by name", PATIENCE, || seen_twice(mac));
            assert_eq!(belongs.is_string(), known, "{mac} at {belongs}");
        }
        assert_eq!(seen_twice(mac), None, "it is where it belongs");
        send(&peer, vni, &good);
        eventually("the right one arrives", PATIENCE, || (marked(&heard) > 0).then_some(()));
    }
}

/// A datagram from station to station, whose packet has so many bytes.
fn datagram_of(from: Identity, to: Identity, bytes: u16) -> Vec<u8> {
    let frame = datagram(from, to);
    let headers = frame.len() - MARK.len() - 14;
    with_contents(from, to, &vec![67; usize::from(bytes) - headers])
}

/// A datagram from station to station.
fn datagram(from: Identity, to: Identity) -> Vec<u8> {
    with_contents(from, to, MARK)
}

fn with_contents(from: Identity, to: Identity, contents: &[u8]) -> Vec<u8> {
    let builder = PacketBuilder::ethernet2(from.0.0, to.0.0);
    let builder = match (from.1, to.1) {
        (IpAddr::V4(from), IpAddr::V4(to)) => builder.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => builder.ipv6(from.octets(), to.octets(), 64),
        mixed => panic!("{mixed:?}"),
    };
    let mut frame = Vec::new();
    builder.udp(67, 257).write(&mut frame, contents).unwrap();
    frame
}

/// The number of marked datagrams since the last call. The container answers a delivered datagram
/// with an ICMP error that quotes the mark; that error is not counted, as it may be captured later.
fn marked(heard: &Listener) -> usize {
    let is_udp = |frame: &[u8]| {
        let transport = SlicedPacket::from_ethernet(frame).ok().and_then(|packet| packet.transport);
        matches!(transport, Some(TransportSlice::Udp(_)))
    };
    heard.frames().unwrap().iter().filter(|frame| frame.ends_with(MARK) && is_udp(frame)).count()
}

/// Carries TCP through a path that narrows under it: whether or not routers say so, the transfer
/// goes on, and `show peers` tells what the path carries.
#[test]
fn tcp_goes_on_when_the_path_narrows() {
    let underlay = Underlay { routed: true, ..Underlay::default() };
    let sites = Sites::start(Plan::pair("", underlay, [HostKind::Heddle; 2]));
    let path = |host: usize| sites.show(host, "peers")["peers"][0].clone();
    for host in [0, 1] {
        eventually("the path is known", PATIENCE, || {
            (path(host)["path"]["state"] == "complete").then_some(())
        });
        assert_eq!(path(host)["path"]["mtu"], 1500);
    }
    let is_enough = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let transfer = scope.spawn(|| {
            // The time only ends the transfer of a test that has failed.
            let (amount, direction) = (Amount::Time(3 * PATIENCE), Direction::ClientSends);
            let plan = Bulk { streams: 2, amount, direction, verify: Some(67) };
            let pair = sites.topology().pair(0, 1, Family::V4);
            tcp::watched_bulk(&pair, &plan, sites.cancel(), &is_enough, &|_, _| {}).unwrap()
        });
        let sent = || path(0)["tx_bytes"].as_u64().unwrap();
        eventually("TCP is under way", PATIENCE, || (sent() > 1 << 20).then_some(()));
        for host in [0, 1] {
            sites.topology().wire().set_path_mtu(host, 1400).unwrap();
        }
        eventually("the path is known again", PATIENCE, || {
            (path(0)["path"]["mtu"] == 1400 && path(1)["path"]["mtu"] == 1400).then_some(())
        });
        let before = sent();
        eventually("TCP goes on", PATIENCE, || (sent() > before + (1 << 20)).then_some(()));
        assert_eq!(path(0)["mtu"], 1350);
        is_enough.store(true, Ordering::Relaxed);
        assert_eq!(transfer.join().unwrap().checksum_errors(), 0);
    });
}

#[test]
fn a_host_comes_back_with_sockets() {
    comes_back("udp");
}

#[test]
fn a_host_comes_back_with_af_xdp() {
    comes_back("af_xdp");
}

/// A host that dies and comes back has its traffic again, also with another card.
fn comes_back(io: &str) {
    for (end, is_another) in [(End::Killed, false), (End::Stopped, false), (End::Killed, true)] {
        let mut plan = Plan::pair("", Underlay::default(), [HostKind::Heddle; 2]);
        plan.settings.underlay = format!("io = \"{io}\"\n");
        let mut sites = Sites::start(plan);
        let flows = Family::BOTH.map(|family| {
            Paced::start(&sites.topology().pair(0, 1, family), Duration::from_millis(1))
        });
        sites.end(1, end);
        if is_another {
            let mac = MacAddr([2, 0, 0, 0, 2, 67]);
            let host = sites.topology().host(1);
            sites.change(host, underlay::DEVICE, |netlink, index| netlink.set_mac(index, mac));
        }
        sites.launch(1);
        for family in Family::BOTH {
            eventually("echoes go on", PATIENCE, || {
                (sites.lost([0, 1], family, 56) == 0).then_some(())
            });
        }
        flows.iter().for_each(Paced::wait_for_arrival);
    }
}
