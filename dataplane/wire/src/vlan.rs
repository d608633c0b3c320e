//! The outermost VLAN tag of a frame (IEEE 802.1Q-2018, 9.5 and 9.6).
//!
//! Both 802.1Q and 802.1ad tags are handled. Everything after the outermost tag, including further
//! tags, is payload.

use std::num::NonZeroU16;

use derive_more::Display;
use zerocopy::FromBytes;

use super::ethernet;

/// A valid VLAN ID, 1 to 4,094: 0 means no VLAN, and 4,095 is reserved (IEEE 802.1Q-2018, table
/// 9-2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Display)]
#[repr(transparent)]
pub struct Vid(NonZeroU16);

impl Vid {
    /// The identifier with this number, `None` outside of 1 to 4,094.
    pub const fn new(number: u16) -> Option<Self> {
        match NonZeroU16::new(number) {
            Some(number) if number.get() < RESERVED_VID => Some(Self(number)),
            _ => None,
        }
    }

    /// The number, 1 to 4,094.
    #[inline(always)]
    pub const fn number(self) -> u16 {
        self.0.get()
    }
}

/// A tag's fields other than the VLAN ID: TPID, priority and drop eligibility. The default is an
/// 802.1Q tag with priority 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(transparent)]
pub struct Marking(u16);

impl Marking {
    /// The value for untagged frames: 802.1Q with priority 0.
    pub const NONE: Self = Self(0);

    /// Priority and drop eligible indicator, in the upper four bits as in [`Tag::control`].
    const PRIORITY_MASK: u16 = 0xf000;
    const SERVICE_TAG_FLAG: u16 = 1;
}

/// A frame's outermost VLAN tag: the TPID and the TCI that follow the MAC addresses, in host byte
/// order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tag {
    /// The tag's type: [`ethernet::VLAN`] or [`ethernet::SERVICE_VLAN`].
    pub protocol: u16,
    /// Priority (3 bits), drop eligible (1 bit), VLAN identifier (12 bits).
    pub control: u16,
}

impl Tag {
    /// The tag with this VLAN ID, and with the TPID, priority and drop eligibility of `marking`.
    #[inline(always)]
    pub const fn new(vid: Vid, marking: Marking) -> Self {
        let is_service = marking.0 & Marking::SERVICE_TAG_FLAG != 0;
        let protocol = if is_service { ethernet::SERVICE_VLAN } else { ethernet::VLAN };
        Self { protocol, control: marking.0 & Marking::PRIORITY_MASK | vid.number() }
    }

    /// The outermost tag of `frame`; `None` if it has none or is truncated.
    #[inline(always)]
    pub fn outermost(frame: &[u8]) -> Option<Self> {
        let (header, rest) = ethernet::Header::ref_from_prefix(frame).ok()?;
        let protocol = header.ethertype.get();
        if !ethernet::is_tag(protocol) {
            return None;
        }
        let (tag, _) = ethernet::Tag::ref_from_prefix(rest).ok()?;
        Some(Self { protocol, control: tag.control.get() })
    }

    /// The raw VLAN ID, 0 to 4,095.
    #[inline(always)]
    pub const fn vid(self) -> u16 {
        self.control & RESERVED_VID
    }

    /// The tag's fields other than the VLAN ID.
    #[inline(always)]
    pub const fn marking(self) -> Marking {
        let is_service = self.protocol == ethernet::SERVICE_VLAN;
        Marking(
            self.control & Marking::PRIORITY_MASK
                | if is_service { Marking::SERVICE_TAG_FLAG } else { 0 },
        )
    }
}

/// The reserved VLAN ID 4,095, which is also the bit mask of the VLAN ID field.
const RESERVED_VID: u16 = 0x0fff;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vlan_id_excludes_0_and_4095() {
        assert_eq!([0, 4095, 4096, u16::MAX].map(Vid::new), [None; 4]);
        assert_eq!([1, 4094].map(|number| Vid::new(number).unwrap().number()), [1, 4094]);
        assert_eq!(format!("{0} {0:?}", Vid::new(67).unwrap()), "67 Vid(67)");
    }

    #[test]
    fn vlan_id_rewrite_keeps_tpid_and_priority() {
        let vid = Vid::new(257).unwrap();
        for (protocol, control) in [(0x8100, 0xe101), (0x88a8, 0x1101), (0x8100, 0x0101)] {
            let tag = Tag { protocol, control };
            assert_eq!((tag.vid(), Tag::new(vid, tag.marking())), (257, tag));
            let other_tag = Tag { control: control & 0xf000 | 67, ..tag };
            assert_eq!(Tag::new(vid, other_tag.marking()), tag);
        }
        assert_eq!(Tag::new(vid, Marking::NONE), Tag { protocol: 0x8100, control: 0x0101 });
    }
}
