//! Flow offload: a table of forwarding [`Decision`]s that tc programs execute in the kernel.
//!
//! The pipeline decides; the programs (`dataplane/xdp/flows.c`) match headers, rewrite them and
//! redirect. The [`Table`] is a BPF array that heddle maps into its memory, so a worker installs a
//! flow, and the control thread revokes one, without a system call.
//!
//! The programs' declarations of the shared types are generated from those here. Each mapped type
//! derives `FromBytes` and `IntoBytes`, which compile only if any bytes are valid and there is no
//! padding.

mod acl;
mod btf;
mod decision;
mod neighbors;
mod programs;
mod published;
mod services;
mod table;

pub use acl::{AclCounts, AclEvent, AclTable};
pub use decision::{Decision, DeviceId, Fields, Segment};
pub use neighbors::{Neighbor, NeighborTable};
pub use programs::{Error, Hook, Programs};
pub use published::{PublishedRow, Snat};
pub use services::{Backends, ServiceFlow, ServiceTable, StateMachine};
pub use table::{Admission, Entry, Events, FlowHash, Notes, SLOTS, Table};
