//! Flow offload: derives the forwarding [`Decision`]s that tc programs apply in the kernel, and
//! keeps them valid.
//!
//! The stages have no code for offload. A *probe* sends a synthetic packet of a flow through the
//! pipeline, and what has changed in its headers is the decision. A probe never creates a conntrack
//! entry: a flow that lacks one stays with the workers.
//!
//! - A worker probes the flow of a packet that the kernel has missed, and installs the result
//!   ([`Installer`]).
//! - The control thread probes the flows in a change's [`Scope`] again, and revokes those that the
//!   new tables decide differently ([`Sweeper`]).
//! - The programs record the [`Events`] of a connection's flow, which a probe *replays* to
//!   conntrack. The sweeper does that regularly, and a worker before it processes another packet of
//!   the connection. SYNs and resets go to a worker, so the order of the recorded events does not
//!   matter. The exception is a connection's first SYN-ACK, which is replayed before the client's
//!   events.
//! - The sweeper derives flows for all TCP connections of a client to a server from those of
//!   single connections (`services`), and likewise for all outside clients of a published port
//!   (`published`) and of a VIP on a LAN (`balancer`). They need no replay, since the programs update conntrack for them.
//! - A worker that moves a learned MAC address revokes its flows (`learned`).
//! - Flows go on while the daemon is down. The programs then answer their senders' ARP and
//!   neighbour discovery (`neighbors`), and their conntrack entries are refreshed when it returns
//!   ([`Outage`]).
//!
//! [`Decision`]: dataplane::flows::Decision
//! [`Events`]: dataplane::flows::Events

mod acl_rows;
mod balancer;
mod devices;
mod index;
mod install;
mod lasting;
mod learned;
mod neighbors;
mod observed;
mod opposite;
mod outage;
mod probe;
mod published;
mod sample;
mod scope;
mod services;
mod sweep;

pub use devices::{Device, Devices, Obstacle};
pub use install::Installer;
pub use outage::Outage;
pub use probe::Prober;
pub use scope::Scope;
pub use sweep::Sweeper;

/// Bits of an offloaded flow's [flags](dataplane::flows::Notes::flags). Flows of version 0.6.0 have
/// the value 32 too. A flow for any ports also has the [`PortClasses`] that it leaves out.
///
/// [`PortClasses`]: crate::tables::port_classes::PortClasses
mod flags {
    use dataplane::wire::bit_field::BitField;

    use crate::tables::port_classes::PortClasses;

    /// The flow's recorded TCP events are stale and must be discarded, because conntrack has since
    /// seen a newer packet.
    pub(super) const STALE_EVENTS: u64 = 1;
    pub(super) const SWEPT_AS_RETIRED: u64 = 4;
    /// The service flow matches ephemeral client ports even if backends have them.
    /// The tc programs read this flag.
    pub(super) const EPHEMERAL_CLIENTS: u64 = 64;
    /// Only ACLs read the ports of the service flow's packets, so it depends on conntrack as a flow
    /// for any ports does. The tc programs read this flag.
    pub(super) const ONLY_ACLS: u64 = 128;
    /// The service flow matches only clients with an ephemeral port. The others' packets may be
    /// replies of a [return path](crate::nat::return_path). The tc programs read this flag.
    pub(super) const NEEDS_EPHEMERAL_PORT: u64 = PortClasses::NO_EPHEMERAL_PORT.to_flags();
    /// The flow matches nothing while the daemon is down. The tc programs read this flag.
    pub(super) const NEEDS_DAEMON: u64 = 1 << 16;
    /// A [filter](crate::tables::fdb::KeyFilter) of the flow's learned MAC addresses.
    pub(super) const LEARNED_MACS: BitField = BitField::new(32..64);
}

#[cfg(all(test, not(loom)))]
use crate::{packet::dhcp, tables::port_classes, tables::port_classes::PortClasses};

#[cfg(all(test, not(loom)))]
wire::c_header! {
    "offload.h";
    const NOTE_EPHEMERAL_CLIENTS = flags::EPHEMERAL_CLIENTS, NOTE_ONLY_ACLS = flags::ONLY_ACLS,
        NOTE_NEEDS_EPHEMERAL_PORT = flags::NEEDS_EPHEMERAL_PORT,
        NOTE_NEEDS_DAEMON = flags::NEEDS_DAEMON;
    const CLASS_NO_EPHEMERAL_PORT = PortClasses::NO_EPHEMERAL_PORT.to_flags(),
        CLASS_LOW_DESTINATION = PortClasses::LOW_DESTINATION.to_flags(),
        CLASS_DHCP = PortClasses::DHCP.to_flags(),
        CLASS_TO_HOST_STACK = PortClasses::TO_HOST_STACK.to_flags(),
        CLASS_CLASHING_SOURCE = PortClasses::CLASHING_SOURCE.to_flags();
    const DNS_PORT = port_classes::DNS_PORT, DHCP_SERVER_PORT = dhcp::DHCP_SERVER_PORT,
        DHCP6_CLIENT_PORT = dhcp::DHCP6_CLIENT_PORT,
        FIRST_SHARED_PORT = crate::tables::conntrack::snat::FIRST_SHARED_PORT;
    const RELAY_MAC_HEAD = u32::from_le_bytes(*crate::nat::published::RELAY_MAC.0.first_chunk().unwrap()),
        RELAY_MAC_TAIL = u32::from_le_bytes(*crate::nat::published::RELAY_MAC.0.last_chunk().unwrap());
    const LEASE_NS = outage::LEASE_NS,
        TCP_IDLE_SECONDS = crate::tables::conntrack::IdleTimeout::TCP_SECONDS,
        UDP_IDLE_SECONDS = crate::tables::conntrack::IdleTimeout::UDP_SECONDS;
    const HOP_LIMIT = crate::packet::headers::HOP_LIMIT;
}
