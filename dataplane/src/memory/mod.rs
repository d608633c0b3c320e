//! Packet memory: one arena per process, divided into slots that are owned through tokens.
//!
//! A [`Frame`] is the only access to a slot's bytes, and is neither `Clone` nor `Copy`. A slot is
//! therefore in exactly one place (a free list, a batch, a transmit array, a ring), and moves
//! between ports and workers without copies or locks. A freed frame returns to the [`Pool`] of the
//! worker that owns it.
//!
//! The arena is a memfd, so that a hot restart can pass it on. Slots are small (4 KiB) or runs of
//! 17 chunks, which hold a GSO packet of 64 KiB with headroom and tailroom. Frames start at a
//! headroom of 256 bytes plus up to 15 cache lines that depend on the slot; otherwise the headers
//! of a batch would compete for a few sets of the L1 cache. Frames that another worker frees go
//! back over a return ring that has room for all of them. Idle ports hold no slots, except in the
//! fill rings of AF_XDP, which get at most three quarters of the small ones and are accounted for
//! by the ledger.
//!
//! No sequence of safe calls gives a slot two frames in one process, or a frame without memory.
//! That guarantee ends at the descriptors of a hot restart: whoever holds the arena's memfd, the
//! ledger's, or an AF_XDP socket can write to the memory or have the kernel do so, as through
//! `/proc/self/mem`. Likewise, nothing here can verify that another process has stopped, or that a
//! device has finished its DMA.

mod arena;
mod drain;
mod exclusive;
mod frame;
mod ledger;
mod packet;
mod pool;
pub mod vlan;

pub use arena::{Arena, ArenaError, Geometry};
pub(crate) use drain::Drain;
pub use drain::drain_each;
pub use frame::{Frame, RUN_BYTES, SMALL_BYTES, Size};
pub use ledger::{Borrower, Ledger, Lent, Purpose, Reclaim, Return};
pub use packet::{HEADROOM, Kind, Layers, Packet, TAILROOM};
pub use pool::Pool;
