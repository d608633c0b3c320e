//! `/v1/observe`: streams the connection log as JSON lines. While a client follows it, the
//! endpoints that it selects are logged even if they have no rules.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daemon::Daemon;
use diagnostics::connections::LogLine;
use hyper::body::Bytes;
use switch::access::log::{Connection, EndpointFilter, Verdict};
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::{Instant, timeout};

use crate::response::{ApiResponse, NDJSON_TYPE, Reply};
use crate::{Api, CLIENT_TIMEOUT, query};

pub(crate) const MAX_OBSERVERS: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The control thread does other work after this many lines.
const CHUNK_LINES: usize = 256;

/// The entries that a client wants.
struct Selection {
    endpoints: EndpointFilter,
    port: Option<u16>,
    is_only_denied: bool,
}

struct Stream {
    daemon: Rc<RefCell<Daemon>>,
    selection: Selection,
    sender: Sender<Bytes>,
    /// The log's counts of entries and of missed ones, as far as they have been sent.
    entry_count: u64,
    missed: u64,
}

impl Api {
    pub(crate) fn observe(&self, query: Option<&str>) -> Reply {
        let selection = Selection {
            endpoints: endpoint_filter(query),
            port: query::parse_number(query, "port")?,
            is_only_denied: query::param(query, "denied").is_some_and(|text| text == "true"),
        };
        let duration =
            Duration::from_secs(query::parse_number(query, "seconds")?.unwrap_or(u32::MAX).into());
        let permit = Arc::clone(&self.observer_slots).try_acquire_owned();
        let permit = permit.map_err(|_| {
            ApiResponse::conflict(format!("{MAX_OBSERVERS} clients observe already"))
        })?;
        let mut daemon = self.daemon.borrow_mut();
        let switch = daemon.switch_mut();
        switch.plane.sweep_flows();
        switch.read_connections();
        if !duration.is_zero() {
            switch.begin_observation(&selection.endpoints).map_err(ApiResponse::internal)?;
        }
        let log = switch.access.connection_log();
        let recent = log
            .snapshot()
            .into_iter()
            .filter(|entry| selection.matches(entry))
            .map(LogLine::Connection)
            .collect();
        let (sender, client) = channel(4);
        let mut stream = Stream {
            daemon: Rc::clone(&self.daemon),
            selection,
            sender,
            entry_count: log.entry_count(),
            missed: log.missed(),
        };
        tokio::task::spawn_local(async move {
            let is_reading = stream.send(recent).await;
            if !duration.is_zero() {
                stream
                    .follow(Instant::now() + if is_reading { duration } else { Duration::ZERO })
                    .await;
            }
            drop(permit);
        });
        Ok(ApiResponse::stream(NDJSON_TYPE, client))
    }

    pub(crate) fn observed_summary(&self, query: Option<&str>) -> Reply {
        let max_age =
            query::parse_number(query, "since")?.map_or(Duration::MAX, Duration::from_secs);
        let mut daemon = self.daemon.borrow_mut();
        let switch = daemon.switch_mut();
        switch.plane.sweep_flows();
        switch.read_connections();
        Ok(ApiResponse::ok(
            switch.access.connection_log().summary(&endpoint_filter(query), max_age),
        ))
    }
}

impl Stream {
    /// Sends new entries until `end` or until the client leaves, and then ends the observation.
    async fn follow(&mut self, end: Instant) {
        while Instant::now() < end && timeout(POLL_INTERVAL, self.sender.closed()).await.is_err() {
            let lines = self.new_lines();
            if !self.send(lines).await {
                break;
            }
        }
        if let Err(error) = self.daemon.borrow_mut().end_observation(&self.selection.endpoints) {
            tracing::error!(%error, "cannot end an observation");
        }
        let lines = self.new_lines();
        self.send(lines).await;
    }

    fn new_lines(&mut self) -> Vec<LogLine> {
        let daemon = self.daemon.borrow();
        let log = daemon.switch().access.connection_log();
        let entries = log.entries_after(self.entry_count);
        let overwritten = log.entry_count() - self.entry_count - entries.len() as u64;
        let missed = overwritten + log.missed() - self.missed;
        self.entry_count = log.entry_count();
        self.missed = log.missed();
        let entries =
            entries.filter(|entry| self.selection.matches(entry)).cloned().map(LogLine::Connection);
        (missed > 0).then_some(LogLine::Missed { missed }).into_iter().chain(entries).collect()
    }

    /// Returns whether the client is still reading.
    async fn send(&self, lines: Vec<LogLine>) -> bool {
        for lines in lines.chunks(CHUNK_LINES) {
            let mut chunk = Vec::new();
            for line in lines {
                // Writing these types to memory cannot fail.
                _ = serde_json::to_writer(&mut chunk, line);
                chunk.push(b'\n');
            }
            if self.sender.send_timeout(chunk.into(), CLIENT_TIMEOUT).await.is_err() {
                return false;
            }
            tokio::task::yield_now().await;
        }
        true
    }
}

impl Selection {
    fn matches(&self, Connection { at, relation, .. }: &Connection) -> bool {
        (!self.is_only_denied || relation.verdict != Verdict::Allowed)
            && (self.port.is_none() || self.port == relation.port)
            && self.endpoints.matches(at)
    }
}

fn endpoint_filter(query: Option<&str>) -> EndpointFilter {
    EndpointFilter {
        project: query::param(query, "project"),
        name: query::param(query, "name"),
        network: query::param(query, "network"),
    }
}
