//! The totals of similar connections, for each endpoint that is or was logged. They outlast the
//! entries of the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::record::{Attachment, EndpointFilter, Relation, Verdict};

/// The body of `/v1/observe/summary`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Summary {
    /// The endpoints, also those without a connection.
    pub endpoints: Vec<EndpointSummary>,
}

/// What one endpoint has logged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointSummary {
    /// The endpoint.
    pub at: Arc<Attachment>,
    /// Its kinds of connections.
    pub rows: Vec<SummaryRow>,
    /// The connections and denied packets that are in no row, because a limit was reached.
    pub missed: u64,
}

/// Similar connections of one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SummaryRow {
    /// What they have in common.
    #[serde(flatten)]
    pub relation: Arc<Relation>,
    /// Their number.
    pub connections: u64,
    /// The bytes of both directions.
    pub bytes: u64,
    /// When the first one was logged, in milliseconds since the Unix epoch; 0 before version 0.6.0.
    #[serde(default)]
    pub first_ms: u64,
    /// When the last one began or had traffic, in milliseconds since the Unix epoch.
    pub last_ms: u64,
}

#[derive(Default)]
pub(super) struct Totals {
    endpoints: BTreeMap<String, EndpointTotals>,
    /// The endpoints that are no longer logged, oldest first.
    ended: VecDeque<String>,
    row_count: usize,
    /// By network, whether they are outgoing, and verdict.
    pub(super) connection_counts: BTreeMap<String, BTreeMap<(bool, Verdict), u64>>,
}

struct EndpointTotals {
    at: Arc<Attachment>,
    network: String,
    rows: BTreeMap<Arc<Relation>, SummaryRow>,
    missed: u64,
    ended_ms: Option<u64>,
}

impl Totals {
    pub(super) fn begin(&mut self, at: &Arc<Attachment>, network: &str) {
        let old = self.endpoints.remove(&at.endpoint);
        if old.as_ref().is_some_and(|old| old.ended_ms.is_some()) {
            self.ended.retain(|name| *name != at.endpoint);
        }
        let (rows, missed) = old.map(|old| (old.rows, old.missed)).unwrap_or_default();
        let totals = EndpointTotals {
            at: Arc::clone(at),
            network: network.to_owned(),
            rows,
            missed,
            ended_ms: None,
        };
        self.endpoints.insert(at.endpoint.clone(), totals);
        self.connection_counts.entry(network.to_owned()).or_default();
    }

    pub(super) fn end(&mut self, endpoint: &str, now_ms: u64) {
        if let Some(totals) = self.endpoints.get_mut(endpoint) {
            totals.ended_ms = Some(now_ms);
            self.ended.push_back(endpoint.to_owned());
        }
        if self.ended.len() > MAX_ENDED {
            self.forget_oldest();
        }
    }

    pub(super) fn add_missed(&mut self, endpoint: &str, count: u64) {
        if let Some(totals) = self.endpoints.get_mut(endpoint) {
            totals.missed += count;
        }
    }

    pub(super) fn add(&mut self, endpoint: &str, new: SummaryRow) {
        if self.row_count >= MAX_ROWS {
            self.forget_oldest();
        }
        let Some(totals) = self.endpoints.get_mut(endpoint) else { return };
        if let Some(counts) = self.connection_counts.get_mut(&totals.network)
            && !new.relation.is_allowed_lookup()
        {
            *counts.entry((new.relation.is_outgoing, new.relation.verdict)).or_default() +=
                new.connections;
        }
        // A scan or a series of names leaves room for the connections that rules are made
        // from.
        let limit = if new.relation.verdict == Verdict::Denied || new.relation.is_allowed_lookup() {
            MAX_ENDPOINT_ROWS / 2
        } else {
            MAX_ENDPOINT_ROWS
        };
        if let Some(row) = totals.rows.get_mut(&new.relation) {
            row.connections += new.connections;
            row.bytes += new.bytes;
            row.last_ms = row.last_ms.max(new.last_ms);
        } else if totals.rows.len() < limit && self.row_count < MAX_ROWS {
            self.row_count += 1;
            totals.rows.insert(Arc::clone(&new.relation), new);
        } else {
            totals.missed += new.connections;
        }
    }

    pub(super) fn summary(&self, filter: &EndpointFilter, since_ms: u64) -> Summary {
        let is_selected = |totals: &&EndpointTotals| {
            filter.matches(&totals.at) && totals.ended_ms.is_none_or(|end| end >= since_ms)
        };
        let endpoints = self.endpoints.values().filter(is_selected).map(|totals| EndpointSummary {
            at: Arc::clone(&totals.at),
            rows: totals.rows.values().filter(|row| row.last_ms >= since_ms).cloned().collect(),
            missed: totals.missed,
        });
        Summary { endpoints: endpoints.collect() }
    }

    fn forget_oldest(&mut self) {
        let Some(oldest) = self.ended.pop_front().and_then(|name| self.endpoints.remove(&name))
        else {
            return;
        };
        self.row_count -= oldest.rows.len();
        if self.endpoints.values().all(|totals| totals.network != oldest.network) {
            self.connection_counts.remove(&oldest.network);
        }
    }
}

const MAX_ENDED: usize = 1024;
const MAX_ENDPOINT_ROWS: usize = 1024;
const MAX_ROWS: usize = 32_768;
