//! Decides whether one TCP connection to a published port can be generalised to [all outside
//! clients](dataplane::flows::PublishedRow). That is correct if a client's address affects only the
//! choice of backend and one NAT entry. The clients for which it affects more are excluded by their
//! prefixes, and a backend with an ACL gets no such flows.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dataplane::flows::{Decision, Fields, PublishedRow, ServiceTable, Table};
use dataplane::ids::SegmentId;
use dataplane::wire::protocol::TCP;

use super::sample::{Context, can_kernel_balance};
use crate::acl;
use crate::nat::published::RELAY_MAC;
use crate::packet::address::{Address, Socket};
use crate::tables::Tables;
use crate::tables::conntrack::{Connection, Lookup, Target};
use crate::tables::published::Frontend;
use crate::tables::services::{Listener, Service, Services};

/// Includes every address that is not [routable](crate::packet::address::is_routable), and the IPv6
/// addresses that conntrack takes for IPv4 ones.
const UNROUTABLE: [(IpAddr, u8); 6] = [
    (IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8),
    (IpAddr::V4(Ipv4Addr::LOCALHOST), 8),
    (IpAddr::V4(Ipv4Addr::BROADCAST), 3),
    (IpAddr::V6(Ipv6Addr::UNSPECIFIED), 64),
    (IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// A connection that can be generalised.
pub(super) struct PublishedSample<'t> {
    /// The flow of requests without the client, and its row.
    pub(super) request: (Decision, PublishedRow),
    /// The same for replies, unless they do not pass this host.
    pub(super) reply: Option<(Decision, PublishedRow)>,
    pub(super) entry: Connection,
    /// The service, if this host chooses the backend.
    pub(super) balanced: Option<&'t Arc<Service>>,
    /// Whether it is a [balancer's](super::balancer).
    pub(super) is_on_lan: bool,
}

/// The contents of the rows that flows may refer to, each with one of its entries.
#[derive(Default)]
pub(super) struct PublishedRows(Vec<(PublishedRow, Connection)>);

/// Whether these may be the fields of an outside client's request: from the host's kernel to a VIP,
/// or relayed by a peer.
pub(super) fn may_be_published(request: &Fields) -> bool {
    let [is_from_relay, is_to_relay] = request.mac_addresses().map(|mac| mac == RELAY_MAC);
    if request.tunnel().is_some() { is_from_relay && !is_to_relay } else { is_to_relay }
}

impl<'a> Context<'a> {
    /// Checks whether a connection that [may be published](may_be_published) can be generalised.
    pub(super) fn build_published_sample(&mut self, fields: Fields) -> Option<PublishedSample<'a>> {
        let Self { tables, devices, .. } = *self;
        let [request, reply] = self.decide_connection(fields)?;
        let pair = devices.address_pair(tables, &request)?;
        let services = tables.segment(pair.segment)?.services.as_deref()?;
        let entry = self.entry_of(pair.segment, &request)?;
        let service = services.published(Frontend::at(TCP, entry.service))?;
        let is_relayed = fields.tunnel().is_some();
        let is_plain_port = |port| !acl::applies_to(tables, port) && !tables.port(port).learns;
        let is_eligible = pair.ports.into_iter().all(is_plain_port)
            && (is_relayed || tables.port(pair.ports[0]).isolation.is_host_port())
            && tables.is_entry(entry.service.address) != is_relayed
            && request.result.sockets()[0] == fields.sockets()[0]
            && can_kernel_balance(service)
            && !service.settings().masquerade
            && is_typical(&entry, &fields, services, service);
        if !is_eligible {
            return None;
        }
        let client = fields.sockets()[0].ip();
        let excluded = excluded_clients(tables, pair.segment, client.is_ipv4())?;
        let words = without_client(entry).to_words();
        let flows = [request.map(|end| end.without_end(0)), reply.map(|end| end.without_end(1))];
        let row_before =
            |other: &Decision| PublishedRow::new(words, other.matched.without_dscp(), &excluded);
        let request = (flows[0], row_before(&flows[1])?);
        let reply = Some((flows[1], row_before(&flows[0])?));
        let balanced = (!is_relayed).then_some(service);
        let sample = PublishedSample { request, reply, entry, balanced, is_on_lan: false };
        (!request.1.excludes(client)).then_some(sample)
    }

    /// The NAT entry of a request's connection. Between hosts, packets have the published port.
    fn entry_of(&self, segment: SegmentId, request: &Decision) -> Option<Connection> {
        let relayed =
            [request.matched, request.result].into_iter().find(|end| end.tunnel().is_some());
        let [client, server] = relayed.unwrap_or(request.result).sockets().map(Socket::from);
        let direction =
            if relayed.is_some() { Target::ToService(server) } else { Target::FromBackend(server) };
        let lookup = Lookup { segment, protocol: TCP, client, direction };
        Some(self.state.connections.find(&lookup, self.state.tick)?.connection)
    }
}

impl PublishedRows {
    /// The number of a row with this content. `None` if flows refer to all rows.
    pub(super) fn find_or_insert(
        &mut self,
        flows: &Table,
        shared: &ServiceTable,
        row: &PublishedRow,
        entry: Connection,
    ) -> Option<usize> {
        if let Some(number) = self.0.iter().position(|(known, _)| known == row) {
            return Some(number);
        }
        let number = if self.0.len() < ServiceTable::PUBLISHED_ROWS {
            self.0.push((*row, entry));
            self.0.len() - 1
        } else {
            let mut is_used = [false; ServiceTable::PUBLISHED_ROWS];
            for number in flows.entries().filter_map(|entry| entry.published_row()) {
                is_used[number] = true;
            }
            is_used.iter().position(|is_used| !is_used)?
        };
        self.0[number] = (*row, entry);
        shared.set_published_row(number, row);
        Some(number)
    }

    /// One of the entries of a row.
    pub(super) fn entry(&self, number: usize) -> Option<&Connection> {
        self.0.get(number).map(|(_, entry)| entry)
    }
}

/// An entry as a row has it.
pub(super) const fn without_client(entry: Connection) -> Connection {
    Connection { client: Socket { address: Address::UNSPECIFIED, port: 0 }, source: 0, ..entry }
}

/// Whether a worker would create this entry for a new connection whose packets have these fields,
/// once it has chosen the backend.
fn is_typical(
    entry: &Connection,
    request: &Fields,
    services: &Services,
    service: &Service,
) -> bool {
    let [source_mac, destination_mac] = request.mac_addresses();
    let has_usual_path = if request.tunnel().is_some() {
        let mut named = service.backends().iter().filter(|backend| backend.mac == destination_mac);
        entry.mac == destination_mac && named.nth(1).is_none()
    } else {
        let vip = Listener { protocol: TCP, socket: request.sockets()[1].into() };
        entry.mac == source_mac && services.former_frontends(vip).next().is_none()
    };
    // Only workers keep a backend without a VIP in conntrack's filter of addresses.
    has_usual_path
        && services.has_backend(Listener { protocol: TCP, socket: entry.backend })
        && service.accepts_new(entry)
        && entry.source == entry.client.port
        && entry.idle == service.settings().idle
}

/// The prefixes of the clients that workers drop or masquerade, or that are over their limit, and of
/// the network's own addresses.
pub(super) fn excluded_clients(
    tables: &Tables,
    segment: SegmentId,
    is_v4: bool,
) -> Option<Vec<(IpAddr, u8)>> {
    let row = tables.segment(segment)?;
    let (routes, gateway) = row.routes.as_ref().zip(row.gateway.as_ref())?;
    let own = gateway.v4.iter().copied().map(IpAddr::from);
    let own = own.chain(gateway.v6.iter().copied().map(IpAddr::from));
    let own = own.filter(|address| routes.subnet(*address).is_none());
    let over_limit = tables.clients_over_limit.iter().filter(|client| client.segment == segment);
    let hosts = own.chain(over_limit.map(|client| client.address.into()));
    let hosts = hosts.map(|address| (address, if address.is_ipv4() { 32 } else { 128 }));
    let subnets = routes.subnets.iter().map(|subnet| subnet.prefix());
    let prefixes = UNROUTABLE.into_iter().chain(subnets).chain(hosts);
    Some(prefixes.filter(|(address, _)| address.is_ipv4() == is_v4).collect())
}

#[cfg(all(test, not(loom)))]
mod tests {
    use zerocopy::FromZeros;

    use super::*;
    use crate::packet::address::is_routable;

    #[test]
    fn every_client_that_workers_refuse_is_excluded() {
        let fields = Fields::new_zeroed();
        let v4 = (0..=u8::MAX).map(|first| IpAddr::from([first, 67, 0, 1]));
        let v6 = (0..=u16::MAX)
            .flat_map(|first| [0, 1].map(|last| [first, 0, 0, 0, 0, 0, 0, last].into()));
        let rows = [&UNROUTABLE[..3], &UNROUTABLE[3..]]
            .map(|list| PublishedRow::new([0; 8], fields, list));
        for client in v4.chain(v6) {
            let row = rows[usize::from(client.is_ipv6())].unwrap();
            assert_eq!(row.excludes(client), !is_routable(client), "{client}");
        }
    }
}
