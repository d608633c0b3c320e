//! A host that is a member on its parent is a port of the bridge: its unicast reaches only the port
//! with the destination, and no other port gets the unicast for it.

use tests::raw::test_frame;

use super::*;

/// The layout of `examples/vm-host.toml`, with the host in two VLANs.
struct VmHost<'a> {
    hosts: Hosts<'a>,
    firewall: Tap,
    /// Sockets on the host's card, and on the LAN's end of its cable.
    card: Raw,
    cable: Raw,
    lan: Container,
    frames_sent: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Host,
    Firewall,
    Lan,
}

use Place::{Firewall, Host, Lan};

const UNTAGGED: &[raw::Tag] = &[];
const VLAN_20: &[raw::Tag] = &[(raw::C_TAG, 20)];
const CARD: u8 = 2;
const ROAMING: u8 = 67;

impl<'a> VmHost<'a> {
    fn start(testbed: &'a Testbed<()>, flags: &str) -> Self {
        let hosts = Hosts::start(testbed, Fabric::Lan, 1);
        let (host, lan) = (&hosts.hosts[0], testbed.add_namespace("nas"));
        // The machine sends no multicast.
        lan.set_sysctl("ipv6/conf/default/disable_ipv6", "1");
        let (mac, netns) = (mac(CARD), lan.netns_name());
        host.exec(&format!(
            "ip link add eth1 address {mac} type veth peer name eth0 netns {netns}"
        ));
        for (side, device, number) in [(host, "eth1", CARD), (&lan, "eth0", 13)] {
            side.set_up_with_mtu(device, 1500);
            add_addresses(side, device, &[address(number)]);
        }
        wait_for_link(host, "eth1");
        for (name, keys) in [
            ("management", "--vlan 10 --host-member"),
            ("servers", "--vlan 20 --host-member"),
            ("trunk", "--native 10 --trunk 20"),
        ] {
            hosts
                .on(0)
                .run(&format!("network create {name} --driver vlan --parent eth1 {keys} {flags}"));
        }
        let firewall = hosts.add_tap(0, 1, "--network trunk");
        let (card, cable) = (Raw::open(host, "eth1"), Raw::open(&lan, "eth0"));
        Self { hosts, firewall, card, cable, lan, frames_sent: 0 }
    }

    /// Sends a frame between the addresses with these numbers. Returns which of the firewall and the
    /// LAN have received it.
    fn send(
        &mut self,
        from: Place,
        [source, destination]: [u8; 2],
        tags: &[raw::Tag],
    ) -> Vec<Place> {
        self.frames_sent += 1;
        let frame = test_frame([mac(destination).0, mac(source).0], self.frames_sent, tags);
        // A broadcast follows the frame on each path, and so shows when no more copies can come.
        let marker_source = mac(if from == Host { CARD } else { 200 + from as u8 });
        let marker = test_frame([BROADCAST, marker_source.0], self.frames_sent, tags);
        for frame in [&frame, &marker] {
            match from {
                Host => self.card.send(frame, Offload::PLAIN),
                Firewall => self.firewall.send(frame).unwrap(),
                Lan => self.cable.send(frame, Offload::PLAIN),
            }
        }
        let mut receivers = Vec::new();
        if from != Firewall && wait_for_frame(&self.firewall, &marker).contains(&frame) {
            receivers.push(Firewall);
        }
        if from != Lan && has(&receive_through(&mut self.cable, &marker), &frame) {
            receivers.push(Lan);
        }
        receivers
    }
}

/// Waits for a frame. Returns all frames that have arrived by then.
#[track_caller]
fn receive_through(socket: &mut Raw, last: &[u8]) -> Vec<raw::Frame> {
    let frames = socket.receive_until(&[], |frames| has(frames, last));
    assert!(has(&frames, last), "the frame is lost");
    frames
}

fn has(frames: &[raw::Frame], wanted: &[u8]) -> bool {
    frames.iter().any(|(frame, _)| frame == wanted)
}

#[test]
fn hosts_connection_to_a_quiet_machine_reaches_no_guest_and_no_worker() {
    let testbed = Testbed::empty();
    let mut vm_host = VmHost::start(&testbed, "");
    serve(&vm_host.lan, ECHO_PORT, 0);
    let mut stream = open_when_reachable(&vm_host.hosts.hosts[0], (address(13), ECHO_PORT));
    let client = vm_host.hosts.on(0);
    let mut check = |firewall: &Tap| {
        assert!(client.worker_packets(&mut stream, 257) < 67);
        let unicast = firewall.take_frames().into_iter().filter(|frame| frame[0] & 1 == 0);
        assert_eq!(Vec::from_iter(unicast), Vec::<Vec<u8>>::new());
    };
    check(&vm_host.firewall);
    // This replaces the filters.
    vm_host.hosts.create_port(0, 3, "--network servers");
    check(&vm_host.firewall);
    let lan_mac = vm_host.lan.link("eth0").unwrap().mac.to_string();
    eventually("the workers know the machine", || client.row("fdb", "mac", &lan_mac));
    vm_host.hosts.upgrade();
    check(&vm_host.firewall);
}

#[test]
fn hosts_frames_follow_an_address_between_a_guest_and_the_lan_in_each_vlan() {
    let testbed = Testbed::empty();
    let mut vm_host = VmHost::start(&testbed, "");
    assert_eq!(vm_host.send(Host, [CARD, ROAMING], UNTAGGED), [Firewall, Lan]);
    for places in [[Lan, Firewall], [Firewall, Lan], [Lan, Lan]] {
        for (place, tags) in places.into_iter().zip([UNTAGGED, VLAN_20]) {
            vm_host.send(place, [ROAMING, CARD], tags);
        }
        for (place, tags) in places.into_iter().zip([UNTAGGED, VLAN_20]) {
            assert_eq!(vm_host.send(Host, [CARD, ROAMING], tags), [place], "{tags:?}");
        }
    }
}

#[test]
fn hosts_frames_are_flooded_again_once_their_destination_has_aged_out() {
    let testbed = Testbed::empty();
    let mut vm_host = VmHost::start(&testbed, "--ageing 2s");
    for (place, number) in [(Lan, ROAMING), (Firewall, ROAMING + 1)] {
        wait_for_eq("the address is learned", &vec![place], || {
            vm_host.send(place, [number, CARD], UNTAGGED);
            vm_host.send(Host, [CARD, number], UNTAGGED)
        });
    }
    for number in [ROAMING, ROAMING + 1] {
        wait_for_eq("the address ages out", &vec![Firewall, Lan], || {
            vm_host.send(Host, [CARD, number], UNTAGGED)
        });
    }
}

/// Without a guest or a member, a parent has no filters.
#[test]
fn frames_for_macvlan_devices_on_a_parent_are_not_flooded_to_containers() {
    let testbed = Testbed::empty();
    let hosts = Hosts::with_network(&testbed, Fabric::Lan, 1, SUBNET);
    let (host, other) = (&hosts.hosts[0], testbed.add_namespace("other"));
    let container = hosts.add_container(0, 20, "--network vms");
    let (lan, mut listener) = (Raw::open(&hosts.lan, "br0"), Raw::open(&container, "eth0"));
    let mut frames_sent = 0;
    let mut is_flooded = |number| {
        frames_sent += 1;
        let [frame, marker] = [mac(number).0, BROADCAST]
            .map(|destination| test_frame([destination, mac(ROAMING).0], frames_sent, &[]));
        [&frame, &marker].into_iter().for_each(|frame| lan.send(frame, Offload::PLAIN));
        has(&receive_through(&mut listener, &marker), &frame)
    };
    wait_until("unknown unicast is flooded", || is_flooded(30));
    // One of the host's, and one in another program's container. Neither sends a frame.
    for (number, namespace) in [(30, host), (31, &other)] {
        namespace.set_sysctl("ipv6/conf/default/disable_ipv6", "1");
        let (mac, netns) = (mac(number), namespace.netns_name());
        host.exec(&format!(
            "ip link add link eth0 name mv address {mac} netns {netns} type macvlan"
        ));
        namespace.exec("ip link set mv up");
        wait_until("the workers know the device", || !is_flooded(number));
    }
}

#[test]
fn only_an_endpoint_without_anti_spoofing_can_claim_a_floating_address() {
    let testbed = Testbed::empty();
    let mut vm_host = VmHost::start(&testbed, "");
    let guest = vm_host.hosts.add_tap(0, 3, "--network management");
    let claim = |number| test_frame([pipelines::bridge::lan::CLAIM_GROUP.0, mac(number).0], 0, &[]);
    let marker = test_frame([BROADCAST, mac(3).0], 0, &[]);
    guest.send(&claim(3)).unwrap();
    guest.send(&marker).unwrap();
    assert_eq!(vm_host.cable.receive(&mac(3).0, 1), [marker]);
    vm_host.firewall.send(&claim(1)).unwrap();
    assert_eq!(vm_host.cable.receive(&mac(1).0, 1), [claim(1)]);
}
