//! Duplicate and flapping MAC addresses: collects the workers' events on the control thread,
//! resolves ports to names, and logs warnings.
//!
//! At most 1,024 rows are kept. Warnings are limited to ten per minute, and one per minute for each
//! address.

use std::collections::{BTreeMap, HashMap};

use dataplane::ids::{PortId, SegmentId};
use dataplane::time::Tick;
use model::Model;
use pipelines::tables::duplicates::{DuplicateLog, DuplicateRecord, Outcome};
use pipelines::tables::fdb::Key;

/// Limit on rows.
const MAX_ROWS: usize = 1024;
/// Seconds that a row is kept after its last event.
const ROW_TTL_SECS: u32 = 600;
/// Seconds between two warnings about one address.
const WARNING_INTERVAL_SECS: u32 = 60;
/// Warnings per interval, for all addresses together.
const MAX_WARNINGS: u32 = 10;

/// The addresses that were seen in two places of late.
#[derive(Debug, Default)]
pub struct Duplicates {
    rows: BTreeMap<(u64, PortId), Row>,
    /// How far each worker's notes were read.
    read: HashMap<(usize, usize), Read>,
    warnings: Warnings,
}

/// An address and one other place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// Its network's name.
    pub network: String,
    /// The address.
    pub key: Key,
    /// Where it belongs, or was; `None` if no endpoint has it.
    pub belongs: Option<MacLocation>,
    /// Where it was seen.
    pub seen_at: MacLocation,
    /// What became of the latest frame from there.
    pub outcome: Outcome,
    /// Frames that moved it there or were dropped.
    pub count: u64,
    /// When the latest came.
    pub last: Tick,
}

/// The named port at which a MAC address is seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MacLocation {
    /// At an endpoint of this host.
    Endpoint(String),
    /// Behind an uplink.
    Uplink(String),
    /// On another host.
    Peer(String),
    /// heddle's own address in the network.
    Gateway,
    /// A port that is no more.
    Gone,
}

/// What a note said when it was read last.
#[derive(Debug, Clone, Copy)]
struct Read {
    key: Key,
    seen_at: PortId,
    count: u64,
}

#[derive(Debug, Default)]
struct Warnings {
    /// When each address was warned of.
    given: HashMap<Key, Tick>,
    /// Since when they are counted, and how many there were.
    since: Tick,
    count: u32,
    withheld: u32,
}

impl Duplicates {
    /// The rows, by network number and address.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.values()
    }

    /// Reads what workers have noted since the last time, and warns of it. Ports have the names of `model`.
    pub fn follow<'n>(
        &mut self,
        notes: impl Iterator<Item = &'n DuplicateLog>,
        model: &Model,
        now: Tick,
    ) {
        let mut names = Names::of(model);
        for (worker, notes) in notes.enumerate() {
            for (place, noted) in notes.iter() {
                if let Some(more) = self.news((worker, place), &noted) {
                    self.add(&noted, more, &mut names, now);
                }
            }
        }
        self.rows.retain(|_, row| row.last.age(now) <= ROW_TTL_SECS);
        self.warnings.end_round(now);
    }

    /// How many sightings a note has more than when it was read last; `None` for none.
    fn news(&mut self, from: (usize, usize), noted: &DuplicateRecord) -> Option<u64> {
        let (key, seen_at) = (noted.sighting.key, noted.sighting.seen_at);
        let read = self.read.insert(from, Read { key, seen_at, count: noted.count });
        let known = match read {
            // With fewer than before it has been another one's meanwhile.
            Some(read)
                if (read.key, read.seen_at) == (key, seen_at) && read.count <= noted.count =>
            {
                read.count
            }
            _ => 0,
        };
        (noted.count > known).then(|| noted.count - known)
    }

    fn add(&mut self, noted: &DuplicateRecord, more: u64, names: &mut Names<'_>, now: Tick) {
        let sighting = &noted.sighting;
        let key = (sighting.key.word(), sighting.seen_at);
        let before = self.rows.get(&key).map(|row| (row.count, row.last));
        let latest = before.is_none_or(|(_, last)| last.age(noted.last) > 0 || last == noted.last);
        if !latest {
            // Another worker has seen it later.
            if let Some(row) = self.rows.get_mut(&key) {
                row.count += more;
            }
            return;
        }
        let row = Row {
            network: names.network(sighting.key.segment()),
            key: sighting.key,
            belongs: sighting.belongs.map(|port| names.place(port)),
            seen_at: names.place(sighting.seen_at),
            outcome: sighting.outcome,
            count: before.map_or(0, |(count, _)| count) + more,
            last: noted.last,
        };
        self.warnings.warn(&row, now);
        if before.is_none() && self.rows.len() >= MAX_ROWS {
            let oldest = self.rows.iter().max_by_key(|(_, row)| row.last.age(now));
            let oldest = oldest.map(|(key, _)| *key);
            oldest.inspect(|oldest| _ = self.rows.remove(oldest));
        }
        self.rows.insert(key, row);
    }
}

impl Warnings {
    /// Says what a row says, if it is worth it: that something moved is no reason to be alarmed.
    fn warn(&mut self, row: &Row, now: Tick) {
        if row.outcome == Outcome::Moved || self.given.contains_key(&row.key) {
            return;
        }
        if self.count >= MAX_WARNINGS {
            self.withheld += 1;
            return;
        }
        self.count += 1;
        self.given.insert(row.key, now);
        tracing::warn!("{}", row.sentence());
    }

    fn end_round(&mut self, now: Tick) {
        self.given.retain(|_, given| given.age(now) < WARNING_INTERVAL_SECS);
        if self.since.age(now) < WARNING_INTERVAL_SECS {
            return;
        }
        if self.withheld > 0 {
            let addresses = self.withheld;
            tracing::warn!(
                addresses,
                "more duplicate MAC warnings suppressed: see `heddle show duplicates`"
            );
        }
        (self.since, self.count, self.withheld) = (now, 0, 0);
    }
}

impl Row {
    /// What was seen, for people.
    fn sentence(&self) -> String {
        let Self { network, seen_at, belongs, .. } = self;
        let mac = self.key.mac();
        match (&self.outcome, belongs) {
            (Outcome::Damped(_), Some(at)) => format!(
                "MAC {mac} (network `{network}`) is flapping, last seen at {seen_at}: it is held \
                 at {at} for {} s, and its frames from other ports are dropped",
                pipelines::tables::fdb::HOLD
            ),
            (Outcome::Moved, _) => format!("MAC {mac} (network `{network}`) moved to {seen_at}"),
            (_, Some(owner)) => {
                format!("MAC {mac} of {owner} (network `{network}`) was seen at {seen_at}: dropped")
            }
            (_, None) => format!(
                "MAC {mac}, which no endpoint of network `{network}` has, was seen at {seen_at}: dropped"
            ),
        }
    }
}

impl MacLocation {
    /// The name alone.
    pub fn name(&self) -> &str {
        match self {
            Self::Endpoint(name) | Self::Uplink(name) | Self::Peer(name) => name,
            Self::Gateway => "gateway",
            Self::Gone => "-",
        }
    }
}

impl std::fmt::Display for MacLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Endpoint(name) => write!(f, "endpoint `{name}`"),
            Self::Uplink(name) => write!(f, "uplink `{name}`"),
            Self::Peer(name) => write!(f, "peer `{name}`"),
            Self::Gateway => write!(f, "the gateway"),
            Self::Gone => write!(f, "a removed port"),
        }
    }
}

/// What ports and segments are called, put together when there is something to name.
struct Names<'m> {
    model: &'m Model,
    made: Option<(HashMap<PortId, MacLocation>, HashMap<SegmentId, String>)>,
}

impl<'m> Names<'m> {
    fn of(model: &'m Model) -> Self {
        Self { model, made: None }
    }

    fn made(&mut self) -> &(HashMap<PortId, MacLocation>, HashMap<SegmentId, String>) {
        let model = self.model;
        self.made.get_or_insert_with(|| {
            let gateways =
                model.networks.values().map(|network| (network.host, MacLocation::Gateway));
            let endpoints =
                model.endpoints.iter().map(|(n, e)| (e.id, MacLocation::Endpoint(n.clone())));
            let uplinks = model.uplinks.iter().map(|(n, u)| (u.id, MacLocation::Uplink(n.clone())));
            let peers = model.peers.iter().map(|(n, peer)| (peer.id, MacLocation::Peer(n.clone())));
            (gateways.chain(endpoints).chain(uplinks).chain(peers).collect(), model.segments())
        })
    }

    fn place(&mut self, port: PortId) -> MacLocation {
        self.made().0.get(&port).cloned().unwrap_or(MacLocation::Gone)
    }

    fn network(&mut self, segment: SegmentId) -> String {
        self.made().1.get(&segment).cloned().unwrap_or_else(|| "-".to_owned())
    }
}

#[cfg(test)]
mod tests;
