//! The DNS cache: upstream responses, positive and negative, kept until their TTL expires or the
//! size limit evicts them.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{DNSClass, LowerName, RData, RecordType};

use super::message::{Request, Response};

const MAX_CACHE_BYTES: usize = 8 << 20;
/// The maximum number of records in a cached response, because the cost of a cache hit grows with
/// the record count.
const MAX_CACHED_RECORDS: usize = 256;
const RECORD_OVERHEAD_BYTES: usize = 512;
const ENTRY_OVERHEAD_BYTES: usize = 512;
/// Longest time that a response is cached, in seconds.
const MAX_TTL: u32 = 3600;
/// The longest time that a negative response is cached (RFC 2308, 5 advises at most hours).
const MAX_NEGATIVE_TTL: u32 = 300;

/// A cache key: the question, its DNSSEC flags and the upstream resolvers.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Key {
    /// The upstream resolvers. They are part of the key, because different upstreams may give
    /// different responses.
    pub upstreams: Arc<[SocketAddr]>,
    name: LowerName,
    record_type: RecordType,
    class: DNSClass,
    /// The DO (DNSSEC OK) and CD (checking disabled) flags.
    pub flags: (bool, bool),
}

impl Key {
    /// The key of a client's query to these upstreams.
    pub fn new(upstreams: Arc<[SocketAddr]>, request: &Request) -> Self {
        let Query { name, query_type, query_class, .. } = &request.question;
        let flags = (request.wants_signatures(), request.checks_itself());
        let name = LowerName::new(name);
        Self { upstreams, name, record_type: *query_type, class: *query_class, flags }
    }

    /// Whether a response's question section matches this key.
    pub fn is(&self, question: &Query) -> bool {
        let name = LowerName::new(&question.name);
        let kind = question.query_type;
        (name, kind, question.query_class) == (self.name.clone(), self.record_type, self.class)
    }
}

/// A size-bounded cache of upstream responses. When it is full, it evicts the responses that expire
/// first.
#[derive(Debug, Default)]
pub struct Cache {
    entries: HashMap<Key, Entry>,
    by_expiry: BTreeMap<(Duration, u64), Key>,
    last_entry_id: u64,
    total_bytes: usize,
}

#[derive(Debug)]
struct Entry {
    response: Response,
    cached_at: Duration,
    expiry: (Duration, u64),
    size_bytes: usize,
}

impl Cache {
    /// The number of cached responses.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// A cached response, with its TTLs reduced by its age.
    pub fn find(&self, key: &Key, now: Duration) -> Option<Response> {
        let entry = self.entries.get(key).filter(|entry| now < entry.expiry.0)?;
        let age = u32::try_from(now.saturating_sub(entry.cached_at).as_secs()).unwrap_or(u32::MAX);
        let mut response = entry.response.clone();
        let Response { answers, authorities, additionals, .. } = &mut response;
        for record in answers.iter_mut().chain(authorities).chain(additionals) {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(response)
    }

    /// Until when [`find`](Self::find) returns the same response: its TTLs change once a second,
    /// and it expires at such a step.
    pub(super) fn unchanged_until(&self, key: &Key, now: Duration) -> Option<Duration> {
        let cached_at = self.entries.get(key)?.cached_at;
        Some(cached_at + Duration::from_secs(now.saturating_sub(cached_at).as_secs() + 1))
    }

    /// Caches a response, unless its TTL is zero. `bytes` is its size on the wire.
    pub fn put(&mut self, key: &Key, response: &Response, bytes: usize, now: Duration) {
        self.put_with_max_ttl(u32::MAX, key, response, bytes, now);
    }

    pub(super) fn put_with_max_ttl(
        &mut self,
        max_seconds: u32,
        key: &Key,
        response: &Response,
        bytes: usize,
        now: Duration,
    ) {
        let ttl_seconds = cache_ttl(response).map(|seconds| seconds.min(max_seconds));
        let Some(seconds) = ttl_seconds.filter(|seconds| *seconds > 0) else { return };
        let record_count = response.answers.len() + response.authorities.len();
        if record_count > MAX_CACHED_RECORDS {
            return;
        }
        self.remove(key);
        self.last_entry_id += 1;
        let expiry = (now.saturating_add(Duration::from_secs(seconds.into())), self.last_entry_id);
        let size_bytes = bytes + ENTRY_OVERHEAD_BYTES + record_count * RECORD_OVERHEAD_BYTES;
        self.total_bytes += size_bytes;
        self.by_expiry.insert(expiry, key.clone());
        let entry = Entry { response: response.clone(), cached_at: now, expiry, size_bytes };
        self.entries.insert(key.clone(), entry);
        while let Some((&(expires_at, _), oldest_key)) = self.by_expiry.first_key_value()
            && (expires_at <= now || self.total_bytes > MAX_CACHE_BYTES)
        {
            self.remove(&oldest_key.clone());
        }
    }

    fn remove(&mut self, key: &Key) {
        if let Some(entry) = self.entries.remove(key) {
            self.by_expiry.remove(&entry.expiry);
            self.total_bytes -= entry.size_bytes;
        }
    }
}

/// The cache lifetime in seconds: the smallest TTL, or for a negative response that of the SOA
/// record (RFC 2308, 5).
fn cache_ttl(response: &Response) -> Option<u32> {
    let min_ttl = response.answers.iter().chain(&response.authorities).map(|r| r.ttl).min()?;
    if response.code == ResponseCode::NoError && !response.answers.is_empty() {
        return Some(min_ttl.min(MAX_TTL));
    }
    response.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.minimum.min(min_ttl).min(MAX_NEGATIVE_TTL)),
        _ => None,
    })
}
