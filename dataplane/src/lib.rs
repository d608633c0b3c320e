//! heddle's packet I/O: packet memory, rings, ports, devices and the worker loop. It moves frames
//! and parses headers, but has no policy: a [`Pipeline`](pipeline::Pipeline) decides what happens
//! to a frame.
//!
//! # Unsafe code
//!
//! All of heddle's unsafe code is in these files; everywhere else the compiler refuses it.
//!
//! | file | what for | what it rests on |
//! |---|---|---|
//! | `memory/arena.rs` | maps the arena, cuts it into frames, unmaps it | one frame per slot; unmapped only when all are home |
//! | `memory/ledger.rs` | makes the token of a slot that the kernel returns | its last token was consumed when it was lent; an entry is cleared once, by its borrower |
//! | `memory/frame.rs` | the bytes of a slot | a frame is the only token of its slot, and is never copied |
//! | `memory/packet.rs` | the bytes of a packet without a bounds check | `start + len` stays inside the slot |
//! | `memory/drain.rs` | moves packets out of a batch | each is read once, after its vector has given it up |
//! | `shm.rs` | maps lines of atomics | a file sealed against resizing, mapped until the value goes |
//! | `flows/table.rs` | maps the flow table, which is all atomics | a BPF array keeps its size, and is mapped until the value goes |
//! | `port/tap/device.rs` | ioctls of `/dev/net/tun` | arguments outlive the call |
//! | `port/af_xdp/socket.rs` | maps the rings of a socket; one socket option | offsets checked against the mapping, which lives as long as its view |
//! | `sockopt.rs` | options of sockets | arguments outlive the call, lengths are those of what they point to |
//! | `port/af_packet/system.rs` | options, addresses and messages of packet sockets | as above |
//! | `port/udp/system.rs` | options and messages of UDP sockets | as above |
//! | `bpf.rs` | loads and attaches programs by bpf(2) | attributes outlive the call |
//! | `device/ethtool.rs` | SIOCETHTOOL | the buffer is as long as the request says |
//! | `device/netns.rs` | unshare(2) | on a thread of its own |
//! | `aead/vaes.rs` | AES-GCM by instructions that not all processors have | there is a key only where they are |
//! | `aead/vaes/wide.rs` | the same, with masked loads and stores | the masks cover only the text |
//! | `aead/ipsec_mb.rs` | AES-GCM by Intel's library | a key has the size and the processor the instructions that the calls need |
//! | `cpu.rs` | prefetch and time-stamp counter; how a thread is scheduled | neither touches memory; arguments outlive the call |
//! | `socket_activation.rs` | borrows descriptors that systemd has opened | they stay open |
//! | `sigsys.rs` | a handler for SIGSYS | does only what a signal's may |
//! | `alloc.rs` | counts allocations | hands every call to the system's allocator |
#![deny(unsafe_code)]

pub mod aead;
pub mod alloc;
mod bpf;
pub mod columns;
pub mod counters;
pub mod cpu;
pub mod device;
pub mod drops;
pub mod engine;
pub mod flows;
#[cfg(not(loom))]
pub mod forwarder;
pub mod ids;
pub mod memory;
pub mod offload;
pub mod pipeline;
pub mod port;
pub mod procfs;
pub mod publish;
pub mod shm;
pub mod sigsys;
pub mod sleep;
#[cfg(not(loom))]
pub mod socket_activation;
pub mod sockopt;
pub mod sync;
pub mod time;
pub mod wire;
pub mod worker;
#[doc(hidden)]
pub use crate::released::*;
mod released;
