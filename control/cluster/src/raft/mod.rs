//! Raft among the managers: log store, state machine, snapshots and transport.
//!
//! A manager writes log entries to `managers.redb` before it acknowledges them.

pub(crate) mod election;
pub mod log_store;
pub mod manager;
pub(crate) mod restart;
pub(crate) mod set_aside;
pub(crate) mod snapshot_transfer;
pub mod state_machine;
#[cfg(test)]
mod tests;
pub(crate) mod transport;
pub mod types;

pub use crate::state::view;
