//! A vhost-user front-end, which sends its requests in QEMU's order.

use std::io::{self, IoSlice, PipeReader, PipeWriter, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use zerocopy::IntoBytes;

use super::ring::{Memory, Ring, take_signal};
use super::{EVENT_IDX, HEADER_LEN, MRG_RXBUF, OFFLOADS, VERSION_1};
use crate::TIMEOUT;

/// Requests.
const GET_FEATURES: u32 = 1;
const SET_FEATURES: u32 = 2;
const SET_MEM_TABLE: u32 = 5;
const SET_VRING_NUM: u32 = 8;
const SET_VRING_ADDR: u32 = 9;
const GET_VRING_BASE: u32 = 11;
const SET_VRING_KICK: u32 = 12;
const SET_VRING_CALL: u32 = 13;
const SET_VRING_ENABLE: u32 = 18;

const FEATURES: u64 = OFFLOADS | MRG_RXBUF | EVENT_IDX | VERSION_1 | 1 << 28 | 1 << 30;
const RING_SIZE: u16 = 256;
/// Where the front-end claims to have mapped the memory.
const PROCESS_ADDRESS: u64 = 0x7000_0000_0000;
const RECEIVE_BUFFER_LEN: usize = 4096;
/// A TAP's header lacks the count of buffers.
const TAP_HEADER_LEN: usize = 10;

/// A guest's device, and its connection to heddle.
#[derive(Debug)]
pub struct Frontend {
    /// The guest's memory.
    pub memory: Arc<Memory>,
    /// The receive and the transmit ring of each queue pair.
    pub pairs: Vec<[Ring; 2]>,
    socket: Option<UnixStream>,
}

/// A thread that copies frames between a TAP, which is a guest's card, and a [`Frontend`].
#[derive(Debug)]
pub struct Hypervisor {
    stop: PipeWriter,
    thread: JoinHandle<Frontend>,
}

impl Frontend {
    /// A device with full receive rings.
    pub fn new(pair_count: u16) -> Self {
        let memory = Memory::new(2 * pair_count, RING_SIZE);
        let pair = |pair| [0, 1].map(|ring| Ring::new(&memory, 2 * pair + ring, RING_SIZE, true));
        let mut pairs = Vec::from_iter((0..pair_count).map(pair));
        pairs.iter_mut().for_each(|[ring, _]| fill(ring));
        Self { memory, pairs, socket: None }
    }

    /// Starts the rings on a new connection. Fails if heddle closes it.
    pub fn attach(&mut self, socket: UnixStream) -> io::Result<()> {
        socket.set_read_timeout(Some(TIMEOUT))?;
        self.socket = Some(socket);
        self.request(SET_VRING_ENABLE, &[1 << 32], None)?;
        self.request(SET_FEATURES, &[FEATURES], None)?;
        let table = [1, 0, self.memory.size(), PROCESS_ADDRESS, 0];
        self.request(SET_MEM_TABLE, &table, Some(self.memory.file.as_fd()))?;
        for (number, ring) in (0..).zip(self.pairs.as_flattened()) {
            let [table, available, used] = ring.addresses.map(|address| PROCESS_ADDRESS + address);
            self.request(SET_VRING_NUM, &[number | u64::from(ring.size) << 32], None)?;
            self.request(SET_VRING_ADDR, &[number, table, used, available, 0], None)?;
            self.request(SET_VRING_KICK, &[number], Some(ring.kick.as_fd()))?;
            self.request(SET_VRING_CALL, &[number], Some(ring.call.as_fd()))?;
            self.request(SET_VRING_ENABLE, &[number | 1 << 32], None)?;
        }
        assert_eq!(self.query(GET_FEATURES, &[])? & FEATURES, FEATURES);
        Ok(())
    }

    /// Gives heddle each interrupt eventfd again, as QEMU does when a guest moves an interrupt.
    pub fn renew_calls(&self) {
        for (number, ring) in (0..).zip(self.pairs.as_flattened()) {
            self.request(SET_VRING_CALL, &[number], Some(ring.call.as_fd())).unwrap();
        }
    }

    /// Stops a ring, and returns the index of its next buffer.
    pub fn stop_ring(&self, number: u64) -> u64 {
        self.query(GET_VRING_BASE, &[number]).unwrap() >> 32
    }

    /// Sends a frame without offloads on a queue pair. Returns false if the ring is full.
    pub fn send(&mut self, pair: usize, frame: &[u8]) -> bool {
        self.send_with_header(pair, &[&[0; HEADER_LEN], frame].concat())
    }

    /// Long frames are indirect chains, as with Linux.
    fn send_with_header(&mut self, pair: usize, bytes: &[u8]) -> bool {
        let [_, ring] = &mut self.pairs[pair];
        while ring.take_used().is_some() {}
        let lens = Vec::from_iter(bytes.chunks(RECEIVE_BUFFER_LEN).map(<[u8]>::len));
        ring.offer(&lens, bytes, lens.len() > 1)
    }

    /// The frames that have arrived on a queue pair since the last call.
    pub fn take_frames(&mut self, pair: usize) -> Vec<Vec<u8>> {
        self.take_with_headers(pair).iter().map(|bytes| bytes[HEADER_LEN..].to_vec()).collect()
    }

    fn take_with_headers(&mut self, pair: usize) -> Vec<Vec<u8>> {
        let [ring, _] = &mut self.pairs[pair];
        take_signal(&ring.call);
        let frames = std::iter::from_fn(|| ring.take_frame(HEADER_LEN)).collect();
        fill(ring);
        frames
    }

    fn request(&self, number: u32, body: &[u64], file: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let header = [number, 1, body.as_bytes().len().try_into().unwrap()];
        let files = file.as_slice();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !files.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(files));
        }
        let parts = [header.as_bytes(), body.as_bytes()].map(IoSlice::new);
        sendmsg(self.socket.as_ref().unwrap(), &parts, &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    fn query(&self, number: u32, body: &[u64]) -> io::Result<u64> {
        self.request(number, body, None)?;
        let mut reply = [0; 20];
        self.socket.as_ref().unwrap().read_exact(&mut reply)?;
        Ok(u64::from_ne_bytes(*reply.last_chunk().unwrap()))
    }

    /// Copies frames until `stop` is closed. It sleeps, so it depends on heddle's interrupts.
    fn relay(mut self, card: &OwnedFd, stop: &PipeReader) -> Self {
        let calls = Vec::from_iter(self.pairs.iter().map(|[ring, _]| Arc::clone(&ring.call)));
        let files = [stop.as_fd(), card.as_fd()].into_iter().chain(calls.iter().map(AsFd::as_fd));
        let mut polled =
            Vec::from_iter(files.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
        let mut buffer = vec![0; 70_000];
        while polled[0].revents().is_empty() {
            for pair in 0..self.pairs.len() {
                for mut bytes in self.take_with_headers(pair) {
                    bytes.drain(TAP_HEADER_LEN..HEADER_LEN);
                    _ = rustix::io::write(card, &bytes);
                }
            }
            while let Ok(len) = rustix::io::read(card, &mut buffer) {
                let (header, frame) = buffer[..len].split_at(TAP_HEADER_LEN);
                // The low byte of an IPv4 packet's source port.
                let pair = usize::from(frame.get(35).copied().unwrap_or(0)) % self.pairs.len();
                self.send_with_header(pair, &[header, &[0; 2], frame].concat());
            }
            _ = poll(&mut polled, None);
        }
        self
    }
}

fn fill(ring: &mut Ring) {
    while ring.offer(&[RECEIVE_BUFFER_LEN], &[], false) {}
}

impl Hypervisor {
    /// Starts the thread.
    pub fn start(frontend: Frontend, card: &OwnedFd) -> Self {
        let (stopped, stop) = io::pipe().unwrap();
        let card = card.try_clone().unwrap();
        Self { stop, thread: thread::spawn(move || frontend.relay(&card, &stopped)) }
    }

    /// Ends the thread. The front-end stays connected.
    pub fn stop(self) -> Frontend {
        drop(self.stop);
        self.thread.join().unwrap()
    }
}
