//! Transmit metadata, for checksum offload: the 24 bytes in front of a frame (`struct
//! xsk_tx_metadata` of `linux/if_xdp.h`).

use crate::memory::Packet;
use crate::offload::Checksum;

pub(super) const METADATA_LEN: usize = 24;

/// Requests checksum offload (`XDP_TXMD_FLAGS_CHECKSUM`).
const CHECKSUM_FLAG: u64 = 1 << 1;

/// Writes a checksum offload request into the packet's headroom. Returns false and writes nothing
/// if the checksum is not partial or the request would be invalid. The checksum field must lie in
/// the first `first_len` bytes, or the kernel would retry the frame forever.
#[inline]
pub(super) fn request_checksum(packet: &mut Packet, first_len: usize) -> bool {
    let offload = packet.offload;
    let field_offset = usize::from(offload.csum_start) + usize::from(offload.csum_offset);
    if offload.checksum != Checksum::Partial || field_offset + 2 > first_len {
        return false;
    }
    let Some(header) = packet.data_behind(METADATA_LEN).and_then(|bytes| bytes.first_chunk_mut())
    else {
        return false;
    };
    *header = [0; METADATA_LEN];
    header[..8].copy_from_slice(&CHECKSUM_FLAG.to_ne_bytes());
    header[8..10].copy_from_slice(&offload.csum_start.to_ne_bytes());
    header[10..12].copy_from_slice(&offload.csum_offset.to_ne_bytes());
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PortId;
    use crate::test_packets::{partial_offload, pool};

    #[test]
    fn checksum_request_is_written_into_the_headroom() {
        let mut pool = pool(1, 1);
        let mut packet = Packet::holding(&mut pool, PortId(0), &[7; 67]).unwrap();
        assert!(!request_checksum(&mut packet, 67), "the checksum is not partial");
        packet.offload = partial_offload(34, 16);
        assert!(!request_checksum(&mut packet, 51) && request_checksum(&mut packet, 52));
        let bytes = packet.data_behind(METADATA_LEN).unwrap();
        let expected = [2u64.to_ne_bytes(), [34, 0, 16, 0, 0, 0, 0, 0], [0; 8]].concat();
        // The kernel expects the offsets in host byte order.
        if cfg!(target_endian = "little") {
            assert_eq!(bytes[..METADATA_LEN], expected);
        }
        assert!(bytes[METADATA_LEN..].iter().all(|&byte| byte == 7));
        let headroom = u16::try_from(packet.headroom()).unwrap();
        packet.push_front(headroom - 23).unwrap();
        assert!(!request_checksum(&mut packet, 67), "no room in front");
        pool.give(packet.into_frame());
    }
}
