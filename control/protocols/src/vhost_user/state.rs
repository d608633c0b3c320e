//! What a front-end has configured. `F` is a file descriptor, or its index in a hot restart.

use std::io;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct State<F> {
    pub(super) features: u64,
    pub(super) protocol_features: u64,
    pub(super) regions: Vec<Region<F>>,
    /// The receive and the transmit ring of each queue pair.
    pub(super) rings: Vec<Ring<F>>,
}

/// A region of the guest's memory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Region<F> {
    pub(super) file: F,
    pub(super) offset: u64,
    pub(super) len: u64,
    pub(super) guest_address: u64,
    /// Where the front-end's process has mapped it.
    pub(super) process_address: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Ring<F> {
    pub(super) size: u16,
    /// The descriptor table, the available ring and the used ring, in the front-end's process.
    pub(super) addresses: [u64; 3],
    /// It is set while the ring is started.
    pub(super) kick: Option<F>,
    pub(super) call: Option<F>,
    pub(super) is_enabled: bool,
}

impl<F> State<F> {
    pub(super) fn new(pairs: u16) -> Self {
        let ring =
            |_| Ring { size: 0, addresses: [0; 3], kick: None, call: None, is_enabled: false };
        let rings = (0..2 * usize::from(pairs)).map(ring).collect();
        Self { features: 0, protocol_features: 0, regions: Vec::new(), rings }
    }

    /// The guest's address of an address in the front-end's process.
    pub(super) fn guest_address(&self, process_address: u64) -> Option<u64> {
        self.regions.iter().find_map(|region| {
            let offset = process_address.checked_sub(region.process_address)?;
            region.guest_address.checked_add(offset).filter(|_| offset < region.len)
        })
    }

    pub(super) fn map_files<G>(
        &self,
        convert: &mut dyn FnMut(&F) -> io::Result<G>,
    ) -> io::Result<State<G>> {
        let mut regions = Vec::new();
        for &Region { ref file, offset, len, guest_address, process_address } in &self.regions {
            let file = convert(file)?;
            regions.push(Region { file, offset, len, guest_address, process_address });
        }
        let mut rings = Vec::new();
        for &Ring { size, addresses, ref kick, ref call, is_enabled } in &self.rings {
            let kick = kick.as_ref().map(&mut *convert).transpose()?;
            let call = call.as_ref().map(&mut *convert).transpose()?;
            rings.push(Ring { size, addresses, kick, call, is_enabled });
        }
        let Self { features, protocol_features, .. } = *self;
        Ok(State { features, protocol_features, regions, rings })
    }
}
