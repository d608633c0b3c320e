//! RPC between cluster hosts: HTTP and JSON over mutual TLS.

pub mod failover;
pub mod limits;
pub mod paths;
pub(crate) mod rate_limit;
pub(crate) mod transport;
