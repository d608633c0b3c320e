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
use super::handoff::{MISSING_FD_ERROR, add_copy};
use super::private_netns::PortResources;

/// Packet memory, before its pools are given to the workers.
pub(super) struct PacketMemory {
    /// One packet pool for each worker, and one for the host stack.
    pub(super) pools: Vec<Pool>,
    /// Tracks which frames the kernel holds.
    pub(super) ledger: Arc<Ledger>,
    pub(super) umem: Option<Umem>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MemoryHandoff {
    geometry: Geometry,
    arena: FdIndex,
    ledger: FdIndex,
    /// The socket that holds the UMEM registration, and the UMEM's layout.
    umem: Option<(FdIndex, u64)>,
}

impl PacketMemory {
    pub(super) fn create(geometry: Geometry) -> Result<Self, PlaneError> {
        let pools = Arena::create(geometry)?;
        let arena = pools.first().map(|pool| Arc::clone(pool.arena()));
        let arena = arena.ok_or(ArenaError::Owners(geometry.owners))?;
        Ok(Self { pools, ledger: Arc::new(Ledger::create(arena)?), umem: None })
    }

    /// Maps the old process's packet memory. The pools are empty until the old process pauses.
    pub(super) fn take_over(
        handoff: &MemoryHandoff,
        files: &mut FdList,
        required: Geometry,
    ) -> Result<Self, Box<dyn Error>> {
        let MemoryHandoff { geometry, arena, ledger, umem } = *handoff;
        if geometry != required {
            return Err(
                format!("the old process has {geometry:?}, this one needs {required:?}").into()
            );
        }
        let mut take_fd = |file| files.take(file).ok_or(MISSING_FD_ERROR);
        let pools = Arena::take_over(take_fd(arena)?, geometry)?;
        let arena = Arc::clone(pools.first().ok_or("the arena has no pools")?.arena());
        let ledger = Arc::new(Ledger::take_over(arena, take_fd(ledger)?)?);
        let umem = umem.map(|(umem_socket, layout)| {
            take_fd(umem_socket)
                .map(|umem_socket| Umem::take_over(umem_socket, Arc::clone(&ledger), layout.into()))
        });
        Ok(Self { pools, umem: umem.transpose()?, ledger })
    }
}

impl PortResources {
    /// Duplicates the descriptors that another process needs to take over packet memory.
    pub(super) fn memory_handoff(&self, files: &mut FdList) -> io::Result<MemoryHandoff> {
        let ledger = &self.ledger;
        let umem = self.umem.get();
        let umem_socket = umem.map(|umem| add_copy(files, Some(umem.anchor()))).transpose()?;
        Ok(MemoryHandoff {
            geometry: ledger.arena().geometry(),
            arena: add_copy(files, Some(ledger.arena().memfd()))?,
            ledger: add_copy(files, ledger.file())?,
            umem: umem_socket.zip(umem.map(|umem| umem.layout().into())),
        })
    }
}
