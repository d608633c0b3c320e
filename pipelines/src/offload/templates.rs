//! Templates: decisions for every source port of one client, from which the kernel creates the
//! flows of new TCP connections. Those then need no miss, and conntrack learns of them from the next
//! sweep.
//!
//! Conntrack changes a source port where two connections would look the same to their server. The
//! kernel cannot, so a client has a template only while it reaches that server in a single way.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;

use dataplane::flows::{Admission, Decision, Entry, Fields, Table};
use dataplane::time::{Nanos, Tick};
use dataplane::wire::protocol::TCP;

use super::devices::Devices;
use super::flags::{REQUEST, UNTRACKED};
use super::restore::{balanced, socket};
use crate::packet::address::{Address, Socket};
use crate::tables::Tables;
use crate::tables::conntrack::{self, Connection};

/// The misses between two sweeps for which a client gets a template.
const MIN_CONNECTIONS: usize = 4;
const MAX_TEMPLATES: usize = 256;
/// The shortest time between two scans of conntrack.
const SCAN_INTERVAL_NS: u64 = Nanos::SECOND.0;

/// The sweeper's record of the templates.
#[derive(Default)]
pub(super) struct Templates {
    active: Vec<Template>,
    /// By the fields of a possible template: one of its new flows, and their number.
    candidates: HashMap<Fields, (Decision, usize)>,
    next_scan: Nanos,
}

#[derive(Clone, Copy)]
struct Template {
    request: Decision,
    /// `None` if replies have a flow for any ports.
    reply: Option<Decision>,
    /// The request's destination, as conntrack has it.
    service: Socket,
}

impl Templates {
    /// Counts a flow that the sweeper sees for the first time.
    pub(super) fn consider(&mut self, entry: Entry<'_>, decision: &Decision) {
        if entry.is_live() && entry.notes().flags.load(Relaxed) & (REQUEST | UNTRACKED) == REQUEST {
            self.candidates
                .entry(decision.matched.any_source_port())
                .or_insert((*decision, 0))
                .1 += 1;
        }
    }

    /// Ends a sweep: creates the templates that it has found a use for, and shares the free slots
    /// out among all.
    pub(super) fn renew(
        &mut self,
        table: &Table,
        world @ (_, devices): (&Tables, &Devices),
        connections: &conntrack::Table,
        now: Nanos,
    ) {
        self.active.extract_if(.., |one| !one.is_whole(table)).for_each(|one| one.revoke(table));
        let candidates = std::mem::take(&mut self.candidates).into_values();
        let busy =
            candidates.filter(|(_, count)| *count >= MIN_CONNECTIONS && now >= self.next_scan);
        let possible = busy.filter_map(|(request, _)| Template::of(table, world, request));
        // Workers revoke a template for a conflict that arises after it is in the table.
        let inserted = possible.filter(|template| template.insert(table));
        let mut new: Vec<_> = inserted.take(MAX_TEMPLATES - self.active.len()).collect();
        if !new.is_empty() {
            let conflicts = conflicts(&new, connections, now.tick());
            let refused = new.extract_if(.., |one| conflicts.contains(&one.request.matched));
            refused.for_each(|one| one.revoke(table));
            self.active.append(&mut new);
            self.next_scan = Nanos(now.0 + SCAN_INTERVAL_NS);
        }
        for Template { request: Decision { matched, result, .. }, .. } in &self.active {
            let [from, to] = [matched, result].map(|end| devices.room_for_connections(end.device));
            table.get(matched).inspect(|entry| entry.grant(from.min(to) / self.active.len()));
        }
    }
}

impl Template {
    /// The template of a request's flow, if its source port does not matter.
    fn of(
        table: &Table,
        world @ (tables, devices): (&Tables, &Devices),
        request @ Decision { matched, result, .. }: Decision,
    ) -> Option<Self> {
        let has_no_policy = |end: Fields| {
            devices.find(end.device).is_some_and(|own| tables.port(own.port).policy.is_none())
        };
        let keeps_source = matched.sockets()[0] == result.sockets()[0];
        (keeps_source && has_no_policy(matched) && has_no_policy(result)).then_some(())?;
        let service = if request.translates() {
            let (connection, service) = balanced(world, &request)?;
            service.takes_only(&connection).then_some(connection.service)?
        } else {
            socket(matched.sockets()[1])
        };
        let reply = result.reversed();
        let reply = table.find(&reply, table.hash(&reply))?.decision();
        let is_symmetric = reply.result.reversed() == matched;
        let reply = match reply.matched.has_ports() {
            true if is_symmetric => Some(reply.map(Fields::any_destination_port)),
            false if !request.translates() => None,
            _ => return None,
        };
        Some(Self { request: request.map(Fields::any_source_port), reply, service })
    }

    fn keys(&self) -> impl Iterator<Item = Fields> {
        [Some(self.request), self.reply].into_iter().flatten().map(|half| half.matched)
    }

    /// Adds it without credit, unless the table has one of its keys.
    fn insert(&self, table: &Table) -> bool {
        if self.keys().any(|key| table.get(&key).is_some()) {
            return false;
        }
        let admission = self.reply.map_or(Admission::Template, |_| Admission::TemplateWithReply);
        let is_inserted = table.insert(&self.request, admission, REQUEST | UNTRACKED)
            && self.reply.is_none_or(|reply| table.insert(&reply, Admission::Template, UNTRACKED));
        if !is_inserted {
            self.revoke(table);
        }
        is_inserted
    }

    fn is_whole(&self, table: &Table) -> bool {
        self.keys().all(|key| table.get(&key).is_some())
    }

    fn revoke(&self, table: &Table) {
        self.keys().filter_map(|key| table.get(&key)).for_each(|entry| entry.retire());
    }
}

/// The keys of the templates whose client has a connection that they would decide differently.
fn conflicts(templates: &[Template], connections: &conntrack::Table, now: Tick) -> HashSet<Fields> {
    let mut by_end = HashMap::<(Address, Socket), Vec<_>>::new();
    for Template { request, service, .. } in templates {
        let [client, server] = request.result.sockets().map(socket);
        for end in [*service, server] {
            by_end.entry((client.address, end)).or_default().push((
                request.matched,
                *service,
                server,
            ));
        }
    }
    let mut conflicts = HashSet::new();
    for (connection, _) in connections.iter(now).filter(|(one, _)| one.protocol == TCP) {
        let Connection { client, source, service, backend, .. } = connection;
        // An SNAT connection has its endpoint as the backend, and the server as the client.
        let ends =
            [(client.address, service), (client.address, backend), (backend.address, client)];
        let related = ends.iter().filter_map(|end| by_end.get(end)).flatten();
        let others =
            related.filter(|one| (one.1, one.2, client.port) != (service, backend, source));
        conflicts.extend(others.map(|one| one.0));
    }
    conflicts
}
