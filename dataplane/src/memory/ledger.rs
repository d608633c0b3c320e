//! Tracks the UMEM frames that are lent to the kernel. The ledger records which AF_XDP socket has
//! each buffer (*slot*), so that an address returned by the kernel becomes an owning [`Frame`] (the
//! slot's *token*) at most once.
//!
//! Rings to the kernel carry addresses, which can be forged; a [`Frame`] proves exclusive ownership
//! of its slot. Lending a frame records it here and consumes its token. A returned address yields a
//! token only if this borrower holds the slot, for this purpose, and only once.
//!
//! | entry | writer | reader |
//! |---|---|---|
//! | of a slot that is not lent | the token's holder, in [`Ledger::lend`] | any borrower; it never matches |
//! | of a slot that is lent | its borrower, in [`Ledger::reclaim`] | any borrower that is given its address |
//!
//! Relaxed ordering is enough: between one borrower's last write and the next one's first, the
//! token passes through rings that order them.
//!
//! The ledger is in shared memory, so that a new process can take over the arena and its sockets in
//! a hot restart. Tokens cannot cross processes: the old one records its free frames
//! ([`Ledger::set_free`]), and the new one makes tokens for them ([`Ledger::take`]). Lent frames
//! stay lent, and return to the process that has the socket at that time. The remaining frames are
//! taken once the old process has exited.
#![allow(unsafe_code)]

use std::collections::HashMap;
#[cfg(not(loom))]
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use super::arena::Arena;
use super::frame::Frame;
use crate::ids::WorkerId;
use crate::shm::SharedLines;
#[cfg(not(loom))]
use crate::shm::{Layout, SharedError};
use crate::sync::{AtomicU64, Ordering};

/// The ledger's shared-memory format, with one word per packet buffer. Changing the buffer sizes
/// also requires a new version.
#[cfg(not(loom))]
const LEDGER_LAYOUT: Layout = Layout { name: *b"heddlPKT", version: 1 };

/// The ring on which a frame is lent to the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// The fill ring.
    Fill,
    /// The transmit ring.
    Transmit,
}

/// The result of reclaiming an address that the kernel returned.
#[derive(Debug)]
pub enum Return {
    /// The kernel has returned all descriptors of the buffer, so the caller owns this frame again.
    Frame(Frame),
    /// The buffer was submitted as several descriptors, and the kernel has not returned all of them
    /// yet.
    Part,
    /// The slot was not given to the kernel on this socket and ring.
    Foreign,
}

/// The ID under which the ledger records the frames that one AF_XDP socket has given to the kernel.
/// IDs are unique, so `&mut Borrower` gives exclusive access to those entries. Do not use it while
/// another process owns the socket ([`Ledger::borrower_again`]).
#[derive(Debug)]
pub struct Borrower(u64);

/// Which packet buffers of the old process to take over in a hot restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reclaim {
    /// Only the buffers that the old process has released, since it may still use the others.
    Free,
    /// All buffers that the kernel does not hold, since the old process has exited.
    All,
}

/// The number of frames that each AF_XDP socket has on its fill and transmit rings.
#[derive(Debug, Default)]
pub struct Lent(HashMap<u64, [u32; 2]>);

/// Records, for each packet buffer of an arena, which AF_XDP socket or process holds it.
#[derive(Debug)]
pub struct Ledger {
    arena: Arc<Arena>,
    /// One ownership entry per packet buffer. The first word of the header holds the last allocated
    /// owner ID.
    table: SharedLines,
    /// The ownership entry that marks a buffer as held by this process, rather than by the kernel.
    this_process_entry: u64,
}

const ENTRIES_PER_LINE: usize = 8;

impl Ledger {
    /// An empty ledger in private memory.
    pub fn new(arena: Arc<Arena>) -> Self {
        let table = SharedLines::heap(arena.slot_count().div_ceil(ENTRIES_PER_LINE));
        Self { arena, table, this_process_entry: 0 }
    }

    /// An empty ledger in shared memory, which another process can take over.
    #[cfg(not(loom))]
    pub fn create(arena: Arc<Arena>) -> Result<Self, SharedError> {
        let line_count = arena.slot_count().div_ceil(ENTRIES_PER_LINE);
        let table = SharedLines::create("heddle-packet-ledger", LEDGER_LAYOUT, line_count)?;
        Ok(Self { arena, table, this_process_entry: 0 })
    }

    /// Maps another process's ledger, for an arena that was [taken over](Arena::take_over) from
    /// that process.
    ///
    /// # Errors
    /// [`SharedError`] if the file is not a ledger.
    #[cfg(not(loom))]
    pub fn take_over(arena: Arc<Arena>, file: OwnedFd) -> Result<Self, SharedError> {
        let table = SharedLines::map(file, LEDGER_LAYOUT)?;
        let mut ledger = Self { arena, table, this_process_entry: 0 };
        ledger.this_process_entry = ledger.next_id() << ID_SHIFT;
        Ok(ledger)
    }

    /// The memfd that another process can map in a hot restart; `None` for a ledger in private
    /// memory.
    #[cfg(not(loom))]
    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        self.table.fd()
    }

    /// The packet memory whose buffers the ledger tracks.
    pub fn arena(&self) -> &Arc<Arena> {
        &self.arena
    }

    /// Allocates the owner ID for a new AF_XDP socket. IDs have 40 bits and are never reused.
    pub fn borrower(&self) -> Borrower {
        Borrower(self.next_id())
    }

    /// Recreates the owner ID of another process's AF_XDP socket from its
    /// [number](Borrower::number). That process must stop using the socket.
    pub fn borrower_again(&self, number: u64) -> Borrower {
        Borrower(number)
    }

    /// Allocates an owner ID. Sockets and processes draw from the same ID space, in which zero is
    /// reserved for the first process.
    fn next_id(&self) -> u64 {
        self.table.notes().0[0].fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Records that a frame goes to the kernel as `parts` ring descriptors (at least one), which
    /// complete separately. Returns the buffer's byte offset in the arena.
    ///
    /// # Errors
    /// Returns the frame if it belongs to another arena.
    #[inline]
    pub fn lend(
        &self,
        frame: Frame,
        to: &mut Borrower,
        purpose: Purpose,
        parts: u8,
    ) -> Result<usize, Frame> {
        let Some(start) = self.arena.offset_of(&frame) else { return Err(frame) };
        let Some(entry) = self.entry_at(start) else { return Err(frame) };
        let count_bits = u64::from(parts.max(1)) << DESCRIPTOR_COUNT_SHIFT;
        let entry_value = to.owner_bits(purpose) | count_bits | u64::from(frame.tag());
        entry.store(entry_value, Ordering::Relaxed);
        Ok(start)
    }

    /// Takes back one ring descriptor that the kernel has returned, given any address inside its
    /// buffer.
    #[inline]
    pub fn reclaim(&self, from: &mut Borrower, purpose: Purpose, address: usize) -> Return {
        let Some(entry) = self.entry_at(address) else { return Return::Foreign };
        let entry_value = entry.load(Ordering::Relaxed);
        if entry_value & OWNER_MASK != from.owner_bits(purpose) {
            return Return::Foreign;
        }
        if entry_value & DESCRIPTOR_COUNT_MASK > 1 << DESCRIPTOR_COUNT_SHIFT {
            entry.store(entry_value - (1 << DESCRIPTOR_COUNT_SHIFT), Ordering::Relaxed);
            return Return::Part;
        }
        entry.store(self.this_process_entry, Ordering::Relaxed);
        Return::Frame(self.recreate_frame(address, entry_value))
    }

    /// Takes back all frames that a socket has on its fill or transmit ring, including incomplete
    /// descriptors. The socket must be closed, so that the kernel no longer uses them.
    pub fn reclaim_all(&self, from: &mut Borrower, purpose: Purpose, mut give: impl FnMut(Frame)) {
        for (slot, entry) in self.entries().enumerate() {
            let entry_value = entry.load(Ordering::Relaxed);
            if entry_value & OWNER_MASK == from.owner_bits(purpose) {
                entry.store(self.this_process_entry, Ordering::Relaxed);
                give(self.recreate_frame(self.arena.slot_offset(slot), entry_value));
            }
        }
    }

    /// Marks a frame's buffer as free for the process that takes over this memory in a hot restart.
    pub fn set_free(&self, frame: Frame) {
        if let Some(entry) = self.arena.offset_of(&frame).and_then(|start| self.entry_at(start)) {
            entry.store(FREE_ENTRY, Ordering::Relaxed);
        }
    }

    /// Takes over one pool's buffers from the other process of a hot restart, each buffer at most
    /// once. While that process still runs, only [`Reclaim::Free`] is safe, because it may write to
    /// the other buffers.
    pub fn take(&self, owner: WorkerId, reclaim: Reclaim, mut give: impl FnMut(Frame)) {
        for slot in self.arena.slot_ranges(owner).into_iter().flatten() {
            let Some(entry) = self.slot_entry(slot) else { return };
            let entry_value = entry.load(Ordering::Relaxed);
            let is_reclaimable = match reclaim {
                Reclaim::Free => entry_value == FREE_ENTRY,
                Reclaim::All => {
                    entry_value & DESCRIPTOR_COUNT_MASK == 0
                        && entry_value != self.this_process_entry
                }
            };
            if is_reclaimable {
                entry.store(self.this_process_entry, Ordering::Relaxed);
                // SAFETY: if this process had a `Frame` for the buffer, its entry would be
                // `this_process_entry` or name a socket. From now on it is `this_process_entry`.
                give(unsafe { self.arena.frame_for_slot(slot, owner) });
            }
        }
    }

    /// Counts the frames that the kernel holds for each AF_XDP socket.
    pub fn lent_by_all(&self) -> Lent {
        let mut lent = Lent::default();
        for value in self.entries().map(|entry| entry.load(Ordering::Relaxed)) {
            if value & DESCRIPTOR_COUNT_MASK != 0 {
                let ring_counts = lent.0.entry(value >> ID_SHIFT).or_default();
                ring_counts[usize::from(value & TRANSMIT_BIT != 0)] += 1;
            }
        }
        lent
    }

    /// The number of frames that the kernel holds on this socket's fill or transmit ring.
    pub fn lent(&self, from: &Borrower, purpose: Purpose) -> usize {
        let is_on_ring = |entry: &&AtomicU64| {
            entry.load(Ordering::Relaxed) & OWNER_MASK == from.owner_bits(purpose)
        };
        self.entries().filter(is_on_ring).count()
    }

    #[inline(always)]
    fn entry_at(&self, address: usize) -> Option<&AtomicU64> {
        self.slot_entry(self.arena.slot_at(address)?)
    }

    #[inline(always)]
    fn slot_entry(&self, slot: usize) -> Option<&AtomicU64> {
        Some(&self.table.get(slot / ENTRIES_PER_LINE)?.0[slot % ENTRIES_PER_LINE])
    }

    fn entries(&self) -> impl Iterator<Item = &AtomicU64> {
        self.table.iter().flat_map(|line| &line.0).take(self.arena.slot_count())
    }

    /// Recreates the owning [`Frame`] of a buffer that the kernel has just returned.
    #[inline(always)]
    fn recreate_frame(&self, address: usize, entry: u64) -> Frame {
        #[expect(clippy::cast_possible_truncation, reason = "the lower 16 bits are wanted")]
        let tag = entry as u16;
        // SAFETY: `lend` consumed the buffer's only `Frame` to make the entry. Only this socket can
        // clear the entry, and it just has.
        unsafe { self.arena.frame_at(address, tag & TAG_MASK) }
    }
}

impl Lent {
    /// A socket's numbers of frames on the fill ring and on the transmit ring.
    pub fn of(&self, borrower: &Borrower) -> [u32; 2] {
        self.0.get(&borrower.0).copied().unwrap_or_default()
    }
}

impl Borrower {
    /// The socket's owner ID, which is valid across processes.
    pub fn number(&self) -> u64 {
        self.0
    }

    /// The bits of an entry that identify the socket and the ring.
    #[inline(always)]
    const fn owner_bits(&self, purpose: Purpose) -> u64 {
        let purpose = match purpose {
            Purpose::Fill => 0,
            Purpose::Transmit => TRANSMIT_BIT,
        };
        self.0 << ID_SHIFT | purpose
    }
}

// The fields of a ledger entry, from the low bits: the frame's pointer tag, the ring, the number of
// outstanding descriptors, and the socket's ID. For a buffer that the kernel does not hold, the
// descriptor count is zero and the ID is that of the owning process.
const TAG_MASK: u16 = 0x1ff;
const TRANSMIT_BIT: u64 = 1 << 9;
/// The ownership entry of a buffer that the old process has released in a hot restart.
const FREE_ENTRY: u64 = 1 << 10;
const DESCRIPTOR_COUNT_SHIFT: u32 = 16;
const DESCRIPTOR_COUNT_MASK: u64 = 0xff << DESCRIPTOR_COUNT_SHIFT;
const ID_SHIFT: u32 = 24;
const OWNER_MASK: u64 = u64::MAX << ID_SHIFT | TRANSMIT_BIT;

#[cfg(all(test, not(loom)))]
mod tests {
    use proptest::prelude::*;

    use super::super::{Geometry, Pool, RUN_BYTES, SMALL_BYTES, Size};
    use super::*;

    const GEOMETRY: Geometry = Geometry { owners: 3, small: 67, runs: 5 };
    const SLOTS: usize = 3 * (67 + 5);

    fn new_ledger() -> (Vec<Pool>, Ledger) {
        let pools = Arena::create(GEOMETRY).unwrap();
        let ledger = Ledger::new(Arc::clone(pools[0].arena()));
        (pools, ledger)
    }

    fn free_slots(pools: &mut [Pool]) -> usize {
        pools.iter_mut().for_each(Pool::collect);
        pools.iter().map(|pool| pool.free().0 + pool.free().1).sum()
    }

    #[test]
    fn frame_given_to_the_kernel_is_reclaimed_unchanged_and_only_once() {
        let (mut pools, ledger) = new_ledger();
        let mut socket = ledger.borrower();
        for size in [Size::Small, Size::Run] {
            let mut frame = pools[2].take(size).unwrap();
            frame.bytes_mut().fill(67);
            let (start, tag) = (frame.bytes().as_ptr(), frame.tag());
            let offset = ledger.lend(frame, &mut socket, Purpose::Fill, 1).unwrap();
            let address = offset + size.bytes() - 1;
            let reclaimed = ledger.reclaim(&mut socket, Purpose::Fill, address);
            let Return::Frame(frame) = reclaimed else { panic!("{size:?} did not come back") };
            assert_eq!((frame.bytes().as_ptr(), frame.tag(), frame.bytes()[256]), (start, tag, 67));
            let second_reclaim = ledger.reclaim(&mut socket, Purpose::Fill, address);
            assert!(matches!(second_reclaim, Return::Foreign));
            pools[0].give(frame);
        }
        assert_eq!(free_slots(&mut pools), SLOTS);
    }

    #[test]
    fn frame_cannot_be_reclaimed_through_another_socket_or_ring() {
        let (mut pools, ledger) = new_ledger();
        let (mut owner, mut socket2) = (ledger.borrower(), ledger.borrower());
        let frame = pools[1].take(Size::Small).unwrap();
        let offset = ledger.lend(frame, &mut owner, Purpose::Fill, 1).unwrap();
        let umem_end = GEOMETRY.bytes();
        for address in
            [offset + SMALL_BYTES, offset.wrapping_sub(1), umem_end, umem_end + 67, usize::MAX]
        {
            assert!(matches!(ledger.reclaim(&mut owner, Purpose::Fill, address), Return::Foreign));
        }
        assert!(matches!(ledger.reclaim(&mut socket2, Purpose::Fill, offset), Return::Foreign));
        assert!(matches!(ledger.reclaim(&mut owner, Purpose::Transmit, offset), Return::Foreign));
        ledger.reclaim_all(&mut socket2, Purpose::Fill, |frame| panic!("{frame:?}"));
        assert_eq!(ledger.lent(&owner, Purpose::Fill), 1);
        ledger.reclaim_all(&mut owner, Purpose::Fill, |frame| pools[1].give(frame));
        assert_eq!(free_slots(&mut pools), SLOTS);
    }

    #[test]
    fn multi_buffer_frame_is_reclaimed_with_its_last_descriptor() {
        let (mut pools, ledger) = new_ledger();
        let mut socket = ledger.borrower();
        let frame = pools[0].take(Size::Run).unwrap();
        let offset = ledger.lend(frame, &mut socket, Purpose::Transmit, 3).unwrap();
        for address in [offset + 300, offset + RUN_BYTES - 1] {
            let partial_result = ledger.reclaim(&mut socket, Purpose::Transmit, address);
            assert!(matches!(partial_result, Return::Part));
        }
        let result = ledger.reclaim(&mut socket, Purpose::Transmit, offset + 4396);
        let Return::Frame(frame) = result else { panic!("{result:?}") };
        pools[0].give(frame);
        assert_eq!(free_slots(&mut pools), SLOTS);
    }

    #[test]
    fn frame_outside_the_umem_is_not_given_to_the_kernel() {
        let (_pools, ledger) = new_ledger();
        let mut other_pools = Arena::create(GEOMETRY).unwrap();
        let mut socket = ledger.borrower();
        let frame = other_pools[0].take(Size::Small).unwrap();
        let rejected_frame = ledger.lend(frame, &mut socket, Purpose::Fill, 1).unwrap_err();
        other_pools[0].give(rejected_frame);
    }

    /// Simulates two processes with two mappings of the same files.
    #[test]
    fn hot_restart_transfers_all_packet_buffers_to_the_new_process() {
        let mut old_pools = Arena::create(GEOMETRY).unwrap();
        let ledger = Ledger::create(Arc::clone(old_pools[0].arena())).unwrap();
        let mut socket = ledger.borrower();
        let [fill_frame, tx_frame] = [0, 2].map(|n| old_pools[n].take(Size::Small).unwrap());
        let offset = ledger.lend(fill_frame, &mut socket, Purpose::Fill, 1).unwrap();
        ledger.lend(tx_frame, &mut socket, Purpose::Transmit, 1).unwrap();
        let mut frame_in_use = old_pools[1].take(Size::Run).unwrap();
        frame_in_use.bytes_mut()[0] = 67;

        let dup_fd = |file: BorrowedFd<'_>| file.try_clone_to_owned().unwrap();
        let map_arena = |geometry| Arena::take_over(dup_fd(ledger.arena().memfd()), geometry);
        let oversized_result = map_arena(Geometry { small: 5000, ..GEOMETRY });
        assert!(matches!(oversized_result, Err(crate::memory::ArenaError::Short { .. })));
        let mut pools = map_arena(GEOMETRY).unwrap();
        let (arena, file) = (Arc::clone(pools[0].arena()), dup_fd(ledger.file().unwrap()));
        let new_process = Ledger::take_over(arena, file).unwrap();
        pools.iter_mut().for_each(|pool| pool.take_over(&new_process, Reclaim::Free));
        assert_eq!(free_slots(&mut pools), 0, "nothing is free yet");
        old_pools.iter_mut().for_each(|pool| pool.leave(&ledger));
        assert_eq!(free_slots(&mut old_pools), 0);
        for _ in 0..2 {
            pools.iter_mut().for_each(|pool| pool.take_over(&new_process, Reclaim::Free));
            assert_eq!(free_slots(&mut pools), SLOTS - 3, "all except lent and held frames");
        }

        let mut socket = new_process.borrower_again(socket.number());
        assert_eq!(new_process.lent_by_all().of(&socket), [1, 1]);
        assert_ne!(new_process.borrower().number(), socket.number());
        let result = new_process.reclaim(&mut socket, Purpose::Fill, offset);
        let Return::Frame(frame) = result else { panic!("{result:?}") };
        assert_eq!((frame.home(), frame.size()), (WorkerId(0), Size::Small));
        pools[0].give(frame);
        // Simulate the old process's exit, with this frame still in use.
        let _ = frame_in_use;
        pools.iter_mut().for_each(|pool| pool.take_over(&new_process, Reclaim::All));
        assert_eq!(free_slots(&mut pools), SLOTS - 1);
        let mut large_frames = std::iter::from_fn(|| pools[1].take(Size::Run));
        assert!(large_frames.any(|frame| frame.bytes()[0] == 67), "the same memory");
    }

    proptest! {
        /// For any sequence of submitted frames, completions and forged addresses, no slot is lost
        /// or duplicated.
        #[test]
        fn umem_frames_are_never_lost_or_duplicated(
            steps in prop::collection::vec(
                (0usize..3, 0usize..2, any::<bool>(), any::<bool>(), 0..GEOMETRY.bytes()), 1..257)
        ) {
            let (mut pools, ledger) = new_ledger();
            let mut sockets = [ledger.borrower(), ledger.borrower()];
            let mut lent_count = 0;
            for (owner, socket, is_run, reclaims, address) in steps {
                let purpose = if is_run { Purpose::Transmit } else { Purpose::Fill };
                let socket = &mut sockets[socket];
                if reclaims {
                    if let Return::Frame(frame) = ledger.reclaim(socket, purpose, address) {
                        lent_count -= 1;
                        pools[owner].give(frame);
                    }
                } else if let Some(frame) =
                    pools[owner].take(if is_run { Size::Run } else { Size::Small })
                {
                    lent_count += 1;
                    ledger.lend(frame, socket, purpose, 1).unwrap();
                }
            }
            prop_assert_eq!(free_slots(&mut pools) + lent_count, SLOTS);
            for socket in &mut sockets {
                for purpose in [Purpose::Fill, Purpose::Transmit] {
                    ledger.reclaim_all(socket, purpose, |frame| pools[0].give(frame));
                }
            }
            prop_assert_eq!(free_slots(&mut pools), SLOTS);
        }
    }
}
