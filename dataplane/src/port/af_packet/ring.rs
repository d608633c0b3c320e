//! Transmits the frames whose VLAN tags take them beyond the device's MTU.
//!
//! send(2) on a packet socket allows one customer tag beyond the MTU, but no service tag and no
//! second tag (`packet_snd` in `net/packet/af_packet.c`). A Linux bridge forwards those frames. A
//! socket with a transmit ring and virtio-net headers does not check the length (`tpacket_snd`).
//!
//! The kernel takes slots in order, and only during send(2). It owns a slot from the release store
//! of `TP_STATUS_SEND_REQUEST` until it stores `TP_STATUS_AVAILABLE`.
#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};

use rustix::io::Errno;
use rustix::net::SendFlags;

use super::{socket, system};
use crate::mapping::{Atomics, Mapping};
use crate::wire::vnet::HEADER_LEN;

/// Enough for a jumbo frame.
const SLOT_BYTES: u32 = 16 << 10;
/// More than the frames that the socket's default send buffer admits.
const SLOT_COUNT: u32 = 128;
/// A multiple of every page size.
const BLOCK_BYTES: u32 = 64 << 10;
/// The size of `struct tpacket2_hdr`, behind which the message starts.
const SLOT_HEADER_BYTES: usize = 32;
/// The offset of `hdr_len` in a virtio-net header.
const LINEAR_LEN_OFFSET: usize = 2;

/// A transmit-only packet socket for one worker.
#[derive(derive_more::Debug)]
pub struct TransmitRing {
    socket: OwnedFd,
    #[debug(skip)]
    slots: Mapping<Slots>,
    next_slot: usize,
}

type Slots = [Slot; SLOT_COUNT as usize];

#[repr(C)]
struct Slot {
    status: AtomicU32,
    len: AtomicU32,
    _receive_fields: [AtomicU32; 6],
    message: [AtomicU8; SLOT_BYTES as usize - SLOT_HEADER_BYTES],
}

const _: () = assert!(size_of::<libc::tpacket2_hdr>() == SLOT_HEADER_BYTES);
const _: () = assert!(size_of::<Slot>() == SLOT_BYTES as usize);

// SAFETY: a slot consists of atomic integers, without padding.
unsafe impl Atomics for Slots {}

impl TransmitRing {
    /// Opens a ring of 2 MiB on a device in the calling thread's namespace.
    ///
    /// # Errors
    /// The kernel's error; `ENODEV` if there is no such device.
    pub fn open(index: u32) -> io::Result<Self> {
        let socket = socket::create()?;
        system::set_packet_option(&socket, libc::PACKET_VNET_HDR, 1)?;
        let request = libc::tpacket_req {
            tp_block_size: BLOCK_BYTES,
            tp_block_nr: SLOT_BYTES * SLOT_COUNT / BLOCK_BYTES,
            tp_frame_size: SLOT_BYTES,
            tp_frame_nr: SLOT_COUNT,
        };
        system::create_transmit_ring(&socket, &request)?;
        system::bind_for_transmit(&socket, index)?;
        let slots = Mapping::new(socket.as_fd())?;
        Ok(Self { socket, slots, next_slot: 0 })
    }

    /// Sends one message: a virtio-net header and a frame.
    ///
    /// # Errors
    /// `EAGAIN` if the ring is full, `EMSGSIZE` if the frame exceeds a slot, or the kernel's error.
    #[cold]
    pub(super) fn send(&mut self, message: &[IoSlice<'_>]) -> Result<(), Errno> {
        let slot = &self.slots[self.next_slot];
        if slot.status.load(Ordering::Acquire) != libc::TP_STATUS_AVAILABLE {
            return Err(Errno::AGAIN);
        }
        slot.write(message)?;
        slot.status.store(libc::TP_STATUS_SEND_REQUEST, Ordering::Release);
        let result = rustix::net::send(&self.socket, &[], SendFlags::DONTWAIT);
        let status = slot.status.load(Ordering::Acquire);
        // The kernel stays at a slot that it could not send.
        if status & (libc::TP_STATUS_SEND_REQUEST | libc::TP_STATUS_WRONG_FORMAT) != 0 {
            slot.status.store(libc::TP_STATUS_AVAILABLE, Ordering::Relaxed);
            return Err(result.err().unwrap_or(Errno::AGAIN));
        }
        self.next_slot = (self.next_slot + 1) % self.slots.len();
        result.map(drop)
    }
}

impl Slot {
    fn write(&self, message: &[IoSlice<'_>]) -> Result<(), Errno> {
        let len: usize = message.iter().map(|slice| slice.len()).sum();
        if !(HEADER_LEN..=self.message.len()).contains(&len) {
            return Err(Errno::MSGSIZE);
        }
        let len = u16::try_from(len).map_err(|_| Errno::MSGSIZE)?;
        let frame_len = u16::try_from(usize::from(len) - HEADER_LEN).map_err(|_| Errno::MSGSIZE)?;
        self.write_at(0, message.iter().flat_map(|slice| slice.iter()));
        // The kernel copies that many bytes, and would refer to the slot's pages for the others.
        self.write_at(LINEAR_LEN_OFFSET, frame_len.to_ne_bytes().iter());
        self.len.store(len.into(), Ordering::Relaxed);
        Ok(())
    }

    fn write_at<'b>(&self, offset: usize, bytes: impl Iterator<Item = &'b u8>) {
        for (cell, byte) in self.message[offset..].iter().zip(bytes) {
            cell.store(*byte, Ordering::Relaxed);
        }
    }
}
