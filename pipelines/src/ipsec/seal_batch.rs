//! ESP transmit path for GSO packets: segments and encrypts into one [batch](Batch) of datagrams.
//!
//! A segment is copied before it is encrypted, rather than encrypted straight from the GSO packet.
//! Its checksum is at the start of the plaintext, so the payload has to be read first anyway, and
//! that pass makes the copy.

use std::net::IpAddr;

use dataplane::memory::Packet;
use dataplane::port::udp::Batch;
use dataplane::wire::gso::{Finish, Segmentation};
use dataplane::wire::{esp, protocol, udp};
use zerocopy::FromBytes;

use super::carrier::{self, V4, V6};
use super::seal::{encrypt_payload, encrypted_len, set_outer_headers, wrap_payload};
use crate::tables::sa::{IvPrefix, Outbound};
use crate::tables::tunnels::Underlay;

/// How many segments are written before they are encrypted together. The delay avoids
/// store-forwarding stalls, and the data still fits the L1 cache.
const CRYPTO_GROUP_LEN: usize = 4;

const VXLAN_HEADERS_LEN: usize = carrier::UDP_VXLAN_LEN as usize;

/// The remaining segments of a GSO packet, starting at index `first_index`.
#[derive(Clone, Copy)]
pub(crate) struct Segments<'p> {
    pub(crate) frame: &'p [u8],
    pub(crate) gso_plan: &'p Segmentation,
    pub(crate) first_index: usize,
}

/// Encrypts as many segments as fit into `batch`, and returns their number. `batch` has the outer
/// headers of an empty frame, with the SA's [gap](Outbound::gap).
///
/// `None` unless the SA uses UDP in transport mode and a socket computes the checksum. `batch` must
/// not be sent then.
pub(crate) fn seal_batch(
    sa: &Outbound,
    prefix: IvPrefix,
    underlay: &Underlay,
    segments: Segments<'_>,
    batch: &mut Packet,
) -> Option<usize> {
    if sa.in_udp.is_none() || sa.tunnel || underlay.checksum {
        return None;
    }
    let tunnel_headers = *batch.data().last_chunk()?;
    let esp_offset = batch.len().checked_sub(esp::HEADER_LEN + VXLAN_HEADERS_LEN)?;
    let stride =
        esp::HEADER_LEN + encrypted_len(VXLAN_HEADERS_LEN + segments.gso_plan.segment_len());
    batch.offload = Batch::offload(u16::try_from(stride).ok()?);
    let (headers, room) = batch.room().split_at_mut_checked(esp_offset)?;
    match underlay.address {
        IpAddr::V4(_) => set_outer_headers::<V4>(sa.udp_ports(), headers)?,
        IpAddr::V6(_) => set_outer_headers::<V6>(sa.udp_ports(), headers)?,
    }
    let mut count = 0;
    let mut len = 0;
    loop {
        let group_start = len;
        for _ in 0..CRYPTO_GROUP_LEN {
            let Some(esp_len) =
                wrap_segment(sa, prefix, &tunnel_headers, segments, count, &mut room[len..])
            else {
                break;
            };
            count += 1;
            len += esp_len;
        }
        for datagram in room[group_start..len].chunks_mut(stride) {
            encrypt_payload(sa, datagram)?;
        }
        if len - group_start < CRYPTO_GROUP_LEN * stride {
            return batch.set_len(esp_offset + len).then_some(count);
        }
    }
}

/// Writes a segment as an unencrypted ESP packet to the start of `room`, and returns its length.
/// `None` if there is no such segment, no room or no sequence number.
#[inline(always)]
fn wrap_segment(
    sa: &Outbound,
    prefix: IvPrefix,
    tunnel_headers: &[u8; VXLAN_HEADERS_LEN],
    Segments { frame, gso_plan, first_index }: Segments<'_>,
    index: usize,
    room: &mut [u8],
) -> Option<usize> {
    let (headers, inner) = room.get_mut(esp::HEADER_LEN..)?.split_first_chunk_mut()?;
    let (inner_len, _) =
        gso_plan.write(first_index + index, frame, inner, Finish::Complete).ok()?;
    let payload_len = VXLAN_HEADERS_LEN + inner_len;
    *headers = *tunnel_headers;
    udp::Header::mut_from_prefix(headers).ok()?.0.length = u16::try_from(payload_len).ok()?.into();
    let esp_bytes = room.get_mut(..esp::HEADER_LEN + encrypted_len(payload_len))?;
    wrap_payload(sa, prefix, esp_bytes, esp::HEADER_LEN, payload_len, protocol::UDP).ok()?;
    Some(esp_bytes.len())
}
