//! Checksum offload on the underlay device, which applies to the outer packet.

use dataplane::offload::{Capabilities, Checksum, Offload};
use dataplane::wire::checksum::Sum;

use crate::bench::{Bench, UNDERLAY, mac, v4};
use crate::frames::{tcp, udp};
use crate::overlay::{THERE, overlay_over_v4, vxlan_from};

/// Where the inner frame begins, and in an outer packet the UDP header and its checksum.
const INNER: usize = 50;
const UDP: u16 = 34;
const OUTER_CHECKSUM: std::ops::Range<usize> = 40..42;

#[test]
fn inner_checksums_are_complete_though_the_device_could_complete_outer_ones() {
    let mut bench = Bench::with(overlay_over_v4);
    let whole = tcp(1, 70, 67);
    let mut partial = whole.clone();
    let pseudo = Sum::of(&whole[26..34]).combine(Sum::word(6)).combine(Sum::word(87));
    partial[50..52].copy_from_slice(&pseudo.fold().to_bytes());
    let offload =
        Offload { checksum: Checksum::Partial, csum_start: 34, csum_offset: 16, ..Offload::PLAIN };
    for takes in [Capabilities { checksum: true, ..Capabilities::default() }, Capabilities::VNET] {
        bench.replace(UNDERLAY, takes);
        let fate = bench.send_with(1, &partial, offload);
        assert_eq!(fate.ports(), [UNDERLAY.0]);
        let (_, outer, left) = &fate.out[0];
        assert_eq!(outer[INNER..], whole);
        assert_ne!(left.checksum, Checksum::Partial, "nothing is owed");
    }
}

#[test]
fn an_outer_checksum_is_summed_up_unless_the_device_vouches_for_it() {
    let mut bench = Bench::with(overlay_over_v4);
    let inner = udp(mac(70), mac(1), v4(70), 67);
    let mut packet = vxlan_from(THERE[0], &inner);
    assert_eq!(bench.send(UNDERLAY.0, &packet).only(1), inner);
    packet[OUTER_CHECKSUM].copy_from_slice(&[0x12, 0x34]);
    assert_eq!(bench.send(UNDERLAY.0, &packet).dropped, ["outer_checksum"]);
    for checksum in [Checksum::Partial, Checksum::Verified] {
        let offload = Offload { checksum, csum_start: UDP, csum_offset: 6, ..Offload::PLAIN };
        assert_eq!(bench.send_with(UNDERLAY.0, &packet, offload).only(1), inner);
    }
}
