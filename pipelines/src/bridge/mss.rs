//! TCP MSS clamping for connections through a tunnel, so that segments fit even where ICMP errors
//! are lost.

use dataplane::ids::Mtu;
use dataplane::memory::{Kind, Packet};
use dataplane::offload::Checksum;
use dataplane::pipeline::Trace;
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ipv4, ipv6, protocol, tcp};

use crate::context::state::WorkerState;
use crate::observe::trace::TraceEvent;
use crate::packet::headers::{header_mut, layer4};
use crate::tables::{Port, Role};

/// Lowers the MSS option of a TCP SYN to fit both ports, if one of them is a tunnel. The option is
/// never raised or added: without it the MSS is 536 bytes (RFC 9293, 3.7.1).
pub fn clamp<T: Trace>(state: &mut WorkerState, from: &Port, to: &Port, packet: &mut Packet) {
    let is_tunnel = |port: &Port| matches!(port.role, Role::Tunnel(_));
    if packet.layers.protocol == protocol::TCP && (is_tunnel(from) || is_tunnel(to)) {
        limit::<T>(state, from.mtu.min(to.mtu), packet);
    }
}

/// Lowers the MSS option of a TCP SYN to fit both ports, if their MTUs differ.
pub(crate) fn clamp_if_mtus_differ<T: Trace>(
    state: &mut WorkerState,
    from: &Port,
    to: &Port,
    packet: &mut Packet,
) {
    if from.mtu != to.mtu {
        limit::<T>(state, from.mtu.min(to.mtu), packet);
    }
}

/// Lowers the MSS option of a TCP SYN to fit `mtu`.
pub fn limit<T: Trace>(state: &mut WorkerState, mtu: Mtu, packet: &mut Packet) {
    if packet.layers.protocol == protocol::TCP
        && let Some(mss) = lower_mss(mtu.bytes(), packet)
    {
        state.trace::<T>(|| TraceEvent::Clamped(mss));
    }
}

/// Lowers a SYN's MSS to fit `mtu` bytes, and returns the new value. TCP and IP options are not
/// counted (RFC 6691, 2).
fn lower_mss(mtu: u16, packet: &mut Packet) -> Option<u16> {
    let (segment, options) = layer4::<tcp::Header>(packet)?;
    if !segment.has(tcp::SYN) {
        return None;
    }
    let options = options.get(..segment.length()? - tcp::HEADER_LEN)?;
    let mut offsets = mss_offsets(options)?;
    let header_len = match packet.layers.kind {
        Kind::Ipv4 => ipv4::HEADER_LEN + tcp::HEADER_LEN,
        _ => ipv6::HEADER_LEN + tcp::HEADER_LEN,
    };
    let max_mss = mtu.saturating_sub(u16::try_from(header_len).ok()?);
    let mut new_mss = None;
    while offsets != 0 {
        let offset = tcp::HEADER_LEN + usize::try_from(offsets.trailing_zeros()).ok()?;
        new_mss = lower_mss_at(offset, max_mss, packet).or(new_mss);
        offsets &= offsets - 1;
    }
    new_mss
}

/// Lowers the MSS value at `offset` in the TCP header to `max_mss`, if it is larger.
fn lower_mss_at(offset: usize, max_mss: u16, packet: &mut Packet) -> Option<u16> {
    let l4 = packet.layers.l4;
    let is_partial = packet.offload.checksum == Checksum::Partial;
    let start = usize::from(l4) + offset;
    let mss_bytes: &mut [u8; 2] = packet.data_mut().get_mut(start..)?.first_chunk_mut()?;
    let old_mss = *mss_bytes;
    if u16::from_be_bytes(old_mss) <= max_mss {
        return None;
    }
    *mss_bytes = max_mss.to_be_bytes();
    // An offloaded (partial) checksum covers only the pseudo-header, so it needs no update.
    if !is_partial {
        let old = Sum::of(&old_mss).at(offset);
        let new = Sum::word(max_mss).at(offset);
        let segment: &mut tcp::Header = header_mut(packet, l4)?;
        segment.checksum = checksum::update(segment.checksum, old, new);
    }
    Some(max_mss)
}

/// The offsets of all MSS values in a SYN's options, as a bit mask: options have at most 40 bytes.
/// `None` if they are malformed, which is left to the receiver.
fn mss_offsets(options: &[u8]) -> Option<u64> {
    let mut mss_offsets = 0;
    let mut offset = 0;
    while let Some(&kind) = options.get(offset) {
        offset += match kind {
            END_OF_OPTIONS => break,
            NO_OPERATION => 1,
            kind => {
                let length = usize::from(*options.get(offset + 1)?);
                if length < 2 || offset + length > options.len() {
                    return None;
                }
                if kind == MAXIMUM_SEGMENT_SIZE {
                    if length != 4 {
                        return None;
                    }
                    mss_offsets |= 1 << (offset + 2);
                }
                length
            }
        };
    }
    Some(mss_offsets)
}

/// TCP option kinds (RFC 9293, 3.1).
const END_OF_OPTIONS: u8 = 0;
const NO_OPERATION: u8 = 1;
const MAXIMUM_SEGMENT_SIZE: u8 = 2;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn mss_is_found_among_other_options() {
        assert_eq!(mss_offsets(&[]), Some(0));
        assert_eq!(mss_offsets(&[2, 4, 5, 180]), Some(1 << 2));
        assert_eq!(mss_offsets(&[1, 2, 4, 5, 180, 3, 3, 7]), Some(1 << 3));
        assert_eq!(mss_offsets(&[0, 2, 4, 5, 180]), Some(0), "behind the end");
        assert_eq!(mss_offsets(&[2, 4, 5, 180, 2, 4, 5, 180]), Some(1 << 2 | 1 << 6));
        for malformed in [&[2][..], &[2, 4, 5], &[2, 3, 5], &[2, 0, 5, 180], &[3, 1], &[1, 8, 10]] {
            assert_eq!(mss_offsets(malformed), None, "{malformed:?}");
        }
    }

    proptest! {
        #[test]
        fn mss_offsets_never_point_outside_the_options(options in prop::collection::vec(0u8..6, 0..=40)) {
            let mss_offsets = mss_offsets(&options).unwrap_or_default();
            for offset in (0..64).filter(|offset| mss_offsets >> offset & 1 == 1) {
                prop_assert!(offset + 2 <= options.len());
                prop_assert_eq!(&options[offset - 2..offset], &[MAXIMUM_SEGMENT_SIZE, 4]);
            }
        }
    }
}
