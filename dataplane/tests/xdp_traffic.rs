//! The XDP program on a device that is shared with the host: redirected frames never reach the host
//! and passed ones do, across rule changes, exit, restart and detach. A namespace is the host, and
//! frames come from its veth's peer. Needs root.

mod wire_end;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process;
use std::time::{Duration, Instant};

use dataplane::ids::{MacAddr, Vni};
use dataplane::wire::vnet;
use etherparse::PacketBuilder;
use netdev::netlink::Netlink;
use netdev::xdp::{Adoption, Mode, Pins, PortRange, Program, Rule, Transport};
use rustix::mount::{UnmountFlags, unmount};
use wire_end::{in_a_namespace, packet_socket};

const HOST_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const PEER_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

/// The port of the host's own service, and of one that heddle publishes.
const HOST_PORT: u16 = 7000;
const PUBLISHED_PORT: u16 = 7001;

/// The timeout for a frame to cross the veth.
const TIMEOUT: Duration = Duration::from_secs(10);

const DATAGRAMS: u64 = 67;

/// The host's device and sockets, and a packet socket on the veth's peer.
struct Host {
    index: u32,
    mac: MacAddr,
    wire: OwnedFd,
    host_socket: UdpSocket,
    published: UdpSocket,
    bpffs: PathBuf,
}

#[test]
fn host_traffic_passes_across_rule_changes_restart_and_detach() {
    for mode in [Mode::Driver, Mode::Skb] {
        in_a_namespace(move || {
            let host = Host::new();
            host.expect_at_host_port(DATAGRAMS);
            host.expect_at_published(DATAGRAMS);
            let pins = Pins::open(&host.bpffs, "67").unwrap();

            let mut old_program = Program::load_with_rules(&pins, host.index).unwrap();
            old_program.set_rules([port_rule(), vxlan(7)]).unwrap();
            assert_eq!(old_program.attach(Some(mode)).unwrap().adoption, Adoption::New);
            host.expect_only_host_traffic();
            assert!(
                old_program.counters().unwrap().unserved >= DATAGRAMS,
                "heddle's, without a socket"
            );

            // A reload changes the VNI, which does not affect the host.
            old_program.set_rules([port_rule(), vxlan(8)]).unwrap();
            host.expect_only_host_traffic();
            drop(old_program);
            host.expect_only_host_traffic();
            let mut new_program = Program::load_with_rules(&pins, host.index).unwrap();
            assert_eq!(new_program.attach(None).unwrap().adoption, Adoption::Kept);
            new_program.set_rules([port_rule()]).unwrap();
            host.expect_only_host_traffic();

            // Unpublishes the port, and publishes it again.
            new_program.remove_rule(&port_rule()).unwrap();
            host.expect_at_published(DATAGRAMS);
            new_program.add_rule(port_rule()).unwrap();
            host.expect_only_host_traffic();
            new_program.detach().unwrap();
            host.expect_at_host_port(DATAGRAMS);
            host.expect_at_published(DATAGRAMS);
        });
    }
}

#[test]
fn frames_for_a_redirected_mac_do_not_reach_the_host() {
    in_a_namespace(|| {
        let host = Host::new();
        let pins = Pins::open(&host.bpffs, "67").unwrap();
        let mut program = Program::load_with_rules(&pins, host.index).unwrap();
        // The rule has the host's own MAC address; the host would ignore any other anyway.
        program.set_rules([Rule::Station(host.mac)]).unwrap();
        program.attach(None).unwrap();
        let passed = program.counters().unwrap().passed;
        (0..DATAGRAMS).for_each(|_| host.send(host.mac, HOST_PORT));
        host.send(MacAddr::BROADCAST, HOST_PORT);
        assert_eq!(host.arrived_at_host_port(1), 1, "the group frame, which was sent last");
        let counters = program.counters().unwrap();
        assert!(counters.unserved >= DATAGRAMS && counters.passed > passed, "{counters:?}");
        program.detach().unwrap();
    });
}

fn port_rule() -> Rule {
    let ports = PortRange::new(PUBLISHED_PORT, PUBLISHED_PORT + 7).unwrap();
    Rule::Ports { address: IpAddr::V4(HOST_IP), transport: Transport::Udp, ports }
}

fn vxlan(vni: u32) -> Rule {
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
        // Frames are lost until both ends are running.
        let deadline = Instant::now() + TIMEOUT;
        while [near.index, far.index].map(|index| netlink.link_at(index).unwrap().unwrap().running)
            != [true; 2]
        {
            assert!(Instant::now() < deadline, "the veth doesn't run");
        }
        let socket = |port| {
            let socket = UdpSocket::bind(SocketAddrV4::new(HOST_IP, port)).unwrap();
            socket.set_nonblocking(false).unwrap();
            socket
        };
        Self {
            index: near.index,
            mac: near.mac,
            wire: packet_socket("b0").unwrap(),
            host_socket: socket(HOST_PORT),
            published: socket(PUBLISHED_PORT),
            bpffs: std::env::temp_dir().join(format!("hdltest-xdp-{}-{}", process::id(), near.mac)),
        }
    }

    /// Sends heddle's datagrams first, so that none is in flight once the host's have arrived.
    fn expect_only_host_traffic(&self) {
        (0..DATAGRAMS).for_each(|_| self.send(self.mac, PUBLISHED_PORT));
        self.expect_at_host_port(DATAGRAMS);
        assert_eq!(count_arrivals(&self.published, 0), 0, "heddle's, at the host");
    }

    fn expect_at_host_port(&self, count: u64) {
        (0..count).for_each(|_| self.send(self.mac, HOST_PORT));
        assert_eq!(self.arrived_at_host_port(count), count);
    }

    fn expect_at_published(&self, count: u64) {
        (0..count).for_each(|_| self.send(self.mac, PUBLISHED_PORT));
        assert_eq!(count_arrivals(&self.published, count), count);
    }

    fn arrived_at_host_port(&self, expected: u64) -> u64 {
        count_arrivals(&self.host_socket, expected)
    }

    fn send(&self, to: MacAddr, port: u16) {
        let packet = PacketBuilder::ethernet2([2, 0, 0, 0, 0, 9], to.0)
            .ipv4(PEER_IP.octets(), HOST_IP.octets(), 64)
            .udp(40_000, port);
        // A virtio-net header without offloads.
        let mut frame = vec![0; size_of::<vnet::Header>()];
        packet.write(&mut frame, &[7; 100]).unwrap();
        let sent = rustix::net::send(&self.wire, &frame, rustix::net::SendFlags::empty()).unwrap();
        assert_eq!(sent, frame.len());
    }
}

/// Waits for `expected` datagrams, and also counts any further ones that are queued.
fn count_arrivals(socket: &UdpSocket, expected: u64) -> u64 {
    let mut buffer = [0; 2048];
    let mut count = 0;
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    while count < expected && socket.recv(&mut buffer).is_ok() {
        count += 1;
    }
    socket.set_nonblocking(true).unwrap();
    while socket.recv(&mut buffer).is_ok() {
        count += 1;
    }
    socket.set_nonblocking(false).unwrap();
    count
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = unmount(&self.bpffs, UnmountFlags::DETACH);
        let _ = fs::remove_dir(&self.bpffs);
    }
}
