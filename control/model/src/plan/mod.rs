//! Planning: computes the next [`Inventory`](crate::Inventory) and the changes that lead to it.
//! Planning modifies nothing and queries no device; the underlay's state is an argument.
//!
//! One `Planner` makes every plan. `planner` has the full plan from the desired state, with
//! `overlay`, `leases`, `service` and `published` as its stages. `step` runs those stages for one
//! object.

pub(crate) mod error;
mod guests;
mod handoff;
pub(crate) mod inventory;
mod leases;
pub(crate) mod lost_allocations;
mod overlay;
mod planner;
pub(crate) mod published;
mod service;
mod step;
