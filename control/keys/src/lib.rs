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
//! | `link_identity`, `presenter` | the replacement of that certificate, and which one a peer gets |
//! | `description` | what static peers tell each other about their link |
//! | `rejections` | the incoming handshakes that have failed over a fingerprint |
//! | `tls`, `message` | the handshake, and the messages above |
//! | `path` | NAT detection, and which host starts the exchanges |
//! | `secret` | HKDF over the TLS exporter |
//! | `keyring` | the state machine; a property test runs two over a lossy network, with restarts |
//! | `thread` | sockets and timers |
//! | `vm_generation` | the kernel's notice that a memory snapshot was restored |
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

mod description;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod identity;
mod keyring;
mod link_identity;
mod message;
mod path;
mod presenter;
mod rejections;
mod secret;
#[cfg(test)]
mod testing;
mod thread;
mod tls;
mod vm_generation;

use std::net::IpAddr;
use std::time::Duration;

use config::{Fingerprint, KEY_EXCHANGE_PORT, KeyPolicy};
use dataplane::aead::Cipher;
use dataplane::ids::{PortId, Spi, WorkerId};
use pipelines::tables::fdb::PortGeneration;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use description::{Difference, End, Links};
pub use identity::Identity;
pub use keyring::Saved;
pub use link_identity::LinkIdentity;
pub use path::{KeyingConfig, Path, PathEvent, Reachability};
pub use rejections::Rejection;
pub use secret::KeyMaterial;
pub use thread::{Batch, StartError, Thread};

/// The desired state of key exchange on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyingSpec {
    /// This host's underlay address. Without one, no keys are exchanged.
    pub address: Option<IpAddr>,
    /// The TCP port for key exchanges, on this host and on every peer.
    pub port: u16,
    /// Addresses of all peers: connections from others are refused without a handshake.
    pub hosts: Vec<IpAddr>,
    /// The peers that share an encrypted network with this host. SAs with any other are removed.
    /// Exchanges with new peers begin in this order.
    pub peers: Vec<Peer>,
    /// The cipher, the encapsulation and the rekeying limits.
    pub policy: KeyPolicy,
    /// The SPIs of other inbound SAs, such as static ones. The key exchange must not allocate them.
    pub taken: Vec<Spi>,
}

impl Default for KeyingSpec {
    fn default() -> Self {
        let (address, hosts, peers, policy, taken) = Default::default();
        Self { address, port: KEY_EXCHANGE_PORT, hosts, peers, policy, taken }
    }
}

/// Identifies a peer. The generation distinguishes it from earlier peers with the same port number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerId {
    /// The peer's port on this switch.
    pub port: PortId,
    /// How often that port number has been reused.
    pub generation: PortGeneration,
}

impl From<&model::objects::Peer> for PeerId {
    fn from(peer: &model::objects::Peer) -> Self {
        Self { port: peer.id, generation: peer.generation }
    }
}

/// A host to negotiate SAs with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// The peer's local identifier.
    pub id: PeerId,
    /// The peer's underlay address.
    pub address: IpAddr,
    /// The fingerprint of the peer's certificate.
    pub fingerprint: Fingerprint,
}

/// A change to the data plane's SAs. Commands are applied in order.
#[derive(Debug, Clone)]
pub enum Command {
    /// Adds an inbound SA. Its `worker` is the peer's worker that sends with it.
    InstallInbound(Sa),
    /// Replaces a worker's outbound SA for this peer. Sequence numbers restart.
    InstallOutbound(Sa),
    /// Removes an SA.
    Remove {
        /// Whether the SA is inbound or outbound.
        direction: Direction,
        /// The sender's worker.
        worker: WorkerId,
        /// The SA's SPI.
        spi: Spi,
    },
}

/// The direction of an SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// From the peer.
    Inbound,
    /// To the peer.
    Outbound,
}

/// A security association, for one direction and one worker of the sender.
#[derive(Debug, Clone)]
pub struct Sa {
    /// The sender's worker.
    pub worker: WorkerId,
    /// The SPI, chosen by the receiver.
    pub spi: Spi,
    /// The cipher, chosen by the sender.
    pub cipher: Cipher,
    /// The SA's cipher key and nonce salt.
    pub material: KeyMaterial,
    /// Whether packets are sent in UDP.
    pub in_udp: bool,
}

/// The traffic counters of an outbound SA since it was installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// The other host.
    pub peer: PeerId,
    /// The SA's SPI.
    pub spi: Spi,
    /// Packets that were encrypted.
    pub packets: u64,
    /// Bytes that were encrypted.
    pub bytes: u64,
    /// Packets received from the peer, over all inbound SAs.
    pub received: u64,
}

/// The key exchange status of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The other host.
    pub peer: PeerId,
    /// The outbound SAs, if there are any.
    pub sending: Option<OutboundStatus>,
    /// The number of inbound SAs, including those in their grace period.
    pub inbound: usize,
    /// The time until the next exchange; `None` while one is running.
    pub renewal: Option<Duration>,
    /// The error of the last exchange, if it failed.
    pub failure: Option<KeyExchangeError>,
    /// How the peer's description of the link differs from this host's.
    pub differences: Vec<Difference>,
    /// This host's fingerprint that the peer has last accepted.
    pub accepted: Option<Fingerprint>,
    /// This host's newest fingerprint that it has told the peer, if the peer takes descriptions.
    pub announced: Option<Fingerprint>,
}

/// The outbound SAs in use for a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboundStatus {
    /// One SPI for each worker, in worker order.
    pub(crate) spis: Vec<Spi>,
    /// The SAs' cipher.
    pub cipher: Cipher,
    /// The time since the SAs were installed.
    pub age: Duration,
    /// The time until the SAs expire, unless they are rekeyed.
    pub left: Duration,
}

/// Why a key exchange failed. It is retried.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum KeyExchangeError {
    /// The TCP connection could not be established.
    #[error("cannot connect: {0}")]
    Unreachable(std::io::ErrorKind),
    /// The host at the peer's address presented a certificate with this other fingerprint.
    #[error("the host at the peer's address has the unexpected fingerprint {0}")]
    Stranger(Fingerprint),
    /// The peer rejected this host with a TLS alert.
    #[error(
        "the peer does not know this host's fingerprint, or shares no encrypted network with it"
    )]
    Refused,
    /// TLS failed otherwise.
    #[error("TLS: {0}")]
    Tls(String),
    /// The peer did not respond in time.
    #[error("the key exchange timed out")]
    Silent,
    /// The connection closed before the exchange was complete.
    #[error("connection lost")]
    Broken,
    /// The peer sent a malformed or unexpected message.
    #[error("the peer violated the key exchange protocol")]
    Confused,
    /// This host has no address on the underlay.
    #[error("this host has no underlay address")]
    Offline,
    /// No new SAs can be installed, because too many generations of old inbound SAs are still in
    /// their grace period.
    #[error("too many rekeys in a short time")]
    Crowded,
}
