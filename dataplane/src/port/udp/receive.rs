//! UDP receive path, with GRO. A *train* is a batch of equal-sized datagrams of one flow.
//!
//! The kernel delivers a train (`UDP_GRO`) as one message of up to 64 KiB. It is scattered over
//! slots sized like the datagrams of recent trains: while that guess holds, each datagram lands in
//! its own slot and is never copied. Bytes beyond these slots go into a run and are copied from
//! there, as are trains of another size, once.

use std::io::IoSliceMut;
use std::mem;
use std::ops::Range;
use std::os::fd::BorrowedFd;

use arrayvec::ArrayVec;
use rustix::io::Errno;

use super::system::{self, MESSAGES, Received};
use crate::drops::{self, Reason};
use crate::ids::PortId;
use crate::memory::{Frame, Packet, Pool, Size};
use crate::port::scatter::BATCH_BYTES;

/// Vectors of all messages of one call.
const VECTORS: usize = 256;

/// Bytes of the longest message.
const MAX_MESSAGE_LEN: usize = u16::MAX as usize;

/// What a small slot holds, whichever it is.
const SHORT: usize = 2752;

/// Shorter datagrams in trains are not worth slots cut for them: copying is cheap.
const MIN_SCATTER_LEN: usize = 512;

/// The buffers for the next messages, and the messages that have not been split yet.
///
/// A worker has one of these, and it keeps its slots: 256 KiB for what is expected and a run for
/// each message, of which only what was ever written takes memory.
#[derive(Debug)]
pub(super) struct ReceiveBuffers {
    port: PortId,
    shape: Shape,
    /// Messages to ask for: more while all that were asked for come.
    depth: usize,
    /// For each message as many as the shape says, each as long as the shape says.
    slots: Vec<Packet>,
    /// For each message one that takes the rest.
    runs: Vec<Packet>,
    arrived: [Received; MESSAGES],
    /// Messages that have arrived, and how many of them are cut.
    count: usize,
    cut: usize,
    /// Bytes of the first that is not cut that are.
    at: usize,
}

/// What is expected of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Shape {
    /// Bytes of each datagram.
    size: usize,
    /// Datagrams.
    count: usize,
}

impl ReceiveBuffers {
    pub(super) fn new(port: PortId) -> Self {
        Self {
            port,
            shape: Shape { size: SHORT, count: 1 },
            depth: 1,
            slots: Vec::with_capacity(VECTORS),
            runs: Vec::with_capacity(MESSAGES),
            arrived: [Received::default(); MESSAGES],
            count: 0,
            cut: 0,
            at: 0,
        }
    }

    /// The next datagram of those that have arrived, without its outer headers, and the message
    /// that it is part of; or why it is lost.
    #[inline]
    pub(super) fn next(&mut self, pool: &mut Pool) -> Option<Result<(Packet, &Received), Reason>> {
        let number = self.cut;
        let message = *self.arrived[..self.count].get(number)?;
        let size = if message.segment == 0 { message.len } else { message.segment };
        let part = self.at..message.len.min(self.at + size);
        self.at = part.end;
        if self.at == message.len || message.truncated {
            (self.at, self.cut) = (0, number + 1);
        }
        if message.truncated {
            return Some(Err(drops::OVERSIZED));
        }
        let whole = size == self.shape.size || part.len() == message.len;
        let packet = match self.slot_of(number, &part).filter(|_| whole) {
            Some(slot) => self.take(slot, part.len(), pool),
            None => self.copy(number, part, pool),
        };
        Some(packet.map(|packet| (packet, &self.arrived[number])))
    }

    /// Receives at most `most` messages, once all that had arrived are cut.
    ///
    /// # Errors
    ///
    /// `ENOBUFS` when the pool has no slots; else the socket's: it has given nothing.
    pub(super) fn fill(
        &mut self,
        socket: BorrowedFd<'_>,
        most: usize,
        pool: &mut Pool,
    ) -> Result<usize, Errno> {
        debug_assert!(self.cut == self.count, "what has not been cut would be overwritten");
        self.reshape(pool);
        let asked = self.reserve(self.depth.min(most).min(self.shape.depth()), pool)?;
        (self.count, self.cut) = (0, 0);
        let mut vectors = ArrayVec::<_, VECTORS>::new();
        let places = self.slots.chunks_exact_mut(self.shape.count).zip(&mut self.runs).take(asked);
        for (slots, run) in places {
            let buffers = slots.iter_mut().chain([run]);
            vectors.extend(buffers.map(|buffer| IoSliceMut::new(buffer.data_mut())));
        }
        self.count =
            system::receive(socket, &mut vectors, self.shape.count + 1, &mut self.arrived)?;
        self.depth = if self.count == asked { 2 * asked } else { self.count + 1 };
        Ok(self.count)
    }

    /// Where the datagrams of the next messages land.
    #[cfg(test)]
    pub(super) fn addresses(&self) -> Vec<*const u8> {
        self.slots.iter().map(|slot| slot.frame().bytes().as_ptr()).collect()
    }

    /// Bytes of each datagram of the last train.
    #[cfg(test)]
    pub(super) fn expected_size(&self) -> usize {
        self.shape.size
    }

    /// Gives all slots back.
    pub(super) fn close(&mut self, frames: &mut Vec<Frame>) {
        (self.count, self.cut) = (0, 0);
        frames.extend(self.slots.drain(..).chain(self.runs.drain(..)).map(Packet::into_frame));
    }

    /// Expects what the last messages were.
    fn reshape(&mut self, pool: &mut Pool) {
        let shape = self.shape.after(&self.arrived[..self.count]);
        if shape.class() != self.shape.class() {
            self.slots.drain(..).for_each(|slot| pool.give(slot.into_frame()));
        }
        if shape.size != self.shape.size {
            let fit = self.slots.iter_mut().all(|slot| slot.set_len(shape.size));
            debug_assert!(fit, "the class is chosen by the size");
        }
        self.shape = shape;
    }

    /// Has slots for this many messages, or for as many as the pool has to spare: as many stay there,
    /// since each that becomes a packet is replaced. One message gets fewer than expected, then.
    fn reserve(&mut self, messages: usize, pool: &mut Pool) -> Result<usize, Errno> {
        while self.runs.len() < messages && pool.free().1 > self.runs.len() {
            let Some(run) = landing(pool, self.port, Size::Run, MAX_MESSAGE_LEN) else { break };
            self.runs.push(run);
        }
        let wanted = messages * self.shape.count;
        while self.slots.len() < wanted && self.shape.free(pool) > self.slots.len() {
            let Some(slot) = self.shape.slot(pool, self.port) else { break };
            self.slots.push(slot);
        }
        self.shape.count = self.shape.count.min(self.slots.len());
        let possible = self.slots.len().checked_div(self.shape.count).unwrap_or(0);
        let messages = messages.min(self.runs.len()).min(possible);
        if messages == 0 { Err(Errno::NOBUFS) } else { Ok(messages) }
    }

    /// The slot in which a part of a message has landed, at its start and with nothing missing.
    #[inline(always)]
    fn slot_of(&self, message: usize, part: &Range<usize>) -> Option<usize> {
        let Shape { size, count } = self.shape;
        let number = part.start / size;
        let inside = number < count && part.start == number * size && part.len() <= size;
        // A run for what a small slot holds would be a waste.
        let fits = self.shape.class() == Size::Small || part.len() > SHORT;
        (inside && fits).then_some(message * count + number)
    }

    /// The packet in a slot, which is replaced by another. It stays when there is none.
    #[inline(always)]
    fn take(&mut self, slot: usize, len: usize, pool: &mut Pool) -> Result<Packet, Reason> {
        let next = self.shape.slot(pool, self.port).ok_or(drops::NO_MEMORY)?;
        let mut packet = mem::replace(&mut self.slots[slot], next);
        let fits = packet.set_len(len);
        debug_assert!(fits, "shorter than before");
        Ok(packet)
    }

    /// A packet with a copy of a part of a message.
    fn copy(&self, message: usize, part: Range<usize>, pool: &mut Pool) -> Result<Packet, Reason> {
        let mut packet = Packet::with_room(pool, self.port, part.len())?;
        let fits = packet.set_len(part.len());
        debug_assert!(fits, "room was asked for");
        let (mut rest, mut at) = (packet.data_mut(), part.start);
        while !rest.is_empty() {
            let piece = self.bytes(message, at);
            let len = piece.len().min(rest.len());
            let (place, behind) = rest.split_at_mut(len);
            place.copy_from_slice(&piece[..len]);
            (rest, at) = (behind, at + len);
        }
        Ok(packet)
    }

    /// The bytes of a message from here to the end of the slot in which they have landed: one at
    /// least, if the message has any here.
    fn bytes(&self, message: usize, at: usize) -> &[u8] {
        let Shape { size, count } = self.shape;
        let (number, from) = (at / size, at % size);
        if number < count {
            &self.slots[message * count + number].data()[from..]
        } else {
            &self.runs[message].data()[at - count * size..]
        }
    }
}

impl Shape {
    /// Messages that one call may ask for.
    fn depth(self) -> usize {
        let by_vectors = VECTORS / (self.count + 1);
        by_vectors.min(BATCH_BYTES / (self.count * self.size)).clamp(1, MESSAGES)
    }

    /// What to expect after these messages: the size of those that did not fit one slot, and their
    /// length. That goes down one by one, since long messages come between short ones.
    fn after(self, messages: &[Received]) -> Self {
        let mut next = self;
        let mut count = 1;
        for message in messages.iter().filter(|message| message.len > self.size) {
            let size = if message.segment == 0 { message.len } else { message.segment };
            if size >= MIN_SCATTER_LEN {
                next.size = size;
                count = count.max(message.len.div_ceil(size));
            }
        }
        let least = if messages.is_empty() { self.count } else { self.count.saturating_sub(1) };
        next.count = count.max(least).clamp(1, MAX_MESSAGE_LEN.div_ceil(next.size));
        next
    }

    /// What holds a datagram.
    #[inline(always)]
    fn class(self) -> Size {
        if self.size <= SHORT { Size::Small } else { Size::Run }
    }

    /// Free slots of that class.
    fn free(self, pool: &Pool) -> usize {
        let (small, runs) = pool.free();
        if self.class() == Size::Small { small } else { runs }
    }

    /// A slot for one datagram.
    #[inline(always)]
    fn slot(self, pool: &mut Pool, port: PortId) -> Option<Packet> {
        landing(pool, port, self.class(), self.size)
    }
}

/// A slot with so many bytes to land in.
#[inline(always)]
fn landing(pool: &mut Pool, port: PortId, size: Size, len: usize) -> Option<Packet> {
    let mut packet = Packet::new(pool.take(size)?, port);
    let fits = packet.set_len(len);
    debug_assert!(fits, "`SHORT` and `LONGEST` fit");
    Some(packet)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{Arena, Geometry};

    /// Messages of so many bytes in datagrams of that size.
    fn messages(of: &[(usize, usize)]) -> Vec<Received> {
        of.iter().map(|&(len, segment)| Received { len, segment, ..Received::default() }).collect()
    }

    #[test]
    fn every_slot_holds_what_is_expected_of_it() {
        let geometry = Geometry { owners: 1, small: 67, runs: 1 };
        let mut pool = Arena::create(geometry).unwrap().remove(0);
        let slots = [(Size::Small, SHORT); 67].into_iter().chain([(Size::Run, MAX_MESSAGE_LEN)]);
        let slots: Vec<_> =
            slots.map(|(size, len)| landing(&mut pool, PortId(3), size, len).unwrap()).collect();
        assert!(slots.iter().all(|slot| [SHORT, MAX_MESSAGE_LEN].contains(&slot.len())));
        slots.into_iter().for_each(|slot| pool.give(slot.into_frame()));
    }

    #[test]
    fn the_shape_follows_trains_and_not_what_comes_between() {
        let first = Shape { size: SHORT, count: 1 };
        let train = first.after(&messages(&[(100, 0), (44 * 1472 + 3, 1472), (1472, 0)]));
        assert_eq!(train, Shape { size: 1472, count: 45 });
        assert_eq!(train.after(&messages(&[(100, 0), (1000, 100)])), Shape { count: 44, ..train });
        assert_eq!(train.after(&[]), train);
        let small = train.after(&messages(&[(60 * 257, 257)]));
        assert_eq!(small.size, 1472, "too small to be worth it");
        assert_eq!(train.after(&messages(&[(8972, 0)])), Shape { size: 8972, count: 8 });
        assert_eq!(train.after(&messages(&[(65_507, 0)])), Shape { size: 65_507, count: 2 });
        for size in MIN_SCATTER_LEN..=MAX_MESSAGE_LEN {
            let shape = first.after(&messages(&[(MAX_MESSAGE_LEN, size)]));
            assert!(shape.depth() * (shape.count + 1) <= VECTORS, "{shape:?}");
        }
    }

    #[test]
    fn a_truncated_message_is_lost_and_the_next_is_not() {
        let geometry = Geometry { owners: 1, small: 8, runs: 8 };
        let mut pool = Arena::create(geometry).unwrap().remove(0);
        let mut landings = ReceiveBuffers::new(PortId(3));
        assert_eq!(landings.reserve(2, &mut pool), Ok(2));
        landings.arrived[0] =
            Received { len: 6000, segment: 1000, truncated: true, ..Received::default() };
        landings.arrived[1] = Received { len: 7, ..Received::default() };
        landings.count = 2;
        assert_eq!(landings.next(&mut pool).unwrap().unwrap_err(), drops::OVERSIZED);
        let (packet, _) = landings.next(&mut pool).unwrap().unwrap();
        assert_eq!(packet.len(), 7);
        pool.give(packet.into_frame());
        assert!(landings.next(&mut pool).is_none());
        let mut frames = Vec::new();
        landings.close(&mut frames);
        frames.into_iter().for_each(|frame| pool.give(frame));
        assert_eq!(pool.free(), (8, 8));
    }
}
