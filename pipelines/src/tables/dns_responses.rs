//! The DNS thread's latest responses to queries at a gateway. A worker repeats one when the same
//! client sends the same query again, so that the query crosses no other thread.
//!
//! | state | writer | reader |
//! |---|---|---|
//! | slots, each a seqlock | the DNS thread | workers |
//! | the generation | control | the DNS thread, workers |
//! | the counts of repeats | workers | control |
//!
//! The control thread first makes a change available to the DNS thread, and *then* advances the
//! generation. The DNS thread first reads the generation, and *then* looks for changes. With either
//! pair swapped, an outdated response could get the new generation.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use dataplane::ids::SegmentId;
use dataplane::time::Nanos;
use zerocopy::{FromBytes, Immutable, IntoBytes, transmute};

use super::seqlock::Seqlock;
use crate::packet::address::Address;

/// The length of the ID with which a DNS message starts (RFC 1035, 4.1.1).
pub(crate) const ID_LEN: usize = 2;
const MAX_RESPONSE_LEN: usize = 256;
const SLOT_COUNT: usize = 1024;

/// A direct-mapped table of responses. The default has no slots.
#[derive(derive_more::Debug, Default)]
#[debug("DnsResponses")]
pub struct DnsResponses {
    hasher: RandomState,
    slots: Box<[Seqlock<{ size_of::<Entry>() / size_of::<u64>() }>]>,
    generation: AtomicU64,
    repeats: [AtomicU64; 2],
}

/// A keyed hash of a query without its ID, and of its network, client and gateway.
#[derive(Debug, Clone, Copy)]
pub struct QueryKey(u64);

/// Where the DNS thread has found a response.
#[derive(Debug, Clone, Copy)]
pub enum ResponseSource {
    /// In heddle's own records.
    Zones,
    /// In the cache of upstream responses.
    Cache,
}

/// How long a response may be repeated.
#[derive(Debug, Clone, Copy)]
pub struct Validity {
    /// The [generation](DnsResponses::generation) that was read before the response was made.
    pub generation: u64,
    /// The expiry time, on the workers' clock.
    pub until: Nanos,
}

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Entry {
    key: u64,
    generation: u64,
    until_ns: u64,
    source: u32,
    len: u32,
    bytes: [u8; MAX_RESPONSE_LEN],
}

impl DnsResponses {
    /// Creates an empty table of about 300 KiB.
    pub fn allocate() -> Self {
        Self { slots: (0..SLOT_COUNT).map(|_| Seqlock::default()).collect(), ..Self::default() }
    }

    /// The key of a query. `addresses` are the client's and the gateway's.
    pub fn key(&self, segment: SegmentId, addresses: [Address; 2], query: &[u8]) -> QueryKey {
        QueryKey(self.hasher.hash_one((segment, addresses, query.get(ID_LEN..))))
    }

    /// The number of [invalidations](Self::invalidate) so far.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Ends the validity of all responses, including any that the DNS thread is about to store.
    pub fn invalidate(&self) {
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// Stores a response, unless it is longer than 256 bytes. Only one thread may call this.
    pub fn put(&self, key: QueryKey, response: &[u8], source: ResponseSource, validity: Validity) {
        let mut bytes = [0; MAX_RESPONSE_LEN];
        if let Some(index) = self.index_of(key)
            && let Some(prefix) = bytes.get_mut(..response.len())
            && let Ok(len) = u32::try_from(response.len())
        {
            prefix.copy_from_slice(response);
            let Validity { generation, until: Nanos(until_ns) } = validity;
            let source = source as u32;
            let entry = Entry { key: key.0, generation, until_ns, source, len, bytes };
            self.slots[index].write(transmute!(entry));
        }
    }

    /// The number of responses from this source that workers have repeated.
    pub fn repeats(&self, source: ResponseSource) -> u64 {
        self.repeats[source as usize].load(Ordering::Relaxed)
    }

    /// A copy of the valid response to a query.
    pub(crate) fn find(&self, key: QueryKey, now: Nanos) -> Option<Entry> {
        let entry: Entry = transmute!(self.slots[self.index_of(key)?].read()?);
        let is_valid = now.0 < entry.until_ns && entry.generation == self.generation();
        (entry.key == key.0 && is_valid).then_some(entry)
    }

    pub(crate) fn count_repeat(&self, entry: &Entry) {
        self.repeats[entry.source as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn index_of(&self, key: QueryKey) -> Option<usize> {
        usize::try_from(key.0.checked_rem(self.slots.len() as u64)?).ok()
    }
}

impl Entry {
    /// The response without its ID.
    pub(crate) fn after_id(&self) -> Option<&[u8]> {
        self.bytes.get(ID_LEN..self.len as usize)
    }
}
