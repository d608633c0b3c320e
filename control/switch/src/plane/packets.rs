//! Packet memory: allocated at startup, or taken over at a hot restart together with its UMEM
//! registration and the frames that the kernel holds.

use std::error::Error;
use std::io;
use std::sync::Arc;

use base::descriptors::{FdIndex, FdList};
use dataplane::memory::{Arena, ArenaError, Geometry, Ledger, Pool};
use dataplane::port::af_xdp::Umem;
use serde::{Deserialize, Serialize};

use super::PlaneError;
use super::handoff::{NOT_RECEIVED, add_copy};
use super::private_netns::PortResources;

/// Packet memory, before its pools are given to the workers.
pub(super) struct PacketMemory {
    /// By owner.
    pub(super) pools: Vec<Pool>,
    /// What of it is where.
    pub(super) ledger: Arc<Ledger>,
    /// How the kernel knows it, if it does.
    pub(super) umem: Option<Umem>,
}

/// Packet memory as it is handed over at a hot restart.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MemoryHandoff {
    geometry: Geometry,
    arena: FdIndex,
    ledger: FdIndex,
    /// The socket that has it registered, and how that is done.
    umem: Option<(FdIndex, u64)>,
}

impl PacketMemory {
    /// Makes it anew.
    ///
    /// # Errors
    ///
    /// [`PlaneError`] when the kernel refuses.
    pub(super) fn create(geometry: Geometry) -> Result<Self, PlaneError> {
        let pools = Arena::create(geometry)?;
        let arena = pools.first().map(|pool| Arc::clone(pool.arena()));
        let arena = arena.ok_or(ArenaError::Owners(geometry.owners))?;
        Ok(Self { pools, ledger: Arc::new(Ledger::create(arena)?), umem: None })
    }

    /// Goes on with what was left. The pools are empty until the heddle before rests.
    ///
    /// # Errors
    ///
    /// A sentence that says why that can't be.
    pub(super) fn take_over(
        left: &MemoryHandoff,
        files: &mut FdList,
        wanted: Geometry,
    ) -> Result<Self, Box<dyn Error>> {
        let MemoryHandoff { geometry, arena, ledger, umem } = *left;
        if geometry != wanted {
            return Err(
                format!("the old process has {geometry:?}, this one needs {wanted:?}").into()
            );
        }
        let mut take = |file| files.take(file).ok_or(NOT_RECEIVED);
        let pools = Arena::take_over(take(arena)?, geometry)?;
        let arena = Arc::clone(pools.first().ok_or("the arena has no pools")?.arena());
        let ledger = Arc::new(Ledger::take_over(arena, take(ledger)?)?);
        let umem = umem.map(|(anchor, layout)| {
            take(anchor).map(|anchor| Umem::take_over(anchor, Arc::clone(&ledger), layout.into()))
        });
        Ok(Self { pools, umem: umem.transpose()?, ledger })
    }
}

impl PortResources {
    /// Copies of all that another process needs to go on with packet memory.
    ///
    /// # Errors
    ///
    /// The system's, when it has no descriptor left.
    pub(super) fn packets(&self, files: &mut FdList) -> io::Result<MemoryHandoff> {
        let (ledger, umem) = (self.ledger(), self.registered());
        let anchor = umem.map(|umem| add_copy(files, Some(umem.anchor()))).transpose()?;
        Ok(MemoryHandoff {
            geometry: ledger.arena().geometry(),
            arena: add_copy(files, Some(ledger.arena().memfd()))?,
            ledger: add_copy(files, ledger.file())?,
            umem: anchor.zip(umem.map(|umem| umem.layout().into())),
        })
    }
}
