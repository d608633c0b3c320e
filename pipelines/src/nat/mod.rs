//! The NAT and load-balancing stage: services at virtual IP addresses (VIPs), [`published`] ports,
//! and egress NAT ([`snat`]).
//!
//! For a VIP the client's own host translates, so that backends see the client's address. Frames
//! for a VIP are sent to the gateway's MAC address, and the gateway answers ARP for it. Packets for
//! a port without a service or without a backend go on to the gateway, which rejects them. The
//! module `lan` has what differs for clients and backends that are not endpoints.

pub mod abort;
pub(crate) mod client_snat;
mod connect;
mod errors;
pub(crate) mod ftp;
pub mod handover;
pub(crate) mod lan;
pub(crate) mod lan_neighbors;
mod other_network;
mod prefetch;
pub mod published;
pub(crate) mod reject;
pub(crate) mod return_path;
pub mod snat;
mod stateless;
mod translate;
pub mod via_kernel;

pub use connect::{prolong_affinities, track_open_connection};
pub use prefetch::prefetch;
pub use translate::translate;
