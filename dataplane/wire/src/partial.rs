//! Detects partial checksums that the device does not report, and validates those that it does.
//!
//! A kernel that transmits on a veth leaves the layer 4 checksum to the device, and the veth never
//! completes it: the field holds only the pseudo-header's sum. A virtio-net header would report
//! that, but AF_XDP and UDP sockets do not, so the field is compared with that sum. Paravirtual
//! devices (virtio-net, Xen's netfront) also pass such packets between the guests of one
//! hypervisor.

use zerocopy::FromBytes;

use super::checksum::{complete, pseudo_sum, verify};
use super::layers::Layers;
use super::{ethernet, protocol, tcp, udp, vxlan};
use crate::offload::{Checksum, Offload};

/// The maximum number of VLAN tags that are skipped: a trunk port's tag, a service tag and a
/// customer tag.
const MAX_TAGS: usize = 3;

/// Detects a partial TCP or UDP checksum, and returns the frame's offload state.
///
/// A complete checksum equals the pseudo-header's sum once in 65,536 packets; verifying the packet
/// distinguishes that case. Fragments are complete, since a kernel completes the checksum before it
/// fragments. SCTP is not recognised, and [`recognise_in_tunnel`] handles VXLAN.
#[inline]
pub fn recognise(frame: &[u8]) -> Offload {
    match find_pseudo_header_sum(frame, 0) {
        None => Offload::PLAIN,
        Some((layers, _)) if verify(frame, &layers) => {
            Offload { checksum: Checksum::Verified, ..Offload::PLAIN }
        }
        Some((_, partial)) => partial,
    }
}

/// Detects a partial inner TCP or UDP checksum in a VXLAN packet, and returns its offload state
/// with offsets from the outer frame's start. `None` for any other frame.
///
/// A complete checksum that happens to equal the pseudo-header's sum is also reported as partial.
/// That is harmless, because completing it gives the same value.
#[inline]
pub fn recognise_in_tunnel(frame: &[u8]) -> Option<Offload> {
    find_inner_partial_checksum(frame).map(|(_, partial)| partial)
}

/// Completes the partial inner checksum of a VXLAN packet, and returns whether it did.
///
/// The sender computed the outer checksum as if the inner one were complete (local checksum
/// offload, `Documentation/networking/checksum-offloads.rst`). If completion would leave the outer
/// checksum wrong, the datagram is not such a packet and is left unchanged.
#[inline]
pub fn complete_in_tunnel(frame: &mut [u8]) -> bool {
    let Some((outer, mut partial)) = find_inner_partial_checksum(frame) else { return false };
    let field_start = usize::from(partial.csum_start) + usize::from(partial.csum_offset);
    let old_field = [frame[field_start], frame[field_start + 1]];
    let has_no_checksum = frame[outer.l4 + usize::from(udp::CHECKSUM_OFFSET)..][..2] == [0, 0];
    let is_completed = complete(&mut frame[..outer.end], &mut partial).is_ok()
        && (has_no_checksum || verify(frame, &outer));
    if !is_completed {
        frame[field_start..field_start + 2].copy_from_slice(&old_field);
    }
    is_completed
}

/// For a VXLAN packet with a partial inner checksum: the outer header offsets, and the offload
/// state of the inner checksum.
#[inline(always)]
fn find_inner_partial_checksum(frame: &[u8]) -> Option<(Layers, Offload)> {
    let outer = Layers::of(frame)?;
    if outer.protocol != protocol::UDP || outer.fragment {
        return None;
    }
    let payload = frame.get(outer.l4 + udp::HEADER_LEN..outer.end)?;
    let (header, inner) = vxlan::Header::ref_from_prefix(payload).ok()?;
    header.vni()?;
    let (layers, partial) = find_pseudo_header_sum(inner, outer.end - inner.len())?;
    (layers.end == inner.len()).then_some((outer, partial))
}

/// If a frame's checksum field holds only the pseudo-header's sum, returns its header offsets and
/// its offload state as a partial checksum. `offset` is the length of any outer headers before the
/// frame.
#[inline(always)]
fn find_pseudo_header_sum(frame: &[u8], offset: usize) -> Option<(Layers, Offload)> {
    let layers = Layers::of(frame).filter(|layers| !layers.fragment)?;
    let (csum_offset, length) = checksum_field(frame, &layers)?;
    let checksum_bytes = frame.get(layers.l4 + usize::from(csum_offset)..)?.first_chunk()?;
    if *checksum_bytes != pseudo_sum(frame, &layers, length).fold().to_bytes() {
        return None;
    }
    let checksum = Checksum::Partial;
    let csum_start = u16::try_from(offset + layers.l4).ok()?;
    Some((layers, Offload { checksum, csum_start, csum_offset, ..Offload::PLAIN }))
}

/// Whether the offsets of a partial checksum, if the frame has one, point at the layer 4 checksum
/// field.
///
/// heddle or a NIC writes the checksum after filtering, and the sender controls its value, so at
/// any other offset it could overwrite addresses, ports or flags. In a tunnel, the offsets may
/// refer to the inner packet.
#[inline]
pub fn is_in_place(frame: &[u8], offload: Offload) -> bool {
    if offload.checksum != Checksum::Partial {
        return true;
    }
    let ethertype_after = |tags_len: usize| {
        let (header, _) = ethernet::Header::ref_from_prefix(frame.get(tags_len..)?).ok()?;
        Some((tags_len, header.ethertype.get())).filter(|(_, kind)| !ethernet::is_tag(*kind))
    };
    let mut ethertypes =
        (0..=MAX_TAGS).filter_map(|tags| ethertype_after(tags * ethernet::TAG_LEN));
    let Some((tags_len, ethertype)) = ethertypes.next() else { return false };
    let (l4, protocol) = match (ethertype, Layers::of(&frame[tags_len..])) {
        (_, Some(Layers { l4, protocol, fragment: false, .. })) => (l4, protocol),
        (ethernet::IPV4 | ethernet::IPV6 | ethernet::ARP, _) => return false,
        _ => (ethernet::HEADER_LEN, protocol::NO_NEXT_HEADER),
    };
    let Some(start) = usize::from(offload.csum_start).checked_sub(tags_len + l4) else {
        return false;
    };
    let csum_location = (start, offload.csum_offset);
    match protocol {
        protocol::TCP => csum_location == (0, tcp::CHECKSUM_OFFSET),
        protocol::UDP => csum_location == (0, udp::CHECKSUM_OFFSET) || start >= udp::HEADER_LEN,
        // SCTP's checksum is at offset 8 of its header (RFC 9260, 3.1).
        protocol::SCTP => csum_location == (0, 8),
        protocol::ICMP | protocol::ICMPV6 | protocol::IGMP => csum_location == (0, 2),
        _ => true,
    }
}

/// The checksum field's offset in the layer 4 header, and the length for the pseudo-header.
#[inline(always)]
fn checksum_field(frame: &[u8], layers: &Layers) -> Option<(u16, u16)> {
    let layer4 = frame.get(layers.l4..layers.end)?;
    let length = u16::try_from(layer4.len()).ok()?;
    match layers.protocol {
        protocol::TCP if layer4.len() >= tcp::HEADER_LEN => Some((tcp::CHECKSUM_OFFSET, length)),
        // Use the length from the IP header: in packets from a kernel, UDP's own length field has
        // the same value.
        protocol::UDP if layer4.len() >= udp::HEADER_LEN => Some((udp::CHECKSUM_OFFSET, length)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{checksum, testing};

    /// The description of a test frame, built by etherparse with a valid checksum.
    #[derive(Clone, Debug)]
    struct FrameSpec {
        v6: bool,
        tcp: bool,
        tagged: bool,
        payload: Vec<u8>,
    }

    impl FrameSpec {
        fn complete_frame(&self) -> Vec<u8> {
            let protocol = if self.tcp { protocol::TCP } else { protocol::UDP };
            let frame = testing::frame(self.v6, protocol, &self.payload);
            if self.tagged { testing::with_vlan_tag(&frame) } else { frame }
        }

        /// The frame with a partial checksum, as a kernel passes it to a device.
        fn partial_frame(&self) -> (Vec<u8>, Offload) {
            let mut frame = self.complete_frame();
            let layers = Layers::of(&frame).unwrap();
            let (csum_offset, length) = checksum_field(&frame, &layers).unwrap();
            let sum = pseudo_sum(&frame, &layers, length).fold().to_bytes();
            let field_start = layers.l4 + usize::from(csum_offset);
            frame[field_start..field_start + 2].copy_from_slice(&sum);
            (frame, testing::partial_offload(layers.l4.try_into().unwrap(), csum_offset))
        }
    }

    fn any_spec() -> impl Strategy<Value = FrameSpec> {
        let payload = prop::collection::vec(any::<u8>(), 0..1500);
        (any::<bool>(), any::<bool>(), any::<bool>(), payload)
            .prop_map(|(v6, tcp, tagged, payload)| FrameSpec { v6, tcp, tagged, payload })
    }

    /// Builds a frame whose two payload bytes make its complete checksum equal the pseudo-header's
    /// sum, so that it looks partial.
    fn ambiguous_frame(v6: bool, tcp: bool) -> Vec<u8> {
        let spec_with =
            |word: u16| FrameSpec { v6, tcp, tagged: false, payload: word.to_be_bytes().into() };
        let is_ambiguous = |spec: &FrameSpec| spec.complete_frame() == spec.partial_frame().0;
        (0..=u16::MAX).map(spec_with).find(is_ambiguous).unwrap().complete_frame()
    }

    #[test]
    fn complete_checksum_that_looks_partial_is_reported_as_verified() {
        for (v6, tcp) in [(false, true), (true, true), (false, false), (true, false)] {
            let verified = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
            assert_eq!(recognise(&ambiguous_frame(v6, tcp)), verified, "v6 {v6}, tcp {tcp}");
        }
    }

    #[test]
    fn fragments_zero_checksums_and_truncated_frames_are_not_detected_as_partial() {
        let udp = FrameSpec { v6: false, tcp: false, tagged: false, payload: vec![7; 67] };
        let (frame, _) = udp.partial_frame();
        let mut fragment = frame.clone();
        fragment[20] |= 0x20;
        assert_eq!(recognise(&fragment), Offload::PLAIN);
        let mut no_checksum = frame.clone();
        no_checksum[40..42].fill(0);
        assert_eq!(recognise(&no_checksum), Offload::PLAIN);
        for length in 0..frame.len() {
            assert_eq!(recognise(&frame[..length]), Offload::PLAIN, "truncated to {length} bytes");
        }
    }

    /// Encapsulates `inner` in VXLAN. The outer UDP checksum is computed as if the payload were
    /// `summed_bytes`, or is zero for `None`.
    fn encapsulate(inner: &[u8], summed_bytes: Option<&[u8]>, v6: bool) -> Vec<u8> {
        let payload = [&[8, 0, 0, 0, 0, 0, 67, 0], summed_bytes.unwrap_or(inner)].concat();
        let mut frame = FrameSpec { v6, tcp: false, tagged: false, payload }.complete_frame();
        let start = frame.len() - inner.len();
        frame[start..].copy_from_slice(inner);
        if summed_bytes.is_none() {
            frame[start - 10..start - 8].fill(0);
        }
        frame
    }

    proptest! {
        #[test]
        fn partial_checksums_inside_vxlan_are_completed(
            spec in any_spec(), v6 in any::<bool>(), has_checksum in any::<bool>(),
        ) {
            let (complete_frame, (partial, offload)) = (spec.complete_frame(), spec.partial_frame());
            prop_assume!(partial != complete_frame);
            let summed_bytes = has_checksum.then_some(&*complete_frame);
            let (mut frame, expected) = (encapsulate(&partial, summed_bytes, v6), encapsulate(&complete_frame, summed_bytes, v6));
            let csum_start = offload.csum_start + if v6 { 70 } else { 50 };
            prop_assert_eq!(recognise_in_tunnel(&frame), Some(Offload { csum_start, ..offload }));
            prop_assert!(complete_in_tunnel(&mut frame));
            prop_assert_eq!(&frame, &expected);
            prop_assert_eq!(recognise_in_tunnel(&frame), None);

            // If the outer checksum is already valid, the payload only looks like a partial
            // checksum, and must stay unchanged.
            let mut lookalike = encapsulate(&partial, Some(&partial), v6);
            prop_assert!(!complete_in_tunnel(&mut lookalike));
            prop_assert_eq!(lookalike, encapsulate(&partial, Some(&partial), v6));
        }

        #[test]
        fn partial_checksums_are_detected_and_complete_correctly(spec in any_spec()) {
            let (mut frame, expected) = spec.partial_frame();
            let mut detected = recognise(&frame);
            // Skips frames whose complete and partial checksums are equal by chance.
            prop_assume!(frame != spec.complete_frame());
            prop_assert_eq!(detected, expected);
            checksum::complete(&mut frame, &mut detected).unwrap();
            prop_assert_eq!(frame, spec.complete_frame());
        }

        #[test]
        fn complete_checksums_are_not_reported_as_partial(spec in any_spec()) {
            prop_assert_ne!(recognise(&spec.complete_frame()).checksum, Checksum::Partial);
        }

        #[test]
        fn detected_checksum_offset_is_always_inside_the_frame(
            mut frame in prop::collection::vec(any::<u8>(), 0..200), v6 in any::<bool>(),
        ) {
            if frame.len() > 24 {
                frame[12..15].copy_from_slice(if v6 { &[0x86, 0xdd, 0x60] } else { &[8, 0, 0x45] });
                frame[if v6 { 20 } else { 23 }] = 17;
            }
            let offload = recognise(&frame);
            let end = usize::from(offload.csum_start) + usize::from(offload.csum_offset) + 2;
            prop_assert!(offload.checksum != Checksum::Partial || end <= frame.len());
        }
    }

    #[test]
    fn partial_checksum_offset_must_point_at_the_l4_checksum_field() {
        let accepts = |frame: &[u8], start: usize, offset| {
            is_in_place(frame, testing::partial_offload(start.try_into().unwrap(), offset))
        };
        for bits in 0..8 {
            let [v6, tcp, tagged] = [1, 2, 4].map(|bit| bits & bit != 0);
            let mut frame = FrameSpec { v6, tcp, tagged, payload: vec![7; 67] }.complete_frame();
            let (l4, expected) = (Layers::of(&frame).unwrap().l4, if tcp { 16 } else { 6 });
            let positions =
                (0..l4 + 8).flat_map(|start| (0..20).map(move |offset| (start, offset)));
            let accepted = positions.filter(|&(start, offset)| accepts(&frame, start, offset));
            assert_eq!(accepted.collect::<Vec<_>>(), [(l4, expected)]);
            assert_eq!(accepts(&frame, l4 + 50, 16), !tcp, "inside of a tunnel");
            frame.splice(12..12, [0x88, 0xa8, 0, 7, 0x81, 0, 0, 9]);
            assert!(accepts(&frame, l4 + 8, expected) && !accepts(&frame, l4, expected));
            assert!(!accepts(&frame[..frame.len() - 1], l4 + 8, expected), "it is not whole");
        }
        // A partial checksum behind an MPLS header is accepted, since heddle cannot parse MPLS to
        // check it. One in an ARP packet is rejected.
        let non_ip_frame = |ethertype: [u8; 2]| [&[2; 12][..], &ethertype, &[0; 67]].concat();
        let mpls = non_ip_frame([0x88, 0x47]);
        assert!(accepts(&mpls, 38, 16) && !accepts(&mpls, 6, 0));
        assert!(!accepts(&non_ip_frame([8, 6]), 28, 0));
    }
}
