//! A host's side of cluster IPAM: requests to the managers, stored grants and the local pool.

pub(crate) mod client;
pub(crate) mod grants;
pub mod local_pool;
pub mod sequencer;
