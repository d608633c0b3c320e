//! The connection log: turns the workers' events into entries with names and byte counts.
//!
//! A connection is *followed* from its event until conntrack has closed it. It gets an entry then,
//! and one before if it lasts. It is named as soon as the containers at both ends are identified.

mod naming;
mod pass;
mod record;
mod remedy;
mod summary;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use dataplane::time::Nanos;
use model::objects::{Endpoint, Model};
use pipelines::packet::address::Socket;
use pipelines::tables::connection_log::{Event, EventQueue, Judgement, LogWriter};
use pipelines::tables::conntrack::Meter;

use crate::adjacency::PeerPaths;
use crate::plane::Plane;
use naming::{Namer, Viewpoint};
use pass::Pass;
use summary::Totals;

pub use naming::{DeniedFlow, find_remedy};
pub use record::{Attachment, Connection, EndpointFilter, Party, PartyKind, Relation, Verdict};
pub use remedy::Remedy;
pub use summary::{EndpointSummary, Summary, SummaryRow};

/// The recent connections of the logged endpoints. All of its parts are bounded.
#[derive(Default)]
pub struct ConnectionLog {
    /// `None` until an endpoint is logged.
    queue: Option<Arc<EventQueue>>,
    /// By the ID of their writer, with those that were replaced since the last read.
    sources: BTreeMap<u64, Source>,
    /// The ID of each logged endpoint's writer.
    current_sources: HashMap<String, u64>,
    last_writer_id: u64,
    metered: HashMap<Meter, Followed, foldhash::fast::RandomState>,
    /// The connections that have ended or were never tracked.
    ended: Vec<Followed>,
    /// The untracked flows that were logged lately, whose retransmissions are not.
    untracked: HashSet<(u64, u8, [Socket; 2], Judgement)>,
    untracked_since: Duration,
    recent: VecDeque<Connection>,
    /// The number of entries that have ever been in `recent`.
    entry_count: u64,
    totals: Totals,
    missed: u64,
    is_busy: bool,
}

/// An endpoint with one version of its policy.
struct Source {
    writer: Arc<LogWriter>,
    endpoint: Viewpoint,
}

struct Followed {
    event: Event,
    /// Sent and received.
    bytes: [u64; 2],
    /// `None` until it is named.
    entry: Option<Connection>,
    has_open_entry: bool,
    /// When it was first seen closed.
    closed_at: Option<Nanos>,
}

impl ConnectionLog {
    /// The last connections that have ended, and all that are open, in the order of their starts.
    pub fn snapshot(&self) -> Vec<Connection> {
        let open = self.metered.values().filter_map(|followed| followed.entry.as_ref());
        let mut entries =
            Vec::from_iter(self.recent.iter().filter(|entry| !entry.is_open).chain(open).cloned());
        entries.sort_by_key(|entry| entry.time_ms);
        entries
    }

    /// The number of entries so far.
    pub const fn entry_count(&self) -> u64 {
        self.entry_count
    }

    /// The entries after the first `count`, as far as they are still kept.
    pub fn entries_after(&self, count: u64) -> impl ExactSizeIterator<Item = &Connection> {
        let newer = usize::try_from(self.entry_count.saturating_sub(count)).unwrap_or(usize::MAX);
        self.recent.range(self.recent.len().saturating_sub(newer)..)
    }

    /// The number of connections, denied packets and denied queries that got no entry.
    pub const fn missed(&self) -> u64 {
        self.missed
    }

    /// The totals of the endpoints that `filter` selects, without what is older than `max_age`.
    pub fn summary(&self, filter: &EndpointFilter, max_age: Duration) -> Summary {
        self.totals.summary(filter, to_ms(since_epoch().saturating_sub(max_age)))
    }

    /// The numbers of connections by network, by whether they are outgoing, and by verdict.
    pub const fn counts(&self) -> &BTreeMap<String, BTreeMap<(bool, Verdict), u64>> {
        &self.totals.connection_counts
    }

    /// Whether it should be read several times a second.
    pub(crate) const fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Logs an endpoint from now on, or notes its change. The writer is a new one if its policy has
    /// changed.
    pub(super) fn writer(&mut self, model: &Model, endpoint: &Endpoint) -> Arc<LogWriter> {
        let name = &endpoint.spec.name;
        let viewpoint = Viewpoint::of(model, endpoint);
        self.totals.begin(&viewpoint.attachment, &endpoint.spec.network);
        let current = self.current_sources.get(name).and_then(|id| self.sources.get(id));
        let writer = match current.filter(|source| source.endpoint.policy == viewpoint.policy) {
            Some(source) => Arc::clone(&source.writer),
            None => {
                // The IDs differ from those of earlier processes too, whose flows are still
                // tracked.
                self.last_writer_id = (self.last_writer_id + 1).max(to_ms(since_epoch()) << 16);
                Arc::new(LogWriter::new(
                    self.last_writer_id,
                    Arc::clone(self.queue.get_or_insert_default()),
                ))
            }
        };
        self.current_sources.insert(name.clone(), writer.id());
        self.sources
            .insert(writer.id(), Source { writer: Arc::clone(&writer), endpoint: viewpoint });
        writer
    }

    pub(super) fn stop(&mut self, endpoint: &str) {
        if self.current_sources.remove(endpoint).is_some() {
            self.totals.end(endpoint, to_ms(since_epoch()));
        }
    }

    /// Processes the new events and the open connections. Before a change to the model `next`, it
    /// only names what is new.
    pub(crate) fn read(
        &mut self,
        plane: &Plane,
        model: &Model,
        paths: &PeerPaths,
        next: Option<&Model>,
    ) {
        let Some(queue) = self.queue.as_ref().filter(|_| !self.sources.is_empty()) else { return };
        plane.report_connections();
        let events = queue.take();
        let wall_time = since_epoch();
        self.is_busy = !events.is_empty();
        if self.untracked.len() >= MAX_RECENT
            || wall_time.abs_diff(self.untracked_since) > REPEAT_INTERVAL
        {
            self.untracked.clear();
            self.untracked_since = wall_time;
        }
        for event in events {
            self.follow(event);
        }
        let dns = plane.dns_server().access();
        let mut pass = Pass {
            namer: Namer::new(model, paths, dns),
            next: next.unwrap_or(model),
            sources: &self.sources,
            current_sources: &self.current_sources,
            now: plane.now(),
            wall_time,
            entries: Vec::new(),
            additions: BTreeMap::new(),
        };
        let has_ended = |meter: &Meter, followed: &mut Followed| {
            (next.is_none() || followed.entry.is_none())
                && pass.poll(plane.flows(), *meter, followed)
        };
        self.ended.extend(self.metered.extract_if(has_ended).map(|(_, followed)| followed));
        self.ended.retain_mut(|followed| !pass.finish(followed));
        let (denied_names, missed_names) = dns.lock().take_denied_names();
        pass.add_denied_names(denied_names);
        self.missed += missed_names;
        let resolved_names = dns.lock().take_resolved_names();
        pass.add_resolved_names(resolved_names);
        let Pass { entries, additions, .. } = pass;
        for (at, row) in additions.into_values() {
            self.totals.add(&at.endpoint, row);
        }
        self.append(entries);
        self.count_missed();
        if next.is_none() {
            self.sources.retain(|id, source| {
                self.current_sources.get(&source.endpoint.attachment.endpoint) == Some(id)
            });
        }
    }

    fn follow(&mut self, event: Event) {
        let tuple = |event: &Event| (event.protocol, [event.ends.source, event.ends.destination]);
        let (protocol, sockets) = tuple(&event);
        match event.meter.map(|meter| (meter, self.metered.remove(&meter))) {
            None if !self.untracked.insert((event.writer, protocol, sockets, event.judgement)) => {
                return;
            }
            Some((meter, Some(mut old))) => {
                let verdict =
                    |event: &Event| (event.judgement.allows, event.judgement.lacks_identity);
                if event.previous_bytes.is_none()
                    && tuple(&old.event) == tuple(&event)
                    && verdict(&old.event) == verdict(&event)
                {
                    self.metered.insert(meter, old);
                    return;
                }
                old.bytes = event.previous_bytes.unwrap_or(old.bytes);
                self.ended.push(old);
            }
            _ => {}
        }
        let followed =
            Followed { event, bytes: [0; 2], entry: None, has_open_entry: false, closed_at: None };
        match event.meter {
            _ if self.metered.len() + self.ended.len() >= MAX_FOLLOWED => {
                self.missed += 1;
                if let Some(source) = self.sources.get(&event.writer) {
                    self.totals.add_missed(&source.endpoint.attachment.endpoint, 1);
                }
            }
            Some(meter) => _ = self.metered.insert(meter, followed),
            None => self.ended.push(followed),
        }
    }

    fn append(&mut self, mut entries: Vec<Connection>) {
        entries.sort_by_cached_key(|entry| (entry.time_ms, !entry.relation.is_outgoing));
        for entry in entries {
            if self.recent.len() == MAX_RECENT {
                self.recent.pop_front();
            }
            self.recent.push_back(entry);
            self.entry_count += 1;
        }
    }

    fn count_missed(&mut self) {
        for source in self.sources.values() {
            let count = source.writer.take_missed();
            if count > 0 {
                self.missed += count;
                self.totals.add_missed(&source.endpoint.attachment.endpoint, count);
            }
        }
    }
}

fn to_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

const MAX_FOLLOWED: usize = 65_536;
const MAX_RECENT: usize = 16_384;
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
