//! Segments a GSO packet inside a UDP tunnel, such as a guest's own VXLAN (virtio 1.4,
//! `VIRTIO_NET_F_HOST_UDP_TUNNEL_GSO`).
//!
//! A packet socket reports such a packet as plain GSO, with the inner checksum's offsets. So the
//! inner IP header has to be found: it ends where that checksum starts, and its packet ends with
//! the outer one.

use zerocopy::FromBytes;
use zerocopy::byteorder::network_endian::U16;

use super::checksum::{Sum, pseudo_sum};
use super::gso::{Finish, IpFields, Segmentation};
use super::layers::Layers;
use super::offload::{Checksum, Offload};
use super::{ethernet, ipv4, protocol, udp};

/// The least offset of an inner transport header.
const MIN_CSUM_START: usize = ethernet::HEADER_LEN + 2 * ipv4::HEADER_LEN + udp::HEADER_LEN;
/// The greatest length of an inner IP header that is found, with its extension headers.
const MAX_INNER_IP_LEN: usize = 256;

/// What the segments of one GSO packet in a UDP tunnel have in common.
#[derive(Clone, Copy, Debug)]
pub struct TunnelSegmentation {
    outer: Layers,
    outer_ip: IpFields,
    inner: Segmentation,
}

impl TunnelSegmentation {
    /// Plans the segmentation of `frame`; `None` if it is no valid GSO packet in a UDP tunnel.
    #[inline(always)]
    pub fn plan(frame: &[u8], offload: Offload) -> Option<Self> {
        let may_be_inner = offload.is_super() && usize::from(offload.csum_start) >= MIN_CSUM_START;
        if may_be_inner { Self::parse(frame, offload) } else { None }
    }

    #[cold]
    fn parse(frame: &[u8], offload: Offload) -> Option<Self> {
        let outer = Layers::of(frame)?;
        if outer.protocol != protocol::UDP
            || outer.fragment
            || offload.checksum != Checksum::Partial
        {
            return None;
        }
        let inner_l4 = usize::from(offload.csum_start);
        let first_l3 = (outer.l4 + udp::HEADER_LEN).max(inner_l4.saturating_sub(MAX_INNER_IP_LEN));
        let inner = (first_l3..inner_l4)
            .rev()
            .filter_map(|l3| Layers::at(frame, l3))
            .filter(|inner| (inner.l4, inner.end) == (inner_l4, outer.end))
            .find_map(|inner| Segmentation::plan_layers(frame, &inner, offload).ok())?;
        Some(Self { outer, outer_ip: IpFields::parse(frame, &outer).ok()?, inner })
    }

    /// The number of segments, which a small segment size makes large.
    pub const fn count(&self) -> usize {
        self.inner.count()
    }

    /// The length of the longest segment.
    pub fn segment_len(&self) -> usize {
        self.inner.segment_len()
    }

    /// Writes segment `index` of the planned `frame` to the start of `buffer`, with complete
    /// checksums. Returns its length; `None` if there is no such segment, or it does not fit.
    pub fn write(&self, index: usize, frame: &[u8], buffer: &mut [u8]) -> Option<usize> {
        let (len, _) = self.inner.write(index, frame, buffer, Finish::Complete).ok()?;
        let udp_len = u16::try_from(len - self.outer.l4).ok()?;
        let (headers, datagram) = buffer[..len].split_at_mut(self.outer.l4);
        self.outer_ip.patch(&mut headers[self.outer.l3..], index, udp_len);
        let (header, _) = udp::Header::mut_from_prefix(datagram).ok()?;
        header.length = U16::new(udp_len);
        if header.checksum.get() != 0 {
            header.checksum = U16::ZERO;
            let sum = pseudo_sum(headers, &self.outer, udp_len).combine(Sum::of(datagram));
            udp::Header::mut_from_prefix(datagram).ok()?.0.checksum = sum.udp_checksum();
        }
        Some(len)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::offload::Gso;
    use crate::tcp;
    use crate::testing::{frame, parse_checked, partial_offload};

    const VXLAN: [u8; 8] = [8, 0, 0, 0, 0, 0, 67, 0];

    fn gso_offload(packet: &[u8], payload: &[u8], gso: Gso, gso_size: u16) -> Offload {
        let (header_len, field) =
            if gso == Gso::Udp { (8, udp::CHECKSUM_OFFSET) } else { (20, tcp::CHECKSUM_OFFSET) };
        let start = u16::try_from(packet.len() - payload.len() - header_len).unwrap();
        Offload { gso, gso_size, ..partial_offload(start, field) }
    }

    proptest! {
        #[test]
        fn segments_have_valid_headers_and_the_whole_payload(
            [is_outer_v6, is_inner_v6, is_udp]: [bool; 3],
            payload in prop::collection::vec(any::<u8>(), 1..6700),
            gso_size in 67_u16..1500,
        ) {
            let (protocol, gso) = match (is_udp, is_inner_v6) {
                (true, _) => (protocol::UDP, Gso::Udp),
                (false, true) => (protocol::TCP, Gso::Tcp6),
                (false, false) => (protocol::TCP, Gso::Tcp4),
            };
            let inner = frame(is_inner_v6, protocol, &payload);
            let inner_offload = gso_offload(&inner, &payload, gso, gso_size);
            prop_assert!(TunnelSegmentation::plan(&inner, inner_offload).is_none());

            let packet = frame(is_outer_v6, protocol::UDP, &[&VXLAN[..], &inner].concat());
            let offload = gso_offload(&packet, &payload, gso, gso_size);
            let plan = TunnelSegmentation::plan(&packet, offload).unwrap();
            prop_assert_eq!(plan.count(), payload.len().div_ceil(gso_size.into()));
            let mut buffer = vec![0; plan.segment_len()];
            for (index, part) in payload.chunks(gso_size.into()).enumerate() {
                let len = plan.write(index, &packet, &mut buffer).unwrap();
                let outer = parse_checked(&buffer[..len]);
                let inner = parse_checked(outer.payload.slice().strip_prefix(&VXLAN).unwrap());
                prop_assert_eq!(inner.payload.slice(), part);
            }
        }
    }
}
