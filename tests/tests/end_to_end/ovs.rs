//! VLAN interoperability with Open vSwitch. heddle's parent is connected to an OVS trunk port, and
//! containers of both switches reach each other only within their VLAN.

use perf::lab::ovs::Ovs;
use tests::prelude::*;
use tests::raw::{C_TAG, Tag, test_frame};

/// A VLAN ID, with the names of heddle's container and of Open vSwitch's.
type Vlan = (u16, &'static str, &'static str);

/// The VLANs under test, in the order of the plan's networks.
pub(super) const VLANS: [Vlan; 3] =
    [(1, "native", "peer1"), (10, "ten", "peer10"), (20, "twenty", "peer20")];

const PEER_LAST_OCTET: u8 = 202;

#[test]
fn vlans_interoperate_with_open_vswitch_over_af_packet() {
    let plan = plan("af_packet", false);
    let settings = format!("parent = \"{NIC}\"\ntrunk = [10, 20]\nnative = 1");
    let (testbed, _ovs, peers) = start(plan.trunk("all", &settings).port("trunk", ""));
    let mut sockets = open_sockets(&testbed, &peers);
    sockets.push((Raw::open(testbed.netns("trunk"), DEVICE), None));
    check_floods(&mut sockets);
    check_traffic(&testbed, &peers);
    for (index, (socket, _)) in sockets.iter_mut().enumerate() {
        assert_eq!(socket.take_queued(&MAC_PREFIX), [], "to {index}");
    }
}

#[test]
fn vlans_interoperate_with_open_vswitch_over_af_xdp() {
    // The XDP program must know heddle's MAC addresses, so anti-spoofing is on.
    let (testbed, _ovs, peers) = start(plan("af_xdp", true));
    check_traffic(&testbed, &peers);
}

fn plan(io: &str, anti_spoof: bool) -> Plan {
    // The flood test encodes the sender in forged source MACs, so it needs anti-spoofing off.
    let settings = format!("parent = \"{NIC}\"\nio = \"{io}\"\nanti_spoof = {anti_spoof}");
    let plan = Plan::new().network("house", &settings).port("native", "").of(Kind::VethXdp);
    let plan = plan.vlan("lan10", &format!("{settings}\nvlan = 10")).port("ten", "");
    let plan = plan.vlan("lan20", &format!("{settings}\nvlan = 20"));
    plan.port("twenty", "").of(Kind::VethPacket)
}

/// The size of each TCP transfer. It is small because Open vSwitch can buffer only a few GSO
/// packets, and odd to leave a partial segment.
pub(super) const TRANSFER_BYTES: u64 = (512 << 10) + 67;

/// Starts heddle and Open vSwitch on one link. Also returns the containers behind Open vSwitch.
fn start(plan: Plan) -> (Testbed, Ovs, Vec<Container>) {
    let mut testbed = Testbed::prepare(plan);
    let (ovs, peers) = start_ovs(&testbed, (&testbed.add_lan(1500, &[]), NIC_PEER), &VLANS);
    testbed.launch_with_parent();
    (testbed, ovs, peers)
}

/// Starts Open vSwitch in a namespace, with one of its devices as a trunk of these VLANs, the first
/// of which is native. Also returns a container in each VLAN.
pub(super) fn start_ovs(
    testbed: &Testbed,
    (host, device): (&Container, &str),
    vlans: &[Vlan],
) -> (Ovs, Vec<Container>) {
    let ovs = Ovs::start(testbed.lab(), host, &[]).unwrap();
    let vids = Vec::from_iter(vlans[1..].iter().map(|(vid, ..)| vid.to_string())).join(",");
    ovs.plug(device, &["vlan_mode=native-untagged", "tag=1", &format!("trunks={vids}")]).unwrap();
    let peers = Vec::from_iter((1..).zip(vlans).map(|(network, (vid, _, name))| {
        let peer = ovs.station(testbed.lab(), host, name, &[&format!("tag={vid}")]).unwrap();
        add_addresses(&peer, DEVICE, &Plan::addresses_of(network, PEER_LAST_OCTET));
        peer
    }));
    (ovs, peers)
}

/// For each VLAN, the client-server pairs from heddle's container to the container behind Open
/// vSwitch.
pub(super) fn vlan_pairs<'a>(
    testbed: &'a Testbed,
    peers: &'a [Container],
) -> impl Iterator<Item = Pair<'a>> {
    (1..).zip(VLANS).zip(peers).flat_map(|((network, (_, port, _)), peer)| {
        let (client, server) = (testbed.netns(port), peer.netns());
        Plan::addresses_of(network, PEER_LAST_OCTET).map(|address| Pair { client, server, address })
    })
}

fn open_sockets(testbed: &Testbed, peers: &[Container]) -> Vec<(Raw, Option<u16>)> {
    let sockets = VLANS.iter().zip(peers).flat_map(|((vid, port, _), peer)| {
        [testbed.netns(port), peer.netns()].map(|netns| (Raw::open(netns, DEVICE), Some(*vid)))
    });
    sockets.collect()
}

/// A broadcast from each container reaches exactly the others in its VLAN, and is tagged on a
/// trunk.
fn check_floods(sockets: &mut [(Raw, Option<u16>)]) {
    let mut expected = vec![Vec::new(); sockets.len()];
    for sender in 0..sockets.len() {
        for (vid, ..) in VLANS.iter().filter(|(vid, ..)| is_in_vlan(sockets[sender].1, *vid)) {
            let frame_for = |to: usize| broadcast_frame(sender, *vid, sockets[to].1);
            sockets[sender].0.send(&frame_for(sender), Offload::PLAIN);
            let is_receiver = |to: &usize| *to != sender && is_in_vlan(sockets[*to].1, *vid);
            (0..sockets.len()).filter(is_receiver).for_each(|to| expected[to].push(frame_for(to)));
        }
    }
    for (index, (expected, (socket, _))) in expected.iter_mut().zip(sockets).enumerate() {
        expected.sort();
        assert!(socket.receive(&MAC_PREFIX, expected.len()) == *expected, "to {index}");
    }
}

fn is_in_vlan(socket: Option<u16>, vid: u16) -> bool {
    socket.is_none_or(|vlan| vlan == vid)
}

/// The prefix of the source MACs of the flooded frames.
const MAC_PREFIX: [u8; 4] = [2, 0x67, 0, 3];

/// A sender's broadcast frame in VLAN `vid`, as a receiver in VLAN `to` sees it. `to` is `None` for
/// a receiver on a trunk.
fn broadcast_frame(sender: usize, vid: u16, to: Option<u16>) -> Vec<u8> {
    let [case, vid_byte] = [sender.to_le_bytes()[0], vid.to_le_bytes()[0]];
    let [a, b, c, d] = MAC_PREFIX;
    let tag: &[Tag] = if to.is_none() && vid != 1 { &[(C_TAG, vid)] } else { &[] };
    test_frame([[0xff; 6], [a, b, c, d, case, vid_byte]], sender, tag)
}

/// In each VLAN, checks ping and verified TCP in both directions between the containers of both
/// switches.
fn check_traffic(testbed: &Testbed, peers: &[Container]) {
    // During the start, frames can be flooded to a port that is not up yet.
    let failed_at_start = testbed.drops("port_failed");
    for pair in vlan_pairs(testbed, peers) {
        wait_for_tcp(&pair);
        pair.client.assert_pings(pair.address, 1400);
        transfer_both_ways(&pair, 1, TRANSFER_BYTES);
    }
    testbed.assert_no_drops(&["no_memory", "bad_offload", "too_big", "queue_full"]);
    assert_eq!(testbed.drops("port_failed"), failed_at_start);
}
