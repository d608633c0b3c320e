//! The inputs of every step besides the packet and the tables: the worker's state and the packet's
//! origin, and the parse pass that prepares a batch.

pub mod classify;
pub(crate) mod flow_cache;
pub mod origin;
pub mod state;
pub mod undo;
