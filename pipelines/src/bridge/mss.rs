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
use crate::packet::headers::{at, layer4};
use crate::tables::{Port, Role};

/// Lowers what a TCP SYN that is forwarded offers to what fits both ports, if one of them is a peer's. It is never
/// raised, and not added: without the option 536 bytes are meant (RFC 9293, 3.7.1).
pub fn clamp<T: Trace>(state: &mut WorkerState, from: &Port, to: &Port, packet: &mut Packet) {
    let is_peer = |port: &Port| matches!(port.role, Role::Tunnel(_));
    if packet.layers.protocol == protocol::TCP && (is_peer(from) || is_peer(to)) {
        limit::<T>(state, from.mtu.min(to.mtu), packet);
    }
}

/// The same for any way with this MTU.
pub fn limit<T: Trace>(state: &mut WorkerState, mtu: Mtu, packet: &mut Packet) {
    if packet.layers.protocol == protocol::TCP
        && let Some(mss) = lower(mtu.bytes(), packet)
    {
        state.tell::<T>(|| TraceEvent::Clamped(mss));
    }
}

/// Lowers what the segment offers, if it is a SYN that offers more than fits `mtu` bytes; answers to
/// what. TCP's and IP's options are not counted (RFC 6691, 2).
fn lower(mtu: u16, packet: &mut Packet) -> Option<u16> {
    let (segment, options) = layer4::<tcp::Header>(packet)?;
    if !segment.has(tcp::SYN) {
        return None;
    }
    let options = options.get(..segment.length()? - tcp::HEADER_LEN)?;
    let mut places = places(options)?;
    let headers = match packet.layers.kind {
        Kind::Ipv4 => ipv4::HEADER_LEN + tcp::HEADER_LEN,
        _ => ipv6::HEADER_LEN + tcp::HEADER_LEN,
    };
    let most = mtu.saturating_sub(u16::try_from(headers).ok()?);
    let mut lowered = None;
    while places != 0 {
        let place = tcp::HEADER_LEN + usize::try_from(places.trailing_zeros()).ok()?;
        lowered = lower_at(place, most, packet).or(lowered);
        places &= places - 1;
    }
    lowered
}

/// Lowers the size that is `place` bytes from the TCP header's start to `most`, if it is more.
fn lower_at(place: usize, most: u16, packet: &mut Packet) -> Option<u16> {
    let l4 = packet.layers.l4;
    let partial = packet.offload.checksum == Checksum::Partial;
    let start = usize::from(l4) + place;
    let value: &mut [u8; 2] = packet.data_mut().get_mut(start..)?.first_chunk_mut()?;
    let offered = *value;
    if u16::from_be_bytes(offered) <= most {
        return None;
    }
    *value = most.to_be_bytes();
    // A partial one does not cover options.
    if !partial {
        let (old, new) = (Sum::of(&offered).at(place), Sum::word(most).at(place));
        let segment: &mut tcp::Header = at(packet, l4)?;
        segment.checksum = checksum::update(segment.checksum, old, new);
    }
    Some(most)
}

/// Where the values of the maximum segment size are in a SYN's options, one bit for each: there are
/// 40 bytes at most. `None` if the options are malformed: whoever gets them has to judge.
fn places(options: &[u8]) -> Option<u64> {
    let (mut places, mut at) = (0, 0);
    while let Some(&kind) = options.get(at) {
        at += match kind {
            END => break,
            NO_OPERATION => 1,
            kind => {
                let length = usize::from(*options.get(at + 1)?);
                if length < 2 || at + length > options.len() {
                    return None;
                }
                if kind == MAXIMUM_SEGMENT_SIZE {
                    (length == 4).then_some(())?;
                    places |= 1 << (at + 2);
                }
                length
            }
        };
    }
    Some(places)
}

/// Kinds of options (RFC 9293, 3.1).
const END: u8 = 0;
const NO_OPERATION: u8 = 1;
const MAXIMUM_SEGMENT_SIZE: u8 = 2;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn options_are_stepped_over() {
        assert_eq!(places(&[]), Some(0));
        assert_eq!(places(&[2, 4, 5, 180]), Some(1 << 2));
        assert_eq!(places(&[1, 2, 4, 5, 180, 3, 3, 7]), Some(1 << 3));
        assert_eq!(places(&[0, 2, 4, 5, 180]), Some(0), "behind the end");
        assert_eq!(places(&[2, 4, 5, 180, 2, 4, 5, 180]), Some(1 << 2 | 1 << 6));
        for malformed in [&[2][..], &[2, 4, 5], &[2, 3, 5], &[2, 0, 5, 180], &[3, 1], &[1, 8, 10]] {
            assert_eq!(places(malformed), None, "{malformed:?}");
        }
    }

    proptest! {
        #[test]
        fn every_place_is_a_whole_value(options in prop::collection::vec(0u8..6, 0..=40)) {
            let places = places(&options).unwrap_or_default();
            for place in (0..64).filter(|place| places >> place & 1 == 1) {
                prop_assert!(place + 2 <= options.len());
                prop_assert_eq!(&options[place - 2..place], &[MAXIMUM_SEGMENT_SIZE, 4]);
            }
        }
    }
}
