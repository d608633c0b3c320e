//! The flow table, in memory that the kernel shares.
//!
//! A hash selects a bucket of eight slots. A full bucket takes no flow, so none is ever evicted.
//!
//! | change of a slot's tag | by |
//! |---|---|
//! | free to claimed, by compare-and-swap; then to live, after the decision is written | a worker |
//! | live to retired | a worker, the control thread or the DNS thread |
//! | retired to free, once no program can still be reading the slot | the control thread |
//!
//! A packet must not overtake earlier ones that wait for a worker. So the programs count misses in
//! a *backlog* by flow hash, workers count what they have sent on, and a new flow becomes active
//! with the first packet that finds the two equal.

use std::io;
use std::mem::offset_of;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, fence};
use std::thread;
use std::time::Duration;

use rustix::thread::{MembarrierCommand, membarrier};
use zerocopy::{FromBytes, IntoBytes};

use super::decision::{DECISION_WORDS, Decision, Fields};
use super::neighbors::NeighborTable;
use super::services::{Backends, ServiceFlow, ServiceTable};
use crate::mapping::{Atomics, Mapping};
use crate::time::Nanos;
use crate::wire::bit_field::BitField;
use crate::wire::ipv6::mapped;

/// The maximum number of flows. See [`Table::capacity`].
pub const SLOTS: usize = 1 << 16;
/// The slots of a table on a kernel that limits the value of a BPF array to 4 MiB, as Linux 5.15
/// does.
const SMALL_SLOTS: usize = 1 << 13;
const BUCKET_SLOTS: usize = 8;
const BACKLOG_ROWS: usize = 128;
const BACKLOG_COLUMNS: usize = 256;
const BYPASSED_PARENTS: usize = 64;

const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
/// The bits of a flow's hash that select a slot of its bucket, and its column of the backlogs.
const HASH_SLOT: BitField = BitField::new(32..32 + SLOTS.ilog2());
const HASH_BACKLOG_COLUMN: BitField = BitField::new(u64::BITS - BACKLOG_COLUMNS.ilog2()..u64::BITS);
/// The bit that is set in every [`Table::socket_hash`].
const SOCKET_HASH_FLAG: u64 = 1 << 63;

/// A slot's tag word: its state, its position in its bucket, and the low bits of its flow's hash.
const TAG_STATE: BitField = BitField::new(0..2);
const TAG_WAY: BitField = BitField::new(2..2 + BUCKET_SLOTS.ilog2());
const TAG_HASH: BitField = BitField::new(8..64);

/// The values of [`TAG_STATE`].
const TAG_FREE: u64 = 0;
const TAG_CLAIMED: u64 = 1;
const TAG_LIVE: u64 = 2;
const TAG_RETIRED: u64 = 3;

/// The bits of a slot's `events` word: see [`Events`]. Its lowest byte is [`Entry::fin_flag`].
const EVENT_DATA: u64 = 1 << 8;
const EVENT_FIN: u64 = 1 << 9;
const EVENT_SYN_ACK: u64 = 1 << 10;
/// In a service flow of a LAN: see [`Entry::take_new_entries`].
const EVENT_COUNT: BitField = BitField::new(32..64);
const EVENT_MASK: u64 = EVENT_DATA | EVENT_FIN | EVENT_SYN_ACK;

/// The values of a slot's `admission` word for each kind of [`ServiceFlow`].
const SERVICE_STATELESS: u64 = 8;
const SERVICE_LOOKUP: u64 = 9;
const SERVICE_TRACKED: u64 = 10;
const PUBLISHED_LOOKUP: u64 = 11;
const PUBLISHED_TRACKED: u64 = 12;

/// The indices of a slot's `parameters`. For [`Admission::WithSynAck`]: the slot and the tag of the
/// client's flow.
const PARAMETER_REQUEST_SLOT: usize = 0;
const PARAMETER_REQUEST_TAG: usize = 1;
/// For [`ServiceFlow::Lookup`]: the segment, and the number of a Maglev table or the hash of the
/// only backend.
const PARAMETER_SEGMENT: usize = 0;
const PARAMETER_BACKENDS: usize = 1;
/// For [`ServiceFlow::Tracked`]: the last word of its NAT entries.
const PARAMETER_ATTRIBUTES: usize = 0;
/// For that and [`ServiceFlow::Stateless`]: the sender's ACL row, or zero if neither end has one.
const PARAMETER_ACL_ROW: usize = 1;
/// For the flows of published ports: the number of their row. Their lookup flows have backends too.
const PARAMETER_PUBLISHED_ROW: usize = 0;

/// How long a tc program is assumed to run at most, if the kernel cannot wait for its end.
const MAX_PROGRAM_TIME: Duration = Duration::from_millis(500);

/// The flow table, mapped from the BPF array that the tc programs read.
#[derive(Debug)]
pub struct Table {
    shared: Mapping<SharedLayout>,
    /// The number of slots that the programs can reach: a power of two.
    capacity: usize,
    neighbors: NeighborTable,
    /// The number of this process's workers that trace or capture packets.
    tracing_workers: AtomicUsize,
}

#[expect(unsafe_code)]
// SAFETY: it consists of atomics.
unsafe impl Atomics for SharedLayout {}

#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct SharedLayout {
    /// See [`Table::lease`].
    lease_ns: AtomicU64,
    seed: AtomicU64,
    transit_inner: AtomicU64,
    transit_outer: AtomicU64,
    underlay: Underlay,
    /// The parents whose tc program has not run after their socket filter. Only the programs use
    /// it.
    _bypassed_parents: [AtomicU64; BYPASSED_PARENTS],
    tags: [AtomicU64; SLOTS],
    backlogs: [SlowPathBacklog; BACKLOG_ROWS * BACKLOG_COLUMNS],
    slots: [Slot; SLOTS],
}

/// This host's end of the tunnels: see [`Table::set_underlay`].
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct Underlay {
    address: [AtomicU64; 2],
    tap: AtomicU64,
    /// The UDP port, in network order.
    port: AtomicU32,
    _unused: AtomicU32,
}

#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct SlowPathBacklog {
    missed: AtomicU64,
    forwarded: AtomicU64,
}

#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct Slot {
    decision: [AtomicU64; DECISION_WORDS],
    packets: AtomicU64,
    bytes: AtomicU64,
    admission: AtomicU64,
    events: AtomicU64,
    notes: Notes,
    parameters: [AtomicU64; 2],
}

/// Userspace metadata of a flow. It survives a restart.
#[derive(Debug, FromBytes, IntoBytes)]
#[repr(C)]
pub struct Notes {
    /// The flow's packets that the control thread has already added to the port counters.
    pub packets: AtomicU64,
    /// The flow's bytes that the control thread has already added to the port counters.
    pub bytes: AtomicU64,
    /// When the control thread last saw the flow's counters change, in nanoseconds of
    /// `CLOCK_MONOTONIC`. Once the lease has expired, the tc programs write it.
    pub changed_ns: AtomicU64,
    /// Flags for the code that installs flows. The table does not interpret them.
    pub flags: AtomicU64,
}

/// When the tc programs start to forward the packets of a newly installed flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Once no earlier packet of the flow is queued for the slow path, which prevents reordering.
    AfterBacklog,
    /// Immediately, even if earlier packets wait for a worker.
    AtOnce,
    /// When the connection's SYN-ACK arrives: see [`Table::insert_reply`].
    WithSynAck,
    /// The same as [`Admission::AtOnce`].
    Template,
    /// The same as [`Admission::AtOnce`].
    TemplateWithReply,
}

/// The kinds of packets that the kernel's fast path has forwarded for a connection, and that
/// heddle's conntrack has not seen yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Events {
    /// Whether a packet without FIN was forwarded.
    pub has_data: bool,
    /// Whether a packet with FIN was forwarded.
    pub has_fin: bool,
    /// Whether the fast path forwarded the connection's first SYN-ACK, in the reverse direction,
    /// before this flow's data or FIN.
    pub follows_syn_ack: bool,
}

/// The two hashes of a packet's flow key: with wildcard ports, and with its exact ports.
#[derive(Debug, Clone, Copy)]
pub struct FlowHash {
    backlog_row: usize,
    any_ports: u64,
    exact_ports: u64,
}

/// A slot that holds a flow, live or retired.
#[derive(Clone, Copy)]
pub struct Entry<'t> {
    index: usize,
    tag: &'t AtomicU64,
    tag_value: u64,
    slot: &'t Slot,
}

impl Table {
    /// The size of the BPF array's values for a table of [`SMALL_SLOTS`]. The programs use only the
    /// first value.
    pub(super) const SMALL_VALUE_BYTES: usize =
        offset_of!(SharedLayout, slots) + SMALL_SLOTS * size_of::<Slot>();
    /// The number of such values with which the array can be mapped like that of a full table.
    pub(super) const SMALL_VALUES: usize =
        size_of::<SharedLayout>().div_ceil(Self::SMALL_VALUE_BYTES);

    /// A flow table in ordinary memory that no tc program reads, for benchmarks of the userspace
    /// side.
    ///
    /// # Errors
    /// If there is no memory or descriptor.
    pub fn without_programs(seed: u64) -> io::Result<Self> {
        let create_file = |bytes: usize| {
            let file = rustix::fs::memfd_create("heddle-flows", rustix::fs::MemfdFlags::CLOEXEC)?;
            rustix::fs::ftruncate(&file, bytes as u64).map(|()| file)
        };
        let flows = create_file(size_of::<SharedLayout>())?;
        let neighbors = create_file(NeighborTable::BYTES)?;
        Self::mmap(flows.as_fd(), false, neighbors.as_fd(), seed)
    }

    /// Maps the BPF arrays of the flows and of their neighbours. A new table is initialised with
    /// the hash seed `seed`, which must be random.
    pub(super) fn mmap(
        flows: BorrowedFd<'_>,
        is_small: bool,
        neighbors: BorrowedFd<'_>,
        seed: u64,
    ) -> io::Result<Self> {
        let shared: Mapping<SharedLayout> = Mapping::new(flows)?;
        let _ = shared.seed.compare_exchange(0, seed | 1, Relaxed, Relaxed);
        let neighbors = NeighborTable::mmap(neighbors, shared.seed.load(Relaxed))?;
        let capacity = if is_small { SMALL_SLOTS } else { SLOTS };
        Ok(Self { shared, capacity, neighbors, tracing_workers: AtomicUsize::new(0) })
    }

    /// The number of slots: [`SLOTS`], or fewer before Linux 6.0.
    pub const fn capacity(&self) -> usize {
        self.capacity
    }

    /// Ends all flows of the table in this BPF array.
    pub(super) fn disable(flows: BorrowedFd<'_>) -> io::Result<()> {
        Mapping::<SharedLayout>::new(flows).map(|shared| shared.lease_ns.store(0, Release))
    }

    /// The entries with which the tc programs answer the senders of these flows while the daemon is
    /// down.
    pub const fn neighbors(&self) -> &NeighborTable {
        &self.neighbors
    }

    /// Allows the tc programs to admit new TCP connections until the `CLOCK_MONOTONIC` time
    /// `until`. After that, they forward only those that exist. Zero ends all flows.
    pub fn lease(&self, until: Nanos) {
        self.shared.lease_ns.store(until.0, Release);
    }

    /// The time that was last passed to [`Table::lease`], by any process.
    pub fn leased_until(&self) -> Nanos {
        Nanos(self.shared.lease_ns.load(Relaxed))
    }

    /// Sets the device indices of the transit veth, which links heddle's namespace to the host's:
    /// first heddle's end, then the host's.
    pub fn set_transit(&self, ends: [u32; 2]) {
        self.shared.transit_inner.store(ends[0].into(), Release);
        self.shared.transit_outer.store(ends[1].into(), Release);
    }

    /// Sets the local VXLAN endpoint, and the index of the TAP that passes tunnel packets without a
    /// matching flow to the workers.
    pub fn set_underlay(&self, local: SocketAddr, tap: u32) {
        let underlay = &self.shared.underlay;
        let address: [u64; 2] = zerocopy::transmute!(mapped(local.ip()));
        for (field, word) in underlay.address.iter().zip(address) {
            field.store(word, Release);
        }
        underlay.tap.store(tap.into(), Release);
        underlay.port.store(local.port().to_be().into(), Release);
    }

    /// Hashes the fields of a packet.
    pub fn hash(&self, fields: &Fields) -> FlowHash {
        let seed = self.shared.seed.load(Relaxed);
        let hash_of = |fields: Fields| hash_words(seed, fields.any_ports());
        let any_ports = hash_of(*fields);
        let unmarked = fields.without_dscp();
        let hash_without_dscp = if unmarked == *fields { any_ports } else { hash_of(unmarked) };
        let backlog_row = fields.device.0 as usize % BACKLOG_ROWS;
        FlowHash {
            backlog_row,
            any_ports,
            exact_ports: mix_hash(hash_without_dscp, fields.ports_as_u64()),
        }
    }

    /// The live flow that matches a packet.
    pub fn find(&self, fields: &Fields, hash: FlowHash) -> Option<Entry<'_>> {
        self.find_exact(&fields.any_ports(), hash.any_ports)
            .or_else(|| self.find_exact(fields, hash.exact_ports))
    }

    /// The live flow for a packet's connection and direction, ignoring the DSCP. The tc programs
    /// support only one such flow.
    pub fn find_connection(&self, fields: &Fields) -> Option<Entry<'_>> {
        let mut entries = self.entries_with_hash(self.hash(fields).exact_ports);
        entries.find(|entry| entry.decision().matched.without_dscp() == fields.without_dscp())
    }

    /// The live flow that has exactly these fields.
    pub fn get(&self, fields: &Fields) -> Option<Entry<'_>> {
        self.find_exact(fields, self.bucket_hash(fields))
    }

    /// Adds a flow with these [flags](Notes::flags), unless its bucket is full.
    pub fn insert(&self, decision: &Decision, admission: Admission, flags: u64) -> bool {
        self.insert_with(
            decision,
            self.bucket_hash(&decision.matched),
            admission as u64,
            flags,
            [0; 2],
        )
    }

    /// Installs the reverse flow for a SYN that is about to be sent. The flow stays inactive until
    /// the SYN-ACK arrives, which is then recorded as an [event](Events::follows_syn_ack) of the
    /// `request` flow.
    pub fn insert_reply(&self, decision: &Decision, request: Entry<'_>, flags: u64) -> bool {
        let hash = self.bucket_hash(&decision.matched);
        let mut parameters = [0; 2];
        parameters[PARAMETER_REQUEST_SLOT] = request.index as u64;
        parameters[PARAMETER_REQUEST_TAG] = request.tag_value;
        self.insert_with(decision, hash, Admission::WithSynAck as u64, flags, parameters)
    }

    /// Adds a service flow, unless its bucket is full.
    pub fn insert_service_flow(&self, decision: &Decision, kind: ServiceFlow, flags: u64) -> bool {
        self.insert_service_flow_with_acls(decision, kind, flags, 0)
    }

    /// Like [`Table::insert_service_flow`], for a flow whose packets pass two rows of the
    /// [`AclTable`](super::AclTable): the sender's at `first_row`, and the receiver's after it. A
    /// [`ServiceFlow::Lookup`] forwards no packet, and has no rows.
    pub fn insert_service_flow_with_acls(
        &self,
        decision: &Decision,
        kind: ServiceFlow,
        flags: u64,
        first_row: u16,
    ) -> bool {
        let mut parameters = [0; 2];
        let backends_word = |backends| match backends {
            Backends::One(backend) => self.socket_hash(backend),
            Backends::Ring(number) => number as u64,
        };
        let admission = match kind {
            ServiceFlow::Stateless => {
                parameters[PARAMETER_ACL_ROW] = first_row.into();
                SERVICE_STATELESS
            }
            ServiceFlow::Lookup { segment, backends } => {
                parameters[PARAMETER_SEGMENT] = segment.0.into();
                parameters[PARAMETER_BACKENDS] = backends_word(backends);
                SERVICE_LOOKUP
            }
            ServiceFlow::Tracked { last_word, .. } => {
                parameters[PARAMETER_ATTRIBUTES] = last_word;
                parameters[PARAMETER_ACL_ROW] = first_row.into();
                SERVICE_TRACKED
            }
            ServiceFlow::PublishedLookup { row, backends } => {
                parameters[PARAMETER_PUBLISHED_ROW] = row as u64;
                parameters[PARAMETER_BACKENDS] = backends_word(backends);
                PUBLISHED_LOOKUP
            }
            ServiceFlow::PublishedTracked { row, .. } => {
                parameters[PARAMETER_PUBLISHED_ROW] = row as u64;
                PUBLISHED_TRACKED
            }
        };
        let hash = self.service_hash(&decision.matched, kind);
        self.insert_with(decision, hash, admission, flags, parameters)
    }

    /// Whether there is a live service flow of this kind for these fields.
    pub fn has_service_flow(&self, fields: &Fields, kind: ServiceFlow) -> bool {
        self.find_exact(fields, self.service_hash(fields, kind)).is_some()
    }

    /// Revokes the service flow of this kind for these fields, if there is one.
    pub fn retire_service_flow(&self, fields: &Fields, kind: ServiceFlow) {
        if let Some(entry) = self.find_exact(fields, self.service_hash(fields, kind)) {
            entry.retire();
        }
    }

    /// Revokes all service flows. If a tc program adds a conntrack entry concurrently, the entry is
    /// either visible after this call or removed again by the program.
    pub fn retire_service_flows(&self) {
        self.entries().filter(Entry::is_service_flow).for_each(|entry| entry.retire());
        fence(SeqCst);
    }

    /// Revokes all service flows, and waits for the tc programs that are still using one. Until the
    /// next one is installed, no program then reads or writes a conntrack table.
    pub fn drain_service_flows(&self) {
        self.retire_service_flows();
        // The programs run in RCU read-side critical sections, and this command waits for a grace
        // period. A kernel with `nohz_full` refuses it.
        if membarrier(MembarrierCommand::Global).is_err() {
            thread::sleep(MAX_PROGRAM_TIME);
        }
    }

    /// Hashes a socket address into the key by which the tc programs find its
    /// [`ServiceFlow::Tracked`] flow. The top bit is set, so the hash cannot be mistaken for a
    /// Maglev table's index.
    pub fn socket_hash(&self, socket: SocketAddr) -> u64 {
        let halves: [[u8; 8]; 2] = zerocopy::transmute!(mapped(socket.ip()));
        let words = halves.map(u64::from_be_bytes).into_iter().chain([socket.port().into()]);
        words.fold(self.shared.seed.load(Relaxed), mix_hash) | SOCKET_HASH_FLAG
    }

    /// Records that a worker has started or stopped tracing or capturing packets.
    pub fn count_tracer(&self, has_started: bool) {
        self.tracing_workers.fetch_add(if has_started { 1 } else { usize::MAX }, Relaxed);
    }

    /// Whether any worker traces or captures packets.
    pub fn is_traced(&self) -> bool {
        self.tracing_workers.load(Relaxed) != 0
    }

    fn service_hash(&self, fields: &Fields, kind: ServiceFlow) -> u64 {
        // The clients of a published port differ in their DSCP, and each value has its own flows.
        let with_dscp = || mix_hash(self.hash(fields).any_ports, fields.ports_as_u64());
        match kind {
            ServiceFlow::Tracked { selector, .. } => {
                mix_hash(self.bucket_hash(fields), self.socket_hash(selector))
            }
            ServiceFlow::PublishedLookup { .. } => with_dscp(),
            ServiceFlow::PublishedTracked { selector, last_word, .. } => {
                mix_hash(with_dscp(), self.socket_hash(selector) ^ last_word)
            }
            ServiceFlow::Stateless | ServiceFlow::Lookup { .. } => self.bucket_hash(fields),
        }
    }

    fn insert_with(
        &self,
        decision: &Decision,
        hash: u64,
        admission: u64,
        flags: u64,
        parameters: [u64; 2],
    ) -> bool {
        let SharedLayout { tags, slots, .. } = &*self.shared;
        let try_claim = |index: &usize| {
            tags[*index].load(Relaxed) == TAG_FREE
                && tags[*index].compare_exchange(TAG_FREE, TAG_CLAIMED, Acquire, Relaxed).is_ok()
        };
        let Some(index) = self.bucket_slots(hash).find(try_claim) else { return false };
        let Slot { packets, bytes, events, notes, .. } = &slots[index];
        let words_to_reset =
            [packets, bytes, events, &notes.packets, &notes.bytes, &notes.changed_ns];
        notes.flags.store(flags, Relaxed);
        words_to_reset.into_iter().for_each(|word| word.store(0, Relaxed));
        slots[index].admission.store(admission, Relaxed);
        let words = slots[index].decision.iter().zip(decision.encode());
        let words = words.chain(slots[index].parameters.iter().zip(parameters));
        words.for_each(|(word, value)| word.store(value, Relaxed));
        let way = (index % BUCKET_SLOTS) as u64;
        let tag = TAG_HASH.place(hash) | TAG_WAY.place(way) | TAG_STATE.place(TAG_LIVE);
        tags[index].store(tag, Release);
        true
    }

    /// Records that a worker has forwarded or dropped a packet that missed the flow table, so that
    /// the packet no longer delays its flow's activation.
    pub fn complete_miss(&self, FlowHash { backlog_row, any_ports, exact_ports }: FlowHash) {
        for hash in [any_ports, exact_ports] {
            let backlog_column = HASH_BACKLOG_COLUMN.read_usize(hash);
            self.shared.backlogs[backlog_row * BACKLOG_COLUMNS + backlog_column]
                .forwarded
                .fetch_add(1, Release);
        }
    }

    /// Resets each slow-path backlog counter that has not changed since the last call: its packets
    /// were dropped by a full socket, so no worker will ever count them. `previous` stores the
    /// counters between calls.
    pub fn reset_stalled_backlogs(&self, previous: &mut Vec<u64>) {
        let backlogs = &self.shared.backlogs;
        previous.resize(backlogs.len(), 0);
        for (SlowPathBacklog { missed, forwarded }, previous) in backlogs.iter().zip(previous) {
            let forwarded_count = forwarded.load(Acquire);
            let backlog = missed.load(Relaxed).wrapping_sub(forwarded_count);
            let is_negative = backlog > u64::MAX / 2;
            if is_negative || backlog != 0 && backlog == *previous {
                forwarded.fetch_add(backlog, Relaxed);
                *previous = 0;
            } else {
                *previous = backlog;
            }
        }
    }

    /// Lets the flows that wait for the slow path's backlog forward at once. Call it when the workers
    /// have stopped for good, since no backlog drains then.
    pub fn admit_waiting(&self) {
        let [waiting, admitted] = [Admission::AfterBacklog, Admission::AtOnce].map(|it| it as u64);
        for entry in self.entries() {
            _ = entry.slot.admission.compare_exchange(waiting, admitted, Relaxed, Relaxed);
        }
    }

    /// All flows, retired ones included.
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        (0..self.capacity)
            .map(|index| self.entry(index))
            .filter(|entry| TAG_STATE.read(entry.tag_value) >= TAG_LIVE)
    }

    /// Frees the slots that a killed process left half-written. No worker may insert flows during
    /// this call.
    pub fn recover(&self) {
        for tag in self.shared.tags.iter().filter(|tag| tag.load(Relaxed) == TAG_CLAIMED) {
            tag.store(TAG_FREE, Relaxed);
        }
    }

    fn bucket_hash(&self, fields: &Fields) -> u64 {
        let FlowHash { any_ports, exact_ports, .. } = self.hash(fields);
        if fields.ports_as_u64() == 0 { any_ports } else { exact_ports }
    }

    fn find_exact(&self, fields: &Fields, hash: u64) -> Option<Entry<'_>> {
        self.entries_with_hash(hash).find(|entry| entry.decision().matched == *fields)
    }

    fn entries_with_hash(&self, hash: u64) -> impl Iterator<Item = Entry<'_>> {
        let matches_hash = move |entry: &Entry<'_>| {
            entry.tag_value & TAG_HASH.mask() == TAG_HASH.place(hash) && entry.is_live()
        };
        self.bucket_slots(hash).map(|index| self.entry(index)).filter(matches_hash)
    }

    fn bucket_slots(&self, hash: u64) -> std::ops::Range<usize> {
        let first_slot = HASH_SLOT.read_usize(hash) & (self.capacity - 1) & !(BUCKET_SLOTS - 1);
        first_slot..first_slot + BUCKET_SLOTS
    }

    #[inline]
    fn entry(&self, index: usize) -> Entry<'_> {
        let SharedLayout { tags, slots, .. } = &*self.shared;
        let tag = &tags[index];
        Entry { index, tag, tag_value: tag.load(Acquire), slot: &slots[index] }
    }
}

impl<'t> Entry<'t> {
    /// The index of the flow's slot, below [`SLOTS`].
    pub const fn index(&self) -> usize {
        self.index
    }

    /// The flow's position within its hash bucket. Buckets fill from position zero.
    pub const fn way(&self) -> usize {
        self.index % BUCKET_SLOTS
    }

    /// The flow's forwarding action.
    pub fn decision(&self) -> Decision {
        Decision::decode(self.slot.decision.each_ref().map(|word| word.load(Relaxed)))
    }

    /// Whether the flow was active, rather than retired, when it was looked up.
    pub const fn is_live(&self) -> bool {
        TAG_STATE.read(self.tag_value) == TAG_LIVE
    }

    /// Whether the flow has no packet counts and no TCP events that userspace has yet to collect.
    #[inline]
    pub fn is_unused(&self) -> bool {
        self.slot.packets.load(Relaxed) == 0
            && self.slot.events.load(Relaxed) & (EVENT_MASK | EVENT_COUNT.mask()) == 0
    }

    /// Returns the packets and bytes that the flow has forwarded since the last call, and adds them
    /// to the totals in its [`Notes`].
    pub fn take_counts(&self) -> (u64, u64) {
        let take_count = |new: &AtomicU64, total: &AtomicU64| {
            let count = if new.load(Relaxed) == 0 { 0 } else { new.swap(0, Relaxed) };
            total.store(total.load(Relaxed) + count, Relaxed);
            count
        };
        let Slot { packets, bytes, notes, .. } = self.slot;
        (take_count(packets, &notes.packets), take_count(bytes, &notes.bytes))
    }

    /// For a service flow of a LAN, and since the last call: the SNAT entries that a lookup flow has
    /// added, or the connections that a forwarding flow has opened.
    pub fn take_new_entries(&self) -> u64 {
        EVENT_COUNT.read(self.slot.events.fetch_and(!EVENT_COUNT.mask(), Relaxed))
    }

    /// The TCP FIN flag if the flow has forwarded a FIN, otherwise zero. Always zero for a flow
    /// with wildcard ports.
    pub fn fin_flag(&self) -> u8 {
        self.slot.events.load(Relaxed).to_le_bytes()[0]
    }

    /// Whether it is a [`ServiceFlow`].
    pub fn is_service_flow(&self) -> bool {
        self.slot.admission.load(Relaxed) >= SERVICE_STATELESS
    }

    /// Whether it is a [`ServiceFlow::Lookup`] or a [`ServiceFlow::PublishedLookup`].
    pub fn is_service_lookup(&self) -> bool {
        matches!(self.slot.admission.load(Relaxed), SERVICE_LOOKUP | PUBLISHED_LOOKUP)
    }

    /// The number of the flow's [`PublishedRow`](super::PublishedRow), if it has one.
    pub fn published_row(&self) -> Option<usize> {
        let row = usize::try_from(self.slot.parameters[PARAMETER_PUBLISHED_ROW].load(Relaxed)).ok();
        row.filter(|_| {
            matches!(self.slot.admission.load(Relaxed), PUBLISHED_LOOKUP | PUBLISHED_TRACKED)
        })
    }

    /// The number of the flow's Maglev table, if it has one.
    pub fn ring(&self) -> Option<usize> {
        let maglev_id =
            usize::try_from(self.slot.parameters[PARAMETER_BACKENDS].load(Relaxed)).ok();
        maglev_id.filter(|number| self.is_service_lookup() && *number < ServiceTable::MAGLEV_TABLES)
    }

    /// The first of the flow's rows in the [`AclTable`](super::AclTable), if it has any.
    pub fn first_acl_row(&self) -> Option<u16> {
        let row = u16::try_from(self.slot.parameters[PARAMETER_ACL_ROW].load(Relaxed)).ok();
        row.filter(|row| *row != 0 && self.is_service_flow() && !self.is_service_lookup())
    }

    /// Whether the flow is still waiting for its SYN-ACK.
    pub fn awaits_syn_ack(&self) -> bool {
        self.slot.admission.load(Relaxed) == Admission::WithSynAck as u64
    }

    /// Passes the TCP events since the last call to `replay`, if there are any. With concurrent
    /// callers, each data or FIN event is delivered to only one. The SYN-ACK event is delivered to
    /// all until one has replayed it, because conntrack must see it first.
    #[inline]
    pub fn take_events<R>(&self, replay: impl FnOnce(Events) -> R) -> Option<R> {
        let event_bits = &self.slot.events;
        if event_bits.load(Acquire) & EVENT_MASK == 0 {
            return None;
        }
        let events = event_bits.fetch_and(!(EVENT_DATA | EVENT_FIN), Acquire);
        let [has_data, has_fin, follows_syn_ack] =
            [EVENT_DATA, EVENT_FIN, EVENT_SYN_ACK].map(|bit| events & bit != 0);
        let result = replay(Events { has_data, has_fin, follows_syn_ack });
        if follows_syn_ack {
            event_bits.fetch_and(!EVENT_SYN_ACK, Release);
        }
        Some(result)
    }

    /// The flow's userspace metadata.
    pub const fn metadata(&self) -> &'t Notes {
        &self.slot.notes
    }

    /// Revokes the flow: further packets go to the workers.
    pub fn retire(&self) {
        let retired_tag = self.tag_value | TAG_STATE.place(TAG_RETIRED);
        let _ = self.tag.compare_exchange(self.tag_value, retired_tag, Release, Relaxed);
    }

    /// Frees the slot of a retired flow.
    pub fn free(self) {
        self.tag.store(TAG_FREE, Release);
    }
}

/// `hash_fields` in `flows.h`.
#[inline]
pub(super) fn hash_words(seed: u64, key: Fields) -> u64 {
    key.to_words().into_iter().fold(seed, mix_hash)
}

const fn mix_hash(hash: u64, word: u64) -> u64 {
    let hash = (hash ^ word).wrapping_mul(HASH_MULTIPLIER);
    hash ^ hash >> 32
}

#[cfg(test)]
::wire::c_header! {
    "flow_table.h", "decision.h";
    const SLOTS, BUCKET_SLOTS, BACKLOG_ROWS, BACKLOG_COLUMNS, BYPASSED_PARENTS;
    const DAEMON_TIMEOUT_NS = super::services::DAEMON_TIMEOUT_NS;
    const HASH_MULTIPLIER, HASH_SLOT, HASH_BACKLOG_COLUMN, SOCKET_HASH_FLAG;
    const TAG_STATE, TAG_WAY, TAG_HASH, TAG_LIVE;
    const EVENT_DATA, EVENT_FIN, EVENT_SYN_ACK, EVENT_COUNT;
    const ADMIT_AFTER_BACKLOG = Admission::AfterBacklog as u8,
        ADMIT_AT_ONCE = Admission::AtOnce as u8, ADMIT_WITH_SYN_ACK = Admission::WithSynAck as u8,
        SERVICE_STATELESS, SERVICE_LOOKUP, SERVICE_TRACKED, PUBLISHED_LOOKUP, PUBLISHED_TRACKED;
    const PARAMETER_REQUEST_SLOT, PARAMETER_REQUEST_TAG, PARAMETER_SEGMENT, PARAMETER_BACKENDS,
        PARAMETER_ATTRIBUTES, PARAMETER_ACL_ROW, PARAMETER_PUBLISHED_ROW;
    struct notes = Notes { packets, bytes, changed_ns, flags }
    struct flow = Slot {
        decision: super::decision::EncodedDecision,
        packets, bytes, admission, events, notes, parameters,
    }
    struct backlog = SlowPathBacklog { missed, forwarded }
    struct underlay = Underlay { address: [u32; 4], tap, port, _unused }
    struct table = SharedLayout {
        lease_ns, seed, transit_inner, transit_outer, underlay, _bypassed_parents,
        tags, backlogs, slots,
    }
}
