//! Turns a captured record into an Ethernet frame, whatever its link type, snap length and FCS.

use pcap_file::DataLink;

use super::Fault;
use crate::wire::ethernet;

/// The maximum length to which a truncated record is padded: tcpdump's default snap length.
const MAX_PADDED_LEN: usize = 256 << 10;

/// The link layer of a capture or of one of its interfaces.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    pub(super) link_type: DataLink,
    /// Bytes of frame check sequence at the end of each frame.
    pub(super) fcs_len: usize,
}

impl Link {
    /// Decodes a pcap header's link type field. If bit 26 is set, the top four bits count the
    /// 16-bit words of an FCS (draft-ietf-opsawg-pcap, 4).
    pub(super) fn from_pcap_field(field: DataLink) -> Self {
        let field = u32::from(field);
        let fcs_len = if field & 1 << 26 == 0 { 0 } else { 2 * (field >> 28) as usize };
        Self { link_type: DataLink::from(field & 0xffff), fcs_len }
    }

    pub(super) fn check_supported(self) -> Result<(), Fault> {
        self.to_ethernet(Vec::new()).map(drop)
    }

    /// Converts a captured record to an Ethernet frame. If the record was truncated, it is padded
    /// with zeroes to `original_len`.
    pub(super) fn decode_frame(self, captured: &[u8], original_len: u32) -> Result<Vec<u8>, Fault> {
        let length = usize::try_from(original_len).unwrap_or(usize::MAX).max(captured.len());
        if length > captured.len().max(MAX_PADDED_LEN) {
            return Err(Fault::Snapped { captured: captured.len(), original: original_len });
        }
        let mut bytes = captured.to_vec();
        bytes.resize(length.saturating_sub(self.fcs_len), 0);
        self.to_ethernet(bytes)
    }

    /// Converts a record of this link type to an Ethernet frame. Missing MAC addresses are zero. A
    /// record that is shorter than its link header becomes an empty frame.
    fn to_ethernet(self, record: Vec<u8>) -> Result<Vec<u8>, Fault> {
        let frame = match self.link_type {
            DataLink::ETHERNET => return Ok(record),
            DataLink::LINUX_SLL => from_sll(&record, [14, 5, 6, 16]),
            kind if u32::from(kind) == LINUX_SLL2 => from_sll(&record, [0, 11, 12, 20]),
            DataLink::RAW | DataLink::IPV4 | DataLink::IPV6 => record.first().map(|first| {
                let ethertype = if first >> 4 == 6 { ethernet::IPV6 } else { ethernet::IPV4 };
                [&[0; 12][..], &ethertype.to_be_bytes(), &record].concat()
            }),
            other => return Err(Fault::LinkType(other)),
        };
        Ok(frame.unwrap_or_default())
    }
}

const LINUX_SLL2: u32 = 276;

/// Converts a Linux cooked capture (SLL) record to an Ethernet frame, given the offsets of its
/// ethertype, source address length, source address and payload.
fn from_sll(record: &[u8], [ethertype, length, address, payload]: [usize; 4]) -> Option<Vec<u8>> {
    let (header, payload) = record.split_at_checked(payload)?;
    let source = if header[length] == 6 { &header[address..][..6] } else { &[0; 6] };
    Some([&[0; 6], source, &header[ethertype..][..2], payload].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: [u8; 6] = [2, 0, 0, 0, 9, 1];
    const IP_PACKET: [u8; 3] = [0x60, 6, 7];

    fn decode(field: u32, record: &[u8]) -> Vec<u8> {
        let link = Link::from_pcap_field(field.into());
        link.decode_frame(record, record.len().try_into().unwrap()).unwrap()
    }

    #[test]
    fn non_ethernet_records_are_converted_to_ethernet_frames() {
        let expected = [&[0; 6][..], &SOURCE, &[0x86, 0xdd], &IP_PACKET].concat();
        let sll = [&[0, 4, 0, 1, 0, 6][..], &SOURCE, &[0, 0, 0x86, 0xdd], &IP_PACKET].concat();
        assert_eq!(decode(113, &sll), expected);
        let sll2 = [&[0x86, 0xdd, 0, 0, 0, 0, 0, 2, 0, 1, 4, 6][..], &SOURCE, &[0, 0], &IP_PACKET]
            .concat();
        assert_eq!(decode(276, &sll2), expected);
        assert_eq!(decode(101, &IP_PACKET), [&[0; 12][..], &[0x86, 0xdd], &IP_PACKET].concat());
        assert_eq!(decode(228, &[0x45])[12..], [8, 0, 0x45]);
        assert_eq!(decode(113, &sll[..15]), []);
    }

    #[test]
    fn fcs_is_stripped_and_uncaptured_bytes_are_zero_filled() {
        assert_eq!(decode(0x2400_0001, &[7; 68]), [7; 64]);
        assert_eq!(decode(0x2000_0001, &[7; 68]), [7; 68], "the length alone is no FCS");
        let link = Link::from_pcap_field(0x2400_0001.into());
        assert_eq!(link.decode_frame(&[7; 2], 7).unwrap(), [7, 7, 0]);
        std::assert_matches!(link.decode_frame(&[7; 2], u32::MAX), Err(Fault::Snapped { .. }));
    }
}
