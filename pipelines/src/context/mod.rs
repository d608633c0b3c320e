//! What every step gets besides the packet and the tables: the worker's state and the packet's
//! origin, and the parse pass that prepares a batch.

pub mod classify;
pub mod origin;
pub mod state;
pub mod undo;
