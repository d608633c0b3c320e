//! The service flows of published ports. Such a flow matches the TCP connections of all outside
//! clients, so the client's address is a wildcard too, and their number takes no slots.
//!
//! The headers lack one socket of the conntrack entry: on the host that the client connects to, the
//! kernel has replaced the published port by the VIP, and a relayed packet has only the backend's
//! MAC address. So each flow refers to a row with the whole entry (`dataplane/xdp/published.h`).
//!
//! A balancer on a LAN has such flows too (`dataplane/xdp/balancer.h`).

use std::net::IpAddr;
use std::sync::atomic::AtomicU64;

use zerocopy::{FromBytes, IntoBytes};

use super::decision::Fields;
use super::services::{StateMachine, store_all};

/// The content of a row of the [`ServiceTable`](super::ServiceTable).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublishedRow {
    connection: [u64; 8],
    opposite: Fields,
    excluded: [[u64; 2]; Self::EXCLUDED_PREFIXES],
    state_machine: StateMachine,
    snat: Snat,
}

/// How a balancer on a LAN masquerades its clients towards one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Snat {
    /// The SNAT address, as conntrack stores it.
    pub address: [u64; 2],
    /// What a client's port is ANDed with to get its SNAT port; `None` if the row's clients keep their
    /// addresses.
    pub port_mask: Option<u16>,
}

#[derive(FromBytes, IntoBytes)]
#[repr(C)]
pub(super) struct SharedRow {
    connection: [AtomicU64; 8],
    opposite: [AtomicU64; size_of::<Fields>() / 8],
    excluded: [Prefix; PublishedRow::EXCLUDED_PREFIXES],
    state_machine: AtomicU64,
    snat_address: [AtomicU64; 2],
    snat_port_mask: AtomicU64,
}

/// A prefix of the first eight bytes of an address, as [`Fields`] has them.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct Prefix {
    network: AtomicU64,
    mask: AtomicU64,
}

impl PublishedRow {
    /// The largest number of prefixes whose clients a flow leaves to the workers.
    pub const EXCLUDED_PREFIXES: usize = 16;

    /// `connection` is the conntrack entry and `opposite` the key of the other direction's flow,
    /// both with zeroes for the client. `excluded` has addresses of the flow's IP version with
    /// their prefix lengths; a length above 64 counts as 64. `None` if there are too many.
    pub fn new(connection: [u64; 8], opposite: Fields, excluded: &[(IpAddr, u8)]) -> Option<Self> {
        const MATCHES_NOTHING: [u64; 2] = [1, 0];
        let mut prefixes = [MATCHES_NOTHING; Self::EXCLUDED_PREFIXES];
        for (prefix, (address, length)) in
            prefixes.get_mut(..excluded.len())?.iter_mut().zip(excluded)
        {
            let mask = !u64::MAX.checked_shr((*length).into()).unwrap_or(0);
            let mask = u64::from_ne_bytes(mask.to_be_bytes());
            *prefix = [head_of(*address) & mask, mask];
        }
        let (state_machine, snat) = Default::default();
        Some(Self { connection, opposite, excluded: prefixes, state_machine, snat })
    }

    /// Adds what a balancer on a LAN needs.
    #[must_use]
    pub const fn on_lan(self, state_machine: StateMachine, snat: Snat) -> Self {
        Self { state_machine, snat, ..self }
    }

    /// The state machine of the row's entries.
    pub const fn state_machine(&self) -> StateMachine {
        self.state_machine
    }

    /// Whether the row's flows leave a client to the workers.
    pub fn excludes(&self, client: IpAddr) -> bool {
        self.excluded.iter().any(|[network, mask]| head_of(client) & mask == *network)
    }
}

impl SharedRow {
    pub(super) fn store(&self, row: &PublishedRow) {
        store_all(&self.connection, row.connection);
        store_all(&self.opposite, row.opposite.to_words());
        let words = self.excluded.iter().flat_map(|prefix| [&prefix.network, &prefix.mask]);
        store_all(words, row.excluded.into_iter().flatten());
        store_all(&self.snat_address, row.snat.address);
        let port_mask = row.snat.port_mask.map_or(0, u64::from);
        store_all(
            [&self.state_machine, &self.snat_port_mask],
            [row.state_machine as u64, port_mask],
        );
    }
}

fn head_of(address: IpAddr) -> u64 {
    let mut head = [0; 8];
    match address {
        IpAddr::V4(address) => head[..4].copy_from_slice(&address.octets()),
        IpAddr::V6(address) => head.copy_from_slice(&address.octets()[..8]),
    }
    u64::from_ne_bytes(head)
}

#[cfg(test)]
::wire::c_header! {
    "published_row.h", "decision.h";
    const EXCLUDED_PREFIXES = PublishedRow::EXCLUDED_PREFIXES;
    struct prefix = Prefix { network, mask }
    struct published_row = SharedRow {
        connection, opposite: Fields, excluded, state_machine, snat_address, snat_port_mask,
    }
}
