//! The driver's side of a split virtqueue (virtio 1.2, 2.7).

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use dataplane::port::vhost_user::GuestMemory;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{MemfdFlags, memfd_create};
use zerocopy::{Immutable, IntoBytes};

/// The room of each ring's three parts, and of each of its buffers. A buffer starts with its
/// indirect table.
const PART_LEN: u64 = 1 << 16;
const SLOT_LEN: u64 = 80 << 10;
const TABLE_LEN: u64 = 512;
/// The distance between the parts of a buffer.
const GAP: u64 = 3;

/// A guest's memory, from address zero on.
#[derive(Debug)]
pub struct Memory {
    /// The memfd.
    pub file: File,
    mapping: GuestMemory,
}

/// An entry of a descriptor table.
#[derive(Debug, Clone, Copy, IntoBytes, Immutable)]
#[repr(C)]
#[expect(missing_docs, reason = "these are the standard's fields")]
pub struct Descriptor {
    pub address: u64,
    pub len: u32,
    pub flags: u16,
    pub next: u16,
}

/// One ring with its buffers.
#[derive(Debug)]
pub struct Ring {
    memory: Arc<Memory>,
    /// The number of its descriptors.
    pub size: u16,
    /// The descriptor table, the available ring and the used ring.
    pub addresses: [u64; 3],
    /// The eventfd that the driver signals.
    pub kick: Arc<OwnedFd>,
    /// The eventfd that the device signals.
    pub call: Arc<OwnedFd>,
    is_writable: bool,
    has_event_index: bool,
    available_index: u16,
    used_index: u16,
    free_ids: VecDeque<u16>,
    /// The IDs of each offered buffer's descriptors, and its parts.
    offered: VecDeque<(Vec<u16>, Vec<Descriptor>)>,
}

impl Descriptor {
    /// The chain continues at `next`.
    pub const NEXT: u16 = 1;
    /// The device writes the buffer.
    pub const WRITE: u16 = 2;
    /// The buffer is a table of descriptors.
    pub const INDIRECT: u16 = 4;
}

impl Memory {
    /// Memory for a number of rings of this size. It is allocated as it is used.
    pub fn new(rings: u16, size: u16) -> Arc<Self> {
        let file = File::from(memfd_create("guest-memory", MemfdFlags::CLOEXEC).unwrap());
        let len = Ring::start_of(rings, size);
        file.set_len(len).unwrap();
        let mut mapping = GuestMemory::default();
        mapping.add_region(file.as_fd(), 0, 0, len).unwrap();
        Arc::new(Self { file, mapping })
    }

    /// Its size in bytes.
    pub fn size(&self) -> u64 {
        self.file.metadata().unwrap().len()
    }

    /// Writes bytes at a guest's address.
    pub fn write(&self, address: u64, bytes: &[u8]) {
        self.mapping.access(|view| view.slice(address, bytes.len()).unwrap().write(bytes));
    }

    fn read(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.mapping.access(|view| view.slice(address, len).unwrap().read(&mut bytes));
        bytes
    }

    fn with_word<R>(&self, address: u64, work: impl FnOnce(&AtomicU16) -> R) -> R {
        self.mapping.access(|view| work(&view.slice(address, 2).unwrap().as_u16s().unwrap()[0]))
    }

    fn load(&self, address: u64) -> u16 {
        self.with_word(address, |word| word.load(Ordering::SeqCst))
    }

    fn store(&self, address: u64, value: u16) {
        self.with_word(address, |word| word.store(value, Ordering::SeqCst));
    }
}

impl Ring {
    /// The ring with this number, which receives if it is even. Its indices start just before they
    /// wrap around.
    pub fn new(memory: &Arc<Memory>, number: u16, size: u16, has_event_index: bool) -> Self {
        const FIRST_INDEX: u16 = u16::MAX - 6;
        let start = Self::start_of(number, size);
        let addresses = [0, 1, 2].map(|part| start + part * PART_LEN);
        memory.store(addresses[1] + 2, FIRST_INDEX);
        memory.store(addresses[2] + 2, FIRST_INDEX);
        let [kick, call] = [(); 2].map(|()| {
            Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC).unwrap())
        });
        let ring = Self {
            memory: Arc::clone(memory),
            size,
            addresses,
            kick,
            call,
            is_writable: number.is_multiple_of(2),
            has_event_index,
            available_index: FIRST_INDEX,
            used_index: FIRST_INDEX,
            free_ids: (0..size).collect(),
            offered: VecDeque::new(),
        };
        ring.request_interrupt();
        ring
    }

    fn start_of(number: u16, size: u16) -> u64 {
        u64::from(number) * (3 * PART_LEN + u64::from(size) * SLOT_LEN)
    }

    /// Makes a buffer with parts of these lengths available, which starts with `content`. Returns
    /// false if too few descriptors are free.
    pub fn offer(&mut self, lens: &[usize], mut content: &[u8], is_indirect: bool) -> bool {
        let count = if is_indirect { 1 } else { lens.len() };
        if self.free_ids.len() < count {
            return false;
        }
        let ids = Vec::from_iter(self.free_ids.drain(..count));
        let slot = self.addresses[2] + PART_LEN + u64::from(ids[0]) * SLOT_LEN;
        let mut address = slot + TABLE_LEN;
        let mut parts = Vec::new();
        for (next, &len) in (1..).zip(lens) {
            let is_last = usize::from(next) == lens.len();
            let flags = u16::from(!is_last) | if self.is_writable { Descriptor::WRITE } else { 0 };
            let next = if is_indirect || is_last { next } else { ids[usize::from(next)] };
            parts.push(Descriptor { address, len: len.try_into().unwrap(), flags, next });
            let (bytes, rest) = content.split_at(len.min(content.len()));
            self.memory.write(address, bytes);
            content = rest;
            address += len as u64 + GAP;
        }
        if is_indirect {
            self.memory.write(slot, parts.as_bytes());
            let len = parts.as_bytes().len().try_into().unwrap();
            let table = Descriptor { address: slot, len, flags: Descriptor::INDIRECT, next: 0 };
            self.set_descriptor(ids[0], table);
        } else {
            ids.iter().zip(&parts).for_each(|(id, part)| self.set_descriptor(*id, *part));
        }
        self.publish(ids[0], 1);
        self.offered.push_back((ids, parts));
        true
    }

    /// Writes an entry of the descriptor table.
    pub fn set_descriptor(&self, id: u16, descriptor: Descriptor) {
        self.memory.write(self.addresses[0] + 16 * u64::from(id), descriptor.as_bytes());
    }

    /// Adds a descriptor to the available ring, advances its index by `step`, and kicks the device
    /// if that has asked for it.
    pub fn publish(&mut self, id: u16, step: u16) {
        let [_, available, used] = self.addresses;
        let old_index = self.available_index;
        self.available_index = old_index.wrapping_add(step);
        self.memory.store(available + 4 + 2 * u64::from(old_index % self.size), id);
        self.memory.store(available + 2, self.available_index);
        let wants_kick = if self.has_event_index {
            self.memory.load(used + 4 + 8 * u64::from(self.size)).wrapping_sub(old_index) < step
        } else {
            self.memory.load(used) & 1 == 0
        };
        if wants_kick {
            rustix::io::write(&self.kick, &1_u64.to_ne_bytes()).unwrap();
        }
    }

    /// What the device has written into the next buffer, if it has used that. The device must use
    /// the buffers in order.
    pub fn take_used(&mut self) -> Option<Vec<u8>> {
        let used = self.addresses[2];
        self.request_interrupt();
        if self.memory.load(used + 2) == self.used_index {
            return None;
        }
        let entry = self.memory.read(used + 4 + 8 * u64::from(self.used_index % self.size), 8);
        let [id, mut len] = [0, 1].map(|word| u32::from_le_bytes(entry.as_chunks().0[word]));
        self.used_index = self.used_index.wrapping_add(1);
        let (ids, parts) = self.offered.pop_front().expect("the buffer was offered");
        assert_eq!(id, u32::from(ids[0]));
        self.free_ids.extend(ids);
        let mut bytes = Vec::new();
        for part in parts {
            bytes.extend(self.memory.read(part.address, len.min(part.len) as usize));
            len = len.saturating_sub(part.len);
        }
        assert_eq!(len, 0, "the length exceeds the buffer");
        Some(bytes)
    }

    /// The next received frame with its header of `header_len` bytes, from all of its buffers.
    pub fn take_frame(&mut self, header_len: usize) -> Option<Vec<u8>> {
        let mut bytes = self.take_used()?;
        let count = bytes[10..header_len].try_into().map_or(1, u16::from_le_bytes);
        for _ in 1..count {
            bytes.extend(self.take_used().expect("a frame's buffers are used together"));
        }
        Some(bytes)
    }

    fn request_interrupt(&self) {
        self.memory.store(self.addresses[1] + 4 + 2 * u64::from(self.size), self.used_index);
    }
}

/// Whether an eventfd has been signalled since the last call.
pub(super) fn take_signal(eventfd: &OwnedFd) -> bool {
    rustix::io::read(eventfd, &mut [0; 8]).is_ok()
}
