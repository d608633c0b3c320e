//! ESP key exchange and SA rekeying between this host and its peers.
//!
//! Two hosts that share an encrypted network have an *epoch* of SAs: one per worker of either host,
//! since workers do not share sequence counters (RFC 9611). Each epoch has its own TLS 1.3
//! connection, in which both hosts authenticate by certificate fingerprint; the keys are derived
//! from the TLS exporter. No secret is stored or reused, so a restart, rollover or clock step
//! cannot repeat a nonce under the same key: counters restart only with a new key.
//!
//! Over that connection the hosts install the epoch in an order that lets no packet arrive before
//! its SA:
//!
//! ```text
//! initiator                                  responder
//!     Propose   ─────────────────────────▶
//!               ◀─────────────────────────   Accept
//! installs inbound SAs
//!     Installed ─────────────────────────▶
//!                                            installs inbound and outbound SAs
//!               ◀─────────────────────────   Installed
//! installs outbound SAs
//!     Sending   ─────────────────────────▶
//! ```
//!
//! `Keyring` is one host's state machine. It does no I/O, takes the time as an argument and returns
//! actions. Two rules keep it correct under loss and delay:
//!
//! - **An inbound SA is removed only after the peer reports that it no longer sends with it**, plus
//!   a grace period for packets in flight, or when the lifetime announced by the peer ends. Such a
//!   report is accepted only as a reply on the same connection, so it cannot predate the SA.
//! - **Two hosts use one connection at a time** and ignore messages on any other. If both connect
//!   at once, the connection from the host with the lower fingerprint wins.
//!
//! A failed exchange is retried with backoff, and existing SAs stay in use up to their limits.
//! [`Thread`] does the I/O: one TCP port, with connections bounded in number, time and memory.
//!
//! It runs on a thread of its own. The daemon gives it the peers, installs the negotiated SAs, and
//! reports when all workers have them.
//!
//! | module | contents |
//! |---|---|
//! | [`identity`] | the host's self-signed certificate and its fingerprint |
//! | `tls`, `message` | the handshake, and the messages above |
//! | `secret` | HKDF over the TLS exporter |
//! | `keyring` | the state machine; a property test runs two over a lossy network, with restarts |
//! | `thread` | sockets and timers |
#![forbid(unsafe_code)]

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod identity;
mod keyring;
mod message;
mod secret;
mod thread;
mod tls;

use std::net::IpAddr;
use std::time::Duration;

use config::{Fingerprint, KEY_EXCHANGE_PORT, KeyPolicy};
use dataplane::aead::Cipher;
use dataplane::ids::{PortId, Spi, WorkerId};
use pipelines::tables::fdb::PortGeneration;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use identity::Identity;
pub use keyring::Saved;
pub use secret::KeyMaterial;
pub use thread::{Batch, StartError, Thread};

/// The desired state of key exchange on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyingSpec {
    /// This host's address on the underlay; without one nobody can connect, and there are no new keys.
    pub address: Option<IpAddr>,
    /// The TCP port on which hosts agree on keys, here and on every peer.
    pub port: u16,
    /// Addresses of all peers: connections from others are refused without a handshake.
    pub hosts: Vec<IpAddr>,
    /// Those that share an encrypted network with this host. SAs with others go.
    pub peers: Vec<Peer>,
    /// When keys are renewed, and what for.
    pub policy: KeyPolicy,
    /// SPIs of inbound SAs that are not ours, such as manual ones.
    pub taken: Vec<Spi>,
}

impl Default for KeyingSpec {
    /// No keys with anybody.
    fn default() -> Self {
        let (hosts, peers, taken) = Default::default();
        Self {
            address: None,
            port: KEY_EXCHANGE_PORT,
            hosts,
            peers,
            policy: KeyPolicy::default(),
            taken,
        }
    }
}

/// A peer, told from an earlier one whose port had the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId {
    /// Its port here.
    pub port: PortId,
    /// How often that number has been used.
    pub generation: PortGeneration,
}

impl From<&model::Peer> for PeerId {
    fn from(peer: &model::Peer) -> Self {
        Self { port: peer.id, generation: peer.generation }
    }
}

/// A host that keys are shared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// Which one it is.
    pub id: PeerId,
    /// Its address on the underlay.
    pub address: IpAddr,
    /// That of its certificate.
    pub fingerprint: Fingerprint,
}

/// What the data plane is to do, in order.
#[derive(Debug, Clone)]
pub enum Command {
    /// Receives by this SA as well. Its worker is one of the peer's, which alone sends by it.
    InstallInbound(Sa),
    /// Sends by this SA from now on, with its worker, in place of what that sent by to this peer. Its
    /// sequence numbers begin anew.
    InstallOutbound(Sa),
    /// Forgets an SA.
    Remove {
        /// Whether it is one that the peer sends by, or this host.
        direction: Direction,
        /// The sender's worker.
        worker: WorkerId,
        /// The receiver's index.
        spi: Spi,
    },
}

/// The way of an SA's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// From the peer.
    Inbound,
    /// To the peer.
    Outbound,
}

/// A security association: one way, by one worker of the sender.
#[derive(Debug, Clone)]
pub struct Sa {
    /// The sender's worker.
    pub worker: WorkerId,
    /// The receiver's index.
    pub spi: Spi,
    /// The sender's choice.
    pub cipher: Cipher,
    /// Key and salt.
    pub material: KeyMaterial,
    /// Whether packets are sent in UDP.
    pub in_udp: bool,
}

/// What an outbound SA has carried since it was installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The other host.
    pub peer: PeerId,
    /// The receiver's index.
    pub spi: Spi,
    /// Packets that were sealed.
    pub packets: u64,
    /// Bytes that were encrypted.
    pub bytes: u64,
    /// Packets that have come from the peer, by whatever inbound SAs there are.
    pub received: u64,
}

/// The keys shared with a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The other host.
    pub peer: PeerId,
    /// What this host sends by, if it can.
    pub sending: Option<OutboundStatus>,
    /// How many SAs it receives by: of this epoch, and of earlier ones for their last packets.
    pub inbound: usize,
    /// Until the next epoch is tried; `None` while one is.
    pub renewal: Option<Duration>,
    /// Why there is no new epoch, if the last try failed.
    pub failure: Option<KeyExchangeError>,
}

/// The outbound SAs in use for a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboundStatus {
    /// One for each worker, in their order.
    pub spis: Vec<Spi>,
    /// How they encrypt.
    pub cipher: Cipher,
    /// Since when.
    pub age: Duration,
    /// Until they are no longer used, if they can't be renewed.
    pub left: Duration,
}

/// Why a key exchange failed. It is retried.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum KeyExchangeError {
    /// No connection, for what the system says.
    #[error("cannot connect: {0}")]
    Unreachable(std::io::ErrorKind),
    /// Somebody else is there.
    #[error("the host at the peer's address has the unexpected fingerprint {0}")]
    Stranger(Fingerprint),
    /// It does not take this host for a peer that shares an encrypted network.
    #[error(
        "the peer does not know this host's fingerprint, or shares no encrypted network with it"
    )]
    Refused,
    /// TLS failed otherwise.
    #[error("TLS: {0}")]
    Tls(String),
    /// It did not answer in time.
    #[error("the key exchange timed out")]
    Silent,
    /// The connection ended too early.
    #[error("connection lost")]
    Broken,
    /// It said something that makes no sense, or not at this point.
    #[error("the peer violated the key exchange protocol")]
    Confused,
    /// This host has no address on the underlay.
    #[error("this host has no underlay address")]
    Offline,
    /// Too many earlier epochs are not at their end.
    #[error("too many rekeys in a short time")]
    Crowded,
}
