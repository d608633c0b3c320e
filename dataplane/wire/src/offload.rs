//! A packet's offload state: its pending checksum and segmentation (GSO).
//!
//! The content is that of a virtio-net header (virtio 1.2, 5.1.6.2; `linux/virtio_net.h`). Pipeline
//! stages keep it valid when they change headers; what the egress device cannot do is done in
//! software.

/// The state of a packet's layer 4 checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum Checksum {
    /// The checksum is complete but has not been verified.
    #[default]
    Unverified,
    /// The checksum is complete, and a device or heddle has verified it.
    Verified,
    /// The checksum field holds only the pseudo-header's sum. The bytes from
    /// [`Offload::csum_start`] to the end must still be added to it. The packet's contents are
    /// trusted without verification.
    Partial,
}

/// The segmentation type of a GSO packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum Gso {
    /// Not a GSO packet.
    #[default]
    None,
    /// TCP segments over IPv4.
    Tcp4,
    /// TCP segments over IPv6.
    Tcp6,
    /// UDP datagrams (over IPv4 or IPv6), each with its own UDP header.
    Udp,
}

/// The offload state of one packet, 8 bytes. Offsets count from the frame's first byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(C)]
pub struct Offload {
    /// The state of the layer 4 checksum.
    pub checksum: Checksum,
    /// The segmentation type.
    pub gso: Gso,
    /// Payload bytes of each segment but the last; zero without [`Offload::gso`].
    pub gso_size: u16,
    /// The offset from the frame's start at which summing for a partial checksum begins.
    pub csum_start: u16,
    /// Where the checksum field is, in bytes from [`Offload::csum_start`].
    pub csum_offset: u16,
}

const _: () = assert!(size_of::<Offload>() == 8);

impl Offload {
    /// No pending offload and an unverified checksum, as from a physical link.
    pub const PLAIN: Self = Self {
        checksum: Checksum::Unverified,
        gso: Gso::None,
        gso_size: 0,
        csum_start: 0,
        csum_offset: 0,
    };

    /// Whether it is a GSO packet, which must be segmented for a physical link.
    #[inline(always)]
    pub const fn is_super(self) -> bool {
        !matches!(self.gso, Gso::None)
    }
}

/// The offloads that a port's device supports. The others are done in software before transmission.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Capabilities {
    /// The device completes partial checksums, or passes them to a kernel that accepts them.
    pub checksum: bool,
    /// Accepts TCP GSO packets.
    pub tcp_gso: bool,
    /// Accepts UDP GSO packets (`UDP_SEGMENT`; on a TAP, Linux 6.2 and later).
    pub udp_gso: bool,
}

impl Capabilities {
    /// A kernel device with a virtio-net header and every offload.
    pub const VNET: Self = Self { checksum: true, tcp_gso: true, udp_gso: true };

    /// Whether the device accepts a packet with this state unchanged.
    #[inline(always)]
    pub const fn takes(self, offload: Offload) -> bool {
        let accepts_gso = match offload.gso {
            Gso::None => true,
            Gso::Tcp4 | Gso::Tcp6 => self.tcp_gso,
            Gso::Udp => self.udp_gso,
        };
        accepts_gso && (self.checksum || !matches!(offload.checksum, Checksum::Partial))
    }
}
