//! Derives [service flows](dataplane::flows::ServiceFlow) from offloaded TCP connections, so that
//! the same client's later connections to the service need no worker.
//!
//! A service flow generalises one connection to all client ports. That is correct if the client's
//! port affects only the choice of backend and one NAT entry. A backend's connections on other
//! ports need no entry, and get a stateless kind. Any table change that can affect a service flow
//! revokes it.
//!
//! A client port that is also a backend's needs a worker, because the packet may belong to a
//! connection in the other direction. Ephemeral ports are exempt for as long as no such connection
//! was opened from the server's port.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::fence;

use dataplane::flows::{Backends, Decision, Fields, ServiceFlow, ServiceTable, Table};
use dataplane::ids::SegmentId;
use dataplane::wire::protocol::TCP;

use super::devices::Devices;
use super::flags::{EPHEMERAL_CLIENTS, TRACKED};
use super::probe::Prober;
use crate::context::state::WorkerState;
use crate::nat::published::RELAY_MAC;
use crate::packet::address::Socket;
use crate::stateful::{self, AddressPair};
use crate::tables::Tables;
use crate::tables::conntrack::tracked::are_reply_ports;
use crate::tables::conntrack::{Connection, IdleTimeout, Lookup, Target};
use crate::tables::maps::Neighbor;
use crate::tables::services::{Balance, Listener, Service, Services};

/// Installs service flows. It is part of the [`Sweeper`](super::Sweeper).
#[derive(Default)]
pub(super) struct ServiceFlows {
    /// `None` until the tc programs can use the NAT table.
    pub(super) service_table: Option<ServiceTable>,
    /// The number of connections of a kind that service flows support, which workers have handled
    /// while `service_table` was `None`.
    pub(super) missed_connections: u64,
    /// For each service flow that new connections since the last sweep would need: one of those
    /// connections, and their number.
    samples: HashMap<Decision, (Fields, u64)>,
    /// The service and the port of each Maglev table in the kernel.
    maglev_services: [Option<(Arc<Service>, u16)>; ServiceTable::MAGLEV_TABLES],
}

/// The parts of the sweeper that deriving service flows needs.
pub(super) struct Context<'a> {
    pub(super) table: &'a Table,
    pub(super) devices: &'a Devices,
    pub(super) tables: &'a Tables,
    pub(super) prober: &'a mut Prober,
    pub(super) state: &'a mut WorkerState,
}

/// The request and reply decisions of a connection that can be generalised to a service flow.
struct Sample<'t> {
    request: Decision,
    reply: Decision,
    segment: SegmentId,
    services: &'t Services,
    /// Whether this host tracks the connection: its client is local, and its server is a service or
    /// a backend.
    is_tracked: bool,
    /// The [flags](super::flags) of its service flows.
    flags: u64,
}

impl ServiceFlows {
    /// Keeps a newly offloaded flow as a sample, if it belongs to one TCP connection.
    pub(super) fn add_sample(&mut self, decision: Decision) {
        let Decision { matched, .. } = decision;
        if matched.protocol == TCP && matched.has_ports() {
            let flow = without_client_port(decision, 0);
            let (latest, count) = self.samples.entry(flow).or_insert((matched, 1));
            // A repeated SYN installs the same flow again.
            (*latest, *count) = (matched, *count + u64::from(*latest != matched));
        }
    }

    /// Installs service flows for the samples collected since the last call.
    pub(super) fn install(&mut self, mut context: Context<'_>) {
        let samples = std::mem::take(&mut self.samples);
        if samples.is_empty() || context.table.is_traced() {
            return;
        }
        let generation = context.state.connections.revocation_generation();
        let mut excluded_segments = HashSet::new();
        for (fields, count) in samples.into_values() {
            let Some(sample) = context.build_sample(fields, count) else { continue };
            let Some(service_table) = &self.service_table else {
                self.missed_connections += count;
                continue;
            };
            if excluded_segments.insert(sample.segment) {
                let ports = (0..=u16::MAX).filter(|port| context.is_backend_port(&sample, *port));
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

    fn install_sample(&mut self, context: &Context<'_>, sample: &Sample<'_>) -> Option<()> {
        let Sample { request, reply, segment, services, is_tracked, flags } = *sample;
        let flows = [without_client_port(request, 0), without_client_port(reply, 1)];
        if !is_tracked {
            return flows
                .iter()
                .try_for_each(|flow| context.insert(flow, ServiceFlow::Stateless, flags));
        }
        let [client, service] = request.matched.sockets();
        let [source, backend] = request.result.sockets();
        let vip_service = services.find(Listener { protocol: TCP, socket: service.into() });
        let (station, idle) = match vip_service {
            Some(balanced) => {
                (balanced.backend_at(backend.into())?.station, balanced.settings().idle)
            }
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
            station,
            idle,
        };
        let WorkerState { connections, tick, .. } = &*context.state;
        let target = Target::ToService(entry.service);
        let lookup = Lookup { segment, protocol: TCP, client: entry.client, way: target };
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
        self.service_table.as_ref()?.set_conntrack(connections.kernel_parameters(&entry));
        // Install the reply direction first, so that it is ready for the first SYN-ACK.
        let selectors = [(backend, backends), (service, Backends::One(backend))];
        for (flow, (selector, backends)) in flows.iter().zip(selectors).rev() {
            context.insert(
                flow,
                ServiceFlow::Tracked { selector, last_word: entry.mac_word() },
                flags,
            )?;
            context.insert(flow, ServiceFlow::Lookup { segment, backends }, flags)?;
        }
        Some(())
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

impl<'a> Context<'a> {
    /// Checks whether a connection can be generalised. `count` new connections had the same match,
    /// apart from the source port.
    fn build_sample(&mut self, fields: Fields, count: u64) -> Option<Sample<'a>> {
        let Self { tables, devices, .. } = *self;
        let (segment, services) = network_of(tables, devices, &fields)?;
        let server = Listener { protocol: TCP, socket: fields.sockets()[1].into() };
        let service = services.find(server);
        let is_for_service = service.is_some() || services.has_backend(server);
        // Of other connections, the client's direction is the one with several flows to one
        // destination port.
        if !(is_for_service || count > 1) {
            return None;
        }
        let request = self.prober.decide_flow(self.state, tables, devices, fields)?;
        let reply =
            self.prober.decide_flow(self.state, tables, devices, request.result.reversed())?;
        let is_tracked = is_for_service && fields.tunnel().is_none();
        let [client, backend] = request.result.sockets();
        let has_ephemeral_clients = is_for_service
            && are_reply_ports(backend.port(), client.port())
            && !self.state.connections.may_have_low_client_port(backend.port());
        let flags = if has_ephemeral_clients { TRACKED | EPHEMERAL_CLIENTS } else { TRACKED };
        let sample = Sample { request, reply, segment, services, is_tracked, flags };
        let ports =
            [devices.end(tables, &request.matched)?.0, devices.end(tables, &request.result)?.0];
        let addresses = [client, backend].map(|socket| socket.ip().into());
        let pair = AddressPair { ports, segment, protocol: TCP, addresses };
        let gateway = tables.segment(segment)?.gateway.as_ref()?.mac;
        let is_bridged = !request.decrements_ttl
            && !reply.decrements_ttl
            && request.result.mac_addresses().iter().all(|mac| ![gateway, RELAY_MAC].contains(mac));
        let can_kernel_balance = service.is_none_or(|service| {
            service.settings().affinity.is_none()
                && service.settings().balance == Balance::Maglev
                && service.backends().len() <= ServiceTable::MAX_BACKENDS
        });
        let is_eligible = is_bridged
            && can_kernel_balance
            && (is_tracked || !request.translates() && !reply.translates())
            && request.matched.has_ports()
            && reply.result.reversed() == request.matched.without_dscp()
            && !stateful::prevents_service_flows(self.state, tables, &pair)
            && (has_ephemeral_clients || !self.is_backend_port(&sample, client.port()))
            && (is_for_service || !self.is_backend_port(&sample, backend.port()));
        is_eligible.then_some(sample)
    }

    /// Whether `port` may be a backend's port.
    fn is_backend_port(&self, sample: &Sample<'_>, port: u16) -> bool {
        let port_filters =
            [sample.services.backend_ports(), self.state.connections.backend_ports()];
        port_filters.iter().any(|filter| filter.may_contain(port))
    }

    /// Installs a service flow unless it exists. `None` if there is no room.
    fn insert(&self, decision: &Decision, kind: ServiceFlow, flags: u64) -> Option<()> {
        let from = self.devices.find(decision.matched.device)?.port;
        if self.table.has_service_flow(&decision.matched, kind) {
            return Some(());
        }
        let is_inserted = self.devices.has_free_slot(from)
            && self.table.insert_service_flow(decision, kind, flags);
        is_inserted.then(|| self.devices.take_slot(from))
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

/// The network in which a flow arrives, with its services. `None` for a flow from the host's
/// kernel.
fn network_of<'t>(
    tables: &'t Tables,
    devices: &Devices,
    fields: &Fields,
) -> Option<(SegmentId, &'t Services)> {
    let (port, segment) = devices.end(tables, fields)?;
    let services = tables.segment(segment)?.services.as_deref()?;
    (!tables.port(port).bars.is_host_port()).then_some((segment, services))
}
