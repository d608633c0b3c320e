//! Decides whether one connection from a LAN to an external backend can be generalised to all
//! clients of its service's port. The flows have the form of a [published port's](super::published),
//! with these differences:
//!
//! - They serve UDP too.
//! - A flow is for the clients behind one MAC address, which their NAT entries store.
//! - A client whose address affects more than the backend and the entries, as in the network's
//!   subnets, is not left to the workers. It gets flows that have its address.
//! - The flows apply only the DNAT. The tc programs find or add the SNAT entry, and apply it.

use dataplane::flows::{Decision, Fields, PublishedRow, Snat, StateMachine};
use dataplane::ids::MacAddr;
use dataplane::wire::protocol::TCP;
use zerocopy::FromZeros;

use super::devices::Devices;
use super::opposite::opposite;
use super::published::{PublishedSample, excluded_clients, without_client};
use super::sample::{Context, can_kernel_balance};
use crate::acl;
use crate::nat::lan::is_always_masqueraded;
use crate::packet::address::{Socket, is_routable};
use crate::tables::Tables;
use crate::tables::conntrack::snat::port_mask;
use crate::tables::conntrack::{Connection, IdleTimeout, Lookup, Target};
use crate::tables::maps::Neighbor;
use crate::tables::services::{Direction, Listener};

/// The direction of a flow that is [balanced on a LAN](Devices::is_balanced_on_lan).
pub(super) fn direction_of(tables: &Tables, devices: &Devices, fields: &Fields) -> Direction {
    let listener = Listener { protocol: fields.protocol, socket: fields.sockets()[1].into() };
    let row = devices.end(tables, fields).and_then(|(_, segment)| tables.segment(segment));
    match row.and_then(|row| row.services.as_ref()?.find(listener)) {
        Some(_) => Direction::Request,
        None => Direction::Reply,
    }
}

impl<'a> Context<'a> {
    /// Checks whether the connection of a flow in either direction can be generalised. `count` new
    /// connections had the same match, apart from the client's port.
    pub(super) fn build_balancer_sample(
        &mut self,
        fields: Fields,
        count: u64,
    ) -> Option<PublishedSample<'a>> {
        let Self { tables, devices, .. } = *self;
        let (request, reply) = self.decide_both_ways(fields)?;
        let pair = devices.address_pair(tables, &request)?;
        let (segment, protocol) = (pair.segment, pair.protocol);
        let services = tables.segment(segment)?.services.as_deref()?;
        let [client, vip] = request.matched.sockets().map(Socket::from);
        let service = services.find(Listener { protocol, socket: vip })?;
        let lookup = Lookup { segment, protocol, client, direction: Target::ToService(vip) };
        let entry = self.state.connections.find(&lookup, self.state.tick)?.connection;
        let lan = services.lan()?;
        let backend = lan.backend(entry.backend.address)?;
        let [sender, _] = request.matched.mac_addresses();
        let is_behind_ingress = pair.ports[0] == pair.ports[1];
        let is_masqueraded = !service.routes_directly()
            && is_always_masqueraded(service, backend, client.address, sender, is_behind_ingress);
        let snat_address = lan.snat_address(backend, vip.address);
        let source = Socket::from(request.result.sockets()[0]);
        let is_eligible = !pair.ports.into_iter().any(|port| acl::applies_to(tables, port))
            && can_kernel_balance(service)
            && service.accepts_new(&entry)
            // A datagram without an entry may be the secondary's.
            && (protocol == TCP || lan.secondary(vip.address).is_none())
            && (entry.mac, entry.source, entry.idle) == (sender, client.port, service.settings().idle)
            && if is_masqueraded { source.address == snat_address } else { source == client }
            // A packet for a VIP may then be a reply.
            && !(is_masqueraded && services.is_vip(snat_address))
            && reply.is_none() == service.routes_directly()
            && is_routable(client.address.into())
            && !tables.is_endpoint(segment, client.address)
            && tables.admits(Neighbor { segment, address: client.address });
        if !is_eligible {
            return None;
        }
        let backend_segment = backend.other_segment.unwrap_or(segment);
        let mut excluded = excluded_clients(tables, segment, client.address.is_v4())?;
        if backend_segment != segment {
            excluded.push(backend.subnet.prefix());
        }
        let snat = Snat {
            address: snat_address.to_words(),
            port_mask: is_masqueraded
                .then(|| port_mask(tables.host.routes_to(backend_segment, snat_address))),
        };
        let machine = match protocol {
            TCP if service.routes_directly() => StateMachine::DirectRouting,
            TCP => StateMachine::Tcp,
            _ if entry.idle == IdleTimeout::UDP => StateMachine::Udp,
            _ => StateMachine::UdpWithOneTimeout,
        };
        let words = without_client(Connection { mac: MacAddr::default(), ..entry }).to_words();
        let row = PublishedRow::new(words, Fields::new_zeroed(), &excluded)?.on_lan(machine, snat);
        let has_own_flows = row.excludes(client.address.into());
        // Datagrams from forged addresses must not fill the table.
        if has_own_flows && protocol != TCP && count == 1 {
            return None;
        }
        let address = has_own_flows.then_some(client.address.into());
        let generalise =
            |flow: Decision, end| flow.map(|fields| fields.with_any_port(end, address));
        Some(PublishedSample {
            request: (generalise(request, 0), row),
            reply: reply.map(|reply| (generalise(reply, 1), row)),
            entry,
            balanced: Some(service),
            is_on_lan: true,
        })
    }

    /// The flows of a connection's requests and of its replies, if those pass this host. A reply may
    /// be for another MAC address than the request's source, so a sample of replies is used as it is.
    fn decide_both_ways(&mut self, fields: Fields) -> Option<(Decision, Option<Decision>)> {
        let Self { tables, devices, .. } = *self;
        let mut decide = |fields| self.prober.decide_flow(self.state, tables, devices, fields);
        let sample = decide(fields)?;
        let other = sample.translates().then(|| decide(opposite(tables, &sample))).flatten();
        match direction_of(tables, devices, &fields) {
            Direction::Request => Some((sample, other)),
            Direction::Reply => Some((other?, Some(sample))),
        }
    }
}
