//! Reads pcapng (draft-ietf-opsawg-pcapng). The `pcap-file` crate is not used, because it rejects
//! valid time stamps that are finer than a nanosecond.

use std::io::{self, BufRead, Read};
use std::time::Duration;

use super::Fault;
use super::link::Link;

/// The type of a section header block, the same in both byte orders.
pub(super) const MAGIC: [u8; 4] = [0x0a, 0x0d, 0x0d, 0x0a];

const INTERFACE_BLOCK: u32 = 1;
const OBSOLETE_PACKET: u32 = 2;
const SIMPLE_PACKET: u32 = 3;
const ENHANCED_PACKET: u32 = 6;

const IF_TSRESOL: u64 = 9;
const IF_FCSLEN: u64 = 13;
const IF_TSOFFSET: u64 = 14;

const MAX_BLOCK_LEN: u32 = 16 << 20;
const MAX_INTERFACES: usize = 1 << 17;

pub(super) struct Reader<R> {
    source: R,
    is_big_endian: bool,
    interfaces: Vec<Interface>,
}

struct Interface {
    link: Link,
    units_per_second: u128,
    offset_seconds: u64,
}

impl<R: BufRead> Reader<R> {
    pub(super) fn new(source: R) -> Self {
        Self { source, is_big_endian: false, interfaces: Vec::new() }
    }

    /// The next frame and its time stamp, skipping other blocks.
    pub(super) fn next_frame(&mut self) -> Result<Option<(Duration, Vec<u8>)>, Fault> {
        while let Some((kind, body)) = self.next_block()? {
            match kind {
                INTERFACE_BLOCK if self.interfaces.len() == MAX_INTERFACES => {
                    return Err(invalid_field("too many interfaces"));
                }
                INTERFACE_BLOCK => {
                    let interface = self.parse_interface(&body);
                    self.interfaces.push(interface.ok_or(invalid_field("interface description"))?);
                }
                ENHANCED_PACKET => return self.parse_packet(&body).map(Some),
                OBSOLETE_PACKET | SIMPLE_PACKET => return Err(Fault::Timeless),
                _ => {}
            }
        }
        Ok(None)
    }

    /// The type and body of the next block. A section header starts a new section.
    fn next_block(&mut self) -> Result<Option<(u32, Vec<u8>)>, Fault> {
        let mut block = Vec::new();
        if self.source.fill_buf()?.is_empty() {
            return Ok(None);
        }
        self.read_more(&mut block, 12)?;
        if block.starts_with(&MAGIC) {
            self.interfaces.clear();
            self.is_big_endian = match block.get(8..) {
                Some([0x1a, 0x2b, 0x3c, 0x4d]) => true,
                Some([0x4d, 0x3c, 0x2b, 0x1a]) => false,
                _ => return Err(invalid_field("byte-order magic")),
            };
        }
        let length = self.u32_at(&block, 4).filter(|length| (12..=MAX_BLOCK_LEN).contains(length));
        let (kind, length) =
            self.u32_at(&block, 0).zip(length).ok_or(invalid_field("block length"))?;
        self.read_more(&mut block, length - 12)?;
        if self.u32_at(&block, block.len() - 4) != Some(length) {
            return Err(invalid_field("trailing block length"));
        }
        Ok(Some((kind, block[8..block.len() - 4].to_vec())))
    }

    fn read_more(&mut self, block: &mut Vec<u8>, length: u32) -> Result<(), Fault> {
        let read_len = self.source.by_ref().take(length.into()).read_to_end(block);
        match read_len? {
            read_len if read_len == length as usize => Ok(()),
            _ => Err(Fault::Format(io::ErrorKind::UnexpectedEof.into())),
        }
    }

    fn parse_interface(&self, body: &[u8]) -> Option<Interface> {
        let link = Link {
            link_type: u32::try_from(self.decode_uint(body.get(..2)?)).ok()?.into(),
            fcs_len: 0,
        };
        let mut interface = Interface { link, units_per_second: 1_000_000, offset_seconds: 0 };
        let mut options = body.get(8..)?;
        while let Some((head, rest)) = options.split_first_chunk::<4>() {
            let length = usize::try_from(self.decode_uint(&head[2..])).ok()?;
            match (self.decode_uint(&head[..2]), rest.get(..length)?) {
                (IF_TSRESOL, &[bits @ 0x80..=0xff]) => {
                    interface.units_per_second = 1 << (bits & 0x7f)
                }
                (IF_TSRESOL, &[digits]) => {
                    interface.units_per_second = 10_u128.saturating_pow(digits.into())
                }
                // pcapng specifies the FCS length in bits, but some programs write it in bytes.
                (IF_FCSLEN, &[size]) => {
                    interface.link.fcs_len = if size < 8 { size } else { size / 8 }.into()
                }
                (IF_TSOFFSET, seconds) => interface.offset_seconds = self.decode_uint(seconds),
                _ => {}
            }
            options = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        Some(interface)
    }

    fn parse_packet(&self, body: &[u8]) -> Result<(Duration, Vec<u8>), Fault> {
        let (head, data) = body.split_first_chunk::<20>().ok_or(invalid_field("packet block"))?;
        let [id, high, low, captured, original] =
            [0, 4, 8, 12, 16].map(|offset| self.u32_at(head, offset).unwrap_or(0));
        let interface = self.interfaces.get(id as usize).ok_or(Fault::Interface(id))?;
        let data = data.get(..captured as usize).ok_or(invalid_field("captured length"))?;
        let time = interface.timestamp(u128::from(high) << 32 | u128::from(low));
        Ok((time, interface.link.decode_frame(data, original)?))
    }

    fn u32_at(&self, bytes: &[u8], offset: usize) -> Option<u32> {
        u32::try_from(self.decode_uint(bytes.get(offset..offset + 4)?)).ok()
    }

    /// Decodes an integer in the section's byte order.
    fn decode_uint(&self, bytes: &[u8]) -> u64 {
        let push = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
        if self.is_big_endian { bytes.iter().fold(0, push) } else { bytes.iter().rfold(0, push) }
    }
}

impl Interface {
    fn timestamp(&self, units: u128) -> Duration {
        // A time stamp has at most 64 bits, so the multiplication cannot overflow 128 bits.
        let nanos = units % self.units_per_second * 1_000_000_000 / self.units_per_second;
        let seconds = u64::try_from(units / self.units_per_second).unwrap_or(u64::MAX);
        let seconds = Duration::from_secs(seconds.saturating_add(self.offset_seconds));
        seconds.saturating_add(Duration::from_nanos(nanos.try_into().unwrap_or(0)))
    }
}

fn invalid_field(field: &'static str) -> Fault {
    Fault::Format(io::Error::new(io::ErrorKind::InvalidData, format!("invalid field: {field}")))
}
