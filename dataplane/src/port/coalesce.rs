//! Zero-copy transmit to a device with virtio-net headers. Consecutive segments of one flow are
//! coalesced into one GSO packet.

use std::io::IoSlice;

use arrayvec::ArrayVec;
use rustix::io::Errno;
use zerocopy::IntoBytes;

use super::mmsg::MAX_MESSAGES;
use super::{Refused, uso};
use crate::memory::{Packet, Pool};
use crate::wire::gro::Run;
use crate::wire::vnet::{HEADER_LEN, Header};

/// The maximum number of packets that are coalesced into one message.
const MAX_COALESCED: usize = 48;

/// The maximum number of I/O slices per call.
const MAX_SLICES: usize = MAX_MESSAGES + MAX_COALESCED;

const _: () = assert!(MAX_SLICES >= MAX_COALESCED, "one message always fits");

/// The maximum length of a packet at which coalescing may start. A longer packet is already a GSO
/// packet.
const MAX_FIRST_LEN: usize = 16 << 10;

/// Sends all of `packets` in order, and frees their frames.
///
/// The `send` callback receives messages, each a virtio-net header and a frame in one or more
/// slices. It must return how many leading messages it has sent (at least one), or the error of the
/// first message.
pub(super) fn transmit(
    pool: &mut Pool,
    packets: &mut Vec<Packet>,
    mut send: impl FnMut(&[&[IoSlice<'_>]]) -> Result<usize, Errno>,
) -> Refused {
    let mut refused = Refused::default();
    let mut remaining = packets.as_mut_slice();
    while !remaining.is_empty() {
        let mut batch = SendBatch::default();
        while !remaining.is_empty() && batch.has_room() {
            remaining = batch.add(remaining, &mut refused);
        }
        batch.send_messages(&mut refused, &mut send);
    }
    packets.drain(..).for_each(|packet| pool.give(packet.into_frame()));
    refused
}

/// The packet and byte counts of a message, for drop accounting.
#[derive(Clone, Copy)]
pub(super) struct Counts {
    pub(super) packets: u64,
    pub(super) bytes: u64,
}

/// The messages that are passed to the device in one send call.
#[derive(Default)]
struct SendBatch<'a> {
    /// The slices of all messages, concatenated.
    slices: ArrayVec<IoSlice<'a>, MAX_SLICES>,
    /// For each message, its end index in `slices` and its packet and byte counts.
    messages: ArrayVec<(usize, Counts), MAX_MESSAGES>,
}

impl<'a> SendBatch<'a> {
    fn has_room(&self) -> bool {
        !self.messages.is_full() && self.slices.remaining_capacity() >= MAX_COALESCED
    }

    /// Adds the first packet, coalesced with the following packets of its flow. Returns the
    /// remaining packets.
    #[inline]
    fn add(&mut self, packets: &'a mut [Packet], refused: &mut Refused) -> &'a mut [Packet] {
        let Some((head, mut rest)) = packets.split_first_mut() else { return &mut [] };
        let mut totals = Counts { packets: 1, bytes: head.len() as u64 };
        let head_index = self.slices.len();
        self.slices.push(IoSlice::new(&[]));
        if let Some(run) = start_coalescing(head, rest) {
            rest = self.coalesce_next(run, head, rest, &mut totals);
        }
        match with_vnet_header(head) {
            Ok(bytes) => {
                self.slices[head_index] = IoSlice::new(bytes);
                self.messages.push((self.slices.len(), totals));
            }
            Err(error) => {
                self.slices.truncate(head_index);
                count_failure(refused, totals, error);
            }
        }
        rest
    }

    /// Appends, without copying, the payloads of the following segments of the same flow, and
    /// rewrites the first packet's headers for the resulting GSO packet. Returns the remaining
    /// packets.
    #[inline]
    fn coalesce_next(
        &mut self,
        mut run: Run,
        head: &mut Packet,
        mut packets: &'a mut [Packet],
        counts: &mut Counts,
    ) -> &'a mut [Packet] {
        for _ in 1..MAX_COALESCED {
            let Some(next) = packets.first() else { break };
            let Some(payload) = run.accept(next.data(), next.offload) else { break };
            let Some((next, rest)) = std::mem::take(&mut packets).split_first_mut() else { break };
            let next: &'a Packet = next;
            self.slices.push(IoSlice::new(next.data().get(payload).unwrap_or_default()));
            *counts =
                Counts { packets: counts.packets + 1, bytes: counts.bytes + next.len() as u64 };
            packets = rest;
        }
        head.offload = run.finish(head.data_mut());
        packets
    }

    fn send_messages(
        &self,
        refused: &mut Refused,
        send: &mut impl FnMut(&[&[IoSlice<'_>]]) -> Result<usize, Errno>,
    ) {
        let mut message_slices = ArrayVec::<_, MAX_MESSAGES>::new();
        let mut start = 0;
        for &(end, _) in &self.messages {
            message_slices.push(&self.slices[start..end]);
            start = end;
        }
        let mut sent_count = 0;
        while sent_count < message_slices.len() {
            match send(&message_slices[sent_count..]) {
                Ok(count) => sent_count += count.max(1),
                Err(Errno::INTR) => {}
                Err(error) => {
                    count_failure(refused, self.messages[sent_count].1, error);
                    sent_count += 1;
                }
            }
        }
    }
}

pub(super) fn count_failure(refused: &mut Refused, counts: Counts, error: Errno) {
    match error {
        Errno::AGAIN | Errno::NOBUFS => refused.full += counts.packets,
        _ => refused.failed += counts.packets,
    }
    refused.bytes += counts.bytes;
}

/// Starts coalescing at `head`, if a following packet could be merged with it.
fn start_coalescing(head: &Packet, rest: &[Packet]) -> Option<Run> {
    if rest.is_empty() || head.len() > MAX_FIRST_LEN {
        return None;
    }
    Run::start(head.data(), head.offload).filter(|run| !(run.is_udp() && uso::is_unsupported()))
}

/// Writes the virtio-net header into the headroom, and returns it with the frame.
fn with_vnet_header(packet: &mut Packet) -> Result<&[u8], Errno> {
    let header = Header::from_offload(packet.offload, packet.data());
    let bytes = packet.data_behind(HEADER_LEN).ok_or(Errno::INVAL)?;
    header.write_to_prefix(bytes).map_err(|_| Errno::INVAL)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::PortId;

    const PACKETS: u8 = 67;

    /// For any pattern of partial sends and errors, packets keep their order and every frame is
    /// freed.
    #[test]
    fn each_packet_is_sent_or_counted_as_dropped_once() {
        let mut pool = crate::test_packets::pool(67, 1);
        let new_packet = |mark| Packet::holding(&mut pool, PortId(3), &[mark; 60]).unwrap();
        let mut packets: Vec<Packet> = (0..PACKETS).map(new_packet).collect();
        let (mut sent, mut calls) = (Vec::new(), 0);
        let refused = transmit(&mut pool, &mut packets, |messages| {
            calls += 1;
            match calls % 7 {
                0 => Err(Errno::AGAIN),
                3 => Err(Errno::INTR),
                5 => Err(Errno::MSGSIZE),
                _ => {
                    let accepted = &messages[..messages.len().min(3)];
                    sent.extend(accepted.iter().map(|message| message[0][HEADER_LEN]));
                    Ok(accepted.len())
                }
            }
        });
        assert!(refused.full > 1 && refused.failed > 1);
        let dropped = refused.full + refused.failed;
        assert_eq!(sent.len() as u64 + dropped, u64::from(PACKETS));
        assert_eq!(refused.bytes, 60 * dropped);
        assert!(sent.is_sorted_by(|a, b| a < b));
        assert!(packets.is_empty() && pool.free() == (67, 1));
    }
}
