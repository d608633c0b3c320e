//! The guest's side of a virtio-net device: a driver of split rings, a vhost-user front-end, and a
//! model that heddle's side is compared with.

mod frontend;
mod model;
mod ring;

pub use frontend::{Frontend, Hypervisor};
pub use model::{run_rings, seeded_script};
pub use ring::{Descriptor, Memory, Ring};

/// Feature bits (virtio 1.2, 5.1.3 and 6): checksum offload and TSO, in both directions.
pub const OFFLOADS: u64 = 0b11 | 0b111 << 7 | 0b111 << 11 | 1 << 56;
/// Mergeable receive buffers.
pub const MRG_RXBUF: u64 = 1 << 15;
/// Notifications by event indices, instead of flags.
pub const EVENT_IDX: u64 = 1 << 29;
/// The device is not a legacy one.
pub const VERSION_1: u64 = 1 << 32;

/// The length of the header before each frame, except for a legacy device.
pub const HEADER_LEN: usize = 12;
