//! heddle and its host's network stack: reachability, egress, published ports and IP forwarding.
//!
//! Tests that call [`site::compare`] run one situation on Linux bridges with the kernel's NAT and on
//! heddle. Both have to give the stated outcome. The other tests cover what only heddle does.

mod bridges;
mod conntrack;
mod egress;
mod foreign_nat;
mod forwarding;
mod link;
mod networks;
mod offload;
mod probe;
mod published;
mod repair;
mod server;
mod site;
