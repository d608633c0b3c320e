//! RPC between cluster hosts: HTTP and JSON over mutual TLS.

pub(crate) mod client;
pub(crate) mod failover;
pub(crate) mod limits;
pub(crate) mod paths;
pub(crate) mod rate_limit;
pub(crate) mod server;
pub(crate) mod transport;
