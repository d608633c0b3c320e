//! The front ends for container runtimes: Docker's network and IPAM drivers, swarm services, CNI
//! and netavark. They are clients of heddle's API, and depend on neither the switch nor the
//! cluster.
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

mod acl;
pub mod cni;
pub mod docker;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod network;
mod publish;
mod segment;

pub use error::Error;
