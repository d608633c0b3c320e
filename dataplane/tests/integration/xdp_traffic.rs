//! The XDP program on a device that is shared with the host: redirected frames never reach the host
//! and passed ones do, across rule changes, exit, restart and detach. A namespace is the host, and
//! frames come from its veth's peer. Needs root.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::OwnedFd;

use dataplane::ids::{MacAddr, Vni};
use dataplane::wire::vnet;
use etherparse::PacketBuilder;
use netdev::netlink::Netlink;
use netdev::testing::{Bpffs, TIMEOUT, wait_until};
use netdev::xdp::{Adoption, Mode, PortRange, Program, Rule, Transport};

use crate::wire_end::{in_a_namespace, packet_socket};

const HOST_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const PEER_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

/// The UDP port of a service on the host, and a port that heddle publishes.
const HOST_PORT: u16 = 7000;
const PUBLISHED_PORT: u16 = 7001;

const DATAGRAM_COUNT: u64 = 67;

struct Host {
    ifindex: u32,
    mac: MacAddr,
    peer_socket: OwnedFd,
    host_socket: UdpSocket,
    published_socket: UdpSocket,
}

#[test]
fn host_traffic_passes_across_rule_changes_restart_and_detach() {
    netdev::require_root!();
    for mode in [Mode::Driver, Mode::Skb] {
        in_a_namespace(move || {
            let (host, bpffs) = (Host::new(), Bpffs::mount());
            host.expect_arrivals(&host.host_socket);
            host.expect_arrivals(&host.published_socket);

            let mut old_program = Program::load_with_rules(&bpffs.pins, host.ifindex).unwrap();
            old_program.set_rules([port_rule(), vxlan_rule(7)]).unwrap();
            assert_eq!(old_program.attach(Some(mode)).unwrap().adoption, Adoption::New);
            host.expect_only_host_traffic();
            let no_socket_drops = old_program.counters().unwrap().unserved;
            assert!(no_socket_drops >= DATAGRAM_COUNT, "heddle's, without a socket");

            // Change the VNI, as a configuration reload would. The host's traffic must be
            // unaffected.
            old_program.set_rules([port_rule(), vxlan_rule(8)]).unwrap();
            host.expect_only_host_traffic();
            drop(old_program);
            host.expect_only_host_traffic();
            let mut new_program = Program::load_with_rules(&bpffs.pins, host.ifindex).unwrap();
            assert_eq!(new_program.attach(None).unwrap().adoption, Adoption::Kept);
            new_program.set_rules([port_rule()]).unwrap();
            host.expect_only_host_traffic();

            // Unpublishes the port, and publishes it again.
            new_program.remove_rule(&port_rule()).unwrap();
            host.expect_arrivals(&host.published_socket);
            new_program.add_rule(port_rule()).unwrap();
            host.expect_only_host_traffic();
            new_program.detach().unwrap();
            host.expect_arrivals(&host.host_socket);
            host.expect_arrivals(&host.published_socket);
        });
    }
}

#[test]
fn frames_for_a_redirected_mac_do_not_reach_the_host() {
    netdev::require_root!();
    in_a_namespace(|| {
        let (host, bpffs) = (Host::new(), Bpffs::mount());
        let mut program = Program::load_with_rules(&bpffs.pins, host.ifindex).unwrap();
        // Redirect the host's own MAC address, since the host would ignore frames for any other
        // address even without XDP.
        program.set_rules([Rule::Mac(host.mac)]).unwrap();
        program.attach(None).unwrap();
        let passed_count = program.counters().unwrap().passed;
        (0..DATAGRAM_COUNT).for_each(|_| host.send(host.mac, HOST_PORT));
        host.send(MacAddr::BROADCAST, HOST_PORT);
        assert_eq!(count_arrivals(&host.host_socket, 1), 1, "the group frame, which was sent last");
        let counters = program.counters().unwrap();
        assert!(counters.unserved >= DATAGRAM_COUNT, "{counters:?}");
        assert!(counters.passed > passed_count, "{counters:?}");
        program.detach().unwrap();
    });
}

fn port_rule() -> Rule {
    let ports = PortRange::new(PUBLISHED_PORT, PUBLISHED_PORT + 7).unwrap();
    Rule::Ports { address: IpAddr::V4(HOST_IP), transport: Transport::Udp, ports }
}

fn vxlan_rule(vni: u32) -> Rule {
    Rule::Vxlan { address: IpAddr::V4(HOST_IP), port: 4789, vni: Vni::new(vni).unwrap() }
}

impl Host {
    fn new() -> Self {
        let mut netlink = Netlink::open().unwrap();
        netlink.add_veth("a0", "b0", 1, None).unwrap();
        let [near, far] = ["a0", "b0"].map(|name| netlink.link(name).unwrap().unwrap());
        netlink.add_address(near.index, (HOST_IP.into(), 24)).unwrap();
        netlink.set_up(near.index).unwrap();
        netlink.set_up(far.index).unwrap();
        // Wait until both ends of the veth are running, since frames are lost before that.
        let mut is_running = |index| netlink.link_at(index).unwrap().unwrap().running;
        wait_until("both devices run", || is_running(near.index) && is_running(far.index));
        let [host_socket, published_socket] =
            [HOST_PORT, PUBLISHED_PORT].map(|port| UdpSocket::bind((HOST_IP, port)).unwrap());
        let peer_socket = packet_socket("b0").unwrap();
        Self { ifindex: near.index, mac: near.mac, peer_socket, host_socket, published_socket }
    }

    /// Checks that only the host's datagrams arrive. The redirected ones are sent first, so any
    /// that leaked would have arrived by the check.
    fn expect_only_host_traffic(&self) {
        (0..DATAGRAM_COUNT).for_each(|_| self.send(self.mac, PUBLISHED_PORT));
        self.expect_arrivals(&self.host_socket);
        assert_eq!(count_arrivals(&self.published_socket, 0), 0, "heddle's, at the host");
    }

    fn expect_arrivals(&self, socket: &UdpSocket) {
        (0..DATAGRAM_COUNT).for_each(|_| self.send(self.mac, socket.local_addr().unwrap().port()));
        assert_eq!(count_arrivals(socket, DATAGRAM_COUNT), DATAGRAM_COUNT);
    }

    fn send(&self, to: MacAddr, port: u16) {
        let packet = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 9], to.0)
            .ipv4(PEER_IP.octets(), HOST_IP.octets(), 64)
            .udp(40_000, port);
        // A virtio-net header without offloads.
        let mut frame = vec![0; size_of::<vnet::Header>()];
        packet.write(&mut frame, &[7; 100]).unwrap();
        assert_eq!(rustix::io::write(&self.peer_socket, &frame), Ok(frame.len()));
    }
}

/// Waits for `expected` datagrams, and also counts any further ones that are queued.
fn count_arrivals(socket: &UdpSocket, expected: u64) -> u64 {
    let try_recv = || socket.recv(&mut [0; 2048]).ok();
    socket.set_nonblocking(false).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let received_count = (0..expected).map_while(|_| try_recv()).count();
    socket.set_nonblocking(true).unwrap();
    (received_count + std::iter::from_fn(try_recv).count()) as u64
}
