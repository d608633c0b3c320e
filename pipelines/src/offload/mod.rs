//! Flow offload: derives the [`Decision`]s that the kernel repeats, and keeps them right.
//!
//! No stage knows of offload. A *probe* walks a made-up packet of a flow through the pipeline, and
//! what has changed in its headers is the decision.
//!
//! - A worker probes the flow of a packet that the kernel has missed, and installs the result
//!   ([`Installer`]).
//! - The control thread probes installed flows again ([`Sweeper`]). That revokes those which new
//!   tables decide differently, and shows conntrack and the ACLs the packets that they have not seen.
//! - It gives a client that opens many connections to one server a *template*, from which the kernel
//!   creates their flows without a worker.
//!
//! [`Decision`]: dataplane::flows::Decision

mod devices;
mod install;
mod probe;
mod restore;
mod sweep;
mod templates;

pub use devices::{Device, Devices, Obstacle};
pub use install::Installer;
pub use probe::Prober;
pub use sweep::Sweeper;

/// Flags in a flow's [notes](dataplane::flows::Notes::flags).
mod flags {
    /// Conntrack has seen a later packet than any of the flow's, which must not be replayed.
    pub(super) const SUPERSEDED: u64 = 1;
    /// Conntrack has seen its FIN.
    pub(super) const FINISHED: u64 = 2;
    /// The sweeper has seen it retired.
    pub(super) const SWEPT: u64 = 4;
    /// It leads from the client of a TCP connection to the server.
    pub(super) const REQUEST: u64 = 8;
    /// It is a template's copy, and the pipeline has not seen the start of its connection.
    pub(super) const UNTRACKED: u64 = 16;
}
