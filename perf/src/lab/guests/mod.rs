//! Hosts for virtual machines, and stand-ins for those machines.

mod site;
mod stand_in;

pub use site::{Fabric, Site};
pub(crate) use stand_in::Hypervisor;
pub use stand_in::{StandIn, Tap};
