//! Decides whether one offloaded TCP connection can be generalised to a [service
//! flow](dataplane::flows::ServiceFlow), which matches all client ports.
//!
//! That is correct if the client's port affects only the choice of backend, one NAT entry, and one
//! entry for each end's ACL. A backend's connections on other ports need no NAT entry.
//!
//! A client port that is also a backend's needs a worker, because the packet may belong to a
//! connection in the other direction. Ephemeral ports are exempt for as long as no such connection
//! was opened from the server's port, or the client is no backend.

use dataplane::flows::{Decision, Fields, ServiceTable, Table};
use dataplane::ids::{PortId, SegmentId};
use dataplane::wire::protocol::TCP;

use super::acl_rows::Verdicts;
use super::devices::Devices;
use super::flags::{EPHEMERAL_CLIENTS, TRACKED};
use super::probe::Prober;
use crate::acl::{self, FixedVerdict};
use crate::context::state::WorkerState;
use crate::nat::published::RELAY_MAC;
use crate::packet::address::Address;
use crate::packet::rewrite::Ends;
use crate::stateful::{self, AddressPair};
use crate::tables::Tables;
use crate::tables::conntrack::tracked::are_reply_ports;
use crate::tables::policy::Direction;
use crate::tables::services::{Balance, Listener, Services};

/// The parts of the sweeper that deriving service flows needs.
pub(super) struct Context<'a> {
    pub(super) table: &'a Table,
    pub(super) devices: &'a Devices,
    pub(super) tables: &'a Tables,
    pub(super) prober: &'a mut Prober,
    pub(super) state: &'a mut WorkerState,
}

/// The request and reply decisions of a connection that can be generalised to a service flow.
pub(super) struct Sample<'t> {
    pub(super) request: Decision,
    pub(super) reply: Decision,
    pub(super) segment: SegmentId,
    pub(super) services: Option<&'t Services>,
    /// Whether the connection has a NAT entry on this host: its client is local, and its server is
    /// a service or a backend.
    pub(super) is_tracked: bool,
    /// Those of the request.
    pub(super) verdicts: Verdicts,
    /// The [flags](super::flags) of its service flows.
    pub(super) flags: u64,
}

impl Sample<'_> {
    pub(super) fn has_acl(&self) -> bool {
        self.verdicts.iter().any(Option::is_some)
    }

    /// Whether its flows wait for the tc programs to have the NAT table, and the ACL table.
    pub(super) fn needed_tables(&self) -> [bool; 2] {
        [self.is_tracked || !self.has_acl(), self.has_acl()]
    }
}

impl<'a> Context<'a> {
    /// Checks whether a connection can be generalised. `count` new connections had the same match,
    /// apart from the source port.
    pub(super) fn build_sample(&mut self, fields: Fields, count: u64) -> Option<Sample<'a>> {
        let Self { tables, devices, .. } = *self;
        let (from, segment) = devices.end(tables, &fields)?;
        let network = tables.segment(segment)?;
        let services = network.services.as_deref();
        let server = Listener { protocol: TCP, socket: fields.sockets()[1].into() };
        let service = services.and_then(|services| services.find(server));
        let is_for_service =
            service.is_some() || services.is_some_and(|services| services.has_backend(server));
        // Of other connections, the client's direction is the one with several flows to one
        // destination port.
        if tables.port(from).bars.is_host_port() || !(is_for_service || count > 1) {
            return None;
        }
        let request = self.prober.decide_flow(self.state, tables, devices, fields)?;
        let reply =
            self.prober.decide_flow(self.state, tables, devices, request.result.reversed())?;
        let is_tracked = is_for_service && fields.tunnel().is_none();
        let [client, backend] = request.result.sockets();
        let addresses = [client, backend].map(|socket| socket.ip().into());
        let [is_client_backend, is_server_backend] =
            addresses.map(|address| self.may_be_backend(services, address));
        let has_ephemeral_clients = (is_for_service || !is_client_backend)
            && are_reply_ports(backend.port(), client.port())
            && !self.state.connections.may_have_low_client_port(backend.port());
        let flags = if has_ephemeral_clients { TRACKED | EPHEMERAL_CLIENTS } else { TRACKED };
        let ports = [from, devices.end(tables, &request.result)?.0];
        let verdicts = self.fixed_verdicts(ports, &request)?;
        let sample = Sample { request, reply, segment, services, is_tracked, verdicts, flags };
        let pair = AddressPair { ports, segment, protocol: TCP, addresses };
        let gateway = network.gateway.as_ref().map(|gateway| gateway.mac);
        let is_router = |mac| mac == RELAY_MAC || Some(mac) == gateway;
        let is_bridged = !request.decrements_ttl
            && !reply.decrements_ttl
            && !request.result.mac_addresses().into_iter().any(is_router);
        let can_kernel_balance = service.is_none_or(|service| {
            service.settings().affinity.is_none()
                && service.settings().balance == Balance::Maglev
                && service.backends().len() <= ServiceTable::MAX_BACKENDS
        });
        let is_eligible = is_bridged
            && (services.is_some() || sample.has_acl())
            && can_kernel_balance
            && (is_tracked || !request.translates() && !reply.translates())
            && request.matched.has_ports()
            && reply.result.reversed() == request.matched.without_dscp()
            && !stateful::prevents_service_flows(self.state, tables, &pair)
            && (has_ephemeral_clients || !self.is_backend_port(&sample, client.port()))
            && (is_for_service
                || !is_server_backend
                || !self.is_backend_port(&sample, backend.port()));
        is_eligible.then_some(sample)
    }

    /// Whether `port` may be a backend's port.
    pub(super) fn is_backend_port(&self, sample: &Sample<'_>, port: u16) -> bool {
        sample.services.is_some_and(|services| {
            let port_filters = [services.backend_ports(), self.state.connections.backend_ports()];
            port_filters.iter().any(|filter| filter.may_contain(port))
        })
    }

    /// Whether a NAT entry may have this address as its backend, before the services change again.
    fn may_be_backend(&self, services: Option<&Services>, address: Address) -> bool {
        let WorkerState { connections, tick, .. } = &*self.state;
        services.is_some_and(|services| {
            services.has_backend_at(TCP, address)
                || connections.has_aborted(address, *tick)
                || connections.is_translated(address, *tick)
        })
    }

    /// `None` if an end has an ACL that a worker has to apply to each connection.
    fn fixed_verdicts(&self, [from, to]: [PortId; 2], request: &Decision) -> Option<Verdicts> {
        let verdict_at = |port, direction, fields: &Fields| {
            if !acl::applies_to(self.tables, port) {
                return Some(None);
            }
            let [source, destination] = fields.sockets().map(Into::into);
            let ends = Ends { source, destination };
            FixedVerdict::of(self.state, self.tables, port, direction, ends).map(Some)
        };
        Some([
            verdict_at(from, Direction::Sent, &request.matched)?,
            verdict_at(to, Direction::Received, &request.result)?,
        ])
    }
}
