//! Copies a guest's frames out of a ring.

use arrayvec::ArrayVec;
use zerocopy::IntoBytes;

use super::features::Features;
use super::memory::GuestSlice;
use super::ring::{OpenRing, Slices, gather};
use super::{Fault, PREFETCH_DISTANCE, RUN_LEN};
use crate::counters::PortCounters;
use crate::drops;
use crate::ids::PortId;
use crate::memory::{Packet, Pool};
use crate::offload::{Checksum, Offload};
use crate::port::scatter::BATCH_BYTES;
use crate::wire::gso::Segmentation;
use crate::wire::partial;
use crate::wire::vnet::Header;

/// One call of [`Port::receive`](crate::port::Port::receive).
pub(super) struct Reception<'a> {
    pub(super) port: PortId,
    pub(super) features: Features,
    pub(super) pool: &'a mut Pool,
    pub(super) batch: &'a mut Vec<Packet>,
    pub(super) counters: &'a PortCounters,
    /// The number of frames that may still be read.
    pub(super) budget: usize,
    pub(super) bytes: usize,
}

impl Reception<'_> {
    /// Reads frames until the ring is empty or the budget is used up.
    #[inline(always)]
    pub(super) fn read_ring(&mut self, ring: &mut OpenRing<'_, '_>) -> Result<(), Fault> {
        while self.budget > 0 && ring.available() > 0 {
            let mut singles = ArrayVec::<_, RUN_LEN>::new();
            ring.read_singles(self.budget, self.features.header_len(), &mut singles);
            if singles.is_empty() {
                self.read_chain(ring)?;
            } else {
                self.read_singles(ring, &singles);
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn read_singles(&mut self, ring: &mut OpenRing<'_, '_>, singles: &[(u16, GuestSlice<'_>)]) {
        let header_len = self.features.header_len();
        let sends_offloads = self.features.sends_offloads();
        let prefetch = |(_, buffer): &(u16, GuestSlice<'_>)| {
            if sends_offloads {
                buffer.prefetch();
            }
            if let Some((_, frame)) = buffer.split_at(header_len) {
                frame.prefetch();
            }
        };
        singles.iter().take(PREFETCH_DISTANCE).for_each(prefetch);
        for (index, &(id, buffer)) in singles.iter().enumerate() {
            singles.get(index + PREFETCH_DISTANCE).inspect(|later| prefetch(later));
            let copy = |skipped, target: &mut [u8]| {
                buffer.split_at(skipped).inspect(|(_, rest)| _ = rest.read(target));
            };
            if self.budget == 0 || !self.read_frame(buffer.len() - header_len, copy) {
                return;
            }
            ring.use_buffer(id, 0);
        }
    }

    #[inline(never)]
    fn read_chain(&mut self, ring: &mut OpenRing<'_, '_>) -> Result<(), Fault> {
        let mut slices = Slices::new();
        let (id, len) = ring.read_chain(&mut slices)?;
        let len = len.checked_sub(self.features.header_len()).ok_or(Fault::NoHeader)?;
        if self.read_frame(len, |skipped, target| gather(&slices, skipped, target)) {
            ring.use_buffer(id, 0);
        }
        Ok(())
    }

    /// Adds a frame of `len` bytes to the batch, or counts it as dropped. `copy` fills its target
    /// with the buffer's bytes from an offset on. Returns false, and ends the reception, if the
    /// frame has to wait for packet memory.
    #[inline(always)]
    fn read_frame(&mut self, len: usize, copy: impl Fn(usize, &mut [u8])) -> bool {
        self.bytes += len;
        self.budget = if self.bytes < BATCH_BYTES { self.budget - 1 } else { 0 };
        let mut packet = match Packet::with_room(self.pool, self.port, len) {
            Ok(packet) => packet,
            Err(drops::NO_MEMORY) => {
                self.budget = 0;
                return false;
            }
            Err(reason) => {
                self.counters.count_rx_drops(reason, 1);
                return true;
            }
        };
        let fits = packet.set_len(len);
        debug_assert!(fits, "the slot was chosen for this length");
        copy(self.features.header_len(), packet.data_mut());
        let mut header = Header::default();
        if self.features.sends_offloads() {
            copy(0, header.as_mut_bytes());
        }
        if header.flags | header.gso_type != 0 {
            let Some(offload) = checked_offload(header, packet.data()) else {
                self.counters.count_rx_drops(drops::BAD_OFFLOAD, 1);
                self.pool.give(packet.into_frame());
                return true;
            };
            packet.offload = offload;
        }
        self.batch.push(packet);
        true
    }
}

/// The offload state that a guest asks for, if it suits the frame. No kernel has checked it, and
/// another guest may get it unchanged.
#[inline(never)]
fn checked_offload(header: Header, frame: &[u8]) -> Option<Offload> {
    let offload = header.to_offload(frame.len()).ok()?;
    if offload.checksum != Checksum::Partial {
        // A guest cannot declare a checksum verified.
        return (!offload.is_super()).then_some(Offload::PLAIN);
    }
    let is_valid = partial::is_in_place(frame, offload)
        && (!offload.is_super() || Segmentation::plan(frame, offload).is_ok());
    is_valid.then_some(offload)
}
