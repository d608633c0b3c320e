//! Derives [service flows](dataplane::flows::ServiceFlow) from offloaded TCP connections, so that
//! the same client's later connections to that server's port need no worker. Any table change or
//! DNS response that can affect a service flow revokes it.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::fence;

use dataplane::flows::{
    Backends, Decision, Fields, ServiceFlow, ServiceTable, StateMachine, Table,
};
use dataplane::time::Nanos;
use dataplane::wire::protocol::TCP;

use super::acl_rows::{AclRows, Verdicts};
use super::balancer::direction_of;
use super::devices::Devices;
use super::lasting::LastingConnections;
use super::learned::LearnedMacs;
use super::published::{PublishedRows, PublishedSample, may_be_published};
use super::sample::{Context, Sample};
use crate::context::state::WorkerState;
use crate::packet::address::Socket;
use crate::tables::Tables;
use crate::tables::conntrack::{Connection, IdleTimeout, Lookup, Target};
use crate::tables::maps::Neighbor;
use crate::tables::services::{Direction, Listener, Service};

/// Installs service flows. It is part of the [`Sweeper`](super::Sweeper).
#[derive(Default)]
pub(super) struct ServiceFlows {
    /// `None` until the tc programs can use a conntrack table.
    service_table: Option<ServiceTable>,
    /// The number of connections of a kind that service flows support, which workers have handled
    /// because the tc programs lacked the NAT table, the ACL table, and the NAT table on LANs.
    pub(super) missed_connections: [u64; 3],
    acl_rows: AclRows,
    pub(super) published_rows: PublishedRows,
    lasting: LastingConnections,
    /// Whether a flow with ACL rows has left the table since the last sweep.
    pub(super) has_unused_rows: bool,
    /// For each service flow that new connections since the last sweep would need: one of those
    /// connections, and their number.
    samples: HashMap<Decision, (Fields, u64)>,
    /// The same for the flows of a balancer on a LAN, in either direction.
    lan_samples: HashMap<Decision, (Fields, u64)>,
    /// The service and the port of each Maglev table in the kernel.
    maglev_services: [Option<(Arc<Service>, u16)>; ServiceTable::MAGLEV_TABLES],
}

impl ServiceFlows {
    pub(super) const fn service_table(&self) -> Option<&ServiceTable> {
        self.service_table.as_ref()
    }

    /// The flows of the previous table must have been revoked.
    pub(super) fn set_service_table(&mut self, table: ServiceTable, state: &WorkerState) {
        self.report_connections(state);
        let missed_connections = self.missed_connections;
        *self = Self { service_table: Some(table), missed_connections, ..Self::default() };
    }

    pub(super) fn report_connections(&mut self, state: &WorkerState) {
        if let Some(services) = &self.service_table {
            self.acl_rows.report(services, state, &mut self.lasting);
        }
    }

    /// Keeps a newly offloaded flow as a sample, if it belongs to one connection.
    pub(super) fn add_sample(&mut self, tables: &Tables, devices: &Devices, decision: Decision) {
        let Decision { matched, .. } = decision;
        let keeps_client = matched.sockets()[0] == decision.result.sockets()[0];
        let (samples, flow) = if !matched.has_ports() {
            return;
        } else if devices.is_balanced_on_lan(tables, &decision) {
            let is_reply = matches!(direction_of(tables, devices, &matched), Direction::Reply);
            (&mut self.lan_samples, without_client_port(decision, is_reply.into()))
        } else if matched.protocol != TCP {
            return;
        } else if keeps_client && may_be_published(&matched) {
            (&mut self.samples, decision.map(|fields| fields.without_end(0)))
        } else {
            (&mut self.samples, without_client_port(decision, 0))
        };
        let (latest, count) = samples.entry(flow).or_insert((matched, 1));
        // A repeated SYN installs the same flow again.
        (*latest, *count) = (matched, *count + u64::from(*latest != matched));
    }

    /// Ends a sweep of the flow table. `clock` is the time of `CLOCK_MONOTONIC`.
    pub(super) fn finish_sweep(&mut self, mut context: Context<'_>, clock: Nanos) {
        self.report_connections(context.state);
        if let Some(services) = &self.service_table {
            services.set_time(context.state.now, clock);
        }
        if std::mem::take(&mut self.has_unused_rows) {
            self.acl_rows.free_unused(context.table);
        }
        self.lasting.install(&mut context);
        self.install(context);
    }

    /// Installs service flows for the samples collected since the last call.
    fn install(&mut self, mut context: Context<'_>) {
        let samples = std::mem::take(&mut self.samples);
        let lan_samples = std::mem::take(&mut self.lan_samples);
        if samples.is_empty() && lan_samples.is_empty() || context.table.is_traced() {
            return;
        }
        let generation = context.state.connections.revocation_generation();
        let mut excluded_segments = HashSet::new();
        for (fields, count) in lan_samples.into_values() {
            if let Some(sample) = context.build_balancer_sample(fields, count) {
                self.install_published(&context, &sample, count);
            }
        }
        for (fields, count) in samples.into_values() {
            if may_be_published(&fields) {
                if let Some(sample) = context.build_published_sample(fields) {
                    self.install_published(&context, &sample, count);
                }
                continue;
            }
            let Some(sample) = context.build_sample(fields, count) else { continue };
            let Some(service_table) = self.table_for(sample.needed_tables(), count) else {
                continue;
            };
            if let Some(services) = sample.services
                && excluded_segments.insert(sample.segment)
            {
                let ports = (0..=u16::MAX)
                    .filter(|port| context.state.may_be_backend_port(services, *port));
                for port in ports {
                    service_table.exclude_port(port);
                }
            }
            self.install_sample(&context, &sample);
        }
        // A worker may have added a return path meanwhile and missed the new flows when it revoked,
        // so check the generation again.
        fence(SeqCst);
        if context.state.connections.revocation_generation() != generation {
            context.table.retire_service_flows();
        }
    }

    /// The service table, if the tc programs have the conntrack tables that a sample needs.
    /// Otherwise its `count` connections are missed.
    fn table_for(&mut self, needed: [bool; 3], count: u64) -> Option<&ServiceTable> {
        let table = self.service_table.as_ref();
        let present =
            table.map_or([false; 3], |it| [it.has_nat(), it.acls().is_some(), it.has_lans()]);
        let lacking = [0, 1, 2].map(|index| needed[index] && !present[index]);
        for (missed, is_lacking) in self.missed_connections.iter_mut().zip(lacking) {
            *missed += count * u64::from(is_lacking);
        }
        table.filter(|_| lacking == [false; 3])
    }

    fn install_sample(&mut self, context: &Context<'_>, sample: &Sample<'_>) -> Option<()> {
        let Sample { request, reply, verdicts, flags, .. } = sample;
        if let Some(verdict) = verdicts.iter().flatten().next() {
            let parameters = context.state.flows.kernel_parameters(&verdict.entry, false);
            self.service_table.as_ref()?.set_acl_conntrack(parameters);
        }
        let [request_kinds, reply_kinds] = match sample.is_tracked {
            true => self.prepare_nat(context, sample)?,
            false => [(ServiceFlow::Stateless, None); 2],
        };
        let [client_verdict, server_verdict] = verdicts.clone();
        // Install the reply direction first, so that it is ready for the first SYN-ACK.
        let directions = [
            (without_client_port(*reply, 1), reply_kinds, &[server_verdict, client_verdict]),
            (without_client_port(*request, 0), request_kinds, verdicts),
        ];
        for (flow, (forwarding, lookup), verdicts) in directions {
            self.insert(context, &flow, forwarding, verdicts, *flags)?;
            if let Some(lookup) = lookup {
                self.insert(context, &flow, lookup, &[None, None], *flags)?;
            }
        }
        Some(())
    }

    /// Installs the flows of a published port or a balancer for one backend. Those for any client
    /// count against no port's quota, which a flood of connections exhausts just when they are
    /// needed. The rows limit their number for a published port, and the next hops for a balancer.
    fn install_published(
        &mut self,
        context: &Context<'_>,
        sample: &PublishedSample<'_>,
        count: u64,
    ) -> Option<()> {
        let PublishedSample { request, reply, entry, balanced, is_on_lan } = *sample;
        let Context { table, tables, devices, .. } = *context;
        let machine = request.1.state_machine();
        let parameters = context
            .state
            .connections
            .kernel_parameters(&entry, machine == StateMachine::DirectRouting);
        self.table_for([!is_on_lan, false, is_on_lan], count)?.set_conntrack(machine, parameters);
        let only_backend = Backends::One(entry.backend.into());
        let backends = match balanced {
            Some(service) => self.backend_choice(table, service, &entry)?,
            None => only_backend,
        };
        // Install the reply direction first, so that it is ready for the first SYN-ACK.
        let reply = reply.map(|(flow, row)| {
            let selector =
                if flow.matched.tunnel().is_some() { entry.backend } else { entry.service };
            (flow, row, selector, if is_on_lan { entry.mac_word() } else { 0 }, only_backend, 1)
        });
        let request = (request.0, request.1, entry.backend, 0, backends, 0);
        for (flow, row, selector, last_word, backends, client) in reply.into_iter().chain([request])
        {
            let row = self.published_rows.find_or_insert(
                table,
                self.service_table.as_ref()?,
                &row,
                entry,
            )?;
            let tracked =
                ServiceFlow::PublishedTracked { row, selector: selector.into(), last_word };
            let lookup = ServiceFlow::PublishedLookup { row, backends };
            let flags = LearnedMacs::of(tables, devices, &flow).flags(tables);
            for (flow, kind) in [(flow, tracked), (flow.map(|end| end.without_end(client)), lookup)]
            {
                if is_on_lan && !sample.request.0.matched.has_wildcard_address() {
                    self.insert(context, &flow, kind, &[None, None], flags)?;
                } else if !table.has_service_flow(&flow.matched, kind)
                    && !table.insert_service_flow(&flow, kind, flags)
                {
                    return None;
                }
            }
        }
        Some(())
    }

    /// Installs a service flow unless it exists. `None` if there is no room.
    fn insert(
        &mut self,
        Context { table, devices, .. }: &Context<'_>,
        decision: &Decision,
        kind: ServiceFlow,
        verdicts: &Verdicts,
        flags: u64,
    ) -> Option<()> {
        let from = devices.find(decision.matched.device)?.port;
        if table.has_service_flow(&decision.matched, kind) {
            return Some(());
        }
        let is_inserted = match verdicts {
            _ if !devices.has_free_slot(table, from) => false,
            [None, None] => table.insert_service_flow(decision, kind, flags),
            _ => {
                let acls = self.service_table.as_ref()?.acls()?;
                self.acl_rows.insert(table, acls, decision, kind, verdicts, flags).is_some()
            }
        };
        is_inserted.then(|| devices.take_slot(from))
    }

    /// Gives the tc programs what they need to add a sample's NAT entries. Returns, for requests
    /// and for replies, the kind of the flow that forwards them and of the one that selects it.
    fn prepare_nat(
        &mut self,
        context: &Context<'_>,
        &Sample { request, segment, services, .. }: &Sample<'_>,
    ) -> Option<[(ServiceFlow, Option<ServiceFlow>); 2]> {
        let [client, service] = request.matched.sockets();
        let [source, backend] = request.result.sockets();
        let vip_service = services?.find(Listener { protocol: TCP, socket: service.into() });
        let (mac, idle) = match vip_service {
            Some(balanced) => (balanced.backend_at(backend.into())?.mac, balanced.settings().idle),
            None => (request.matched.mac_addresses()[1], IdleTimeout::of(TCP)),
        };
        // Build the conntrack entry that a worker would create now, to check that the sample
        // connection is typical.
        let entry = Connection {
            segment,
            protocol: TCP,
            client: client.into(),
            source: client.port(),
            service: service.into(),
            backend: backend.into(),
            mac,
            idle,
        };
        let WorkerState { connections, tick, .. } = &*context.state;
        let target = Target::ToService(entry.service);
        let lookup = Lookup { segment, protocol: TCP, client: entry.client, direction: target };
        let matches_template = source == client
            && connections.find(&lookup, *tick)?.connection == entry
            && context.tables.admits(Neighbor { segment, address: entry.client.address })
            && vip_service.map_or(entry.is_direct(), |balanced| balanced.accepts_new(&entry));
        if !matches_template {
            return None;
        }
        let backends = match vip_service {
            Some(balanced) => self.backend_choice(context.table, balanced, &entry)?,
            None => Backends::One(backend),
        };
        self.service_table
            .as_ref()?
            .set_conntrack(StateMachine::Tcp, connections.kernel_parameters(&entry, false));
        let selectors = [(backend, backends), (service, Backends::One(backend))];
        Some(selectors.map(|(selector, backends)| {
            let forwarding = ServiceFlow::Tracked { selector, last_word: entry.mac_word() };
            (forwarding, Some(ServiceFlow::Lookup { segment, backends }))
        }))
    }

    /// How the tc programs choose among a service's backends. `None` if there is no room for its
    /// Maglev table.
    fn backend_choice(
        &mut self,
        table: &Table,
        service: &Arc<Service>,
        sample: &Connection,
    ) -> Option<Backends> {
        let port = sample.service.port;
        let Some(ring) = service.maglev() else {
            return Some(Backends::One(sample.backend.into()));
        };
        let is_same_service = |user: &Option<(Arc<Service>, u16)>| {
            user.as_ref().is_some_and(|user| Arc::ptr_eq(&user.0, service) && user.1 == port)
        };
        if let Some(number) = self.maglev_services.iter().position(is_same_service) {
            return Some(Backends::Ring(number));
        }
        let used_maglevs: HashSet<_> = table.entries().filter_map(|entry| entry.ring()).collect();
        let free_maglev =
            (0..ServiceTable::MAGLEV_TABLES).find(|number| !used_maglevs.contains(number))?;
        let sockets =
            service.backends().iter().map(|backend| service.backend_socket(backend, port));
        let backend_hashes =
            sockets.map(|socket: Socket| table.socket_hash(SocketAddr::from(socket)));
        let owners = ring.slot_owners().map(|owner| owner.to_le_bytes()[0]);
        self.service_table.as_ref()?.set_maglev_table(free_maglev, backend_hashes, owners);
        self.maglev_services[free_maglev] = Some((Arc::clone(service), port));
        Some(Backends::Ring(free_maglev))
    }
}

/// Wildcards the client's port in a decision. `client` is 0 for the source port, and 1 for the
/// destination port.
fn without_client_port(decision: Decision, client: usize) -> Decision {
    decision.map(|fields| {
        let mut ports = fields.sockets().map(|socket| socket.port());
        ports[client] = 0;
        fields.with_ports(ports)
    })
}
