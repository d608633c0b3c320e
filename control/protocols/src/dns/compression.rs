//! Appends records to a DNS message, with name compression (RFC 1035, 4.1.4). hickory compresses
//! only the first 120 names of a message, so a large answer would no longer fit.

use std::collections::HashMap;

use hickory_proto::rr::{Record, RecordType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};

/// The flag of a compression pointer; its other bits are an offset in the message.
const POINTER_FLAG: u16 = 0xc000;
/// The length of a record's type, class and TTL fields.
const FIXED_FIELDS_LEN: usize = 8;

pub(super) struct Compressor {
    pub(super) bytes: Vec<u8>,
    /// The offset of each name and name suffix written so far, by its uncompressed bytes.
    name_offsets: HashMap<Vec<u8>, u16>,
}

impl Compressor {
    /// Starts a message with its header and its uncompressed question.
    pub(super) fn new(header: &[u8], question: &[u8]) -> Option<Self> {
        let mut message = Self { bytes: header.to_vec(), name_offsets: HashMap::new() };
        let type_and_class = message.push_name(question)?;
        message.bytes.extend(type_and_class);
        Some(message)
    }

    /// Appends a record. If it returns `None`, the message ends in an incomplete record.
    pub(super) fn push(&mut self, record: &Record) -> Option<()> {
        let mut uncompressed = Vec::new();
        let mut encoder = BinEncoder::new(&mut uncompressed);
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        record.emit(&mut encoder).ok()?;
        let (fixed_fields, rdata) =
            self.push_name(&uncompressed)?.split_at_checked(FIXED_FIELDS_LEN + 2)?;
        self.bytes.extend(fixed_fields);
        let rdata_start = self.bytes.len();
        // Only the types of RFC 1035 may have compressed names in their data (RFC 3597, 4).
        let (prefix_len, name_count) = match record.record_type() {
            _ if rdata.is_empty() => (0, 0),
            RecordType::CNAME | RecordType::NS | RecordType::PTR => (0, 1),
            RecordType::MX => (2, 1),
            RecordType::SOA => (0, 2),
            _ => (0, 0),
        };
        let (prefix, rest) = rdata.split_at_checked(prefix_len)?;
        self.bytes.extend(prefix);
        let rest = (0..name_count).try_fold(rest, |rest, _| self.push_name(rest))?;
        self.bytes.extend(rest);
        let rdlength = u16::try_from(self.bytes.len() - rdata_start).ok()?;
        self.bytes[rdata_start - 2..rdata_start].copy_from_slice(&rdlength.to_be_bytes());
        Some(())
    }

    /// Appends the uncompressed name at the start of `uncompressed`, and returns what follows it.
    fn push_name<'p>(&mut self, uncompressed: &'p [u8]) -> Option<&'p [u8]> {
        let mut name_len = 0;
        while let length @ 1.. = *uncompressed.get(name_len)? {
            name_len += 1 + usize::from(length);
        }
        let (mut suffix, rest) = uncompressed.split_at(name_len + 1);
        while let length @ 1.. = *suffix.first()? {
            if let Some(offset) = self.name_offsets.get(suffix) {
                self.bytes.extend((POINTER_FLAG | offset).to_be_bytes());
                return Some(rest);
            }
            let offset =
                u16::try_from(self.bytes.len()).ok().filter(|offset| offset & POINTER_FLAG == 0);
            self.name_offsets.extend(offset.map(|offset| (suffix.to_vec(), offset)));
            let (label, parent) = suffix.split_at(1 + usize::from(length));
            self.bytes.extend(label);
            suffix = parent;
        }
        self.bytes.push(0);
        Some(rest)
    }
}
