//! Appends records to a DNS message, with name compression (RFC 1035, 4.1.4). hickory compresses only the
//! first 120 names of a message, so a large answer would no longer fit.

use std::collections::HashMap;

use hickory_proto::rr::{Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};

/// The flag of a pointer; its other bits are an offset in the message.
const POINTER: u16 = 0xc000;
/// A record's type, class and TTL.
const FIXED_FIELDS: usize = 8;

pub(super) struct Compressor {
    pub(super) bytes: Vec<u8>,
    /// The names so far and their suffixes, uncompressed, with their offsets.
    names: HashMap<Vec<u8>, u16>,
}

impl Compressor {
    /// Starts a message with its header and its uncompressed question.
    pub(super) fn new(header: &[u8], question: &[u8]) -> Option<Self> {
        let mut message = Self { bytes: header.to_vec(), names: HashMap::new() };
        let rest = message.name(question)?;
        message.bytes.extend(rest);
        Some(message)
    }

    /// Appends a record. After `None` the message ends in a part of it.
    pub(super) fn push(&mut self, record: &Record) -> Option<()> {
        let mut plain = Vec::new();
        let mut encoder = BinEncoder::new(&mut plain);
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        record.emit(&mut encoder).ok()?;
        let (fixed, data) = self.name(&plain)?.split_at_checked(FIXED_FIELDS + 2)?;
        self.bytes.extend(fixed);
        let start = self.bytes.len();
        // Only the types of RFC 1035 may have compressed names in their data (RFC 3597, 4).
        let (before, names) = match record.record_type() {
            _ if data.is_empty() => (0, 0),
            RecordType::CNAME | RecordType::NS | RecordType::PTR => (0, 1),
            RecordType::MX => (2, 1),
            RecordType::SOA => (0, 2),
            _ => (0, 0),
        };
        let (front, rest) = data.split_at_checked(before)?;
        self.bytes.extend(front);
        let rest = (0..names).try_fold(rest, |rest, _| self.name(rest))?;
        self.bytes.extend(rest);
        let length = u16::try_from(self.bytes.len() - start).ok()?;
        self.bytes[start - 2..start].copy_from_slice(&length.to_be_bytes());
        Some(())
    }

    /// Appends the uncompressed name at the start of `plain`, and returns what follows it.
    fn name<'p>(&mut self, plain: &'p [u8]) -> Option<&'p [u8]> {
        let mut end = 0;
        while let length @ 1.. = *plain.get(end)? {
            end += 1 + usize::from(length);
        }
        let (mut suffix, rest) = plain.split_at(end + 1);
        while let length @ 1.. = *suffix.first()? {
            if let Some(offset) = self.names.get(suffix) {
                self.bytes.extend((POINTER | offset).to_be_bytes());
                return Some(rest);
            }
            let offset =
                u16::try_from(self.bytes.len()).ok().filter(|offset| offset & POINTER == 0);
            self.names.extend(offset.map(|offset| (suffix.to_vec(), offset)));
            let (label, shorter) = suffix.split_at(1 + usize::from(length));
            self.bytes.extend(label);
            suffix = shorter;
        }
        self.bytes.push(0);
        Some(rest)
    }
}
