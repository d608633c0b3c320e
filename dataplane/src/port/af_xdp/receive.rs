//! AF_XDP receive path: turns descriptors into packets and replenishes the fill ring.

use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::ring::{Descriptor, DescriptorFields};
use super::{AfXdp, is_device_gone};
use crate::counters::PortCounters;
use crate::drops::{self, Reason};
use crate::memory::{Frame, Packet, Pool, Purpose, Return, SMALL_BYTES, Size, TAILROOM};
use crate::offload::{Checksum, Offload};
use crate::port::ReceiveStatus;
use crate::sync::Ordering;
use crate::wire::partial;

/// The frame continues in the next descriptor.
pub(super) const XDP_PKT_CONTD: u32 = 1;

/// The position of the offset within an unaligned address (`XSK_UNALIGNED_BUF_OFFSET_SHIFT`).
const OFFSET_SHIFT: u32 = 48;

/// A burst borrows buffers only while a quarter of the pool's small ones stay free, for packets in
/// transit.
const RESERVE_DIVISOR: usize = 4;

#[derive(Debug)]
pub(super) enum Reassembly {
    /// The buffers received so far, copied into one packet.
    Partial(Packet),
    /// The frame is dropped for this reason; its remaining buffers are discarded.
    Lost(Reason),
}

impl AfXdp {
    /// Receives up to `budget` descriptors. Returns whether there were any.
    pub(super) fn receive_frames(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        counters: &PortCounters,
    ) -> bool {
        let budget = u32::try_from(budget).unwrap_or(u32::MAX);
        // The index is always reloaded, because the refill depends on the backlog.
        let rx_count = self.socket.rx.ready_slots(u32::MAX).min(budget);
        let old_len = batch.len();
        for _ in 0..rx_count {
            let descriptor = self.socket.rx.pop(Descriptor::load);
            let Some(packet) = self.reclaim_packet(descriptor, pool) else { continue };
            let has_more_buffers = descriptor.options & XDP_PKT_CONTD != 0;
            // Copy multi-buffer frames into one packet. Also copy a frame that fills its chunk,
            // since it has no tailroom.
            if has_more_buffers
                || self.reassembly.is_some()
                || packet.capacity() < packet.len() + TAILROOM
            {
                self.reassemble(packet, has_more_buffers, pool, batch, counters);
            } else {
                batch.push(packet);
            }
        }
        self.socket.rx.release();
        if !self.socket.zero_copy {
            detect_checksums(&mut batch[old_len..]);
        }
        rx_count > 0
    }

    /// How many buffers the kernel should get. A buffer whose frame waits in the receive ring is
    /// replaced early, so that a burst can fill that whole ring. The empty buffers never exceed
    /// the target depth, so the pool has the others back as soon as the burst has been read.
    fn fill_deficit(&mut self, pool: &Pool) -> u32 {
        let deficit = self.fill_target.saturating_sub(self.fill_count);
        let backlog = self.socket.rx.ready_slots(0);
        if backlog == 0 {
            return deficit;
        }
        let wanted = (self.fill_target + backlog).min(self.ring_sizes.rx_slots);
        let spare = pool.free().0.saturating_sub(pool.arena().geometry().small / RESERVE_DIVISOR);
        let spare = u32::try_from(spare).unwrap_or(u32::MAX);
        wanted.saturating_sub(self.fill_count).min(spare).max(deficit)
    }

    /// Tops up the fill ring to its target depth.
    pub(super) fn refill(&mut self, pool: &mut Pool) {
        let fill_deficit = self.fill_deficit(pool);
        let fill_deficit = fill_deficit.min(self.socket.fill.free_slots(fill_deficit));
        let mut filled_count = 0;
        while filled_count < fill_deficit {
            let Some(frame) = pool.take(Size::Small) else { break };
            match self.owner_id.lend(frame, Purpose::Fill, 1) {
                Ok(offset) => {
                    self.socket.fill.push(|slot| slot.store(offset as u64, Ordering::Relaxed))
                }
                // Unreachable: recording a buffer as kernel-owned fails only if it is outside the
                // UMEM, and all of this worker's buffers are in it.
                Err(frame) => {
                    pool.give(frame);
                    break;
                }
            }
            filled_count += 1;
        }
        if filled_count > 0 {
            self.fill_count += filled_count;
            self.socket.fill.publish();
        }
    }

    /// Polls the socket when the ring is empty. This makes a zero-copy driver check the fill ring,
    /// and is the only way to detect that the device is gone.
    pub(super) fn poll_status(&mut self) -> ReceiveStatus {
        if self.is_busy_polled && !(self.socket.zero_copy && self.socket.fill.needs_wakeup()) {
            return ReceiveStatus::Empty;
        }
        let mut empty_buffer = [0; 0];
        match rustix::net::recv(self.socket(), &mut empty_buffer, RecvFlags::DONTWAIT) {
            Err(error) if is_device_gone(error) => ReceiveStatus::Gone,
            Err(Errno::INTR) => ReceiveStatus::More,
            // Any other result counts as an empty queue, including a device that is down, since it
            // may come up again.
            _ => ReceiveStatus::Empty,
        }
    }

    /// Takes back the buffer of a receive descriptor from the kernel, and wraps it in a packet.
    #[inline(always)]
    fn reclaim_packet(&mut self, buffer: DescriptorFields, pool: &mut Pool) -> Option<Packet> {
        let offset =
            (buffer.address & ((1 << OFFSET_SHIFT) - 1)) + (buffer.address >> OFFSET_SHIFT);
        let offset = usize::try_from(offset).ok()?;
        let length = usize::try_from(buffer.length).ok()?;
        match self.owner_id.reclaim(Purpose::Fill, offset) {
            Return::Frame(frame) => {
                self.fill_count -= 1;
                match Packet::received(frame, self.port, offset % SMALL_BYTES, length) {
                    Ok(packet) => return Some(packet),
                    Err(frame) => pool.give(frame),
                }
            }
            Return::Part | Return::Foreign => {}
        }
        self.stats_handle.unknown_addrs.add(1);
        None
    }

    /// Appends a buffer to the frame under reassembly, and delivers the frame after its last
    /// buffer.
    #[cold]
    #[inline(never)]
    fn reassemble(
        &mut self,
        buffer: Packet,
        continues: bool,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        counters: &PortCounters,
    ) {
        let reassembly = self.reassembly.take().unwrap_or_else(|| match pool.take(Size::Run) {
            Some(run) => Reassembly::Partial(Packet::new(run, self.port)),
            None => Reassembly::Lost(drops::NO_MEMORY),
        });
        let reassembly = reassembly.append(buffer.data(), pool);
        pool.give(buffer.into_frame());
        match reassembly {
            reassembly if continues => self.reassembly = Some(reassembly),
            Reassembly::Partial(packet) => batch.push(packet),
            Reassembly::Lost(reason) => counters.count_rx_drops(reason, 1),
        }
    }
}

/// Recognises the partial checksums of frames from this host's kernel. Another core has usually
/// written the frames, and without a prefetch the first read of each takes longer than the whole
/// pipeline.
fn detect_checksums(packets: &mut [Packet]) {
    const PREFETCH_DISTANCE: usize = 16;
    packets.iter().take(PREFETCH_DISTANCE).for_each(Packet::prefetch);
    for index in 0..packets.len() {
        if let Some(later) = packets.get(index + PREFETCH_DISTANCE) {
            later.prefetch();
        }
        let packet = &mut packets[index];
        packet.offload = partial::recognise(packet.data());
        if partial::complete_in_tunnel(packet.data_mut()) {
            packet.offload = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
        }
    }
}

impl Reassembly {
    fn append(self, bytes: &[u8], pool: &mut Pool) -> Self {
        let Self::Partial(mut packet) = self else { return self };
        let old_len = packet.len();
        let new_len = packet.len() + bytes.len();
        if new_len + TAILROOM <= packet.capacity() && packet.set_len(new_len) {
            packet.data_mut()[old_len..].copy_from_slice(bytes);
            return Self::Partial(packet);
        }
        pool.give(packet.into_frame());
        Self::Lost(drops::OVERSIZED)
    }

    /// Abandons the reassembly, and returns its buffer so that it can be freed.
    pub(super) fn into_frame(self) -> Option<Frame> {
        match self {
            Self::Partial(packet) => Some(packet.into_frame()),
            Self::Lost(_) => None,
        }
    }
}
