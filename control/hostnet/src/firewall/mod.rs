//! Other programs' firewalls: iptables (Docker, ufw), firewalld and native nftables tables.
//!
//! A packet must pass every base chain of a netfilter hook, so heddle's own tables cannot admit
//! what another table drops. The [`Watcher`] therefore keeps allow rules in iptables and firewalld.
//! [`inspect`] and [`Flow::onward`] report which foreign rules still block traffic. Everything here
//! acts on the network namespace of the calling thread.

mod access;
mod blocker;
mod docker_isolation;
mod evaluate;
mod firewalld;
mod firewalld_policy;
mod firewalld_zone;
mod iptables;
mod names;
mod onward;
mod packet;
mod program;
mod read;
mod report;
mod ruleset;
mod stage;
mod warnings;
mod watcher;

use std::io;
use std::path::PathBuf;

use netdev::netlink;

pub use access::Access;
pub use blocker::{Blocker, Outcome};
pub use names::{shell_word, unusable_name};
pub use onward::{Flow, Onward, disabled_ipv4_forwarding, is_local};
pub use packet::{Connection, Device, Original, Packet, Version};
pub use program::ProgramError;
pub use report::{Forwarding, Kind, Report, Traffic, inspect, inspect_devices};
pub use ruleset::Ruleset;
pub use watcher::Watcher;

/// Why a firewall cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel refused a query, for example without `CAP_NET_ADMIN`.
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// `iptables` or `firewall-cmd` failed.
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// A file for heddle's firewalld bindings or its zone cannot be written or removed.
    #[error("cannot update {}: {source}", path.display())]
    Marker {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

#[cfg(test)]
mod tests;
