//! Moves packets out of a batch, singly or in runs.
//!
//! `Vec::drain` passes each packet through an `Option<Packet>`, whose discriminant is a byte in the
//! middle. The packet is then copied in pieces, which defeats store forwarding.
#![allow(unsafe_code)]

use super::Packet;

/// Empties `batch`, packet by packet in order.
#[inline(always)]
pub fn drain_each(batch: &mut Vec<Packet>, visit: impl FnMut(Packet)) {
    let count = batch.len();
    Drain::new(batch).consume_each(count, visit);
}

/// Owns the remaining packets of a batch, like `vec::Drain`. Packets that are never taken leak
/// their buffers.
pub(crate) struct Drain<'b>(&'b mut [Packet]);

impl<'b> Drain<'b> {
    #[inline(always)]
    pub(crate) fn new(batch: &'b mut Vec<Packet>) -> Self {
        let length = batch.len();
        // SAFETY: the first `length` packets stay initialised, and the vector no longer owns them.
        // It is borrowed for as long as the slice.
        unsafe {
            batch.set_len(0);
            Self(std::slice::from_raw_parts_mut(batch.as_mut_ptr(), length))
        }
    }

    #[inline(always)]
    pub(crate) fn remaining(&mut self) -> &mut [Packet] {
        self.0
    }

    #[inline(always)]
    pub(crate) fn consume_each(&mut self, count: usize, mut visit: impl FnMut(Packet)) {
        for packet in self.split_off(count) {
            // SAFETY: the packet has left the slice, so this is its only copy.
            visit(unsafe { std::ptr::read(packet) });
        }
    }

    #[inline(always)]
    pub(crate) fn move_to(&mut self, count: usize, target: &mut Vec<Packet>) {
        // SAFETY: as in `consume_each`.
        target.extend(self.split_off(count).iter().map(|packet| unsafe { std::ptr::read(packet) }));
    }

    #[inline(always)]
    fn split_off(&mut self, count: usize) -> &'b [Packet] {
        let (head, rest) = std::mem::take(&mut self.0).split_at_mut(count);
        self.0 = rest;
        head
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PortId;
    use crate::memory::Size;

    #[test]
    fn draining_a_batch_yields_its_packets_in_order() {
        let mut pool = crate::test_packets::pool(8, 1);
        let new_packet = |port| Packet::new(pool.take(Size::Small).unwrap(), PortId(port));
        let (mut batch, mut moved) = ((1..8).map(new_packet).collect(), Vec::new());
        let mut drain = Drain::new(&mut batch);
        drain.consume_each(2, |packet| moved.push(packet));
        drain.move_to(4, &mut moved);
        assert_eq!(drain.remaining().len(), 1);
        drain.move_to(1, &mut moved);
        let mut ports = Vec::new();
        drain_each(&mut moved, |packet| {
            ports.push(packet.in_port.0);
            pool.give(packet.into_frame());
        });
        assert_eq!(ports, [1, 2, 3, 4, 5, 6, 7]);
        assert!(batch.is_empty() && moved.is_empty() && pool.free().0 == 8);
    }
}
