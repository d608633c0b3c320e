//! The internet checksum (RFC 1071): sums, sums while copying, updates, completion.

use thiserror::Error;
use zerocopy::FromBytes;

use super::layers::{Layers, Version};
pub use super::sum::{Sum, copy_and_sum, update, update_partial};
use super::{ipv4, ipv6, protocol, udp};
use crate::offload::{Checksum, Offload};

/// The checksum sum of the IPv4 pseudo-header (RFC 9293, 3.1). `length` is the layer 4 length in
/// bytes.
#[inline]
pub fn pseudo_v4(source: [u8; 4], destination: [u8; 4], protocol: u8, length: u16) -> Sum {
    Sum::long(u32::from_be_bytes(source))
        .combine(Sum::long(u32::from_be_bytes(destination)))
        .combine(Sum::word(u16::from(protocol)))
        .combine(Sum::word(length))
}

/// The checksum sum of the IPv6 pseudo-header (RFC 8200, 8.1). `length` is the layer 4 length in
/// bytes.
#[inline]
pub fn pseudo_v6(source: &[u8; 16], destination: &[u8; 16], protocol: u8, length: u32) -> Sum {
    Sum::of(source)
        .combine(Sum::of(destination))
        .combine(Sum::long(u32::from(protocol)))
        .combine(Sum::long(length))
}

/// The pseudo-header sum of the IP packet in `frame`, whose header offsets are `layers`, for a
/// layer 4 length of `length` bytes.
#[inline]
pub(super) fn pseudo_sum(frame: &[u8], layers: &Layers, length: u16) -> Sum {
    let packet = frame.get(layers.l3..).unwrap_or_default();
    let sum = match layers.version {
        Version::V4 => ipv4::Header::ref_from_prefix(packet).ok().map(|(ip, _)| {
            pseudo_v4(ip.source_address, ip.destination_address, layers.protocol, length)
        }),
        Version::V6 => ipv6::Header::ref_from_prefix(packet).ok().map(|(ip, _)| {
            let length = u32::from(length);
            pseudo_v6(&ip.source_address, &ip.destination_address, layers.protocol, length)
        }),
    };
    // The default is unreachable, because the offsets in `layers` always lie within the frame.
    sum.unwrap_or_default()
}

/// A partial checksum whose offsets point out of the frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("checksum at {start} + {offset} does not fit in a frame of {length} bytes")]
pub struct OutOfFrame {
    /// The checksum's start, in bytes from the frame's start.
    pub start: u16,
    /// The field's offset, in bytes from `start`.
    pub offset: u16,
    /// The frame's length in bytes.
    pub length: usize,
}

/// Completes a partial checksum, and marks it [`Checksum::Verified`]. Other checksums are left
/// unchanged.
///
/// # Errors
/// If the offsets point out of the frame, which is left as it was.
#[inline]
pub fn complete(frame: &mut [u8], offload: &mut Offload) -> Result<(), OutOfFrame> {
    if offload.checksum != Checksum::Partial {
        return Ok(());
    }
    let Offload { csum_start: start, csum_offset: offset, .. } = *offload;
    let length = frame.len();
    let summed_bytes = frame.get_mut(usize::from(start)..).unwrap_or_default();
    let sum = Sum::of(summed_bytes);
    let csum_field = summed_bytes
        .get_mut(usize::from(offset)..)
        .and_then(|rest| rest.first_chunk_mut())
        .ok_or(OutOfFrame { start, offset, length })?;
    let checksum = if offset == udp::CHECKSUM_OFFSET { sum.udp_checksum() } else { sum.checksum() };
    *csum_field = checksum.to_bytes();
    offload.csum_start = 0;
    offload.csum_offset = 0;
    offload.checksum = Checksum::Verified;
    Ok(())
}

/// Verifies the TCP, UDP, ICMP or ICMPv6 checksum of an unfragmented packet.
///
/// UDP over IPv4 without a checksum passes. Other protocols fail.
#[inline]
pub fn verify(frame: &[u8], layers: &Layers) -> bool {
    let Some(layer4) = frame.get(layers.l4..layers.end) else { return false };
    let Ok(length) = u16::try_from(layer4.len()) else { return false };
    match (layers.protocol, layers.version) {
        _ if layers.fragment => false,
        (protocol::UDP, version) => verify_udp(frame, layers, layer4, version),
        (protocol::ICMP, Version::V4) => Sum::of(layer4).is_right(),
        (protocol::TCP, _) | (protocol::ICMPV6, Version::V6) => {
            pseudo_sum(frame, layers, length).combine(Sum::of(layer4)).is_right()
        }
        _ => false,
    }
}

/// Verifies a UDP checksum over UDP's own length, which may be less than IP's.
#[inline]
fn verify_udp(frame: &[u8], layers: &Layers, layer4: &[u8], version: Version) -> bool {
    let Ok((header, _)) = udp::Header::ref_from_prefix(layer4) else { return false };
    if header.checksum.get() == 0 {
        return version == Version::V4;
    }
    let length = header.length.get();
    match layer4.get(..usize::from(length)) {
        Some(datagram) if datagram.len() >= udp::HEADER_LEN => {
            pseudo_sum(frame, layers, length).combine(Sum::of(datagram)).is_right()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{frame, naive_sum, partial_offload};

    #[test]
    fn sum_matches_the_example_of_rfc_1071() {
        let sum = Sum::of(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]);
        assert_eq!((sum.fold().get(), sum.checksum().get()), (0xddf2, !0xddf2));
    }

    #[test]
    fn sum_of_all_ones_data_loses_no_carries() {
        for length in [63, 64, 65, 67, 257, 65_535, 1 << 20] {
            let all_ones = vec![0xff; length];
            assert_eq!(Sum::of(&all_ones).fold().get(), naive_sum(&all_ones), "{length} bytes");
        }
        assert_eq!(Sum::ZERO.fold().get(), 0);
        assert_eq!(Sum::quad(u64::MAX).combine(Sum::quad(u64::MAX)).fold().get(), 0xffff);
    }

    #[test]
    fn zero_udp_checksum_is_sent_as_all_ones() {
        let sum = Sum::word(0xffff);
        assert_eq!((sum.checksum().get(), sum.udp_checksum().get()), (0, 0xffff));
        assert_eq!(Sum::word(1).udp_checksum().get(), 0xfffe);
    }

    #[test]
    fn checksum_offset_outside_the_frame_is_rejected() {
        let mut frame = [7; 60];
        for (start, offset) in [(0, 59), (59, 0), (60, 0), (61, 0), (34, 25), (u16::MAX, u16::MAX)]
        {
            let initial_offload = partial_offload(start, offset);
            let mut offload = initial_offload;
            let error = OutOfFrame { start, offset, length: 60 };
            assert_eq!(complete(&mut frame, &mut offload), Err(error));
            assert_eq!((frame, offload), ([7; 60], initial_offload));
        }
    }

    #[test]
    fn completed_udp_checksum_of_zero_is_written_as_all_ones() {
        // A UDP header whose words sum to 0xffff, so that its checksum computes to zero.
        let mut datagram = [0, 1, 0, 2, 0, 8, 0xff, 0xf4];
        complete(&mut datagram, &mut partial_offload(0, 6)).unwrap();
        assert_eq!(datagram[6..], [0xff, 0xff]);
        let mut non_udp = [0xff, 0xf4, 0, 1, 0, 2, 0, 8];
        complete(&mut non_udp, &mut partial_offload(0, 0)).unwrap();
        assert_eq!(non_udp[..2], [0, 0], "another protocol keeps its zero");
    }

    #[test]
    fn only_ipv4_may_lack_a_udp_checksum() {
        for v6 in [false, true] {
            let mut frame = frame(v6, protocol::UDP, b"odd");
            let layers = Layers::of(&frame).unwrap();
            frame[layers.l4 + 6..layers.l4 + 8].fill(0);
            assert_eq!(verify(&frame, &layers), !v6);
        }
    }

    #[test]
    fn transport_checksum_of_a_fragment_fails_verification() {
        let frame = frame(false, protocol::TCP, b"odd");
        let layers = Layers::of(&frame).unwrap();
        assert!(verify(&frame, &layers) && !verify(&frame, &Layers { fragment: true, ..layers }));
    }

    fn any_frame() -> impl Strategy<Value = Vec<u8>> {
        let payload = prop::collection::vec(any::<u8>(), 0..1500);
        (any::<bool>(), 0..3_usize, payload).prop_map(|(v6, index, payload)| {
            let icmp = if v6 { protocol::ICMPV6 } else { protocol::ICMP };
            frame(v6, [protocol::TCP, protocol::UDP, icmp][index], &payload)
        })
    }

    proptest! {
        #[test]
        fn sum_matches_the_reference_implementation(bytes in prop::collection::vec(any::<u8>(), 0..600), start in 0usize..9) {
            let bytes = &bytes[start.min(bytes.len())..];
            prop_assert_eq!(Sum::of(bytes).fold().get(), naive_sum(bytes));
            let mut copy = vec![0; bytes.len()];
            prop_assert_eq!(copy_and_sum(bytes, &mut copy).fold().get(), naive_sum(bytes));
            prop_assert_eq!(copy, bytes);
        }

        #[test]
        fn sums_of_two_halves_combine_at_any_split_offset(
            bytes in prop::collection::vec(any::<u8>(), 1..300), index in any::<prop::sample::Index>(),
        ) {
            let (left, right) = bytes.split_at(index.index(bytes.len()));
            let sum = Sum::of(left).combine(Sum::of(right).at(left.len()));
            prop_assert_eq!(sum.fold().get(), naive_sum(&bytes));
        }

        #[test]
        fn incremental_update_equals_recomputation(
            mut bytes in prop::collection::vec(any::<u8>(), 2..100), word in any::<u16>(),
        ) {
            let (old, original) = (u16::from_be_bytes([bytes[0], bytes[1]]), Sum::of(&bytes));
            bytes[..2].copy_from_slice(&word.to_be_bytes());
            // Skip all-zero cases, where the two one's-complement representations of zero differ. A
            // real header is never all zero.
            prop_assume!(bytes.iter().any(|byte| *byte != 0) && original.fold().get() != 0);
            let (old, new) = (Sum::word(old), Sum::word(word));
            prop_assert_eq!(update(original.checksum(), old, new), Sum::of(&bytes).checksum());
            prop_assert_eq!(update_partial(original.fold(), old, new), Sum::of(&bytes).fold());
        }

        #[test]
        fn valid_frames_verify_and_bit_flips_are_detected(
            mut frame in any_frame(), index in any::<prop::sample::Index>(), bit in 0u32..8,
        ) {
            let layers = Layers::of(&frame).unwrap();
            prop_assert!(verify(&frame, &layers));
            let index = layers.l4 + index.index(layers.end - layers.l4);
            frame[index] ^= 1 << bit;
            let is_zeroed = layers.protocol == protocol::UDP && frame[layers.l4 + 6..][..2] == [0, 0];
            let is_in_length = layers.protocol == protocol::UDP && (layers.l4 + 4..layers.l4 + 6).contains(&index);
            prop_assert!(is_zeroed || is_in_length || !verify(&frame, &layers));
        }

        #[test]
        fn completed_checksum_matches_etherparse(frame in any_frame()) {
            let layers = Layers::of(&frame).unwrap();
            let csum_offset = match layers.protocol {
                protocol::TCP => 16,
                protocol::UDP => 6,
                _ => 2,
            };
            let length = u16::try_from(layers.end - layers.l4).unwrap();
            let pseudo_header_sum = if layers.protocol == protocol::ICMP { Sum::ZERO } else { pseudo_sum(&frame, &layers, length) };
            let (mut completed, mut offload) = (frame.clone(), partial_offload(layers.l4.try_into().unwrap(), csum_offset));
            completed[layers.l4 + usize::from(csum_offset)..][..2].copy_from_slice(&pseudo_header_sum.fold().to_bytes());
            complete(&mut completed, &mut offload).unwrap();
            prop_assert_eq!(&completed, &frame);
            prop_assert_eq!(offload, Offload { checksum: Checksum::Verified, ..Offload::PLAIN });
        }
    }
}
