//! Checksum offload on the underlay device, which applies to the outer packet.

use dataplane::offload::Capabilities;

use crate::prelude::*;

/// The offsets of the inner frame, the outer UDP header and its checksum.
const INNER_OFFSET: usize = 50;
const UDP_START: u16 = 34;
const OUTER_CHECKSUM: std::ops::Range<usize> = 40..42;

#[test]
fn inner_checksum_is_completed_even_if_the_underlay_has_offload() {
    let mut bench = Bench::with(overlay_over_v4);
    let original = tcp(1, 70, 67);
    let (partial, offload) = with_partial_checksum(original.clone(), 16);
    for capabilities in
        [Capabilities { checksum: true, ..Capabilities::default() }, Capabilities::VNET]
    {
        bench.replace(UNDERLAY, capabilities);
        let outcome = bench.send_with(1, &partial, offload);
        assert_eq!(outcome.ports(), [UNDERLAY.0]);
        let (_, outer, pending) = &outcome.out[0];
        assert_eq!(outer[INNER_OFFSET..], original);
        assert_ne!(pending.checksum, Checksum::Partial, "no checksum is left to the device");
    }
}

#[test]
fn outer_checksum_is_verified_unless_the_device_has_done_so() {
    let mut bench = Bench::with(overlay_over_v4);
    let inner = udp(mac(70), mac(1), v4(70), 67);
    let mut packet = vxlan_from(PEERS[0], &inner);
    assert_eq!(bench.send(UNDERLAY.0, &packet).only(1), inner);
    packet[OUTER_CHECKSUM].copy_from_slice(&[0x12, 0x34]);
    assert_eq!(bench.send(UNDERLAY.0, &packet).dropped, ["outer_checksum"]);
    for checksum in [Checksum::Partial, Checksum::Verified] {
        let offload = Offload { checksum, csum_start: UDP_START, csum_offset: 6, ..Offload::PLAIN };
        assert_eq!(bench.send_with(UNDERLAY.0, &packet, offload).only(1), inner);
    }
}
