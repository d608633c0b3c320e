//! Inserts and removes a packet's outermost VLAN tag in place. Only the MAC addresses are moved,
//! into or out of the headroom.

use crate::memory::{Layers, Packet};
use crate::offload::{Checksum, Offload};
use crate::wire::ethernet::{self, TAG_LEN};
use crate::wire::vlan::Tag;

/// Inserts an outermost tag, and adjusts the layer and partial-checksum offsets. A transport header
/// whose offset then overflows counts as absent.
///
/// Returns `None` and changes nothing if the packet has no Ethernet header, no headroom, or an
/// impossible checksum offset.
#[inline]
pub fn push(packet: &mut Packet, tag: Tag) -> Option<()> {
    if packet.len() < ethernet::HEADER_LEN {
        return None;
    }
    let offload = adjust_checksum(packet.offload, |start| start.checked_add(TAG_LEN_U16))?;
    packet.push_front(TAG_LEN_U16)?;
    packet.offload = offload;
    packet.layers = shifted_by_push(packet.layers);
    let frame = packet.data_mut();
    frame.copy_within(TAG_LEN..TAG_LEN + MACS_LEN, 0);
    frame[MACS_LEN..][..2].copy_from_slice(&tag.protocol.to_be_bytes());
    frame[MACS_LEN + 2..][..2].copy_from_slice(&tag.control.to_be_bytes());
    Some(())
}

/// Removes the outermost tag, and adjusts offsets as [`push`] does.
///
/// Returns `None` and changes nothing if the packet has no complete tag, or if a partial checksum
/// starts inside the tag.
#[inline]
pub fn pull(packet: &mut Packet) -> Option<Tag> {
    let tag = Tag::outermost(packet.data())?;
    let is_after_tag = |start: u16| usize::from(start) >= ethernet::HEADER_LEN + TAG_LEN;
    let offload =
        adjust_checksum(packet.offload, |start| is_after_tag(start).then(|| start - TAG_LEN_U16))?;
    packet.data_mut().copy_within(..MACS_LEN, TAG_LEN);
    packet.pull_front(TAG_LEN_U16)?;
    packet.offload = offload;
    packet.layers = shifted_by_pull(packet.layers);
    Some(tag)
}

/// Adjusts the start of a partial checksum; `None` if it is out of range.
#[inline(always)]
fn adjust_checksum(offload: Offload, adjust: impl FnOnce(u16) -> Option<u16>) -> Option<Offload> {
    match offload.checksum {
        Checksum::Partial => Some(Offload { csum_start: adjust(offload.csum_start)?, ..offload }),
        Checksum::Unverified | Checksum::Verified => Some(offload),
    }
}

/// Returns the header offsets after a VLAN tag was inserted. Only the layer 4 offset can overflow.
#[inline(always)]
fn shifted_by_push(layers: Layers) -> Layers {
    let l3 = if layers.l3 == 0 { 0 } else { layers.l3.saturating_add(TAG_LEN_U8) };
    match layers.l4 {
        0 => Layers { l3, ..layers },
        l4 => match l4.checked_add(TAG_LEN_U8) {
            Some(l4) => Layers { l3, l4, ..layers },
            None => Layers { l3, l4: 0, protocol: 0, ..layers },
        },
    }
}

/// The header offsets after a VLAN tag was removed. Zero offsets, which mean absent headers, stay
/// zero.
#[inline(always)]
fn shifted_by_pull(layers: Layers) -> Layers {
    let l3 = layers.l3.saturating_sub(TAG_LEN_U8);
    let l4 = layers.l4.saturating_sub(TAG_LEN_U8);
    Layers { l3, l4, ..layers }
}

/// The length of the two MAC addresses before a tag.
const MACS_LEN: usize = 12;

/// [`TAG_LEN`] in the integer types of the offsets.
const TAG_LEN_U16: u16 = 4;

const TAG_LEN_U8: u8 = 4;
const _: () = assert!(TAG_LEN == TAG_LEN_U16 as usize && TAG_LEN == TAG_LEN_U8 as usize);

#[cfg(test)]
mod tests {
    use etherparse::{LinkExtSlice, PacketBuilder, SlicedPacket, VlanSlice};
    use proptest::prelude::*;

    use super::*;
    use crate::ids::PortId;
    use crate::memory::Kind;
    use crate::offload::Gso;
    use crate::test_packets::{partial_offload, pool};

    fn with_packet<R>(frame: &[u8], test: impl FnOnce(&mut Packet) -> R) -> R {
        let mut pool = pool(1, 1);
        let mut packet = Packet::holding(&mut pool, PortId(3), frame).unwrap();
        let result = test(&mut packet);
        pool.give(packet.into_frame());
        result
    }

    fn udp_frame() -> Vec<u8> {
        let mut frame = Vec::new();
        let builder = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([1; 4], [2; 4], 9).udp(67, 257);
        builder.write(&mut frame, b"odd").unwrap();
        frame
    }

    #[test]
    fn pushed_tag_is_parsed_by_etherparse() {
        for (protocol, control) in [(0x8100, 0xa02a), (0x88a8, 0x7fff), (0x8100, 0)] {
            with_packet(&udp_frame(), |packet| {
                push(packet, Tag { protocol, control }).unwrap();
                let parsed = SlicedPacket::from_ethernet(packet.data()).unwrap();
                assert_eq!(parsed.ether_payload().unwrap().payload, &udp_frame()[14..]);
                let [LinkExtSlice::Vlan(tag)] = &parsed.link_exts[..] else { panic!("no tag") };
                let tci = u16::from(tag.priority_code_point().value()) << 13
                    | u16::from(tag.drop_eligible_indicator()) << 12
                    | tag.vlan_identifier().value();
                assert_eq!((tci, &packet.data()[..12]), (control, &udp_frame()[..12]));
                assert_eq!(packet.data()[12..14], protocol.to_be_bytes());
                std::assert_matches!(parsed.vlan(), Some(VlanSlice::SingleVlan(_)));
            });
        }
    }

    #[test]
    fn failed_push_or_pull_leaves_the_packet_unchanged() {
        let tag = Tag { protocol: 0x8100, control: 67 };
        let mut tagged = udp_frame();
        tagged.splice(12..12, [0x81, 0, 0, 67]);
        let truncated = tagged[..17].to_vec();
        let assert_fails = |frame: &[u8], offload, change: fn(&mut Packet, Tag) -> bool| {
            with_packet(frame, |packet| {
                packet.offload = offload;
                assert!(!change(packet, tag), "{frame:02x?} with {offload:?}");
                assert_eq!((packet.data(), packet.offload), (frame, offload));
            });
        };
        let try_push = |packet: &mut Packet, tag| push(packet, tag).is_some();
        assert_fails(&udp_frame()[..13], Offload::PLAIN, try_push);
        assert_fails(&udp_frame(), partial_offload(u16::MAX - 3, 6), try_push);
        for (frame, offload) in [
            (udp_frame(), Offload::PLAIN),
            (truncated, Offload::PLAIN),
            (tagged.clone(), partial_offload(17, 6)),
            (tagged[..13].to_vec(), Offload::PLAIN),
            (Vec::new(), Offload::PLAIN),
        ] {
            assert_fails(&frame, offload, |packet, _| pull(packet).is_some());
        }
        with_packet(&tagged, |packet| {
            packet.offload = partial_offload(18, 6);
            assert_eq!((pull(packet), packet.offload.csum_start), (Some(tag), 14));
        });
    }

    #[test]
    fn vlan_push_succeeds_until_the_headroom_runs_out() {
        with_packet(&udp_frame(), |packet| {
            let mut tag_count = 0;
            while push(packet, Tag { protocol: 0x88a8, control: tag_count }).is_some() {
                tag_count += 1;
            }
            assert!(tag_count >= 64 && packet.headroom() < 4, "{tag_count} tags");
            assert_eq!(packet.len(), udp_frame().len() + 4 * usize::from(tag_count));
            (0..tag_count)
                .rev()
                .for_each(|control| assert_eq!(pull(packet).unwrap().control, control));
            assert_eq!(packet.data(), udp_frame());
        });
    }

    fn any_layers() -> impl Strategy<Value = Layers> {
        (0u8..4, 0u8..=251, any::<u8>()).prop_map(|(tags, l4, protocol)| Layers {
            kind: Kind::Ipv6,
            l3: 14 + 4 * tags,
            l4,
            protocol: if l4 == 0 { 0 } else { protocol },
            ..Layers::default()
        })
    }

    fn any_offload() -> impl Strategy<Value = Offload> {
        let checksum =
            prop::sample::select(vec![Checksum::Unverified, Checksum::Verified, Checksum::Partial]);
        let gso = prop::sample::select(vec![Gso::None, Gso::Tcp4, Gso::Tcp6, Gso::Udp]);
        (checksum, gso, any::<u16>(), 14..u16::MAX - 4, any::<u16>()).prop_map(|parts| {
            let (checksum, gso, gso_size, csum_start, csum_offset) = parts;
            Offload { checksum, gso, gso_size, csum_start, csum_offset }
        })
    }

    proptest! {
        /// Bytes, layers and offload state are all restored.
        #[test]
        fn push_then_pull_restores_the_packet(
            frame in prop::collection::vec(any::<u8>(), 14..2_000),
            (offload, layers) in (any_offload(), any_layers()),
            service: bool,
            control: u16,
        ) {
            let tag = Tag { protocol: if service { 0x88a8 } else { 0x8100 }, control };
            with_packet(&frame, |packet| {
                (packet.offload, packet.layers) = (offload, layers);
                push(packet, tag).unwrap();
                prop_assert_eq!(packet.len(), frame.len() + 4);
                prop_assert_eq!(packet.layers.l3, layers.l3 + 4);
                let csum_shift = u16::from(offload.checksum == Checksum::Partial) * 4;
                prop_assert_eq!(packet.offload.csum_start, offload.csum_start + csum_shift);
                prop_assert_eq!(Tag::outermost(packet.data()), Some(tag));
                prop_assert_eq!(pull(packet), Some(tag));
                prop_assert_eq!(packet.data(), &frame[..]);
                prop_assert_eq!((packet.offload, packet.layers), (offload, layers));
                Ok(())
            })?;
        }
    }

    #[test]
    fn vlan_push_resets_the_l4_offset_if_it_would_overflow() {
        for (l4, expected) in [(251, (255, 17)), (252, (0, 0)), (255, (0, 0)), (0, (0, 0))] {
            with_packet(&udp_frame(), |packet| {
                let protocol = if l4 == 0 { 0 } else { 17 };
                packet.layers = Layers { l3: 14, l4, protocol, ..Layers::default() };
                push(packet, Tag { protocol: 0x8100, control: 67 }).unwrap();
                assert_eq!((packet.layers.l4, packet.layers.protocol), expected);
            });
        }
    }
}
