//! The snapshot's queries for NAT and conntrack: which entries are still valid, and which may be
//! created.

use std::sync::Arc;

use dataplane::ids::{PortId, SegmentId};

use super::conntrack::{Connection, return_path};
use super::maps::Neighbor;
use super::published::Frontend;
use super::routes::Routes;
use super::services::{Lan, Listener, Service, Traffic};
use super::{Segment, Tables, host};
use crate::packet::address::Address;

impl Tables {
    /// Whether a connection's service still has its backend, at the same MAC address. A direct
    /// connection is tracked while any service has that backend.
    pub fn serves(&self, connection: &Connection) -> bool {
        let Connection { segment, protocol, service, backend, mac, .. } = *connection;
        let services = self.segment(segment).and_then(|row| row.services.as_ref());
        if return_path::Entry::of(connection).is_some() {
            return self.segment(segment).is_some_and(|row| row.routes.is_some());
        }
        if connection.is_direct() {
            return services.is_some_and(|services| {
                services.has_backend(Listener { protocol, socket: backend })
            });
        }
        if self.is_egress_nat(connection) {
            let routes = self.segment(segment).and_then(|row| row.routes.as_ref());
            return routes.is_some_and(|routes| routes.has_egress);
        }
        let Some(services) = services else { return false };
        if let Some(service) = services.find(Listener { protocol, socket: service }) {
            // The entry of an external client has no backend's MAC address, and that of an
            // external backend may change.
            let ignores_mac = services.lan().is_some_and(|lan| {
                lan.backend(backend.address).is_some()
                    || !self.is_endpoint(segment, connection.client.address)
            });
            let backend = service.backend_at(backend);
            return backend.is_some_and(|backend| ignores_mac || backend.mac == mac);
        }
        if let Some(ftp) = services.ftp_service(protocol, service) {
            return ftp.backends().iter().any(|server| server.mac == mac);
        }
        if self.is_client_snat(connection) {
            return true;
        }
        // A published port. On the ingress host, the entry's MAC field holds the client's next hop,
        // so it is not compared with the backend's.
        let is_ingress_host = self.peer_at(service.address).is_none();
        let published = services.published(Frontend::at(protocol, service));
        let backend = published.and_then(|service| service.backend_at(backend));
        backend.is_some_and(|backend| is_ingress_host || backend.mac == mac)
    }

    /// Whether the configuration needs the NAT conntrack table, and whether it needs the ACL one.
    pub fn uses_conntrack(&self) -> [bool; 2] {
        // SNAT is needed only for subnets that the host has no route to; its kernel masquerades the
        // others.
        let has_unrouted_subnet = |segment, routes: &Routes| {
            routes.has_egress
                && routes.subnets.iter().any(|net| !self.host.routes_to(segment, net.first()))
        };
        let needs_nat = |(id, row): (SegmentId, &Segment)| {
            row.services.is_some()
                || row.routes.as_ref().is_some_and(|routes| has_unrouted_subnet(id, routes))
        };
        let uses_nat = (0..=u16::MAX).map(SegmentId).zip(self.segments.iter()).any(needs_nat)
            || self.ports.iter().any(|port| {
                let segment = port.role.segment();
                port.learns && self.shared_link.is_some() && self.host_port(segment).is_none()
            });
        let uses_acl = self.rules.iter().any(Option::is_some)
            || self
                .ports
                .iter()
                .any(|port| port.policy.as_ref().is_some_and(|policy| policy.rules.is_some()));
        [uses_nat, uses_acl]
    }

    /// Whether `next` removes a service address or published port that these tables have.
    pub fn loses_services_in(&self, next: &Self) -> bool {
        let rows = (0..).map(SegmentId).zip(self.segments.iter());
        self.nat_generation != next.nat_generation
            && rows.filter_map(|(id, row)| Some((id, row.services.as_ref()?))).any(|(id, old)| {
                let new_services = next.segment(id).and_then(|row| row.services.as_ref());
                new_services
                    .is_none_or(|new| !Arc::ptr_eq(old, new) && old.has_frontend_missing_from(new))
            })
    }

    /// The tunnel port of the peer with this underlay address or alias.
    pub fn peer_at(&self, entry: Address) -> Option<PortId> {
        if host::is_alias(entry) { self.aliases.find(entry) } else { self.peers.find(entry) }
    }

    /// Whether an address is one at which this host receives published-port traffic.
    pub fn is_entry(&self, entry: Address) -> bool {
        self.host.entries.iter().any(|local| local.address == entry)
            || Frontend::slot_of(entry).is_some()
            || self.published.as_ref().is_some_and(|local| local.addresses.contains(&entry))
    }

    /// Whether the connection is the SNAT of a client, which has the backend in its `client` field.
    pub(crate) fn is_client_snat(&self, connection: &Connection) -> bool {
        let Connection { segment, client: backend, service, .. } = *connection;
        self.is_client_snat_address(segment, backend.address, service.address)
            && !self.is_to_listener(connection)
    }

    /// Whether a backend may see masqueraded clients at `address`.
    #[inline(always)]
    pub(crate) fn is_client_snat_address(
        &self,
        segment: SegmentId,
        backend: Address,
        address: Address,
    ) -> bool {
        let is_on_bridge = |lan: &Lan| lan.bridge_mac().is_some() && lan.backend(backend).is_some();
        match self.segment(segment).and_then(|row| row.services.as_deref()) {
            Some(services) if services.lan().is_some_and(is_on_bridge) => services.is_vip(address),
            _ => self.client_snat_address(segment, backend) == Some(address),
        }
    }

    /// The gateway's address at which a backend with this `address` sees masqueraded clients.
    #[inline(always)]
    pub fn client_snat_address(&self, segment: SegmentId, address: Address) -> Option<Address> {
        match self.lan(segment).and_then(|lan| lan.backend(address)) {
            Some(backend) => backend.subnet.gateway.map(Address::from),
            None => self.segment(segment)?.gateway.as_ref()?.first_address(address.is_v4()),
        }
    }

    /// The LAN of a network with services, if it can have one.
    #[inline(always)]
    pub fn lan(&self, segment: SegmentId) -> Option<&Lan> {
        self.segment(segment)?.services.as_deref()?.lan()
    }

    /// Whether an endpoint on any host has this address.
    #[inline(always)]
    pub(crate) fn is_endpoint(&self, segment: SegmentId, address: Address) -> bool {
        self.neighbors.find(Neighbor { segment, address }).is_some()
    }

    /// Whether a connection is from an [external client](crate::nat::lan) to a VIP, so that its
    /// entry has the client's next hop. One that has the backend's MAC address gets it from
    /// the client's next packet.
    #[inline(always)]
    pub(crate) fn has_client_next_hop(&self, connection: &Connection) -> bool {
        let Connection { segment, client, backend, mac, .. } = *connection;
        self.lan(segment).is_some()
            && !self.is_endpoint(segment, client.address)
            && self.is_to_listener(connection)
            && self.neighbors.find(Neighbor { segment, address: backend.address }) != Some(mac)
    }

    fn is_to_listener(&self, connection: &Connection) -> bool {
        self.service_of(connection).is_some()
    }

    /// The service of a connection to a VIP.
    #[inline(always)]
    pub(crate) fn service_of(&self, connection: &Connection) -> Option<&Service> {
        let listener = Listener { protocol: connection.protocol, socket: connection.service };
        Some(self.segment(connection.segment)?.services.as_deref()?.find(listener)?)
    }

    /// The counters of a connection's backend. A connection between two endpoints has none, because
    /// the kernel opens and forwards those without reporting their backends.
    #[inline(never)]
    pub(crate) fn traffic_of(&self, connection: &Connection) -> Option<&Traffic> {
        let Connection { segment, client, backend, .. } = *connection;
        let has_external_end = self.lan(segment)?.backend(backend.address).is_some()
            || !self.is_endpoint(segment, client.address);
        self.service_of(connection).filter(|_| has_external_end)?.traffic_at(backend)
    }

    fn is_egress_nat(&self, connection: &Connection) -> bool {
        self.shared_link.as_ref().is_some_and(|shared_link| shared_link.is_snat_of(connection))
    }

    /// Whether an entry is stored reversed, with its initiator in the `backend` field, as for all
    /// kinds of SNAT.
    pub fn is_reversed(&self, connection: &Connection) -> bool {
        self.is_egress_nat(connection)
            || self.is_client_snat(connection)
            || return_path::Entry::of(connection).is_some()
    }

    /// The initiator of a connection.
    pub fn client_of(&self, connection: &Connection) -> Neighbor {
        let client =
            if self.is_reversed(connection) { connection.backend } else { connection.client };
        Neighbor { segment: connection.segment, address: client.address }
    }

    /// Whether a client is below its connection limit.
    #[inline(always)]
    pub fn admits(&self, client: Neighbor) -> bool {
        self.clients_over_limit.is_empty()
            || self.clients_over_limit.binary_search(&client).is_err()
    }

    /// Whether a port is below its limit of tracked ACL flows.
    pub fn has_acl_flow_quota(&self, port: PortId) -> bool {
        self.ports_over_limit.binary_search(&port).is_err()
    }
}
