//! UDP receive path, with GRO.
//!
//! The kernel delivers a batch of equal-sized datagrams of one flow (`UDP_GRO`) as one message of
//! up to 64 KiB. The message is scattered over buffers whose size is predicted from recent batches.
//! While the prediction holds, each datagram lands in its own buffer and is never copied. Bytes
//! beyond those buffers go into a large buffer and are copied from there. A batch of another size
//! is copied once.
//!
//! A caller that accepts whole batches gets the large buffer instead. Only one per-datagram buffer
//! is then used, and only its bytes are copied.

use std::io::IoSliceMut;
use std::mem;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use arrayvec::ArrayVec;
use rustix::io::Errno;

use super::Batch;
use super::system::{self, Received};
use crate::drops::{self, Reason};
use crate::ids::PortId;
use crate::memory::{Frame, Packet, Pool, Size};
use crate::port::mmsg::MAX_MESSAGES;
use crate::port::scatter::BATCH_BYTES;

/// The maximum number of I/O vectors per call.
const MAX_IOVECS: usize = 256;

const MAX_MESSAGE_LEN: usize = u16::MAX as usize;

/// The payload length that fits every small buffer, even with the largest headroom that cache
/// colouring gives it.
const SMALL_CAPACITY: usize = 2752;

/// The minimum datagram length that gets its own receive buffer. Shorter datagrams are cheap to
/// copy instead.
const MIN_SCATTER_LEN: usize = 512;

/// The buffers for the next recvmmsg(2) call, and the received GRO messages that have not been
/// split into datagrams yet.
///
/// Each worker keeps these buffers allocated: 256 KiB for the predicted datagrams, and a large
/// buffer per message, whose untouched pages take no memory.
#[derive(Debug)]
pub(super) struct ReceiveBuffers {
    port: PortId,
    prediction: PredictedLayout,
    /// The number of messages to request from recvmmsg(2). It grows while calls return as many as
    /// requested.
    request_limit: usize,
    /// The receive buffers for individual datagrams: `prediction.count` buffers of
    /// `prediction.size` bytes per message.
    slots: Vec<Packet>,
    /// One large buffer per message, for the bytes that exceed its per-datagram buffers. Those
    /// bytes keep their offset within the message.
    large_buffers: Vec<Packet>,
    metadata: [Received; MAX_MESSAGES],
    /// The number of messages in the last read, and how many of them have been split into
    /// datagrams.
    read_count: usize,
    split_count: usize,
    /// The byte offset of the next datagram in the message that is being split.
    split_offset: usize,
    /// Whether a message of the last read was delivered as one GRO batch, without splitting.
    delivered_whole_batch: bool,
    was_short_read: bool,
}

/// The predicted size and number of the datagrams in the next GRO message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct PredictedLayout {
    size: usize,
    count: usize,
}

impl ReceiveBuffers {
    pub(super) fn new(port: PortId) -> Self {
        Self {
            port,
            prediction: PredictedLayout::ONE_SLOT,
            request_limit: 1,
            slots: Vec::with_capacity(MAX_IOVECS),
            large_buffers: Vec::with_capacity(MAX_MESSAGES),
            metadata: [Received::default(); MAX_MESSAGES],
            read_count: 0,
            split_count: 0,
            split_offset: 0,
            delivered_whole_batch: false,
            was_short_read: false,
        }
    }

    /// Returns the next buffered datagram or GRO batch, without outer headers, and its metadata; or
    /// the reason why it was dropped.
    #[inline]
    pub(super) fn next_packet(
        &mut self,
        keeps_batches: bool,
        pool: &mut Pool,
    ) -> Option<Result<(Packet, &Received), Reason>> {
        let message_index = self.split_count;
        let message = *self.metadata[..self.read_count].get(message_index)?;
        if keeps_batches && let Some(batch) = self.take_batch(&message, pool) {
            return Some(Ok((batch, &self.metadata[message_index])));
        }
        let datagram_len =
            if message.segment_size == 0 { message.len } else { message.segment_size };
        let range = self.split_offset..message.len.min(self.split_offset + datagram_len);
        self.split_offset = range.end;
        if self.split_offset == message.len || message.truncated {
            self.split_offset = 0;
            self.split_count = message_index + 1;
        }
        if message.truncated {
            return Some(Err(drops::OVERSIZED));
        }
        let may_use_slot = datagram_len == self.prediction.size || range.len() == message.len;
        let packet = match self.slot_for_range(message_index, &range).filter(|_| may_use_slot) {
            Some(slot) => self.take_slot(slot, range.len(), pool),
            None => self.copy(message_index, range, pool),
        };
        Some(packet.map(|packet| (packet, &self.metadata[message_index])))
    }

    /// Receives up to `limit` messages. All earlier ones must have been split.
    ///
    /// # Errors
    /// `ENOBUFS` if the pool is empty, or the socket's error. Nothing was received then.
    pub(super) fn read_messages(
        &mut self,
        socket: BorrowedFd<'_>,
        limit: usize,
        pool: &mut Pool,
    ) -> Result<usize, Errno> {
        debug_assert!(self.split_count == self.read_count, "unsplit messages would be overwritten");
        self.update_prediction(pool);
        let max_messages = self.reserve_buffers(
            self.request_limit.min(limit).min(self.prediction.request_limit()),
            pool,
        )?;
        self.read_count = 0;
        self.split_count = 0;
        let mut iovecs = ArrayVec::<_, MAX_IOVECS>::new();
        let message_buffers = self
            .slots
            .chunks_exact_mut(self.prediction.count)
            .zip(&mut self.large_buffers)
            .take(max_messages);
        let predicted_len = MAX_MESSAGE_LEN.min(self.prediction.count * self.prediction.size);
        for (slots, run) in message_buffers {
            iovecs.extend(slots.iter_mut().map(|slot| IoSliceMut::new(slot.data_mut())));
            iovecs.push(IoSliceMut::new(&mut run.data_mut()[predicted_len..]));
        }
        self.read_count =
            system::receive(socket, &mut iovecs, self.prediction.count + 1, &mut self.metadata)?;
        self.was_short_read = self.read_count < max_messages;
        self.request_limit =
            if self.was_short_read { self.read_count + 1 } else { 2 * max_messages };
        Ok(self.read_count)
    }

    /// Whether the last read has emptied the socket. An error would also end a read early, but an
    /// unconnected socket without `IP_RECVERR` gets none (`__udp4_lib_err`).
    pub(super) const fn was_short_read(&self) -> bool {
        self.was_short_read
    }

    #[cfg(test)]
    pub(super) fn slot_addresses(&self) -> Vec<*const u8> {
        self.slots.iter().map(|slot| slot.frame().bytes().as_ptr()).collect()
    }

    #[cfg(test)]
    pub(super) fn predicted_size(&self) -> usize {
        self.prediction.size
    }

    pub(super) fn close(&mut self, frames: &mut Vec<Frame>) {
        self.read_count = 0;
        self.split_count = 0;
        frames.extend(
            self.slots.drain(..).chain(self.large_buffers.drain(..)).map(Packet::into_frame),
        );
    }

    fn update_prediction(&mut self, pool: &mut Pool) {
        let prediction = if mem::take(&mut self.delivered_whole_batch) {
            PredictedLayout::ONE_SLOT
        } else {
            self.prediction.predict_next(&self.metadata[..self.read_count])
        };
        if prediction.size_class() != self.prediction.size_class() {
            self.slots.drain(..).for_each(|slot| pool.give(slot.into_frame()));
        }
        if prediction.size != self.prediction.size {
            let all_fit = self.slots.iter_mut().all(|slot| slot.set_len(prediction.size));
            debug_assert!(all_fit, "the class is chosen by the size");
        }
        self.prediction = prediction;
    }

    /// Allocates receive buffers for up to `messages` messages, and returns how many messages they
    /// suffice for. It leaves as many buffers free in the pool as it holds, since each delivered
    /// buffer must be replaced. If memory is short, a message gets fewer buffers than predicted.
    fn reserve_buffers(&mut self, messages: usize, pool: &mut Pool) -> Result<usize, Errno> {
        while self.large_buffers.len() < messages && pool.free().1 > self.large_buffers.len() {
            let Some(run) = allocate(pool, self.port, Size::Run, MAX_MESSAGE_LEN) else { break };
            self.large_buffers.push(run);
        }
        let slot_count = messages * self.prediction.count;
        while self.slots.len() < slot_count && self.prediction.free_buffers(pool) > self.slots.len()
        {
            let Some(slot) = self.prediction.allocate_buffer(pool, self.port) else { break };
            self.slots.push(slot);
        }
        self.prediction.count = self.prediction.count.min(self.slots.len());
        let max_messages = self.slots.len().checked_div(self.prediction.count).unwrap_or(0);
        let messages = messages.min(self.large_buffers.len()).min(max_messages);
        if messages == 0 { Err(Errno::NOBUFS) } else { Ok(messages) }
    }

    /// The index of the per-datagram buffer that holds exactly this byte range of a message, if
    /// there is one.
    #[inline(always)]
    fn slot_for_range(&self, message: usize, range: &Range<usize>) -> Option<usize> {
        let PredictedLayout { size, count } = self.prediction;
        let datagram_index = range.start / size;
        let is_aligned =
            datagram_index < count && range.start == datagram_index * size && range.len() <= size;
        // A datagram that fits a small slot must not occupy a large one.
        let suits_slot =
            self.prediction.size_class() == Size::Small || range.len() > SMALL_CAPACITY;
        (is_aligned && suits_slot).then_some(message * count + datagram_index)
    }

    /// Takes the datagram in buffer `slot` as a packet, and allocates a replacement buffer. If none
    /// is free, the datagram is dropped.
    #[inline(always)]
    fn take_slot(&mut self, slot: usize, len: usize, pool: &mut Pool) -> Result<Packet, Reason> {
        let new_slot = self.prediction.allocate_buffer(pool, self.port).ok_or(drops::NO_MEMORY)?;
        let mut packet = mem::replace(&mut self.slots[slot], new_slot);
        let fits = packet.set_len(len);
        debug_assert!(fits, "shorter than before");
        Ok(packet)
    }

    /// Takes the next message as one GRO batch, and replaces its large buffer. `None` if it is not
    /// a batch of long datagrams, is partly split, or no large buffer is free.
    fn take_batch(&mut self, message: &Received, pool: &mut Pool) -> Option<Packet> {
        let is_batch = (MIN_SCATTER_LEN..message.len).contains(&message.segment_size);
        if !is_batch || message.truncated || self.split_offset > 0 {
            return None;
        }
        let offload = Batch::offload(u16::try_from(message.segment_size).ok()?);
        let new_large_buffer = allocate(pool, self.port, Size::Run, MAX_MESSAGE_LEN)?;
        let mut batch = mem::replace(&mut self.large_buffers[self.split_count], new_large_buffer);
        let fits = batch.set_len(message.len);
        debug_assert!(fits, "no longer than before");
        batch.offload = offload;
        let PredictedLayout { size, count } = self.prediction;
        let slots = &self.slots[self.split_count * count..][..count];
        for (target, slot) in batch.data_mut().chunks_mut(size).zip(slots) {
            target.copy_from_slice(&slot.data()[..target.len()]);
        }
        self.request_limit = self.request_limit.min(BATCH_BYTES / message.len);
        self.split_count += 1;
        self.delivered_whole_batch = true;
        Some(batch)
    }

    fn copy(&self, message: usize, range: Range<usize>, pool: &mut Pool) -> Result<Packet, Reason> {
        let mut packet = Packet::with_room(pool, self.port, range.len())?;
        let fits = packet.set_len(range.len());
        debug_assert!(fits, "the slot was chosen for this length");
        let mut rest = packet.data_mut();
        let mut offset = range.start;
        while !rest.is_empty() {
            let chunk = self.bytes_from(message, offset);
            let len = chunk.len().min(rest.len());
            let (target, remaining) = rest.split_at_mut(len);
            target.copy_from_slice(&chunk[..len]);
            rest = remaining;
            offset += len;
        }
        Ok(packet)
    }

    /// A received message's bytes from `offset` to the end of the buffer that holds them; not empty
    /// if `offset` is inside the message.
    fn bytes_from(&self, message: usize, offset: usize) -> &[u8] {
        let PredictedLayout { size, count } = self.prediction;
        let number = offset / size;
        let from = offset % size;
        if number < count {
            &self.slots[message * count + number].data()[from..]
        } else {
            &self.large_buffers[message].data()[offset..]
        }
    }
}

impl PredictedLayout {
    const ONE_SLOT: Self = Self { size: SMALL_CAPACITY, count: 1 };

    /// The maximum number of messages per call.
    fn request_limit(self) -> usize {
        let iovec_limit = MAX_IOVECS / (self.count + 1);
        iovec_limit.min(BATCH_BYTES / (self.count * self.size)).clamp(1, MAX_MESSAGES)
    }

    /// Predicts the datagram size and count of the next GRO batch from the last messages that
    /// needed several buffers. The count decreases by at most one per read, because long and short
    /// messages often alternate.
    fn predict_next(self, messages: &[Received]) -> Self {
        let mut prediction = self;
        let mut slot_count = 1;
        for message in messages.iter().filter(|message| message.len > self.size) {
            let size = if message.segment_size == 0 { message.len } else { message.segment_size };
            if size >= MIN_SCATTER_LEN {
                prediction.size = size;
                slot_count = slot_count.max(message.len.div_ceil(size));
            }
        }
        let min_count = if messages.is_empty() { self.count } else { self.count.saturating_sub(1) };
        prediction.count =
            slot_count.max(min_count).clamp(1, MAX_MESSAGE_LEN.div_ceil(prediction.size));
        prediction
    }

    /// The smallest buffer size class that holds one datagram of the predicted size.
    #[inline(always)]
    fn size_class(self) -> Size {
        if self.size <= SMALL_CAPACITY { Size::Small } else { Size::Run }
    }

    fn free_buffers(self, pool: &Pool) -> usize {
        let (small, large_buffers) = pool.free();
        if self.size_class() == Size::Small { small } else { large_buffers }
    }

    #[inline(always)]
    fn allocate_buffer(self, pool: &mut Pool, port: PortId) -> Option<Packet> {
        allocate(pool, port, self.size_class(), self.size)
    }
}

#[inline(always)]
fn allocate(pool: &mut Pool, port: PortId, size: Size, len: usize) -> Option<Packet> {
    let mut packet = Packet::new(pool.take(size)?, port);
    let fits = packet.set_len(len);
    debug_assert!(fits, "the length fits the size class");
    Some(packet)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_packets::pool;

    /// The prediction that follows `layout` after messages with these `(length, segment_size)`
    /// pairs.
    fn predict(layout: PredictedLayout, sizes: &[(usize, usize)]) -> PredictedLayout {
        let to_message =
            |&(len, segment_size)| Received { len, segment_size, ..Received::default() };
        layout.predict_next(&Vec::from_iter(sizes.iter().map(to_message)))
    }

    #[test]
    fn receive_buffers_fit_the_maximum_length_of_their_size_class() {
        let (mut pool, small_slots) = (pool(67, 1), [(Size::Small, SMALL_CAPACITY); 67]);
        let allocate_exactly = |(size, len)| {
            allocate(&mut pool, PortId(3), size, len).filter(|slot| slot.len() == len).unwrap()
        };
        let sizes = small_slots.into_iter().chain([(Size::Run, MAX_MESSAGE_LEN)]);
        let slots: Vec<_> = sizes.map(allocate_exactly).collect();
        slots.into_iter().for_each(|slot| pool.give(slot.into_frame()));
    }

    #[test]
    fn buffer_size_prediction_adapts_to_gro_batches_and_ignores_short_datagrams() {
        let initial = PredictedLayout::ONE_SLOT;
        let batch = predict(initial, &[(100, 0), (44 * 1472 + 3, 1472), (1472, 0)]);
        assert_eq!(batch, PredictedLayout { size: 1472, count: 45 });
        let after_short = predict(batch, &[(100, 0), (1000, 100)]);
        assert_eq!(after_short, PredictedLayout { count: 44, ..batch });
        assert_eq!(predict(batch, &[]), batch);
        assert_eq!(predict(batch, &[(60 * 257, 257)]).size, 1472, "below `MIN_SCATTER_LEN`");
        assert_eq!(predict(batch, &[(8972, 0)]), PredictedLayout { size: 8972, count: 8 });
        assert_eq!(predict(batch, &[(65_507, 0)]), PredictedLayout { size: 65_507, count: 2 });
        for size in MIN_SCATTER_LEN..=MAX_MESSAGE_LEN {
            let layout = predict(initial, &[(MAX_MESSAGE_LEN, size)]);
            assert!(layout.request_limit() * (layout.count + 1) <= MAX_IOVECS, "{layout:?}");
        }
    }

    #[test]
    fn truncated_message_is_dropped_without_affecting_the_next() {
        let (mut pool, mut buffers) = (pool(8, 8), ReceiveBuffers::new(PortId(3)));
        assert_eq!(buffers.reserve_buffers(2, &mut pool), Ok(2));
        buffers.metadata[0] =
            Received { len: 6000, segment_size: 1000, truncated: true, ..Received::default() };
        buffers.metadata[1] = Received { len: 7, ..Received::default() };
        buffers.read_count = 2;
        assert_eq!(buffers.next_packet(false, &mut pool).unwrap().unwrap_err(), drops::OVERSIZED);
        let (packet, _) = buffers.next_packet(false, &mut pool).unwrap().unwrap();
        assert_eq!(packet.len(), 7);
        pool.give(packet.into_frame());
        assert!(buffers.next_packet(false, &mut pool).is_none());
        let mut frames = Vec::new();
        buffers.close(&mut frames);
        frames.into_iter().for_each(|frame| pool.give(frame));
        assert_eq!(pool.free(), (8, 8));
    }
}
