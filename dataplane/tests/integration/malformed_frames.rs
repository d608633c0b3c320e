//! Arbitrary input: nothing in `wire` panics, and every planned segmentation can be written.

use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::gro::Run;
use dataplane::wire::gso::{Finish, Segmentation};
use dataplane::wire::layers::Layers;
use dataplane::wire::{checksum, vnet};
use proptest::prelude::*;

use crate::packets::{GsoSpec, any_spec};

proptest! {
    #[test]
    fn corrupted_gso_packets_never_cause_a_panic(
        spec in any_spec(),
        changes in prop::collection::vec((0usize..120, any::<u8>()), 0..4),
        kept_len in prop_oneof![3 => Just(usize::MAX), 1 => 0usize..200],
        header in any::<[u8; vnet::HEADER_LEN]>(),
        is_offload_valid in any::<bool>(),
    ) {
        let (mut frame, mut offload) = GsoSpec { payload_len: spec.payload_len.min(4000), ..spec }.build();
        for (offset, value) in changes {
            if let Some(byte) = frame.get_mut(offset) {
                *byte = value;
            }
        }
        frame.truncate(kept_len);
        if !is_offload_valid {
            let header: vnet::Header = zerocopy::transmute!(header);
            offload = header.to_offload(frame.len()).unwrap_or(Offload { gso: Gso::Udp, ..offload });
        }
        run_all_parsers(frame, offload);
    }

    #[test]
    fn random_bytes_never_panic_the_parsers(
        mut frame in prop::collection::vec(any::<u8>(), 0..257), ethertype in 0usize..4,
    ) {
        if frame.len() > 14 {
            let header_prefixes = [[0x08, 0, 0x45], [0x86, 0xdd, 0x60], [0x81, 0, 0], [0x88, 0xa8, 0]];
            frame[12..15].copy_from_slice(&header_prefixes[ethertype]);
        }
        for gso in [Gso::None, Gso::Tcp4, Gso::Tcp6, Gso::Udp] {
            for checksum in [Checksum::Unverified, Checksum::Verified] {
                run_all_parsers(frame.clone(), Offload { checksum, gso, gso_size: 67, ..Offload::PLAIN });
            }
        }
    }
}

fn run_all_parsers(mut frame: Vec<u8>, mut offload: Offload) {
    if let Some(layers) = Layers::of(&frame) {
        assert!(layers.l3 < layers.l4 && layers.l4 <= layers.end && layers.end <= frame.len());
        checksum::verify(&frame, &layers);
    }
    if let Ok(plan) = Segmentation::plan(&frame, offload) {
        let mut buffer = vec![0; plan.segment_len()];
        for index in 0..plan.count() {
            plan.write(index, &frame, &mut buffer, Finish::Complete).unwrap();
            plan.write(index, &frame, &mut buffer, Finish::Partial).unwrap();
        }
    }
    if let Some(mut run) = Run::start(&frame, offload) {
        let _ = (0..257).all(|_| run.is_open() && run.accept(&frame, offload).is_some());
        let length = run.frame_len();
        assert!(length <= 65_535);
        run.finish(&mut frame);
    }
    vnet::Header::from_offload(offload, &frame);
    if checksum::complete(&mut frame, &mut offload).is_ok() {
        assert_ne!(offload.checksum, Checksum::Partial);
    }
}
