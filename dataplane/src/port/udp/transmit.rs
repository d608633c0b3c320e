//! UDP transmit path, with GSO: datagrams of one flow and size are sent in place as one message, a
//! *batch*, which the kernel or the device segments (`UDP_SEGMENT`).
//!
//! Flows arrive interleaved. A packet joins the last batch of its flow if it fits, and otherwise
//! starts one. Batches are sent in the order in which they started, so a flow keeps its order.

use std::io::IoSlice;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::slice;

use arrayvec::ArrayVec;
use rustix::io::Errno;

use super::outer::Address;
use super::system::{self, MESSAGES, Message};
use crate::memory::{Packet, Pool};
use crate::port::Refused;
use crate::port::coalesce::{Counts, count_failure};

/// The maximum number of packets that are grouped at once.
const MAX_PLANNED: usize = 256;

/// The maximum number of datagrams per message. Later kernels allow twice as many, but only small
/// datagrams would then fit [`MAX_BATCH_BYTES`].
const MAX_BATCH: usize = 64;

/// The maximum payload of one message: an IP packet's limit, less its headers.
const MAX_BATCH_BYTES: usize = 65_000;

/// A worker's transmit sockets. Each has its own source port, which gives entropy for ECMP and RSS.
/// It does not use `MSG_ZEROCOPY`. Between veths that is 5 to 10 % slower, because the receiving
/// side copies instead (`skb_orphan_frags_rx`). On a NIC it would save a copy, but slots would have
/// to stay allocated until the kernel reports completion.
#[derive(Debug)]
pub(super) struct Sender {
    sockets: Vec<OwnedFd>,
    /// The number of sockets that flows are spread over.
    spread: usize,
    /// The port of an additional socket, which sends only packets with this source port.
    fixed: Option<u16>,
    /// Whether the kernel supports UDP GSO on this route.
    has_gso: bool,
}

impl Sender {
    pub(super) fn new(sockets: Vec<OwnedFd>) -> Self {
        Self { spread: sockets.len(), sockets, fixed: None, has_gso: true }
    }

    /// Sends packets with this source port on a socket that is bound to it.
    pub(super) fn keep_port(&mut self, port: u16, socket: OwnedFd) {
        self.sockets.push(socket);
        self.fixed = Some(port);
    }

    /// The sockets given to [`Sender::new`], in order.
    pub(super) fn sockets(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.sockets[..self.spread].iter().map(AsFd::as_fd)
    }

    /// Sends all of `packets`, in order within each flow, and frees their frames.
    pub(super) fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        let mut refused = Refused::default();
        let mut remaining = packets.as_slice();
        while !remaining.is_empty() {
            let mut plan = Plan::default();
            plan.assign(remaining, self, &mut refused);
            let (planned, rest) = remaining.split_at(plan.batch_of.len());
            self.send_plan(&plan, planned, &mut refused);
            remaining = rest;
        }
        packets.drain(..).for_each(|packet| pool.give(packet.into_frame()));
        refused
    }

    fn send_plan(&mut self, plan: &Plan, packets: &[Packet], refused: &mut Refused) {
        let mut payloads = ArrayVec::new();
        plan.gather(packets, &mut payloads);
        for socket in 0..self.sockets.len() {
            let mut messages = ArrayVec::<_, MESSAGES>::new();
            let batches = plan.batches.iter().filter(|batch| batch.socket == socket);
            messages.extend(batches.map(|batch| batch.message(&payloads)));
            self.send(socket, &messages, refused);
        }
    }

    fn send(&mut self, socket: usize, messages: &[Message<'_>], refused: &mut Refused) {
        let mut sent = 0;
        while sent < messages.len() {
            match system::send(self.sockets[socket].as_fd(), &messages[sent..]) {
                Ok(count) => sent += count.max(1),
                Err(Errno::INTR) => {}
                Err(error) => {
                    self.send_singly(socket, &messages[sent], error, refused);
                    sent += 1;
                }
            }
        }
    }

    /// Retries a failed message as single datagrams where that may help. Routes and devices without
    /// GSO return `EINVAL` or `EIO`; after `EMSGSIZE`, the shorter last datagram may still fit.
    #[cold]
    fn send_singly(
        &mut self,
        socket: usize,
        message: &Message<'_>,
        error: Errno,
        refused: &mut Refused,
    ) {
        let lacks_gso = matches!(error, Errno::INVAL | Errno::IO);
        if message.payloads.len() == 1 || !(lacks_gso || error == Errno::MSGSIZE) {
            return count_failure(refused, counts(message), error);
        }
        for payload in message.payloads {
            let datagram = Message { payloads: slice::from_ref(payload), ..*message };
            match system::send(self.sockets[socket].as_fd(), &[datagram]) {
                Ok(_) => self.has_gso &= !lacks_gso,
                Err(error) => count_failure(refused, counts(&datagram), error),
            }
        }
    }

    #[inline(always)]
    fn socket_for(&self, source_port: u16) -> usize {
        if Some(source_port) == self.fixed {
            return self.spread;
        }
        usize::from(source_port) % self.spread.max(1)
    }
}

fn counts(message: &Message<'_>) -> Counts {
    let bytes = message.payloads.iter().map(|payload| payload.len() + message.headers);
    Counts { packets: message.payloads.len() as u64, bytes: bytes.sum::<usize>() as u64 }
}

/// The assignment of packets to GSO batches.
#[derive(Default)]
struct Plan {
    /// The batches, in the order in which they started.
    batches: ArrayVec<Batch, MESSAGES>,
    /// Each packet's batch index; [`NO_BATCH`] for one that cannot be sent.
    batch_of: ArrayVec<u8, MAX_PLANNED>,
}

/// An invalid batch index.
const NO_BATCH: u8 = u8::MAX;
const _: () = assert!(MESSAGES < NO_BATCH as usize);

/// Packets for one socket and destination that are sent as one message.
#[derive(Clone, Copy)]
struct Batch {
    socket: usize,
    address: Address,
    /// Bytes of each payload but the last.
    size: usize,
    bytes: usize,
    packets: usize,
    /// The index of its first payload among those of all batches.
    first: usize,
    /// Whether a shorter payload has ended the batch.
    complete: bool,
}

impl Plan {
    /// Assigns leading packets to batches, until the plan is full.
    fn assign(&mut self, packets: &[Packet], sender: &Sender, refused: &mut Refused) {
        for packet in packets.iter().take(MAX_PLANNED) {
            let Some(address) = Address::of(packet.data()) else {
                refused.failed(packet);
                self.batch_of.push(NO_BATCH);
                continue;
            };
            let (socket, size) =
                (sender.socket_for(address.source_port), packet.len() - address.len);
            let Some(batch) = self.batch_for(socket, &address, size, sender.has_gso) else { break };
            self.batch_of.push(batch);
        }
        self.number_payloads();
    }

    /// The batch that a payload joins or starts; `None` if the plan is full.
    #[inline(always)]
    fn batch_for(
        &mut self,
        socket: usize,
        address: &Address,
        size: usize,
        has_gso: bool,
    ) -> Option<u8> {
        let batches = &mut self.batches;
        // Only the flow's last batch is considered, so that a change of traffic class cannot
        // reorder packets.
        let last_batch = batches.iter().rposition(|batch| batch.has_destination(socket, address));
        if let Some(number) = last_batch.filter(|_| has_gso)
            && batches[number].accept(address.traffic_class, size)
        {
            return u8::try_from(number).ok();
        }
        batches.try_push(Batch::begin(socket, *address, size)).ok()?;
        u8::try_from(batches.len() - 1).ok()
    }

    fn number_payloads(&mut self) {
        let mut first_index = 0;
        for batch in &mut self.batches {
            batch.first = first_index;
            first_index += batch.packets;
        }
    }

    /// Arranges the payloads contiguously by batch.
    fn gather<'a>(&self, packets: &'a [Packet], payloads: &mut ArrayVec<IoSlice<'a>, MAX_PLANNED>) {
        payloads.extend(packets.iter().map(|_| IoSlice::new(&[])));
        let mut cursors: ArrayVec<_, MESSAGES> =
            self.batches.iter().map(|batch| batch.first).collect();
        for (packet, &number) in packets.iter().zip(&self.batch_of) {
            let number = usize::from(number);
            if let Some(batch) = self.batches.get(number) {
                let payload = &packet.data()[batch.address.len..];
                payloads[cursors[number]] = IoSlice::new(payload);
                cursors[number] += 1;
            }
        }
    }
}

impl Batch {
    fn begin(socket: usize, address: Address, size: usize) -> Self {
        Self { socket, address, size, bytes: size, packets: 1, first: 0, complete: size == 0 }
    }

    /// Whether packets with these headers have the batch's socket and destination.
    #[inline(always)]
    fn has_destination(&self, socket: usize, address: &Address) -> bool {
        self.socket == socket && self.address.to == address.to
    }

    /// Adds a payload of this size, or returns false.
    #[inline(always)]
    fn accept(&mut self, traffic_class: u8, size: usize) -> bool {
        let fits = size > 0 && size <= self.size && self.bytes + size <= MAX_BATCH_BYTES;
        let is_full = self.complete || self.packets == MAX_BATCH;
        if is_full || !fits || traffic_class != self.address.traffic_class {
            return false;
        }
        self.bytes += size;
        self.packets += 1;
        self.complete = size < self.size;
        true
    }

    #[inline(always)]
    fn message<'a>(&'a self, payloads: &'a [IoSlice<'a>]) -> Message<'a> {
        Message {
            to: &self.address.to,
            traffic_class: self.address.traffic_class,
            headers: self.address.len,
            payloads: &payloads[self.first..][..self.packets],
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::super::system::SockAddr;
    use super::*;

    /// After the first failure, the sender uses single datagrams.
    #[test]
    fn failed_gso_send_falls_back_to_single_datagrams() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let local = socket.local_addr().unwrap();
        let mut sender = Sender::new(vec![socket.try_clone().unwrap().into()]);
        // More segments than any kernel accepts, which gives EINVAL.
        let payloads = [IoSlice::new(&[7; 10]); 167];
        let to = SockAddr::from(local);
        let message = Message { to: &to, payloads: &payloads, headers: 42, traffic_class: 0 };
        let mut refused = Refused::default();
        sender.send(0, &[message], &mut refused);
        assert_eq!(refused, Refused::default());
        assert!(!sender.has_gso);
        socket.set_nonblocking(true).unwrap();
        let mut bytes = [0; 100];
        for _ in payloads {
            assert_eq!(socket.recv(&mut bytes).unwrap(), 10);
        }
        assert!(socket.recv(&mut bytes).is_err());
    }
}
