//! Flows to and from peers. A test run has no tunnel key, so those from peers are read from the table.

use std::sync::Arc;

use dataplane::flows::Entry;
use dataplane::ids::Vni;
use dataplane::wire::tcp::ACK;
use pipelines::tables::{Role, Tables};

use super::harness::Offloaded;
use super::segment;
use crate::bench::{Bench, TUNNELS, UNDERLAY, mac, v4};
use crate::overlay::{THERE, VNI, overlay_over_v4, vxlan_from};
use crate::policy::{ANY, rule};

#[test]
fn a_flow_names_its_peer_and_vni_and_keeps_the_inner_frame() {
    let offloaded = both_ways(|_| ());
    let tunnel = Some((THERE[0].parse().unwrap(), Vni::new(VNI).unwrap()));
    let live = offloaded.programs.table().entries().map(|entry| entry.decision());
    let mut ends: Vec<_> = live.map(|one| [one.matched.tunnel(), one.result.tunnel()]).collect();
    ends.sort_by_key(|[from, _]| from.is_some());
    assert_eq!(ends, [[None, tunnel], [tunnel, None]]);
    assert_eq!(offloaded.run(0, &frame([0, 70], 1410)), Some(frame([0, 70], 1410)));
    assert_eq!(offloaded.run(0, &frame([0, 70], 1411)), None);
}

#[test]
fn encryption_a_removed_peer_and_a_new_vni_revoke_both_directions() {
    let changes: [fn(&mut Tables); 3] = [
        encrypt,
        |tables| *tables.ports.row_mut(TUNNELS[0].index()) = Default::default(),
        |tables| {
            let (old, new) = (Vni::new(VNI), Vni::new(VNI + 1));
            let segment = tables.vnis.find(old).unwrap();
            tables.vnis.remove(old);
            tables.vnis.insert(new, segment);
            let Role::Tunnel(tunnel) = &mut tables.ports.row_mut(TUNNELS[0].index()).role else {
                panic!()
            };
            Arc::make_mut(tunnel).networks[0].vni = new.unwrap();
        },
    ];
    for change in changes {
        let mut offloaded = both_ways(|_| ());
        offloaded.change(|_| ());
        assert_eq!(offloaded.flows(), 2);
        offloaded.change(change);
        assert_eq!((offloaded.flows(), offloaded.run(0, &frame([0, 70], 0))), (0, None));
    }
}

#[test]
fn an_encrypted_network_and_a_spoofing_peer_get_no_flow() {
    let mut offloaded = both_ways(encrypt);
    assert_eq!(offloaded.flows(), 0);
    offloaded.change(overlay_over_v4);
    offloaded.bench.send(UNDERLAY.0, &vxlan_from(THERE[1], &frame([70, 0], 0)));
    assert_eq!(offloaded.flows(), 0);
}

#[test]
fn a_sender_with_an_acl_has_a_flow_only_if_checksums_are_validated() {
    let mut offloaded = both_ways(|tables| rule(tables, 0, &[ANY]));
    assert!(offloaded.send(0, &frame([0, 70], 0)));
    offloaded.disable_checksum_validation();
    offloaded.bench.send(UNDERLAY.0, &vxlan_from(THERE[0], &frame([70, 0], 0)));
    let live = offloaded.programs.table().entries().filter(Entry::is_live);
    let from_peer: Vec<_> = live.map(|entry| entry.decision().matched.tunnel().is_some()).collect();
    assert_eq!(from_peer, [true]);
}

/// An overlay whose workers have seen a packet from endpoint 0 to remote 70, and one back.
fn both_ways(change: impl FnOnce(&mut Tables)) -> Offloaded {
    let mut bench = Bench::with(overlay_over_v4);
    bench.change(change);
    let mut offloaded = Offloaded::new(bench);
    assert!(!offloaded.send(0, &frame([0, 70], 0)));
    offloaded.bench.send(UNDERLAY.0, &vxlan_from(THERE[0], &frame([70, 0], 0)));
    offloaded
}

fn encrypt(tables: &mut Tables) {
    let Role::Tunnel(tunnel) = &mut tables.ports.row_mut(TUNNELS[0].index()).role else { panic!() };
    Arc::make_mut(tunnel).networks[0].sealed = true;
}

fn frame(endpoints: [u8; 2], payload: usize) -> Vec<u8> {
    let ends = endpoints.map(|own| (v4(own).into(), 40_000 + u16::from(own)));
    segment(endpoints.map(mac), ends, Some(ACK), payload)
}
