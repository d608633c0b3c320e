//! AF_XDP transmit path: turns packets into descriptors, wakes the kernel, reclaims completions.

use std::os::fd::AsFd;

use rustix::net::SendFlags;

use super::AfXdp;
use super::metadata::{self, METADATA_LEN};
use super::receive::XDP_PKT_CONTD;
use super::ring::{Descriptor, DescriptorFields};
use super::umem::Buffers;
use crate::memory::{Frame, Packet, Pool, Purpose, Return, SMALL_BYTES, Size, drain_each};
use crate::offload::Checksum;
use crate::port::Refused;
use crate::sync::Ordering;
use crate::wire::{checksum, ethernet};

/// The descriptor flag that indicates transmit metadata in front of the frame (`XDP_TX_METADATA`).
const HAS_METADATA: u32 = 1 << 1;

/// The maximum number of send calls per flush: enough for a batch at 32 descriptors per call.
pub(super) const MAX_WAKEUPS: u32 = 16;

/// The shortest frame that Intel's cards can send. Their drivers pad only the kernel's frames.
const MIN_FRAME_LEN: usize = 17;

enum TransmitError {
    Full,
    Failed,
}

impl AfXdp {
    /// Sends packets, in order; afterwards `packets` is empty.
    pub(super) fn send(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        let mut refused = Refused::default();
        let mut wakeups_left = MAX_WAKEUPS;
        drain_each(packets, |packet| {
            if let Err((packet, error)) = self.enqueue(packet, pool, &mut wakeups_left) {
                match error {
                    TransmitError::Full => refused.full(&packet),
                    TransmitError::Failed => refused.failed(&packet),
                }
                pool.give(packet.into_frame());
            }
        });
        self.kick_tx(&mut wakeups_left, &mut |frame| pool.give(frame));
        refused
    }

    /// Puts one packet on the transmit ring, if it has room.
    #[inline(always)]
    fn enqueue(
        &mut self,
        packet: Packet,
        pool: &mut Pool,
        wakeups_left: &mut u32,
    ) -> Result<(), (Packet, TransmitError)> {
        let (mut packet, metadata) = self.offload_checksum(packet, pool)?;
        if !self.umem_layout.multi_buffer
            && packet.headroom() % SMALL_BYTES + packet.len() > SMALL_BYTES
        {
            packet = into_one_chunk(packet, pool)?;
        }
        let buffers = self.umem_layout.tx_buffers(packet.headroom(), packet.len());
        let Ok(count) = u8::try_from(buffers.clone().count()) else {
            return Err((packet, TransmitError::Failed));
        };
        if !self.has_room(count.into(), pool, wakeups_left) {
            return Err((packet, TransmitError::Full));
        }
        let port = packet.in_port;
        let frame = packet.into_frame();
        match self.owner_id.lend(frame, Purpose::Transmit, count) {
            Ok(slot) => {
                self.write_descriptors(slot, buffers, count, metadata);
                Ok(())
            }
            // Unreachable: recording a buffer as kernel-owned fails only if it is outside the UMEM,
            // and all of this worker's buffers are in it.
            Err(frame) => Err((Packet::new(frame, port), TransmitError::Failed)),
        }
    }

    /// Whether `count` descriptors fit the ring, after waking the kernel if necessary.
    #[inline(always)]
    fn has_room(&mut self, count: u32, pool: &mut Pool, wakeups_left: &mut u32) -> bool {
        self.socket.tx.free_slots(count) >= count || {
            self.kick_tx(wakeups_left, &mut |frame| pool.give(frame));
            self.socket.tx.free_slots(count) >= count
        }
    }

    /// Writes a packet's transmit descriptors. `slot` is the byte offset of its buffer in the UMEM.
    #[inline(always)]
    fn write_descriptors(&mut self, slot: usize, buffers: Buffers, count: u8, metadata: bool) {
        self.tx_in_flight += 1;
        for (index, (offset, bytes)) in (1..=count).zip(buffers) {
            let mut options = if index < count { XDP_PKT_CONTD } else { 0 };
            if metadata && index == 1 {
                options |= HAS_METADATA;
            }
            #[expect(clippy::cast_possible_truncation, reason = "a piece is at most a chunk")]
            let length = bytes as u32;
            let buffer = DescriptorFields { address: (slot + offset) as u64, length, options };
            self.socket.tx.push(|descriptor| descriptor.store(buffer));
        }
    }

    /// Ensures headroom for metadata, and requests checksum offload there or completes the checksum
    /// in software. Returns whether metadata was written.
    #[inline(always)]
    fn offload_checksum(
        &self,
        mut packet: Packet,
        pool: &mut Pool,
    ) -> Result<(Packet, bool), (Packet, TransmitError)> {
        if packet.len() < MIN_FRAME_LEN && !pad(&mut packet) {
            return Err((packet, TransmitError::Failed));
        }
        if self.umem_layout.tx_metadata && packet.headroom() < METADATA_LEN {
            // The packet lacks headroom for the metadata, so it is copied. None of heddle's
            // encapsulations uses that much headroom.
            let Ok(copy) = pool.duplicate(&packet) else {
                return Err((packet, TransmitError::Full));
            };
            pool.give(packet.into_frame());
            packet = copy;
        }
        if packet.offload.checksum != Checksum::Partial {
            return Ok((packet, false));
        }
        let first_buffer = self.umem_layout.tx_buffers(packet.headroom(), packet.len()).next();
        if self.umem_layout.tx_metadata
            && metadata::request_checksum(&mut packet, first_buffer.map_or(0, |buffer| buffer.1))
        {
            return Ok((packet, true));
        }
        let mut offload = packet.offload;
        match checksum::complete(packet.data_mut(), &mut offload) {
            Ok(()) => Ok((packet, false)),
            Err(_) => Err((packet, TransmitError::Failed)),
        }
    }

    /// Publishes the written transmit descriptors, and calls send(2) repeatedly while the kernel
    /// consumes some and `wakeups_left` is not used up. Unconsumed descriptors stay in the ring.
    pub(super) fn kick_tx(&mut self, wakeups_left: &mut u32, give: &mut impl FnMut(Frame)) {
        self.socket.tx.publish();
        while *wakeups_left > 0 && self.socket.tx.needs_wakeup() {
            let pending = self.socket.tx.pending_count();
            if pending == 0 {
                break;
            }
            *wakeups_left -= 1;
            // Ignore the result, since the ring's indices show the progress. Expected errors are
            // EAGAIN (budget reached or send buffer full), EBUSY (the device dropped a frame) and
            // ENETDOWN.
            let _ = rustix::net::send(self.socket.sockets.tx_fd.as_fd(), &[], SendFlags::DONTWAIT);
            if self.reclaim_completed(give) == 0 && self.socket.tx.pending_count() == pending {
                break;
            }
        }
    }

    #[inline]
    pub(super) fn reclaim_completed(&mut self, give: &mut impl FnMut(Frame)) -> u32 {
        if self.tx_in_flight == 0 {
            return 0;
        }
        let completed = self.socket.completion.ready_slots(u32::MAX);
        for _ in 0..completed {
            let address = self.socket.completion.pop(|slot| slot.load(Ordering::Relaxed));
            self.reclaim_descriptor(address, give);
        }
        if completed > 0 {
            self.socket.completion.release();
        }
        completed
    }

    /// Reclaims the transmit descriptors that the kernel has not consumed. No send call may follow,
    /// or the kernel would still read them.
    pub(super) fn reclaim_unsent(&mut self, frames: &mut Vec<Frame>) {
        for buffer in self.socket.tx.read_pending(Descriptor::load) {
            self.reclaim_descriptor(buffer.address, &mut |frame| frames.push(frame));
        }
    }

    fn reclaim_descriptor(&mut self, address: u64, give: &mut impl FnMut(Frame)) {
        let address = usize::try_from(address).unwrap_or(usize::MAX);
        match self.owner_id.reclaim(Purpose::Transmit, address) {
            Return::Frame(frame) => {
                self.tx_in_flight -= 1;
                give(frame);
            }
            Return::Part => {}
            Return::Foreign => self.stats_handle.unknown_addrs.add(1),
        }
    }
}

/// Copies a packet that crosses a UMEM chunk boundary to the start of a small buffer, for sockets
/// without multi-buffer support. Such sockets have no transmit metadata either, so the copy needs
/// no headroom.
#[cold]
#[inline(never)]
fn into_one_chunk(packet: Packet, pool: &mut Pool) -> Result<Packet, (Packet, TransmitError)> {
    let Some(frame) = pool.take(Size::Small) else { return Err((packet, TransmitError::Full)) };
    match Packet::received(frame, packet.in_port, 0, packet.len()) {
        Ok(mut copy) => {
            copy.data_mut().copy_from_slice(packet.data());
            pool.give(packet.into_frame());
            Ok(copy)
        }
        Err(frame) => {
            pool.give(frame);
            Err((packet, TransmitError::Failed))
        }
    }
}

/// Appends zeros to a short frame. Fails if the frame lacks its header.
#[cold]
fn pad(packet: &mut Packet) -> bool {
    let length = packet.len();
    let is_padded = length >= ethernet::HEADER_LEN && packet.set_len(MIN_FRAME_LEN);
    if is_padded {
        packet.data_mut()[length..].fill(0);
    }
    is_padded
}
