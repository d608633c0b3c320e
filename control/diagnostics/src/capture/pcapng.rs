//! The pcapng writer (draft-ietf-opsawg-pcapng): one section, one interface per port, timestamps in
//! nanoseconds since 1970.

use std::borrow::Cow;
use std::time::Duration;

use dataplane::offload::{Checksum, Offload};
use pcap_file::pcapng::blocks::enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption};
use pcap_file::pcapng::blocks::interface_description::{
    InterfaceDescriptionBlock, InterfaceDescriptionOption, InterfaceTsResolution,
};
use pcap_file::pcapng::blocks::interface_statistics::{
    InterfaceStatisticsBlock, InterfaceStatisticsOption,
};
use pcap_file::pcapng::blocks::opt_common::CommonOption::Comment;
use pcap_file::pcapng::blocks::section_header::{SectionHeaderBlock, SectionHeaderOption};
use pcap_file::pcapng::{PcapNgBlock, PcapNgWriteError, PcapNgWriter};
use pcap_file::{DataLink, Endianness};
use pipelines::observe::capture::{Event, Record};

use crate::trace::drop_text;

/// A pcapng writer that buffers its blocks in memory until the caller collects them.
pub(super) struct Pcapng {
    writer: PcapNgWriter<Vec<u8>>,
    /// The wall-clock time at which the workers' clock was zero.
    clock_origin: Duration,
    snaplen: u32,
    interface_count: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Statistics {
    /// The start and end of the capture, as times since the Unix epoch.
    pub(super) time_span: [Duration; 2],
    pub(super) written: u64,
    /// Frames that were lost because a worker's ring was full.
    pub(super) missed: u64,
    pub(super) comment: Option<String>,
}

/// The direction in `epb_flags`.
const FLAG_INBOUND: u32 = 1;
const FLAG_OUTBOUND: u32 = 2;

impl Pcapng {
    /// Starts a section. `clock_origin` is the wall-clock time at which the workers' clock was
    /// zero.
    pub(super) fn new(clock_origin: Duration, snaplen: u32) -> Result<Self, PcapNgWriteError> {
        let application = concat!("heddle ", env!("CARGO_PKG_VERSION"));
        let section = SectionHeaderBlock {
            endianness: Endianness::Little,
            options: vec![SectionHeaderOption::UserApplication(Cow::Borrowed(application))],
            ..SectionHeaderBlock::default()
        };
        let writer = PcapNgWriter::with_section_header(Vec::new(), section)?;
        Ok(Self { writer, clock_origin, snaplen, interface_count: 0 })
    }

    pub(super) fn add_interface(&mut self, name: &str, description: &str) -> u32 {
        use InterfaceDescriptionOption::{IfDescription, IfName, IfTsResol};
        let options = vec![
            IfName(Cow::Borrowed(name)),
            IfDescription(Cow::Borrowed(description)),
            IfTsResol(InterfaceTsResolution::NANO),
        ];
        let linktype = DataLink::ETHERNET;
        let snaplen = self.snaplen;
        let block = InterfaceDescriptionBlock { linktype, snaplen, options };
        // The writer keeps interface descriptions, so they must be owned.
        self.write_block(block.into_owned());
        self.interface_count += 1;
        self.interface_count - 1
    }

    pub(super) fn write_frame(&mut self, interface: u32, record: &Record, bytes: &[u8]) {
        use EnhancedPacketOption::{Common, Flags};
        let direction = if record.event == Event::Sent { FLAG_OUTBOUND } else { FLAG_INBOUND };
        let mut options = vec![Flags(direction)];
        options.extend(drop_comment(record.event).map(|text| Common(Comment(text.into()))));
        options.extend(offload_comment(record.offload).map(|text| Common(Comment(text.into()))));
        self.write_block(EnhancedPacketBlock {
            interface_id: interface,
            timestamp: self.clock_origin + Duration::from(record.at),
            original_len: record.len,
            data: Cow::Borrowed(bytes),
            options,
        });
    }

    pub(super) fn write_statistics(&mut self, interface: u32, statistics: &Statistics) {
        use InterfaceStatisticsOption::{
            Common, IsbEndTime, IsbIfDrop, IsbIfRecv, IsbStartTime, IsbUsrDeliv,
        };
        let Statistics { time_span: [start, end], written, missed, ref comment } = *statistics;
        let mut options = vec![
            IsbStartTime(start),
            IsbEndTime(end),
            IsbIfRecv(written + missed),
            IsbIfDrop(missed),
            IsbUsrDeliv(written),
        ];
        options.extend(comment.as_deref().map(|text| Common(Comment(text.into()))));
        self.write_block(InterfaceStatisticsBlock {
            interface_id: interface,
            timestamp: end,
            options,
        });
    }

    pub(super) fn buffered_len(&self) -> usize {
        self.writer.get_ref().len()
    }

    pub(super) fn take_bytes(&mut self) -> Vec<u8> {
        std::mem::take(self.writer.get_mut())
    }

    fn write_block<'a>(&mut self, block: impl PcapNgBlock<'a>) {
        let result = self.writer.write_pcapng_block(block);
        debug_assert!(result.is_ok(), "writing to memory cannot fail, and the interface exists");
    }
}

fn drop_comment(event: Event) -> Option<String> {
    match event {
        Event::Received | Event::Sent => None,
        Event::Dropped(reason) => Some(format!("dropped, {}", drop_text(reason))),
        Event::Lost(reason) => Some(format!("dropped on egress, {}", drop_text(reason))),
    }
}

/// The packet comment that reports a pending checksum or segmentation offload, which would
/// otherwise look like corruption in Wireshark.
fn offload_comment(offload: Offload) -> Option<String> {
    let has_partial_csum = offload.checksum == Checksum::Partial;
    if !offload.is_super() {
        return has_partial_csum.then(|| "checksum offloaded".to_owned());
    }
    let checksums = if has_partial_csum { ", checksums offloaded" } else { "" };
    Some(format!("GSO packet with {}-byte segments{checksums}", offload.gso_size))
}

#[cfg(test)]
mod tests {
    use dataplane::ids::PortId;
    use dataplane::offload::Gso;
    use dataplane::time::Nanos;

    use super::*;

    /// 2023-11-14 22:13:20 UTC.
    const CLOCK_ORIGIN: Duration = Duration::from_secs(1_700_000_000);

    fn sample_record(event: Event, offload: Offload) -> Record {
        Record { at: Nanos(67), port: PortId(1), event, offload, len: 257, captured: 5 }
    }

    /// The bytes of a pcapng block as little-endian 32-bit words.
    fn to_words(bytes: &[u8]) -> Vec<u32> {
        let (words, rest) = bytes.as_chunks::<4>();
        assert!(rest.is_empty(), "blocks are aligned");
        words.iter().map(|word| u32::from_le_bytes(*word)).collect()
    }

    /// Encodes a string as 32-bit words, padded with zeros.
    fn padded(text: &str) -> Vec<u32> {
        let mut bytes = text.as_bytes().to_vec();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        to_words(&bytes)
    }

    fn option(code: u32, length: usize) -> u32 {
        code | u32::try_from(length).unwrap() << 16
    }

    /// Builds a pcapng block of type `kind`. The block's length precedes and follows its body.
    fn build_block(kind: u32, body: &[&[u32]]) -> Vec<u32> {
        let body = body.concat();
        let length = 4 * u32::try_from(body.len() + 3).unwrap();
        [&[kind, length][..], &body, &[length]].concat()
    }

    fn file_with_interface() -> Pcapng {
        let mut file = Pcapng::new(CLOCK_ORIGIN, 65_549).unwrap();
        file.add_interface("web-1", "network web");
        file.take_bytes();
        file
    }

    #[test]
    fn section_and_interface_blocks_match_the_format() {
        let mut file = Pcapng::new(CLOCK_ORIGIN, 65_549).unwrap();
        let application = concat!("heddle ", env!("CARGO_PKG_VERSION"));
        // The section header's body: byte-order magic, version 1.0, unspecified section length, and
        // the `shb_userappl` option.
        let section_body = [0x1a2b_3c4d, 1, u32::MAX, u32::MAX, option(4, application.len())];
        assert_eq!(
            to_words(&file.take_bytes()),
            build_block(0x0a0d_0d0a, &[&section_body, &padded(application), &[0]])
        );

        assert_eq!(file.add_interface("web-1", "network web"), 0);
        let name = [&[option(2, 5)][..], &padded("web-1")].concat();
        let description = [&[option(3, 11)][..], &padded("network web")].concat();
        // Link type 1 (Ethernet), snap length, options.
        let expected = build_block(1, &[&[1, 65_549], &name, &description, &[option(9, 1), 9, 0]]);
        assert_eq!(to_words(&file.take_bytes()), expected);
        assert_eq!(file.add_interface("web-2", "network web"), 1);
    }

    #[test]
    fn packet_block_matches_the_format() {
        let mut file = file_with_interface();
        for (event, direction) in [(Event::Received, 1), (Event::Sent, 2)] {
            file.write_frame(0, &sample_record(event, Offload::PLAIN), &[1, 2, 3, 4, 5]);
            let time = 1_700_000_000_000_000_067_u64;
            let (high, low) = ((time >> 32) as u32, u32::try_from(time & 0xffff_ffff).unwrap());
            let packet_body = [0, high, low, 5, 257, 0x0403_0201, 5];
            let options = [option(2, 4), direction, 0];
            assert_eq!(to_words(&file.take_bytes()), build_block(6, &[&packet_body, &options]));
        }
    }

    #[test]
    fn statistics_block_matches_the_format() {
        let mut file = file_with_interface();
        let time_span = [Duration::from_nanos(1 << 32), Duration::from_nanos((7 << 32) + 9)];
        let comment = Some("seven".to_owned());
        file.write_statistics(0, &Statistics { time_span, written: 67, missed: 257, comment });
        let times = [option(2, 8), 1, 0, option(3, 8), 7, 9];
        let counts = [option(4, 8), 67 + 257, 0, option(5, 8), 257, 0, option(8, 8), 67, 0];
        let expected =
            build_block(5, &[&[0, 7, 9], &times, &counts, &[option(1, 5)], &padded("seven"), &[0]]);
        assert_eq!(to_words(&file.take_bytes()), expected);
    }

    #[test]
    fn comments_give_drop_reasons_and_pending_offloads() {
        let partial = Offload { checksum: Checksum::Partial, ..Offload::PLAIN };
        let gso = Offload { gso: Gso::Tcp4, gso_size: 1448, ..partial };
        let comments = [Offload::PLAIN, partial, gso].map(offload_comment);
        let gso_comment = "GSO packet with 1448-byte segments, checksums offloaded";
        assert_eq!(comments, [None, Some("checksum offloaded".into()), Some(gso_comment.into())]);
        let reason = pipelines::drops::SPOOFED_MAC;
        let description = "The source MAC was not the endpoint's own.";
        for (event, prefix) in [
            (Event::Dropped(reason), "dropped, spoofed_mac"),
            (Event::Lost(reason), "dropped on egress, spoofed_mac"),
        ] {
            assert_eq!(drop_comment(event), Some(format!("{prefix}: {description}")));
        }
    }
}
