//! Offloaded flows to and from peers. `BPF_PROG_TEST_RUN` cannot supply tunnel metadata, so flows
//! from peers are checked by reading the flow table.

use pipelines::tables::SegmentFlags;

use super::harness::Offloaded;
use crate::prelude::*;

#[test]
fn offloaded_tunnel_flow_records_peer_and_vni_and_leaves_the_inner_frame_unchanged() {
    netdev::require_root!();
    let offloaded = with_both_directions(|_| ());
    let tunnel = Some((ip(PEERS[0]), Vni::new(VNI).unwrap()));
    let flows = offloaded.flow_entries().map(|entry| entry.decision());
    let mut decap_encap =
        Vec::from_iter(flows.map(|flow| [flow.matched.tunnel(), flow.result.tunnel()]));
    decap_encap.sort_by_key(|[from, _]| from.is_some());
    assert_eq!(decap_encap, [[None, tunnel], [tunnel, None]]);
    assert_eq!(offloaded.run_tc(0, &frame([0, 70], 1410)), Some(frame([0, 70], 1410)));
    assert_eq!(offloaded.run_tc(0, &frame([0, 70], 1411)), None);
}

#[test]
fn tunnel_flows_are_revoked_by_encryption_peer_removal_or_a_new_vni() {
    netdev::require_root!();
    let changes: [fn(&mut Tables); 3] = [
        enable_encryption,
        |tables| *tables.port_mut(TUNNELS[0].0) = Default::default(),
        |tables| {
            let (old, new) = (Vni::new(VNI), Vni::new(VNI + 1));
            let segment = tables.vnis.find(old).unwrap();
            tables.vnis.remove(old);
            tables.vnis.insert(new, segment);
            change_tunnel(tables, TUNNELS[0], |tunnel| tunnel.networks[0].vni = new.unwrap());
        },
    ];
    for change in changes {
        let mut offloaded = with_both_directions(|_| ());
        offloaded.revalidate();
        assert_eq!(offloaded.flows(), 2);
        offloaded.change(change);
        assert_eq!((offloaded.flows(), offloaded.run_tc(0, &frame([0, 70], 0))), (0, None));
    }
}

#[test]
fn encrypted_and_spoofed_tunnel_traffic_is_not_offloaded() {
    netdev::require_root!();
    let mut offloaded = with_both_directions(enable_encryption);
    assert_eq!(offloaded.flows(), 0);
    offloaded.change(overlay_over_v4);
    offloaded.bench.receive(&vxlan_from(PEERS[1], &frame([70, 0], 0)));
    assert_eq!(offloaded.flows(), 0);
}

#[test]
fn sender_with_an_acl_is_offloaded_only_if_the_kernel_validates_checksums() {
    netdev::require_root!();
    let mut offloaded = with_both_directions(|tables| set_acl(tables, 0, &[ANY]));
    assert!(offloaded.send(0, &frame([0, 70], 0)));
    offloaded.disable_checksum_validation();
    offloaded.bench.receive_from_peer(&frame([70, 0], 0));
    let [flow] = offloaded.live_flows()[..] else { panic!("{:?}", offloaded.live_flows()) };
    assert!(flow.matched.tunnel().is_some(), "only the flow from the peer remains");
    // The fast path would not tell conntrack what that flow has forwarded.
    offloaded.bench.switch().disable_cache();
    assert!(!offloaded.send(0, &frame([0, 70], 0)));
    assert_eq!((offloaded.bench.switch().fast_path_packets(), offloaded.flows()), (0, 1));
}

#[test]
fn flows_follow_an_address_that_moves_between_peers_with_its_first_frame() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(Bench::with(overlay_over_v4).and(|tables| {
        let network = tables.segment_mut(SECURED);
        (network.guarded, network.flags) = (false, SegmentFlags::LEARNS_FROM_PEERS);
        TUNNELS.iter().for_each(|tunnel| tables.port_mut(tunnel.0).mac_limit = MAC_LIMIT);
    }));
    for peer in [PEERS[0], PEERS[1], PEERS[0]] {
        offloaded.bench.receive(&vxlan_from(peer, &frame([99, 0], 0)));
        assert!(!offloaded.send(0, &frame([0, 99], 0)) && offloaded.send(0, &frame([0, 99], 0)));
        let flows = offloaded.live_flows();
        let tunnels =
            flows.iter().filter_map(|flow| flow.matched.tunnel().or(flow.result.tunnel()));
        assert_eq!(Vec::from_iter(tunnels.map(|(address, _)| address)), [ip(peer); 2]);
    }
}

/// Creates an overlay switch with offloaded flows from local endpoint 0 to remote endpoint 70 and
/// back.
fn with_both_directions(change: impl FnOnce(&mut Tables)) -> Offloaded {
    let mut offloaded = Offloaded::new(Bench::with(overlay_over_v4).and(change));
    assert!(!offloaded.send(0, &frame([0, 70], 0)));
    offloaded.bench.receive_from_peer(&frame([70, 0], 0));
    offloaded
}

fn enable_encryption(tables: &mut Tables) {
    change_tunnel(tables, TUNNELS[0], |tunnel| tunnel.networks[0].encrypted = true);
}

fn frame(endpoints: [u8; 2], payload: usize) -> Vec<u8> {
    let tuple = endpoints.map(|endpoint| (v4(endpoint).into(), 40_000 + u16::from(endpoint)));
    segment(endpoints.map(mac), tuple, Some(ACK), payload)
}
