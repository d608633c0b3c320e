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
use crate::port::coalesce::{Load, refuse};

/// The maximum number of packets that are grouped at once.
const WINDOW: usize = 256;

/// The maximum number of datagrams per message. Later kernels allow twice as many, but only small
/// datagrams would then fit [`MAX_BATCH_BYTES`].
const TRAIN: usize = 64;

/// The maximum payload of one message: an IP packet's limit, less its headers.
const TRAIN_BYTES: usize = 65_000;

/// A worker's transmit sockets. Each has its own source port, which gives entropy for ECMP and RSS.
/// It does not use `MSG_ZEROCOPY`. Between veths that is 5 to 10 % slower, because the receiving
/// side copies instead (`skb_orphan_frags_rx`). On a NIC it would save a copy, but slots would have
/// to stay allocated until the kernel reports completion.
#[derive(Debug)]
pub(super) struct Sender {
    sockets: Vec<OwnedFd>,
    /// The number of sockets that flows are spread over.
    spread: usize,
    /// The port of the socket after those, which sends only packets with this source port.
    fixed: Option<u16>,
    /// Whether the kernel supports UDP GSO on this route.
    cuts: bool,
}

impl Sender {
    pub(super) fn new(sockets: Vec<OwnedFd>) -> Self {
        Self { spread: sockets.len(), sockets, fixed: None, cuts: true }
    }

    /// Sends packets with this source port by a socket that is bound to it.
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
        let mut waiting = packets.as_slice();
        while !waiting.is_empty() {
            let mut plan = Plan::default();
            plan.sort(waiting, self, &mut refused);
            let (planned, rest) = waiting.split_at(plan.train_of.len());
            self.carry_out(&plan, planned, &mut refused);
            waiting = rest;
        }
        packets.drain(..).for_each(|packet| pool.give(packet.into_frame()));
        refused
    }

    fn carry_out(&mut self, plan: &Plan, packets: &[Packet], refused: &mut Refused) {
        let mut payloads = ArrayVec::new();
        plan.gather(packets, &mut payloads);
        for socket in 0..self.sockets.len() {
            let mut messages = ArrayVec::<_, MESSAGES>::new();
            let own = plan.trains.iter().filter(|train| train.socket == socket);
            messages.extend(own.map(|train| train.message(&payloads)));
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
                    self.send_apart(socket, &messages[sent], error, refused);
                    sent += 1;
                }
            }
        }
    }

    /// Retries a failed message as single datagrams where that may help. Routes and devices without
    /// GSO return `EINVAL` or `EIO`; after `EMSGSIZE`, the shorter last datagram may still fit.
    #[cold]
    fn send_apart(
        &mut self,
        socket: usize,
        message: &Message<'_>,
        error: Errno,
        refused: &mut Refused,
    ) {
        let uncut = matches!(error, Errno::INVAL | Errno::IO);
        if message.payloads.len() == 1 || !(uncut || error == Errno::MSGSIZE) {
            return refuse(refused, load(message), error);
        }
        for payload in message.payloads {
            let single = Message { payloads: slice::from_ref(payload), ..*message };
            match system::send(self.sockets[socket].as_fd(), &[single]) {
                Ok(_) => self.cuts &= !uncut,
                Err(error) => refuse(refused, load(&single), error),
            }
        }
    }

    /// The socket for a flow.
    #[inline(always)]
    fn choose(&self, source_port: u16) -> usize {
        if Some(source_port) == self.fixed {
            return self.spread;
        }
        usize::from(source_port) % self.spread.max(1)
    }
}

/// The packet and byte counts of a message.
fn load(message: &Message<'_>) -> Load {
    let bytes = message.payloads.iter().map(|payload| payload.len() + message.headers);
    Load { packets: message.payloads.len() as u64, bytes: bytes.sum::<usize>() as u64 }
}

/// The assignment of packets to GSO batches.
#[derive(Default)]
struct Plan {
    /// The batches, in the order in which they started.
    trains: ArrayVec<Train, MESSAGES>,
    /// Each packet's batch index; [`NONE`] for one that cannot be sent.
    train_of: ArrayVec<u8, WINDOW>,
}

/// An invalid batch index.
const NONE: u8 = u8::MAX;
const _: () = assert!(MESSAGES < NONE as usize);

/// Packets for one socket and destination that are sent as one message.
#[derive(Clone, Copy)]
struct Train {
    socket: usize,
    address: Address,
    /// Bytes of each payload but the last.
    size: usize,
    /// The total payload length.
    bytes: usize,
    packets: usize,
    /// The index of its first payload among those of all batches.
    first: usize,
    /// Whether a shorter payload has ended the batch.
    complete: bool,
}

impl Plan {
    /// Assigns leading packets to batches, until the plan is full.
    fn sort(&mut self, packets: &[Packet], sender: &Sender, refused: &mut Refused) {
        for packet in packets.iter().take(WINDOW) {
            let Some(address) = Address::of(packet.data()) else {
                refused.failed(packet);
                self.train_of.push(NONE);
                continue;
            };
            let (socket, size) = (sender.choose(address.source_port), packet.len() - address.len);
            let Some(train) = self.train_for(socket, &address, size, sender.cuts) else { break };
            self.train_of.push(train);
        }
        self.number_payloads();
    }

    /// The batch that a payload joins or starts; `None` if the plan is full.
    #[inline(always)]
    fn train_for(
        &mut self,
        socket: usize,
        address: &Address,
        size: usize,
        cuts: bool,
    ) -> Option<u8> {
        let trains = &mut self.trains;
        // Only the flow's last batch is considered, so that a change of traffic class cannot
        // reorder packets.
        let last = trains.iter().rposition(|train| train.leads(socket, address));
        if let Some(number) = last.filter(|_| cuts)
            && trains[number].accept(address.traffic_class, size)
        {
            return u8::try_from(number).ok();
        }
        trains.try_push(Train::begin(socket, *address, size)).ok()?;
        u8::try_from(trains.len() - 1).ok()
    }

    fn number_payloads(&mut self) {
        let mut first = 0;
        for train in &mut self.trains {
            train.first = first;
            first += train.packets;
        }
    }

    /// Arranges the payloads contiguously by batch.
    fn gather<'a>(&self, packets: &'a [Packet], payloads: &mut ArrayVec<IoSlice<'a>, WINDOW>) {
        payloads.extend(packets.iter().map(|_| IoSlice::new(&[])));
        let mut next: ArrayVec<_, MESSAGES> = self.trains.iter().map(|train| train.first).collect();
        for (packet, &number) in packets.iter().zip(&self.train_of) {
            let number = usize::from(number);
            if let Some(train) = self.trains.get(number) {
                let payload = &packet.data()[train.address.len..];
                payloads[next[number]] = IoSlice::new(payload);
                next[number] += 1;
            }
        }
    }
}

impl Train {
    fn begin(socket: usize, address: Address, size: usize) -> Self {
        Self { socket, address, size, bytes: size, packets: 1, first: 0, complete: size == 0 }
    }

    /// Whether packets with these headers have the batch's socket and destination.
    #[inline(always)]
    fn leads(&self, socket: usize, address: &Address) -> bool {
        self.socket == socket && self.address.to == address.to
    }

    /// Adds a payload of this size, or returns false.
    #[inline(always)]
    fn accept(&mut self, traffic_class: u8, size: usize) -> bool {
        let fits = size > 0 && size <= self.size && self.bytes + size <= TRAIN_BYTES;
        let full = self.complete || self.packets == TRAIN;
        if full || !fits || traffic_class != self.address.traffic_class {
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

    use super::super::system::Name;
    use super::*;

    /// After the first failure, the sender uses single datagrams.
    #[test]
    fn what_can_t_be_cut_leaves_apart() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let here = socket.local_addr().unwrap();
        let mut sender = Sender::new(vec![socket.try_clone().unwrap().into()]);
        // More segments than any kernel accepts, which gives EINVAL.
        let payloads = [IoSlice::new(&[7; 10]); 167];
        let to = Name::from(here);
        let message = Message { to: &to, payloads: &payloads, headers: 42, traffic_class: 0 };
        let mut refused = Refused::default();
        sender.send(0, &[message], &mut refused);
        assert_eq!(refused, Refused::default());
        assert!(!sender.cuts);
        socket.set_nonblocking(true).unwrap();
        let mut bytes = [0; 100];
        for _ in payloads {
            assert_eq!(socket.recv(&mut bytes).unwrap(), 10);
        }
        assert!(socket.recv(&mut bytes).is_err());
    }
}
