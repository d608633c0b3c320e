//! Virtual extensible LAN (RFC 7348, 5): Ethernet frames of a network in UDP datagrams.

use std::fmt;

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ids::Vni;

/// Length of the header, in bytes.
pub const HEADER_LEN: usize = size_of::<Header>();

/// The UDP port that IANA has assigned.
pub const PORT: u16 = 4789;

/// The I flag in [`Header::flags`], which marks the VNI as valid.
pub const VNI_IS_VALID: u8 = 0x08;

/// The VXLAN header, between the UDP header and the inner frame.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Header {
    /// [`VNI_IS_VALID`]; the other bits are reserved, and zero when sent.
    pub flags: u8,
    /// Zero when sent.
    pub reserved: [u8; 3],
    /// The network identifier; see [`Header::vni`].
    pub vni: [u8; 3],
    /// Zero when sent.
    pub reserved2: u8,
}

impl Header {
    /// The header of a frame of network `vni`.
    #[inline(always)]
    pub const fn new(vni: Vni) -> Self {
        let [_, a, b, c] = vni.to_u32().to_be_bytes();
        Self { flags: VNI_IS_VALID, reserved: [0; 3], vni: [a, b, c], reserved2: 0 }
    }

    /// The VNI; `None` if its flag is not set.
    #[inline(always)]
    pub const fn vni(&self) -> Option<Vni> {
        let [a, b, c] = self.vni;
        if self.flags & VNI_IS_VALID == 0 {
            return None;
        }
        Vni::new(u32::from_be_bytes([0, a, b, c]))
    }

    /// Like [`Header::vni`], but `None` if a reserved bit is set. The kernel's VXLAN device drops
    /// such a packet, whose bits may be those of an extension such as GBP or GPE.
    #[inline(always)]
    pub const fn plain_vni(&self) -> Option<Vni> {
        let [a, b, c] = self.reserved;
        let [d, e, f] = self.vni;
        let word = u64::from_be_bytes([self.flags, a, b, c, d, e, f, self.reserved2]);
        if word & 0xffff_ffff_0000_00ff == (VNI_IS_VALID as u64) << 56 { self.vni() } else { None }
    }
}

impl fmt::Display for Header {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.vni() {
            Some(vni) => write!(f, "VXLAN {vni}"),
            None => write!(f, "VXLAN without a network, flags {:#04x}", self.flags),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_layout_matches_the_specification() {
        // A header from a kernel VXLAN device with VNI 4097.
        let bytes = [0x08, 0, 0, 0, 0x00, 0x10, 0x01, 0];
        let header = Header::ref_from_bytes(&bytes).unwrap();
        assert_eq!(header.vni(), Vni::new(4097));
        assert_eq!(*header, Header::new(Vni::new(4097).unwrap()));
        assert_eq!(header.to_string(), "VXLAN 4097");
    }

    #[test]
    fn vni_parsing_requires_the_i_flag_and_ignores_reserved_bits() {
        let header = Header::ref_from_bytes(&[0xff, 1, 2, 3, 0x01, 0, 0, 0xff]).unwrap();
        assert_eq!(header.vni(), Vni::new(65_536));
        let header = Header::ref_from_bytes(&[0xf7, 0, 0, 0, 0, 0x10, 0x01, 0]).unwrap();
        assert_eq!(header.vni(), None);
        assert_eq!(header.to_string(), "VXLAN without a network, flags 0xf7");
    }
}
