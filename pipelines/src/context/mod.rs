//! The context of the pipeline's stages: per-worker state, a packet's ingress port and network, and
//! the parse pass over a batch.

pub mod classify;
pub(crate) mod flow_cache;
pub mod origin;
pub mod state;
pub mod undo;
