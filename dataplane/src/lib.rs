//! heddle's packet engine: packet memory, rings, ports, ciphers and the worker loop. It moves
//! frames but has no policy: a [`Pipeline`](pipeline::Pipeline) decides what happens to a frame.
//!
//! # Unsafe code
//!
//! heddle's unsafe code is in these files and in those that [`netdev`] lists. The compiler rejects
//! it elsewhere.
//!
//! | file | purpose | why it is sound |
//! |---|---|---|
//! | `memory/arena.rs` | maps the arena and creates its frames | one mapping per file, one frame per slot; unmapped only when all of its own are free |
//! | `memory/ledger` | recreates the token of a slot that the kernel or another process returns | the last token was consumed; a process has one ledger per file, and one borrower per ID |
//! | `memory/frame.rs` | access to a slot's bytes | a frame is its slot's only token, and is never copied |
//! | `memory/packet.rs` | access to a packet without a bounds check | `start + len` stays inside the slot |
//! | `memory/drain.rs` | moves packets out of a batch | each is read once, after its vector has released it |
//! | `shm.rs` | maps cache lines of atomics | the file is sealed against resizing or private, and mapped until drop |
//! | `mapping.rs`, `flows`, `port/af_packet/ring.rs` | maps BPF arrays and a transmit ring, which are all atomics | each keeps its size, and is mapped until drop |
//! | `port/tap/device.rs` | ioctls of `/dev/net/tun` | the arguments outlive the call |
//! | `port/af_xdp/socket.rs` | maps a socket's rings; one socket option | offsets are checked against the mapping, which outlives its views |
//! | `port/vhost_user/memory.rs` | maps a guest's memory; the SIGBUS handler | its bytes are only copied or atomics, within a region that is mapped until drop |
//! | `port/mmsg.rs`, `port/af_packet/system.rs`, `port/udp/system.rs` | socket options, addresses and messages | the arguments outlive the call, and have their stated lengths |
//! | `aead/ipsec_mb.rs` | loads and calls Intel's IPsec library | only versions with known layouts are used; buffers have their stated lengths |
//! | `cpu.rs` | prefetch, time-stamp counter, scheduling policy | no memory access; the arguments outlive the call |
//! | `entropy.rs` | the processor's random numbers, and getrandom(2) | the instruction is detected first; the buffer outlives the call |
//! | `socket_activation.rs` | takes the descriptors that systemd passes | each is taken once, and only if the process inherited it |
//! | `sigsys.rs` | the SIGSYS handler | it is async-signal-safe |
//! | `alloc.rs` | counts allocations | it delegates every call to the system allocator |
//!
//! This crate is meant for other programs too: implement [`pipeline::Pipeline`], and run it on
//! [`port`]s in [`worker`]s, as `examples/forward.rs` does. [`flows`] and [`columns`] are only for
//! heddle.
#![deny(unsafe_code)]

pub mod aead;
pub mod alloc;
pub mod columns;
pub mod counters;
pub mod cpu;
pub mod drops;
pub mod engine;
pub mod entropy;
pub mod flows;
#[cfg(not(loom))]
pub mod forwarder;
mod mapping;
pub mod memory;
pub mod pipeline;
pub mod port;
pub mod procfs;
pub mod publish;
pub mod shm;
pub mod sigsys;
pub mod sleep;
#[cfg(not(loom))]
pub mod socket_activation;
pub mod sync;
#[cfg(test)]
mod test_packets;
pub mod time;
pub mod worker;

pub use ::wire::{ids, offload};

/// Re-exports the wire formats, which appear in this crate's interface.
pub mod wire {
    pub use ::wire::*;
}
