//! `show dns`: the DNS names of all networks, and query and cache counters.

use std::net::IpAddr;

use protocols::dns::{self, Counters};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::Table;

/// The body of `/v1/dns`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct View {
    /// Names, sorted by network and name, up to the limit.
    pub names: Vec<Name>,
    /// Whether there are names beyond the limit.
    pub more: bool,
    /// Query counters since heddle started.
    pub questions: Questions,
    /// Upstream responses in the cache.
    pub cached: usize,
    /// Queries in flight to upstream resolvers.
    pub under_way: usize,
    /// Containers in which heddle listens on 127.0.0.11.
    pub containers: usize,
}

/// A DNS name in a network. A name with several owners is listed once per owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Name {
    /// The network's name.
    pub network: String,
    /// The name, in lower case.
    pub name: String,
    /// The addresses that it resolves to.
    pub addresses: Vec<IpAddr>,
}

/// DNS query counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Questions {
    /// Queries received.
    pub received: u64,
    /// Queries answered from heddle's own records.
    pub own: u64,
    /// Queries answered from the cache.
    pub cached: u64,
    /// Queries forwarded to upstream resolvers.
    pub forwarded: u64,
    /// Queries for which no upstream resolver returned an answer.
    pub failed: u64,
    /// Malformed or unsupported queries.
    pub refused: u64,
    /// Queries rejected because too many were in flight.
    pub crowded: u64,
    /// Responses that could not be sent.
    pub lost: u64,
    /// Upstream responses that matched no query.
    pub strange: u64,
}

impl View {
    /// Builds the view, with at most `limit` names.
    pub fn of(switch: &Switch, limit: usize) -> Self {
        let mut entries = dns::list(switch.inventory.objects());
        let to_row = |(network, name, addresses)| Name { network, name, addresses };
        let mut names: Vec<Name> = entries.by_ref().take(limit).map(to_row).collect();
        names.sort();
        let counters = switch.plane.dns_server().counters();
        let [cached, under_way, containers] = counters.now();
        let questions = counters.into();
        Self { names, more: entries.next().is_some(), questions, cached, under_way, containers }
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        self.table().to_string()
    }

    pub(super) fn table(&self) -> Table {
        let table = Table::builder(&self.names, "no names")
            .left("network", |row| &row.network)
            .left("name", |row| &row.name)
            .left("addresses", |row| {
                Vec::from_iter(row.addresses.iter().map(IpAddr::to_string)).join(" ")
            })
            .internal_if(|row| {
                super::is_internal(&row.name) || config::container::has_generated_name(&row.name)
            })
            .build();
        let limit_note = if self.more { "and more; raise --limit to show them\n" } else { "" };
        let Questions { received, own, cached, forwarded, failed, refused, crowded, lost, strange } =
            self.questions;
        let cache_len = self.cached;
        let under_way = self.under_way;
        let containers = self.containers;
        table.with_footer(format!(
            "{limit_note}\n{received} queries: {own} answered by heddle, {cached} from the cache, \
             {forwarded} forwarded\n{failed} failed, {refused} refused, {crowded} over the limit, \
             {lost} responses lost, {strange} mismatched responses\n{cache_len} responses cached, \
             {under_way} queries in flight, 127.0.0.11 in {containers} containers\n"
        ))
    }
}

impl From<&Counters> for Questions {
    fn from(counters: &Counters) -> Self {
        let [repeated_own, repeated_cached] = counters.repeated();
        Self {
            received: counters.questions.read() + repeated_own + repeated_cached,
            own: counters.own.read() + repeated_own,
            cached: counters.cached.read() + repeated_cached,
            forwarded: counters.forwarded.read(),
            failed: counters.failed.read(),
            refused: counters.refused.read(),
            crowded: counters.crowded.read(),
            lost: counters.lost.read(),
            strange: counters.strange.read(),
        }
    }
}
