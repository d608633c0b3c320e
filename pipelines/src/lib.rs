//! heddle's forwarding decisions: the packet pipeline ([`walk`]), its stages, and their tables.
//!
//! Nothing here does I/O, reads a clock, draws a random number, allocates per packet, locks or
//! logs.
//!
//! Start at [`walk`]. Each module imports only from those below it:
//!
//! | module | contents |
//! |---|---|
//! | [`worker`], [`switch`] | the entry points of the worker loop, and the passes over a batch |
//! | [`offload`] | decisions that the kernel repeats |
//! | [`walk`] | the steps of one packet, in order |
//! | `fast_path` | the same decision for runs of frames that are only bridged |
//! | [`cache`] | decisions that a worker repeats |
//! | `stateful` | which packets each stage reads the ports or the connection of |
//! | [`overlay`] | VXLAN decapsulation and encapsulation |
//! | [`ipsec`] | ESP decryption and encryption |
//! | [`acl`] | access rules and DSCP marking |
//! | [`gateway`] | replies of the gateway, and routing |
//! | [`nat`] | load balancing, published ports and SNAT |
//! | [`bridge`] | VLANs, anti-spoofing, MAC learning, forwarding, ARP suppression, multicast |
//! | [`icmp`], [`egress`] | ICMP errors and TCP resets; the MTU check |
//! | [`context`] | the worker's state and flow cache entries, a packet's origin, the parse pass |
//! | [`observe`] | tracing and capture |
//! | [`tables`] | the configured snapshot, the FDB, conntrack, security associations |
//! | [`packet`] | parsing, header access and rewriting |
//! | [`drops`] | drop reasons and their hints |
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

pub mod acl;
pub mod bridge;
pub mod cache;
pub mod context;
pub mod drops;
pub mod egress;
mod fast_path;
pub mod gateway;
pub mod icmp;
pub mod ipsec;
pub mod mtu_probe;
pub mod nat;
pub mod observe;
pub mod offload;
pub mod overlay;
pub mod packet;
mod stateful;
pub mod switch;
pub mod tables;
pub mod walk;
pub mod worker;
