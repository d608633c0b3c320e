//! Planning: computes the next [`Inventory`](crate::Inventory) and the changes that lead to it.
//! Planning modifies nothing and queries no device; the underlay's state is an argument.
//!
//! `planner` makes a full plan from the desired state, with `overlay`, `service`, `published` and
//! `macs` as its stages. `step` plans a change of one object incrementally.

pub(crate) mod error;
mod handoff;
pub(crate) mod inventory;
mod macs;
mod overlay;
mod planner;
pub(crate) mod published;
mod service;
mod step;
