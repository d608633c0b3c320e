//! Decides whether one offloaded TCP connection can be generalised to a [service
//! flow](dataplane::flows::ServiceFlow), which matches all client ports.
//! That is correct if the client's port affects only the choice of backend, one NAT entry, and one
//! entry for each end's ACL. There are two cases:
//!
//! - Without its ACLs, the connection would have flows for any ports.
//! - It is bridged, to or from a service or a backend. A backend's connections on other ports need
//!   no NAT entry. A client port that is also a backend's needs a worker, because the packet may
//!   belong to a connection in the other direction. Ephemeral ports are exempt for as long as no
//!   such connection was opened from the server's port.

use std::sync::Arc;

use dataplane::flows::{Decision, Fields, ServiceTable, Table};
use dataplane::ids::{PortId, SegmentId};
use dataplane::wire::protocol::TCP;

use super::acl_rows::Verdicts;
use super::devices::Devices;
use super::flags::{EPHEMERAL_CLIENTS, NEEDS_EPHEMERAL_PORT, ONLY_ACLS};
use super::learned::LearnedMacs;
use super::opposite::opposite;
use super::probe::Prober;
use crate::acl::{self, FixedVerdict};
use crate::context::state::WorkerState;
use crate::nat::published::RELAY_MAC;
use crate::packet::rewrite::Ends;
use crate::stateful::{self, AddressPair};
use crate::tables::Tables;
use crate::tables::conntrack::tracked::are_reply_ports;
use crate::tables::policy::Direction;
use crate::tables::services::{Listener, Service, Services};

/// The parts of the sweeper that deriving service flows needs.
pub(super) struct Context<'a> {
    pub(super) table: &'a Arc<Table>,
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
    /// The network's services; `None` if only ACLs read the connection's ports.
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

    /// Whether its flows wait for the tc programs to have the NAT table, the ACL table, and the NAT
    /// table on LANs.
    pub(super) fn needed_tables(&self) -> [bool; 3] {
        [self.is_tracked || !self.has_acl(), self.has_acl(), false]
    }
}

impl<'a> Context<'a> {
    /// Checks whether a connection can be generalised. `count` new connections had the same match,
    /// apart from the source port.
    pub(super) fn build_sample(&mut self, fields: Fields, count: u64) -> Option<Sample<'a>> {
        let Self { tables, devices, .. } = *self;
        let (from, segment) = devices.end(tables, &fields)?;
        let services = tables.segment(segment)?.services.as_deref();
        // The program of the host's TAP uses the NAT table only for published ports.
        let services = services.filter(|_| !tables.port(from).isolation.is_host_port());
        // Except for a service, the client's direction is known only by its several flows to one
        // destination port.
        if count == 1 && !is_for_service(services?, &fields) {
            return None;
        }
        let [request, reply] = self.decide_connection(fields)?;
        // The programs of these devices do not look for a client's service flows, so half of a
        // handshake would need a worker.
        if request.matched.device.is_parent() || reply.matched.device.is_parent() {
            return None;
        }
        let ports = devices.address_pair(tables, &request)?.ports;
        let sample = Sample {
            request,
            reply,
            segment,
            services: None,
            is_tracked: false,
            verdicts: self.fixed_verdicts(ports, &request)?,
            flags: self.common_flags(&request) | ONLY_ACLS,
        };
        if sample.has_acl() && self.only_acls_read(&request) && self.only_acls_read(&reply) {
            return Some(sample);
        }
        self.with_services(sample, services?, ports)
    }

    /// The flows of a connection's requests and replies, if each mirrors the other.
    pub(super) fn decide_connection(&mut self, fields: Fields) -> Option<[Decision; 2]> {
        let Self { tables, devices, .. } = *self;
        let request = self.prober.decide_flow(self.state, tables, devices, fields)?;
        let reply =
            self.prober.decide_flow(self.state, tables, devices, opposite(tables, &request))?;
        let is_symmetric = opposite(tables, &reply) == fields.without_dscp();
        (request.matched.has_ports() && is_symmetric).then_some([request, reply])
    }

    /// The flags of both kinds of service flows.
    fn common_flags(&self, request: &Decision) -> u64 {
        let WorkerState { connections, tick, .. } = &*self.state;
        let mut sockets = request.matched.sockets().into_iter().chain(request.result.sockets());
        let has_return_path =
            sockets.any(|socket| connections.has_return_path(socket.ip().into(), *tick));
        LearnedMacs::of(self.tables, self.devices, request).flags(self.tables)
            | if has_return_path { NEEDS_EPHEMERAL_PORT } else { 0 }
    }

    /// Whether a flow would match any ports, if its ends had no ACLs.
    fn only_acls_read(&self, flow: &Decision) -> bool {
        let Self { tables, devices, .. } = *self;
        let pair = devices.address_pair(tables, flow);
        !flow.translates()
            && pair.is_some_and(|pair| stateful::only_acls_inspect(self.state, tables, &pair))
    }

    /// Checks a connection whose ports NAT reads too.
    fn with_services(
        &self,
        sample: Sample<'a>,
        services: &'a Services,
        ports: [PortId; 2],
    ) -> Option<Sample<'a>> {
        let Sample { request, reply, segment, .. } = sample;
        let is_for_service = is_for_service(services, &request.matched);
        let is_tracked = is_for_service && request.matched.tunnel().is_none();
        let [client, backend] = request.result.sockets();
        let has_ephemeral_clients = is_for_service
            && are_reply_ports(backend.port(), client.port())
            && !self.state.connections.may_have_low_client_port(backend.port());
        let flags =
            self.common_flags(&request) | if has_ephemeral_clients { EPHEMERAL_CLIENTS } else { 0 };
        let addresses = [client, backend].map(|socket| socket.ip().into());
        let pair = AddressPair { ports, segment, protocol: TCP, addresses };
        let gateway = self.tables.segment(segment)?.gateway.as_ref()?.mac;
        let is_bridged = !request.decrements_ttl
            && !reply.decrements_ttl
            && request.result.mac_addresses().iter().all(|mac| ![gateway, RELAY_MAC].contains(mac));
        let service = services.find(server_of(&request.matched));
        let is_eligible = is_bridged
            && service.is_none_or(|service| can_kernel_balance(service))
            && (is_tracked || !request.translates() && !reply.translates())
            && !stateful::prevents_service_flows(self.state, self.tables, &pair)
            && (has_ephemeral_clients || !self.state.may_be_backend_port(services, client.port()))
            && (is_for_service || !self.state.may_be_backend_port(services, backend.port()));
        is_eligible.then_some(Sample { services: Some(services), is_tracked, flags, ..sample })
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

/// Whether the tc programs choose the same backends as a worker.
pub(super) fn can_kernel_balance(service: &Service) -> bool {
    service.settings().affinity.is_none()
        && service.chooses_by_hash()
        && service.backends().len() <= ServiceTable::MAX_BACKENDS
}

fn server_of(request: &Fields) -> Listener {
    Listener { protocol: TCP, socket: request.sockets()[1].into() }
}

fn is_for_service(services: &Services, request: &Fields) -> bool {
    services.find(server_of(request)).is_some() || services.has_backend(server_of(request))
}
