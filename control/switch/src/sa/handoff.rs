//! A negotiated security association as it is passed to the new process at a hot restart.

use dataplane::aead::Cipher;
use dataplane::ids::{PortId, Spi, WorkerId};
use keys::{Direction, KeyMaterial, Sa};
use serde::{Deserialize, Serialize};

/// A security association in the handoff state. Its key material is not serialized.
#[derive(Debug, Serialize, Deserialize)]
pub struct HandoffSa {
    /// The peer's port.
    pub peer: u16,
    /// Whether the key is static.
    pub is_given: bool,
    /// Only versions up to 0.6.0 use it.
    first_iv: u64,
    direction: Direction,
    worker: u8,
    spi: Spi,
    /// The AEAD algorithm.
    pub cipher: Cipher,
    in_udp: bool,
    /// The key and salt, which are sent apart from the serialized state.
    #[serde(skip)]
    pub material: Option<KeyMaterial>,
}

impl HandoffSa {
    /// Describes an SA for the new process.
    pub fn of(peer: PortId, is_given: bool, first_iv: u64, direction: Direction, sa: Sa) -> Self {
        let Sa { worker, spi, cipher, material, in_udp } = sa;
        let peer = peer.0;
        let worker = worker.0;
        let material = Some(material);
        Self { peer, is_given, first_iv, direction, worker, spi, cipher, in_udp, material }
    }

    /// The SA's direction.
    pub fn direction(&self) -> Direction {
        self.direction
    }

    /// The SA's parameters; `None` if its key was not received.
    pub fn sa(&self) -> Option<Sa> {
        let Self { worker, spi, cipher, in_udp, .. } = *self;
        Some(Sa { worker: WorkerId(worker), spi, cipher, material: self.material.clone()?, in_udp })
    }
}
