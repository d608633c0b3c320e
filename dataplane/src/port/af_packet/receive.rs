//! Receives frames from a packet socket, several per system call.
//!
//! A system call costs half as much as all other work on a small frame. The number of frames
//! requested adapts to recent results: one if the socket is mostly empty, so that no buffers are
//! allocated needlessly, and only as many GSO packets as fit the L2 cache.

use std::array;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::IoSliceMut;
use std::os::fd::BorrowedFd;

use rustix::io::Errno;

use super::system::{self, Received};
use crate::drops::{self, Reason};
use crate::ids::PortId;
use crate::memory::vlan;
use crate::memory::{Packet, Pool};
use crate::offload::Offload;
use crate::port::mmsg::MAX_MESSAGES;
use crate::port::scatter::{BATCH_BYTES, ScatterBuffer};
use crate::wire::big_tcp::{self, BigPacket, Part};
use crate::wire::tunnel_gso::TunnelSegmentation;

/// Enough for 64 KiB in segments of 256 bytes.
const MAX_TUNNEL_SEGMENTS: usize = 256;

thread_local! {
    /// A buffer with room for one BIG TCP packet per recvmmsg(2) message. Its pages become resident
    /// only if such packets arrive.
    static BIG_TCP_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_MESSAGES * big_tcp::MAX_LEN]);
}

#[derive(Debug)]
pub(super) struct ReceiveBuffers {
    /// The buffers of the current receive call; empty between calls.
    scatter_buffers: Vec<ScatterBuffer>,
    /// The number of frames to request next.
    request_count: usize,
    /// Parts of a split packet that exceeded the caller's budget, kept for the next call.
    excess_packets: VecDeque<Packet>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct ReadCounts {
    /// The number of frames read, where a split packet counts once per part.
    pub(super) frames: usize,
    pub(super) bytes: usize,
}

impl ReceiveBuffers {
    pub(super) fn new() -> Self {
        let excess_packets = VecDeque::with_capacity(MAX_MESSAGES * big_tcp::MAX_PARTS);
        Self { scatter_buffers: Vec::with_capacity(MAX_MESSAGES), request_count: 1, excess_packets }
    }

    /// Appends up to `limit` packets that exceeded an earlier call's budget, and returns their
    /// number.
    pub(super) fn take_excess(&mut self, limit: usize, batch: &mut Vec<Packet>) -> usize {
        let count = self.excess_packets.len().min(limit);
        batch.extend(self.excess_packets.drain(..count));
        count
    }

    /// Receives up to `limit` frames into `batch`, and calls `count_drop` for each that is dropped.
    ///
    /// # Errors
    /// `ENOBUFS` if the pool is empty, or the socket's error. Nothing was received then.
    pub(super) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
        port: PortId,
        limit: usize,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        mut count_drop: impl FnMut(Reason),
    ) -> Result<ReadCounts, Errno> {
        let max_messages = self.request_count.min(limit);
        self.scatter_buffers
            .extend((0..max_messages).map_while(|_| ScatterBuffer::new(pool, port)));
        let mut received = [Received::default(); MAX_MESSAGES];
        let mut packets = 0;
        let mut bytes = 0;
        let result = BIG_TCP_BUFFER.with_borrow_mut(|big_buffer| {
            let message_count = self.read_messages(socket, big_buffer, &mut received)?;
            let mut deliver = |packet: Result<Packet, Reason>| match packet {
                Ok(packet) => {
                    packets += 1;
                    bytes += packet.len();
                    if packets <= limit {
                        batch.push(packet)
                    } else {
                        self.excess_packets.push_back(packet)
                    }
                }
                Err(reason) => count_drop(reason),
            };
            let messages = received.iter().zip(big_buffer.chunks_mut(big_tcp::MAX_LEN));
            for (mut buffer, (received, big_buffer)) in
                self.scatter_buffers.drain(..message_count).zip(messages)
            {
                let Some((frame, offload)) = buffer.assemble_big_tcp(received.len, big_buffer)
                else {
                    match buffer.into_packet(received.len, pool) {
                        Ok(packet) => match TunnelSegmentation::plan(packet.data(), packet.offload)
                        {
                            None => deliver(reinsert_vlan_tag(packet, received, pool)),
                            Some(plan) => {
                                segment_tunnel(&plan, packet, received, pool, &mut deliver)
                            }
                        },
                        Err(reason) => deliver(Err(reason)),
                    }
                    continue;
                };
                buffer.free(pool);
                split_big_tcp(frame, offload, port, received, pool, &mut deliver);
            }
            Ok(message_count)
        });
        self.scatter_buffers.drain(..).for_each(|buffer| buffer.free(pool));
        self.request_count =
            next_request_count(max_messages, ReadCounts { frames: result.unwrap_or(0), bytes });
        result.map(|frames| ReadCounts { frames: frames.max(packets), bytes })
    }

    fn read_messages(
        &mut self,
        socket: BorrowedFd<'_>,
        big_buffer: &mut [u8],
        received: &mut [Received; MAX_MESSAGES],
    ) -> Result<usize, Errno> {
        if self.scatter_buffers.is_empty() {
            return Err(Errno::NOBUFS);
        }
        let count = self.scatter_buffers.len();
        let mut iovecs: [[IoSliceMut<'_>; 3]; MAX_MESSAGES] =
            array::from_fn(|_| array::from_fn(|_| IoSliceMut::new(&mut [])));
        let buffers = self.scatter_buffers.iter_mut().zip(big_buffer.chunks_mut(big_tcp::MAX_LEN));
        for (vectors, (buffer, big_buffer)) in iovecs.iter_mut().zip(buffers) {
            let overflow = IoSliceMut::new(&mut big_buffer[buffer.capacity()..]);
            let [small, run] = buffer.io_vectors();
            *vectors = [small, run, overflow];
        }
        system::receive(socket, &mut iovecs[..count], received)
    }
}

#[cold]
fn split_big_tcp(
    frame: &[u8],
    offload: Offload,
    port: PortId,
    received: &Received,
    pool: &mut Pool,
    mut add: impl FnMut(Result<Packet, Reason>),
) {
    let Some(big) = BigPacket::parse(frame, offload) else {
        return add(Err(drops::BAD_OFFLOAD));
    };
    let copy_part = |part: Part<'_>| {
        let mut packet = Packet::with_room(pool, port, part.len())?;
        let write_result = packet.set_len(part.len()).then(|| part.write(packet.data_mut()));
        let Some(offload) = write_result.flatten() else {
            pool.give(packet.into_frame());
            return Err(drops::BAD_OFFLOAD);
        };
        packet.offload = offload;
        reinsert_vlan_tag(packet, received, pool)
    };
    big.parts().map(copy_part).for_each(&mut add);
}

/// Replaces a GSO packet in a guest's own tunnel by its segments, since no port can send it whole.
#[cold]
fn segment_tunnel(
    plan: &TunnelSegmentation,
    whole: Packet,
    received: &Received,
    pool: &mut Pool,
    mut add: impl FnMut(Result<Packet, Reason>),
) {
    let copy_segment = |index| {
        let mut packet = Packet::with_room(pool, whole.in_port, plan.segment_len())?;
        let has_room = packet.set_len(plan.segment_len());
        let len = has_room.then(|| plan.write(index, whole.data(), packet.data_mut())).flatten();
        if !len.is_some_and(|len| packet.set_len(len)) {
            pool.give(packet.into_frame());
            return Err(drops::BAD_OFFLOAD);
        }
        reinsert_vlan_tag(packet, received, pool)
    };
    if plan.count() > MAX_TUNNEL_SEGMENTS {
        add(Err(drops::BAD_OFFLOAD));
    } else {
        (0..plan.count()).map(copy_segment).for_each(&mut add);
    }
    pool.give(whole.into_frame());
}

/// Reinserts the VLAN tag that the kernel stripped.
fn reinsert_vlan_tag(
    mut packet: Packet,
    received: &Received,
    pool: &mut Pool,
) -> Result<Packet, Reason> {
    match received.tag.map_or(Some(()), |tag| vlan::push(&mut packet, tag)) {
        Some(()) => Ok(packet),
        None => {
            pool.give(packet.into_frame());
            Err(drops::BAD_OFFLOAD)
        }
    }
}

/// How many frames the next recvmmsg(2) should request: twice as many if the last call filled all
/// buffers, otherwise fewer.
fn next_request_count(requested: usize, ReadCounts { frames, bytes }: ReadCounts) -> usize {
    let request_count = if frames == requested { 2 * frames } else { frames.max(requested / 2) };
    let mean_len = bytes / frames.max(1);
    request_count.min(BATCH_BYTES / mean_len.max(1)).clamp(1, MAX_MESSAGES)
}
