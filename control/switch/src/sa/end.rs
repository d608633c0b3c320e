//! One direction of a security association, and the transfer of its sequence numbers at a hot
//! restart.

use std::sync::Arc;

use dataplane::aead::Cipher;
use dataplane::ids::Spi;
use keys::Direction;
use pipelines::tables::sa::{Inbound, Outbound};

/// This host's end of a security association.
#[derive(Debug, Clone)]
pub enum SaEnd {
    /// That by which packets come.
    Inbound(Arc<Inbound>),
    /// That by which packets leave.
    Outbound(Arc<Outbound>),
}

impl SaEnd {
    /// Whose packets it is for.
    pub fn direction(&self) -> Direction {
        match self {
            Self::Inbound(_) => Direction::Inbound,
            Self::Outbound(_) => Direction::Outbound,
        }
    }

    /// How far it is, for the one other that goes on with its key: it seals no more. No worker may be using it.
    pub fn give_away(&self) -> Vec<u64> {
        match self {
            Self::Inbound(end) => end.progress(),
            Self::Outbound(end) => end.give_away().to_vec(),
        }
    }

    /// Goes on after all. What the other one may have sealed meanwhile is left out, since no number may come twice.
    pub fn take_back(&self, progress: &[u64]) {
        if let (Self::Outbound(end), &[packets, bytes]) = (self, progress) {
            end.take_over([packets.saturating_add(SEQUENCE_GAP), bytes]);
        }
    }

    /// Goes on where another one has ended. No worker may be using it.
    pub fn take_over(&self, progress: &[u64]) {
        match (self, progress) {
            (Self::Inbound(end), progress) => end.take_over(progress),
            (Self::Outbound(end), &[packets, bytes]) => end.take_over([packets, bytes]),
            // Without a count it seals nothing.
            (Self::Outbound(_), _) => {}
        }
    }
}

/// The key of a security association, for who decrypts a capture.
pub struct Secret<'a> {
    /// By what the receiver finds it.
    pub spi: Spi,
    /// What it is for.
    pub cipher: Cipher,
    /// The key, then the salt.
    pub bytes: &'a [u8],
    /// Whether sequence numbers have 64 bits.
    pub extended: bool,
    /// The highest sequence number so far.
    pub last: u64,
}

/// Sequence numbers skipped after an aborted hot restart: more packets than a worker encrypts in
/// the few seconds before an unresponsive process is killed.
pub(crate) const SEQUENCE_GAP: u64 = 1 << 28;
