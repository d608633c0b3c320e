//! Reads captures in pcap and pcapng, also compressed with gzip, as Ethernet frames.

use std::io::{self, BufReader, Chain, Cursor, Read};
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use pcap_file::DataLink;
use pcap_file::pcap::{PcapReadError, PcapReader, PcapTsResolution, RawPcapPacket};
use thiserror::Error;

use super::link::Link;
use super::pcapng;
use crate::time::Nanos;

/// One captured frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// When it was captured, in nanoseconds since 1970.
    pub time: Nanos,
    /// The frame, from its Ethernet header on. MAC addresses and bytes that were not captured are
    /// zero.
    pub bytes: Vec<u8>,
}

/// An error in a capture, with its record number.
#[derive(Debug, Error)]
#[error("record {record}: {fault}")]
pub struct CaptureError {
    /// The record's number, counted from 1 as in Wireshark; 0 means the file header.
    pub record: u64,
    /// The reason.
    #[source]
    pub fault: Fault,
}

/// What is wrong with a record, or with the file's header.
#[derive(Debug, Error)]
pub enum Fault {
    /// The file is neither pcap nor pcapng, is truncated, or has inconsistent fields.
    #[error("not a readable capture: {0}")]
    Format(#[from] io::Error),
    /// A file without any content.
    #[error("the file is empty")]
    Empty,
    /// A file with a UTF-16 byte order mark.
    #[error(
        "the file is UTF-16 text; PowerShell's `>` converts a capture to that, so write it with `-w FILE`"
    )]
    Utf16,
    /// A link type that is not supported.
    #[error("its link type is {0:?}, not Ethernet, raw IP or Linux cooked")]
    LinkType(DataLink),
    /// The record refers to an interface without a description block.
    #[error("its interface {0} was not described")]
    Interface(u32),
    /// A packet block without a time stamp.
    #[error("it is a block without a time stamp")]
    Timeless,
    /// A time stamp after 2106, which pcap cannot represent.
    #[error("its time stamp, {0:?} after 1970, is out of range")]
    Time(Duration),
    /// The record is truncated, and its original length is too large to pad it to.
    #[error("it holds {captured} of {original} bytes, which is more than any frame has")]
    Snapped {
        /// Bytes in the record.
        captured: usize,
        /// Bytes that the frame had.
        original: u32,
    },
}

/// Reads the records of one capture, in the order of the file.
pub struct Reader<R: Read> {
    format: Format<R>,
    record_count: u64,
}

/// A reader that first replays the bytes consumed for format detection, and then continues with the
/// file.
type Peeked<R> = Chain<Cursor<Vec<u8>>, R>;

enum Source<R> {
    Plain(Peeked<R>),
    Gzip(Box<MultiGzDecoder<Peeked<R>>>),
}

enum Format<R: Read> {
    Pcap(PcapReader<Peeked<Source<R>>>),
    PcapNg(pcapng::Reader<BufReader<Peeked<Source<R>>>>),
}

impl<R: Read> Reader<R> {
    /// Opens a capture.
    ///
    /// # Errors
    /// [`CaptureError`] of record 0 when it is not a capture, or not of a supported link type.
    pub fn new(source: R) -> Result<Self, CaptureError> {
        let to_error = |fault| CaptureError { record: 0, fault };
        Ok(Self { format: Format::open(source).map_err(to_error)?, record_count: 0 })
    }

    /// The next record; `None` at the end of the file.
    ///
    /// # Errors
    /// [`CaptureError`] when the record is unreadable or has no time.
    pub fn record(&mut self) -> Result<Option<Record>, CaptureError> {
        let record = match &mut self.format {
            Format::Pcap(reader) => next_pcap_record(reader),
            Format::PcapNg(reader) => reader.next_frame(),
        };
        let record = record.and_then(|frame| frame.map(checked_record).transpose());
        self.record_count += 1;
        record.map_err(|fault| CaptureError { record: self.record_count, fault })
    }
}

impl<R: Read> Format<R> {
    fn open(source: R) -> Result<Self, Fault> {
        let (magic, source) = peek_magic(source)?;
        let source = match magic[..] {
            [0x1f, 0x8b, ..] => Source::Gzip(Box::new(MultiGzDecoder::new(source))),
            _ => Source::Plain(source),
        };
        let (magic, source) = peek_magic(source)?;
        match magic[..] {
            [] => Err(Fault::Empty),
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => Err(Fault::Utf16),
            _ if magic == pcapng::MAGIC => {
                Ok(Self::PcapNg(pcapng::Reader::new(BufReader::new(source))))
            }
            _ => {
                let reader = PcapReader::new(source)?;
                Link::from_pcap_field(reader.header().datalink).check_supported()?;
                Ok(Self::Pcap(reader))
            }
        }
    }
}

impl<R: Read> Read for Source<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(source) => source.read(buffer),
            Self::Gzip(source) => source.read(buffer),
        }
    }
}

/// Reads up to four bytes, and returns them with a source that still includes them.
fn peek_magic<R: Read>(mut source: R) -> Result<(Vec<u8>, Peeked<R>), Fault> {
    let mut magic = Vec::new();
    source.by_ref().take(4).read_to_end(&mut magic)?;
    Ok((magic.clone(), Cursor::new(magic).chain(source)))
}

fn next_pcap_record<R: Read>(
    reader: &mut PcapReader<R>,
) -> Result<Option<(Duration, Vec<u8>)>, Fault> {
    let header = reader.header();
    // Read the raw record, because `pcap-file` would reject an original length above the snap
    // length.
    let Some(raw) = reader.next_raw_packet().transpose()? else { return Ok(None) };
    let RawPcapPacket { ts_sec, ts_frac, orig_len, data, .. } = raw;
    let nanos_per_unit =
        if header.ts_resolution == PcapTsResolution::MicroSecond { 1_000 } else { 1 };
    let time = Duration::from_secs(ts_sec.into())
        + Duration::from_nanos(u64::from(ts_frac) * nanos_per_unit);
    Ok(Some((time, Link::from_pcap_field(header.datalink).decode_frame(&data, orig_len)?)))
}

/// Rejects a time stamp that could not be written to a pcap file again.
fn checked_record((time, bytes): (Duration, Vec<u8>)) -> Result<Record, Fault> {
    let fits = u32::try_from(time.as_secs()).is_ok();
    fits.then(|| Record { time: Nanos::from(time), bytes }).ok_or(Fault::Time(time))
}

impl From<PcapReadError> for Fault {
    /// Keeps the cause, which the library's own message omits.
    fn from(error: PcapReadError) -> Self {
        Self::Format(match error {
            PcapReadError::Io(error) => error,
            other => io::Error::new(io::ErrorKind::InvalidData, other),
        })
    }
}

#[cfg(test)]
mod tests {
    use pcap_file::pcap::{PcapHeader, PcapPacket, PcapWriter};
    use pcap_file::pcapng::blocks::interface_description::InterfaceDescriptionBlock;
    use pcap_file::pcapng::blocks::simple_packet::SimplePacketBlock;
    use pcap_file::pcapng::{PcapNgBlock, PcapNgWriter};

    use super::*;

    fn build_pcap(header: PcapHeader, records: &[(Duration, u32, usize)]) -> Vec<u8> {
        let mut writer = PcapWriter::with_header(Vec::new(), header).unwrap();
        for &(time, original, captured) in records {
            let data = vec![7; captured];
            writer.write_packet(&PcapPacket::new(time, original, &data).unwrap()).unwrap();
        }
        writer.into_inner()
    }

    /// Builds a big-endian pcapng file of one interface and one frame, whose raw time stamp is
    /// `units`. The interface's options are given as words, without an end marker.
    fn pcapng_file(options: &[u32], units: u64) -> Vec<u8> {
        let block = |kind: u32, body: &[u32]| {
            let length = 12 + 4 * u32::try_from(body.len()).unwrap();
            [&[kind, length], body, &[length]].concat()
        };
        let [high, low] =
            [units >> 32, units & 0xffff_ffff].map(|half| u32::try_from(half).unwrap());
        let section = block(0x0a0d_0d0a, &[0x1a2b_3c4d, 1 << 16, u32::MAX, u32::MAX]);
        let interface = block(1, &[&[1 << 16, 0], options].concat());
        let packet = block(6, &[&[0, high, low, 67, 67][..], &[0x0707_0707; 17]].concat());
        [section, interface, packet].concat().into_iter().flat_map(u32::to_be_bytes).collect()
    }

    /// The option `if_tsresol`.
    fn tsresol_option(value: u32) -> Vec<u32> {
        vec![9 << 16 | 1, value << 24]
    }

    fn first_record(file: &[u8]) -> Result<Option<Record>, CaptureError> {
        Reader::new(file)?.record()
    }

    #[test]
    fn time_stamps_follow_the_file_resolution() {
        let time = Duration::new(1_700_000_000, 123_456_789);
        for (resolution, nanos) in [
            (PcapTsResolution::MicroSecond, 123_456_000),
            (PcapTsResolution::NanoSecond, 123_456_789),
        ] {
            let header = PcapHeader { ts_resolution: resolution, ..PcapHeader::default() };
            let record = first_record(&build_pcap(header, &[(time, 67, 67)])).unwrap().unwrap();
            assert_eq!(record.time.0, 1_700_000_000_000_000_000 + nanos);
        }
        let tsoffset_option = vec![14 << 16 | 8, 0, 7];
        for (options, units, nanos) in [
            (vec![], 1_700_000_000_123_456, 1_700_000_000_123_456_000),
            (tsresol_option(9), 1_700_000_000_123_456_789, 1_700_000_000_123_456_789),
            (tsresol_option(0x81), 3, 1_500_000_000),
            ([tsresol_option(3), tsoffset_option].concat(), 67, 7_067_000_000),
            (tsresol_option(127), u64::MAX, 0),
            (tsresol_option(0xff), u64::MAX, 0),
        ] {
            let record = first_record(&pcapng_file(&options, units)).unwrap().unwrap();
            assert_eq!((record.time.0, record.bytes.len()), (nanos, 67));
        }
    }

    #[test]
    fn snaplen_truncated_frame_is_padded_unless_its_length_is_too_large() {
        let header = PcapHeader { snaplen: 96, ..PcapHeader::default() };
        let timestamp = Duration::from_secs(1);
        let file = build_pcap(header, &[(timestamp, 1514, 96), (timestamp, 1 << 20, 96)]);
        let mut reader = Reader::new(&file[..]).unwrap();
        assert_eq!(reader.record().unwrap().unwrap().bytes, [vec![7; 96], vec![0; 1418]].concat());
        let expected = "record 2: it holds 96 of 1048576 bytes, which is more than any frame has";
        assert_eq!(reader.record().unwrap_err().to_string(), expected);
    }

    #[test]
    fn gzip_compressed_captures_are_read() {
        let pcap_file = build_pcap(PcapHeader::default(), &[(Duration::ZERO, 67, 67)]);
        for file in [pcap_file, pcapng_file(&[], 1)] {
            let mut compressed = Vec::new();
            let mut encoder = flate2::read::GzEncoder::new(&file[..], flate2::Compression::fast());
            encoder.read_to_end(&mut compressed).unwrap();
            assert_eq!(first_record(&compressed).unwrap().unwrap().bytes, [7; 67]);
            assert!(first_record(&compressed[..compressed.len() / 2]).is_err());
        }
    }

    #[test]
    fn pcapng_frame_loses_the_fcs_that_its_interface_declares() {
        let fcslen_option = [13 << 16 | 1, 32 << 24];
        let expected = Record { time: Nanos(67_000), bytes: vec![7; 63] };
        assert_eq!(first_record(&pcapng_file(&fcslen_option, 67)).unwrap(), Some(expected));
    }

    #[test]
    fn unsupported_link_types_and_non_captures_are_rejected() {
        let header = PcapHeader { datalink: DataLink::PPP, ..PcapHeader::default() };
        let error_of = |file: &[u8]| first_record(file).unwrap_err();
        let CaptureError { record, fault } = error_of(&build_pcap(header, &[]));
        assert!(record == 0 && matches!(fault, Fault::LinkType(DataLink::PPP)), "{fault}");
        std::assert_matches!(error_of(b"").fault, Fault::Empty);
        std::assert_matches!(error_of(b"\xff\xfe\xd4\0").fault, Fault::Utf16);
        std::assert_matches!(error_of(b"this is no capture").fault, Fault::Format(_));
        let far_future_file = pcapng_file(&tsresol_option(0), u64::from(u32::MAX) + 1);
        std::assert_matches!(error_of(&far_future_file).fault, Fault::Time(_));
    }

    #[test]
    fn packet_block_without_a_time_stamp_is_rejected() {
        let mut writer = PcapNgWriter::new(Vec::new()).unwrap();
        let interface = InterfaceDescriptionBlock::new(DataLink::ETHERNET, 0);
        writer.write_block(&interface.into_block()).unwrap();
        let packet = SimplePacketBlock { original_len: 4, data: vec![7; 4].into() };
        writer.write_block(&packet.into_block()).unwrap();
        let CaptureError { record, fault } = first_record(&writer.into_inner()).unwrap_err();
        assert!(record == 1 && matches!(fault, Fault::Timeless), "{fault}");
    }

    #[test]
    fn truncated_file_gives_an_error_or_end_of_file() {
        let file = build_pcap(PcapHeader::default(), &[(Duration::from_secs(1), 67, 67)]);
        for length in 0..file.len() {
            // A file that ends after its header is a valid empty capture.
            assert_eq!(first_record(&file[..length]).is_ok(), length == 24, "of {length} bytes");
        }
        let file = pcapng_file(&[], 1);
        for length in 0..file.len() {
            assert!(!matches!(first_record(&file[..length]), Ok(Some(_))), "of {length} bytes");
        }
    }
}
