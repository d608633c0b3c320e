//! Cluster-wide IPAM on the managers: the deterministic allocator of subnets, VNIs, addresses and
//! ports.

pub mod allocator;
pub mod catalog;
pub(crate) mod grants;
pub mod ranges;
