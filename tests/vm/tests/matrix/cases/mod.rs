//! The test cases. `main.rs` selects the guests in which each runs.

mod basic;
mod esp;
mod offload;
mod pinning;
mod queues;
mod setup;
mod stacked;
mod variants;

pub(crate) use basic::*;
pub(crate) use esp::*;
pub(crate) use offload::*;
pub(crate) use pinning::*;
pub(crate) use queues::*;
pub(crate) use setup::*;
pub(crate) use stacked::*;
pub(crate) use variants::*;
