//! The DNS cache: upstream responses, positive and negative, kept until their TTL expires or the
//! size limit evicts them.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{DNSClass, LowerName, RData, Record, RecordType};

use super::message::{Request, Response};

/// Size limit of the cache, in bytes.
const MAX_CACHE_BYTES: usize = 8 << 20;
/// Larger responses are not cached: each hit takes time in proportion to the records.
const MAX_CACHED_RECORDS: usize = 256;
/// What a record costs in memory beside its bytes.
const RECORD: usize = 512;
/// What one costs beside its bytes.
const OVERHEAD: usize = 512;
/// Longest time that a response is cached, in seconds.
const MAX_TTL: u32 = 3600;
/// The same for a negative response (RFC 2308, 5 advises against more than hours).
const MAX_NEGATIVE_TTL: u32 = 300;

/// What was asked, and whom.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Key {
    /// Networks that ask others may get other answers.
    pub upstreams: Arc<[SocketAddr]>,
    name: LowerName,
    kind: RecordType,
    class: DNSClass,
    /// Whether signatures are wanted, and whether wrong ones are.
    pub flags: (bool, bool),
}

impl Key {
    /// What a client asks of these upstreams.
    pub fn new(upstreams: Arc<[SocketAddr]>, request: &Request) -> Self {
        let Query { name, query_type, query_class, .. } = &request.question;
        let flags = (request.wants_signatures(), request.checks_itself());
        Self {
            upstreams,
            name: LowerName::new(name),
            kind: *query_type,
            class: *query_class,
            flags,
        }
    }

    /// Whether a question in an answer is this one.
    pub fn is(&self, question: &Query) -> bool {
        let (name, kind) = (LowerName::new(&question.name), question.query_type);
        (name, kind, question.query_class) == (self.name.clone(), self.kind, self.class)
    }
}

/// Answers of upstreams, of bounded size. When there is no room, those go first that end first.
#[derive(Debug, Default)]
pub struct Cache {
    entries: HashMap<Key, Entry>,
    /// By when they end, and their number.
    agenda: BTreeMap<(Duration, u64), Key>,
    last: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    response: Response,
    since: Duration,
    place: (Duration, u64),
    bytes: usize,
}

impl Cache {
    /// How many answers are kept.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// What was said, with the time that it still holds.
    pub fn find(&self, key: &Key, now: Duration) -> Option<Response> {
        let entry = self.entries.get(key).filter(|entry| now < entry.place.0)?;
        let age = u32::try_from(now.saturating_sub(entry.since).as_secs()).unwrap_or(u32::MAX);
        let mut response = entry.response.clone();
        for record in records(&mut response) {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(response)
    }

    /// Keeps an answer that came in so many bytes, if it holds for any time.
    pub fn put(&mut self, key: &Key, response: &Response, bytes: usize, now: Duration) {
        self.put_for_at_most(u32::MAX, key, response, bytes, now);
    }

    /// As [`Cache::put`], for at most `max_seconds`.
    pub(super) fn put_for_at_most(
        &mut self,
        max_seconds: u32,
        key: &Key,
        response: &Response,
        bytes: usize,
        now: Duration,
    ) {
        let seconds = lifetime(response).map(|seconds| seconds.min(max_seconds));
        let Some(seconds) = seconds.filter(|seconds| *seconds > 0) else { return };
        let count = response.answers.len() + response.authorities.len();
        if count > MAX_CACHED_RECORDS {
            return;
        }
        self.remove(key);
        self.last += 1;
        let place = (now.saturating_add(Duration::from_secs(seconds.into())), self.last);
        let bytes = bytes + OVERHEAD + count * RECORD;
        self.bytes += bytes;
        self.agenda.insert(place, key.clone());
        let entry = Entry { response: response.clone(), since: now, place, bytes };
        self.entries.insert(key.clone(), entry);
        while let Some((&(until, _), first)) = self.agenda.first_key_value()
            && (until <= now || self.bytes > MAX_CACHE_BYTES)
        {
            self.remove(&first.clone());
        }
    }

    fn remove(&mut self, key: &Key) {
        if let Some(entry) = self.entries.remove(key) {
            self.agenda.remove(&entry.place);
            self.bytes -= entry.bytes;
        }
    }
}

/// Seconds for which an answer holds: as long as all of it, or, where there is nothing, as its zone says (RFC 2308,
/// 5).
fn lifetime(response: &Response) -> Option<u32> {
    let all = || response.answers.iter().chain(&response.authorities);
    if response.code == ResponseCode::NoError && !response.answers.is_empty() {
        return all().map(|record| record.ttl).min().map(|ttl| ttl.min(MAX_TTL));
    }
    let nothing = response.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.minimum.min(record.ttl)),
        _ => None,
    });
    let held = all().map(|record| record.ttl).min();
    nothing.map(|ttl| ttl.min(held.unwrap_or(ttl)).min(MAX_NEGATIVE_TTL))
}

fn records(response: &mut Response) -> impl Iterator<Item = &mut Record> {
    let Response { answers, authorities, additionals, .. } = response;
    answers.iter_mut().chain(authorities).chain(additionals)
}
