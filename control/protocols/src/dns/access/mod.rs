//! Access control in DNS: which names an endpoint may resolve, and which addresses it has been
//! given.
//!
//! The control thread sets an endpoint's policy before the endpoint can send, and the DNS thread
//! reads it for every query. They share a lock, which no worker takes.

mod answers;
mod journal;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::clock::since_epoch;
use config::Container;
use dataplane::ids::SegmentId;
use dataplane::wire::protocol::{TCP, UDP};
use hickory_proto::op::ResponseCode;
use model::access::{EffectivePolicy, Member};
use model::objects::{Endpoint, Model};
use pipelines::tables::dns_responses::DnsResponses;
use pipelines::tables::policy::{PendingLookup, PendingLookups, ResolvedAddresses};

use super::message::Response;
use answers::Answers;

/// The endpoints whose queries are filtered or recorded. A clone refers to the same state.
#[derive(Clone, Default)]
pub struct DnsAccess(Arc<Mutex<Registry>>);

/// A query for a name that an endpoint's rules do not allow.
#[derive(Debug, Clone)]
pub struct DeniedName {
    /// The endpoint's name.
    pub endpoint: String,
    /// The name, with other characters than those of a domain escaped.
    pub name: String,
    /// The time since the Unix epoch.
    pub time: Duration,
}

/// What the switch decides for an endpoint, beyond its own policy.
#[derive(Debug, Clone, Copy, Default)]
pub struct Treatment {
    /// Whether its connections are being observed.
    pub is_observed: bool,
    /// Whether `host.cluster_dns` applies to it.
    pub has_cluster_dns: bool,
    /// Whether rules leave its container no way out, so that no name is forwarded.
    pub is_closed: bool,
}

/// The state behind [`DnsAccess`].
#[derive(Default)]
pub struct Registry {
    clients: BTreeMap<String, Client>,
    by_address: HashMap<(SegmentId, IpAddr), String>,
    by_netns: HashMap<String, BTreeSet<String>>,
    /// The outcome of the last attempt to take over the engine's resolver, by the path of the
    /// namespace.
    pub(super) interceptions: HashMap<String, Result<(), String>>,
    directory: Option<PathBuf>,
    expects_descriptions: bool,
    denied_names: Vec<DeniedName>,
    missed_names: u64,
    /// The external names that each endpoint has resolved, since the log has read them.
    resolved_names: BTreeMap<String, BTreeSet<String>>,
    /// Only unrestricted queriers have responses there, so a new client invalidates them.
    responses: Arc<DnsResponses>,
}

struct Client {
    segment: SegmentId,
    addresses: Vec<IpAddr>,
    netns: Option<String>,
    policy: EffectivePolicy,
    container: Option<Arc<Container>>,
    intercepts_engine: bool,
    has_cluster_dns: bool,
    is_closed: bool,
    /// Until when its queries wait for its identity.
    held_until: Option<Instant>,
    /// Its share of `denied_names`.
    denied_count: usize,
    answers: Answers,
    /// Set for a container of Docker Engine whose flows pass an ACL.
    lookups: Option<Arc<PendingLookups>>,
}

/// The endpoints of one container that the registry has, and what they ask of DNS together.
#[derive(Debug, Clone, Default)]
pub(super) struct Querier {
    endpoints: Vec<String>,
    /// Set for an unknown source, which may be a filtered endpoint in a network without
    /// anti-spoofing.
    is_suspect: bool,
    pub(super) is_enforced: bool,
    /// Whether one of its endpoints is [closed](Treatment::is_closed).
    pub(super) is_closed: bool,
    pub(super) has_cluster_dns: bool,
    pub(super) held_until: Option<Instant>,
    pub(super) containers: Vec<Arc<Container>>,
}

/// Where a response comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Upstream,
    /// It has reached the container without a worker, so the container can have forged it.
    Unverified,
}

impl DnsAccess {
    pub(super) fn new(responses: Arc<DnsResponses>) -> Self {
        Self(Arc::new(Mutex::new(Registry { responses, ..Registry::default() })))
    }

    /// Gives access to the state. Queries wait meanwhile.
    pub fn lock(&self) -> MutexGuard<'_, Registry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Registry {
    /// Keeps the addresses that domain rules allow in this directory, across restarts.
    pub fn store_in(&mut self, directory: &Path) {
        self.directory = Some(directory.to_owned());
    }

    /// Declares that the engine describes each of its containers soon after the container's start.
    pub const fn expect_descriptions(&mut self) {
        self.expects_descriptions = true;
    }

    /// Whether the querier's name servers are not known yet, but will be.
    pub(super) const fn awaits_name_servers(&self, querier: &Querier) -> bool {
        self.expects_descriptions && querier.held_until.is_some() && querier.containers.is_empty()
    }

    /// Adds or updates an endpoint. Returns its resolved addresses, if it has a domain rule.
    pub fn put(
        &mut self,
        model: &Model,
        endpoint: &Endpoint,
        Treatment { is_observed, has_cluster_dns, is_closed }: Treatment,
    ) -> Option<Arc<ResolvedAddresses>> {
        let name = &endpoint.spec.name;
        let member = Member::of_endpoint(model, endpoint);
        let policy = model.effective_policy(endpoint);
        let (mut answers, lookups) =
            self.take(name).map(|old| (old.answers, old.lookups)).unwrap_or_default();
        answers.set_policy(&policy, self.directory.as_ref().map(|directory| directory.join(name)));
        let resolved = answers.table();
        let has_lookups = endpoint.spec.device.is_an_engines()
            && (!policy.is_basic() || is_observed || is_closed);
        // The description has the container's name servers.
        let awaits_identity = !member.is_identified()
            && (has_lookups || policy.selects_containers() || policy.enforces_dns());
        let client = Client {
            segment: endpoint.segment,
            addresses: member.addresses().collect(),
            netns: endpoint.spec.device.netns().map(ToString::to_string),
            container: model.container(name).cloned(),
            intercepts_engine: has_lookups
                || endpoint.spec.device.is_an_engines() && has_cluster_dns,
            has_cluster_dns,
            is_closed,
            held_until: awaits_identity.then(|| Instant::now() + MAX_HOLD),
            denied_count: 0,
            answers,
            lookups: has_lookups.then(|| lookups.unwrap_or_default()),
            policy,
        };
        for address in &client.addresses {
            self.by_address.insert((client.segment, *address), name.clone());
        }
        if let Some(netns) = &client.netns {
            self.by_netns.entry(netns.clone()).or_default().insert(name.clone());
        }
        self.clients.insert(name.clone(), client);
        self.responses.invalidate();
        resolved
    }

    /// The table of the queries that pass an endpoint's rules.
    pub fn pending_lookups(&self, endpoint: &str) -> Option<Arc<PendingLookups>> {
        self.clients.get(endpoint)?.lookups.clone()
    }

    /// Forgets an endpoint and its addresses.
    pub fn remove(&mut self, endpoint: &str) {
        self.resolved_names.remove(endpoint);
        if let Some(client) = self.take(endpoint) {
            client.answers.discard();
        }
    }

    /// Whether heddle is to answer in place of the engine's resolver in the endpoint's container.
    pub fn intercepts_engine(&self, endpoint: &str) -> bool {
        self.clients
            .get(endpoint)
            .is_some_and(|client| client.intercepts_engine && client.netns.is_some())
    }

    /// Why the endpoint's container can reach the engine's resolver, although its policy forbids
    /// that.
    pub fn interception_error(&self, endpoint: &str) -> Option<String> {
        let client = self
            .clients
            .get(endpoint)
            .filter(|client| client.intercepts_engine && client.is_enforced())?;
        let outcome = self.interceptions.get(client.netns.as_ref()?);
        outcome.map_or_else(
            || Some("its namespace was not found".to_owned()),
            |result| result.clone().err(),
        )
    }

    /// Whether heddle has not found the namespace of an endpoint's container yet.
    pub fn awaits_namespace(&self, endpoint: &str) -> bool {
        let netns = self.clients.get(endpoint).and_then(|client| client.netns.as_ref());
        netns.is_some_and(|netns| !self.interceptions.contains_key(netns))
    }

    /// The names that an endpoint has resolved to an address, the latest first.
    pub fn names_of(&self, endpoint: &str, address: IpAddr) -> Vec<String> {
        self.clients
            .get(endpoint)
            .map(|client| client.answers.names_of(address))
            .unwrap_or_default()
    }

    /// The denied queries since the last call, and the number of those that were not kept.
    pub fn take_denied_names(&mut self) -> (Vec<DeniedName>, u64) {
        for denied in &self.denied_names {
            if let Some(client) = self.clients.get_mut(&denied.endpoint) {
                client.denied_count = 0;
            }
        }
        (std::mem::take(&mut self.denied_names), std::mem::take(&mut self.missed_names))
    }

    /// The external names that each endpoint has resolved since the last call, and that its rules
    /// allow.
    pub fn take_resolved_names(&mut self) -> BTreeMap<String, BTreeSet<String>> {
        std::mem::take(&mut self.resolved_names)
    }

    /// Reads what the previous process has stored since this one began, and deletes the files of
    /// unknown endpoints.
    pub fn complete_start(&mut self) {
        for client in self.clients.values_mut() {
            client.answers.load();
        }
        if let Some(directory) = &self.directory {
            journal::remove_others(directory, |name| self.clients.contains_key(name));
        }
    }

    /// Expires addresses, and compacts their files.
    pub fn maintain(&mut self) {
        let now = since_epoch().as_secs();
        for client in self.clients.values_mut() {
            client.answers.maintain(now);
        }
        self.interceptions.retain(|netns, _| self.by_netns.contains_key(netns));
    }

    /// The querier in the namespace with these paths.
    pub(super) fn querier_in<'p>(&self, paths: impl IntoIterator<Item = &'p String>) -> Querier {
        self.querier(paths.into_iter().filter_map(|path| self.by_netns.get(path)).flatten())
    }

    /// The querier with a source address. `model` may lack the newest endpoints.
    pub(super) fn querier_at(&self, model: &Model, segment: SegmentId, address: IpAddr) -> Querier {
        if self.clients.is_empty() {
            return Querier::default();
        }
        if let Some(name) = self.by_address.get(&(segment, address)) {
            return match self.clients.get(name).and_then(|client| client.netns.as_ref()) {
                Some(netns) => self.querier_in([netns]),
                None => self.querier([name].into_iter()),
            };
        }
        if let Some(owner) =
            model.address_owner(segment, &config::service::BackendTarget::Address(address, None))
        {
            return self
                .querier_in(&owner.endpoint.and_then(Endpoint::netns).map(ToString::to_string));
        }
        let is_filtered =
            |client: &Client| client.segment == segment && client.policy.enforces_dns();
        let can_spoof = model
            .networks
            .values()
            .any(|network| network.id == segment && model.allows_spoofing(network));
        Querier {
            is_suspect: can_spoof && self.clients.values().any(is_filtered),
            ..Querier::default()
        }
    }

    /// Whether a name may be forwarded.
    pub(super) fn forwards(&self, querier: &Querier, name: &str) -> bool {
        !querier.is_suspect
            && self
                .objectors(querier, name)
                .iter()
                .all(|endpoint| self.clients[*endpoint].policy.is_audit())
    }

    /// Whether a rule allows something to a name.
    pub(super) fn has_rule_for(&self, querier: &Querier, name: &str) -> bool {
        let mut clients = querier.endpoints.iter().filter_map(|name| self.clients.get(name));
        clients.any(|client| client.policy.rule_for_name(name).is_some_and(|rule| rule.allows))
    }

    /// Logs an external name if the rules do not allow it.
    pub(super) fn log_if_denied(&mut self, querier: &Querier, name: &str) {
        let Some(&endpoint) = self.objectors(querier, name).first() else { return };
        match self.clients.get_mut(endpoint) {
            Some(client) if client.denied_count < MAX_LOGGED_NAMES => {
                client.denied_count += 1;
                self.denied_names.push(DeniedName {
                    endpoint: endpoint.clone(),
                    name: name.to_owned(),
                    time: since_epoch(),
                });
            }
            _ => self.missed_names += 1,
        }
    }

    /// Notes an external name that exists, if the rules allow it.
    pub(super) fn log_if_resolved(&mut self, querier: &Querier, name: &str, response: &Response) {
        if response.code != ResponseCode::NoError || !self.objectors(querier, name).is_empty() {
            return;
        }
        for endpoint in &querier.endpoints {
            let names = self.resolved_names.entry(endpoint.clone()).or_default();
            if names.len() < MAX_LOGGED_NAMES {
                names.insert(name.to_owned());
            }
        }
    }

    /// Lets a query over UDP pass the rules of each endpoint that does not deny the server's address.
    pub(super) fn begin_lookups(
        &self,
        querier: &Querier,
        server: IpAddr,
        query: &[u8],
    ) -> Vec<PendingLookup> {
        let tables = self.lookup_tables(querier, server, UDP);
        tables.filter_map(|table| table.begin(server, query)).collect()
    }

    /// The same over TCP.
    pub(super) fn begin_stream_lookups(
        &self,
        querier: &Querier,
        server: IpAddr,
        local_port: u16,
        query: &[u8],
    ) -> Vec<PendingLookup> {
        let tables = self.lookup_tables(querier, server, TCP);
        tables.filter_map(|table| table.begin_stream(server, local_port, query)).collect()
    }

    fn lookup_tables(
        &self,
        querier: &Querier,
        server: IpAddr,
        protocol: u8,
    ) -> impl Iterator<Item = &Arc<PendingLookups>> {
        let clients = querier.endpoints.iter().filter_map(|endpoint| self.clients.get(endpoint));
        let permitted =
            clients.filter(move |client| !client.policy.denies_name_server(server, protocol));
        permitted.filter_map(|client| client.lookups.as_ref())
    }

    /// Records the addresses of a response. Call it before that is sent.
    pub(super) fn record(
        &mut self,
        querier: &Querier,
        name: &str,
        response: &Response,
        source: Source,
    ) {
        for endpoint in &querier.endpoints {
            if let Some(client) = self.clients.get_mut(endpoint) {
                client.answers.record(name, response, source, since_epoch().as_secs());
            }
        }
    }

    /// The querier's endpoints whose policies forbid a name. There are none if a rule of any of
    /// them allows it.
    fn objectors<'q>(&self, querier: &'q Querier, name: &str) -> Vec<&'q String> {
        let mut objectors = Vec::new();
        for endpoint in &querier.endpoints {
            let Some(Client { policy, answers, is_closed, .. }) = self.clients.get(endpoint) else {
                continue;
            };
            match policy
                .rule_for_name(name)
                .or_else(|| policy.rule_for_name(answers.alias_of(name)?))
            {
                Some(rule) if rule.allows => return Vec::new(),
                None if !policy.filters_dns() && !is_closed => {}
                _ => objectors.push(endpoint),
            }
        }
        objectors
    }

    fn querier<'n>(&self, endpoints: impl Iterator<Item = &'n String>) -> Querier {
        let mut querier = Querier::default();
        for (name, client) in endpoints.filter_map(|name| self.clients.get_key_value(name)) {
            querier.endpoints.push(name.clone());
            querier.is_enforced |= client.is_enforced();
            querier.is_closed |= client.is_closed;
            querier.has_cluster_dns |= client.has_cluster_dns;
            querier.held_until = querier.held_until.max(client.held_until);
            querier.containers.extend(client.container.clone());
        }
        querier
    }

    fn take(&mut self, endpoint: &str) -> Option<Client> {
        let client = self.clients.remove(endpoint)?;
        for key in client.addresses.iter().map(|address| (client.segment, *address)) {
            if self.by_address.get(&key).is_some_and(|owner| owner == endpoint) {
                self.by_address.remove(&key);
            }
        }
        if let Some(netns) = &client.netns
            && let Some(endpoints) = self.by_netns.get_mut(netns)
        {
            endpoints.remove(endpoint);
            if endpoints.is_empty() {
                self.by_netns.remove(netns);
            }
        }
        Some(client)
    }
}

impl Client {
    /// Whether heddle must resolve its external names itself.
    fn is_enforced(&self) -> bool {
        self.policy.enforces_dns() || self.is_closed && !self.policy.is_audit()
    }
}

impl Querier {
    /// Whether access control has nothing to do for its queries.
    pub(super) fn is_unrestricted(&self) -> bool {
        self.endpoints.is_empty() && !self.is_suspect
    }
}

/// A name in lower case and without the final dot. Bytes that no domain has, such as a dot within a
/// label, are written as `\DDD`.
pub(super) fn name_text(name: &hickory_proto::rr::Name) -> String {
    let mut text = String::with_capacity(name.len());
    for label in name.iter() {
        if !text.is_empty() {
            text.push('.');
        }
        for byte in label {
            if byte.is_ascii_alphanumeric() || b"_-".contains(byte) {
                text.push(byte.to_ascii_lowercase().into());
            } else {
                text.push_str(&format!("\\{byte:03}"));
            }
        }
    }
    text
}

/// How long after a container's start its queries wait for its identity. It is shorter than the
/// retry interval of musl's resolver.
const MAX_HOLD: Duration = Duration::from_secs(2);
/// The denied names of each endpoint, and its resolved ones, between two reads of the log.
const MAX_LOGGED_NAMES: usize = 256;
