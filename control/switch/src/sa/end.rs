//! One direction of a security association, and the transfer of its sequence numbers at a hot
//! restart.

use std::sync::Arc;

use base::clock::since_epoch;
use dataplane::aead::Cipher;
use dataplane::ids::Spi;
use keys::Direction;
use pipelines::tables::sa::{Inbound, Outbound, SequenceMirror};

use crate::sa::installed::vector_at;

/// One inbound or outbound security association, as installed in the data plane.
#[derive(Debug, Clone)]
pub enum SaEnd {
    /// An inbound SA.
    Inbound(Arc<Inbound>),
    /// An outbound SA.
    Outbound(Arc<Outbound>),
}

impl SaEnd {
    /// The SA's direction.
    pub fn direction(&self) -> Direction {
        match self {
            Self::Inbound(_) => Direction::Inbound,
            Self::Outbound(_) => Direction::Outbound,
        }
    }

    /// The IV of sequence number 1, if version 0.6.0 takes the SA over. That version then continues
    /// a static SA at the clock's value, as after its own start.
    pub fn first_iv_for_downgrade(&self) -> u64 {
        match self {
            Self::Outbound(end) if end.iv_counter().is_some() => {
                vector_at(since_epoch()).wrapping_sub(end.packets())
            }
            _ => 0,
        }
    }

    pub(crate) fn has_mirror(&self) -> bool {
        match self {
            Self::Inbound(end) => end.mirror().is_some(),
            Self::Outbound(end) => end.mirror().is_some(),
        }
    }

    /// Continues from the sequence number in `mirror`. No worker may be using the SA.
    pub(crate) fn continue_from(&self, mirror: SequenceMirror) {
        match self {
            Self::Inbound(end) => end.continue_from(mirror),
            Self::Outbound(end) => end.continue_from(mirror),
        }
    }

    /// Exports the SA's sequence state and stops encrypting with it, so that exactly one other
    /// process can continue with its key. No worker may be using the SA.
    pub fn export_and_disable(&self) -> Vec<u64> {
        match self {
            Self::Inbound(end) => end.progress(),
            Self::Outbound(end) => end.export_and_disable().to_vec(),
        }
    }

    /// Resumes after an aborted hot restart. It skips the sequence numbers that the new process may
    /// have used, since none may repeat.
    pub fn resume(&self, progress: &[u64]) {
        if let (Self::Outbound(end), &[packets, bytes]) = (self, progress) {
            end.take_over([packets.saturating_add(SEQUENCE_GAP), bytes]);
        }
    }

    /// Continues from the old process's sequence state. No worker may be using the SA.
    pub fn take_over(&self, progress: &[u64]) {
        match (self, progress) {
            (Self::Inbound(end), progress) => end.take_over(progress),
            (Self::Outbound(end), &[packets, bytes]) => end.take_over([packets, bytes]),
            // The old process sent no sequence number, so the outbound SA stays disabled rather
            // than risk repeating one.
            (Self::Outbound(_), _) => {}
        }
    }
}

/// The key of a security association, for decrypting a capture.
pub struct Secret<'a> {
    /// The security parameter index.
    pub spi: Spi,
    /// The AEAD algorithm.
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
