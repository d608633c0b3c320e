//! Other programs' firewalls: iptables (Docker, ufw), firewalld and native nftables tables.
//!
//! A packet must pass every base chain of a netfilter hook, so heddle's own tables cannot admit
//! what another table drops. [`inspect`] and [`Ruleset::evaluate`] report which foreign rules block
//! traffic. Everything here acts on the network namespace of the calling thread.

mod blocker;
mod evaluate;
mod packet;
mod program;
mod read;
mod report;
mod ruleset;

use dataplane::device::netlink;

pub use blocker::{Blocker, Outcome};
pub use packet::{Connection, Device, Packet, Version};
pub use program::ProgramError;
pub use report::{Forwarding, Kind, Report, Traffic, inspect};
pub use ruleset::Ruleset;

/// Why a firewall cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel refused a query, for example without `CAP_NET_ADMIN`.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// `iptables` or `firewall-cmd` failed.
    #[error(transparent)]
    Program(#[from] ProgramError),
}
