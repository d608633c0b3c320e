//! Raft among the managers: log store, state machine, snapshots and transport.

pub mod log_store;
pub mod manager;
pub mod state_machine;
pub mod types;
