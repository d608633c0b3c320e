//! Finds members of kernel structures in BTF (`linux/btf.h`). `aya` does not expose them.

use zerocopy::FromBytes;

const MAGIC: u16 = 0xeb9f;
const KIND_STRUCT: u32 = 4;
const KIND_UNION: u32 = 5;

/// `struct btf_header`. Each section is an offset from the header's end, and a length.
#[derive(FromBytes)]
#[repr(C)]
struct Header {
    magic: u16,
    _version_and_flags: u16,
    header_len: u32,
    sections: [[u32; 2]; 2],
}

pub(super) struct Btf<'b> {
    /// The types, indexed by BTF type ID minus 1.
    types: Vec<Type<'b>>,
    strings: &'b [u8],
}

struct Type<'b> {
    name_offset: u32,
    kind: u32,
    /// The bytes after `struct btf_type`.
    trailer: &'b [u8],
}

impl<'b> Btf<'b> {
    /// Parses BTF data. Parsing stops at the first type of an unknown kind.
    pub(super) fn parse(bytes: &'b [u8]) -> Option<Self> {
        let (header, _) = Header::read_from_prefix(bytes).ok()?;
        let body = bytes.get(header.header_len as usize..).filter(|_| header.magic == MAGIC)?;
        let [types, strings] =
            header.sections.map(|[start, len]| body.get(start as usize..)?.get(..len as usize));
        let mut rest = types?;
        Some(Self {
            types: std::iter::from_fn(|| take_type(&mut rest)).collect(),
            strings: strings?,
        })
    }

    /// The offset in bits of a structure's member, which may be in an anonymous structure or union.
    pub(super) fn bit_offset(&self, structure: &str, member: &str) -> Option<u32> {
        let is_named_struct = |candidate: &&Type<'_>| {
            candidate.kind == KIND_STRUCT && self.is_named(candidate.name_offset, structure)
        };
        self.find_member(self.types.iter().find(is_named_struct)?, member)
    }

    fn find_member(&self, parent: &Type<'_>, member: &str) -> Option<u32> {
        if !matches!(parent.kind, KIND_STRUCT | KIND_UNION) {
            return None;
        }
        parent.trailer.as_chunks::<12>().0.iter().find_map(|bytes| {
            let [name, id, offset]: [u32; 3] = zerocopy::transmute!(*bytes);
            let inner_offset = match name {
                0 => self.find_member(self.types.get(id.checked_sub(1)? as usize)?, member)?,
                _ => self.is_named(name, member).then_some(0)?,
            };
            // Mask out the offset's top byte, which holds the width of a bit field.
            Some((offset & 0xff_ffff) + inner_offset)
        })
    }

    fn is_named(&self, offset: u32, name: &str) -> bool {
        let rest = self.strings.get(offset as usize..).unwrap_or_default();
        rest.split(|byte| *byte == 0).next() == Some(name.as_bytes())
    }
}

fn take_type<'b>(bytes: &mut &'b [u8]) -> Option<Type<'b>> {
    let ([name_offset, info, _], rest) = <[u32; 3]>::read_from_prefix(bytes).ok()?;
    let kind = info >> 24 & 0x7f;
    let count = info & 0xff_ffff;
    let data_words = match kind {
        // BTF kinds without further data: PTR, FWD, TYPEDEF, VOLATILE, CONST, RESTRICT, FUNC, FLOAT
        // and TYPE_TAG.
        2 | 7..=12 | 16 | 18 => 0,
        // BTF kinds with one more word: INT, VAR and DECL_TAG.
        1 | 14 | 17 => 1,
        // `BTF_KIND_ARRAY` is followed by three words.
        3 => 3,
        // BTF kinds with two words per member: ENUM and FUNC_PROTO.
        6 | 13 => 2 * count,
        // BTF kinds with three words per member: STRUCT, UNION, DATASEC and ENUM64.
        KIND_STRUCT | KIND_UNION | 15 | 19 => 3 * count,
        _ => return None,
    };
    let trailer;
    (trailer, *bytes) = rest.split_at_checked(4 * data_words as usize)?;
    Some(Type { name_offset, kind, trailer })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn btf_offsets_of_iphdr_members_match_rfc_791() {
        let bytes = std::fs::read("/sys/kernel/btf/vmlinux").unwrap();
        let btf = Btf::parse(&bytes).unwrap();
        let offsets = ["version", "ttl", "daddr", "dad"].map(|name| btf.bit_offset("iphdr", name));
        assert_eq!(offsets, [Some(4), Some(64), Some(128), None]);
        assert!(Btf::parse(&bytes[..4096]).is_none());
    }
}
