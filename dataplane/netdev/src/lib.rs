//! Kernel network devices, for the control plane: namespaces, links, addresses and routes
//! (rtnetlink), offloads (ethtool), XDP, ipvlan, macvlan and socket lookup programs, and ICMP
//! probes of the underlay.
//!
//! Every call blocks, with a timeout. Work in another namespace runs on a short-lived thread inside
//! it, see [`netns::Netns::run`].
//!
//! # Unsafe code
//!
//! The compiler rejects unsafe code outside these files.
//!
//! | file | purpose | why it is sound |
//! |---|---|---|
//! | `bpf.rs` | bpf(2) | the attributes outlive the call |
//! | `ethtool.rs` | SIOCETHTOOL | the buffer has the length that the request states |
//! | `link_socket.rs` | packet(7) | the arguments outlive the call, and have their stated lengths |
//! | `netns.rs` | unshare(2) | it runs on a thread of its own |
//! | `sockopt.rs` | socket options | the arguments outlive the call, and have their stated lengths |
//! | `userns.rs` | code between fork(2) and exec(2) | it only makes system calls |
//!
//! This crate is meant for other programs too.

#![deny(unsafe_code)]

pub mod bpf;
pub mod ethtool;
pub mod icmp;
pub mod ipvlan;
pub mod isolate;
pub mod link_socket;
pub mod macvlan;
pub mod netlink;
pub mod netns;
mod netns_handle;
pub mod overruns;
pub mod resolver_guard;
pub mod sk_lookup;
pub mod sockopt;
pub mod sysfs;
mod tc;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod userns;
pub mod xdp;
