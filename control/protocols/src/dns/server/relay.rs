//! The queries that heddle forwards in place of Docker Engine's resolver.
//!
//! Like the engine, heddle asks a container's own name servers from that container's namespace. The
//! container can forge a response there. So under a DNS filter or a domain rule, a response counts
//! only if a worker has delivered it, and otherwise the query is repeated from the host.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use base::privileges::PrivilegedHelper;
use dataplane::ids::SegmentId;
use mio::net::UdpSocket;
use netdev::netns::Netns;
use pipelines::tables::policy::PendingLookup;

use super::{ClientKey, PendingRequest, Server};
use crate::dns::DNS_PORT;
use crate::dns::access::{DnsAccess, Querier};
use crate::dns::cache::RelayKey;

/// One query in flight.
pub(super) struct Relay {
    querier: Querier,
    /// The container's namespace, if the upstreams are its own.
    netns: Option<String>,
    /// The indices of the upstreams that are asked from the host nevertheless.
    asked_from_host: BTreeSet<usize>,
    lookups: Vec<PendingLookup>,
}

impl Server {
    /// `None` unless the client is a container of Docker Engine.
    pub(super) fn relay_key(&self, client: ClientKey, query: &PendingRequest) -> Option<RelayKey> {
        let ClientKey::Container(listener) = client else { return None };
        self.listeners.engine(listener)?;
        Some(RelayKey {
            listener,
            wants_recursion: query.request.wants_recursion(),
            wants_authentic_data: query.request.wants_authentic_data(),
        })
    }

    pub(super) fn begin_relay(&mut self, query_id: u64, listener: usize, querier: &Querier) {
        let Some(listener) = self.listeners.find(listener) else { return };
        let has_own_servers = self.own_name_servers(querier, &listener.scope).is_some();
        let relay = Relay {
            querier: querier.clone(),
            netns: listener.paths.first().filter(|_| has_own_servers).cloned(),
            asked_from_host: BTreeSet::new(),
            lookups: Vec::new(),
        };
        self.relays.insert(query_id, relay);
    }

    /// The servers that a container has in place of the host's. Those on its loopback device, and
    /// heddle itself, are left out.
    pub(super) fn own_name_servers(
        &self,
        querier: &Querier,
        scope: &[SegmentId],
    ) -> Option<Arc<[SocketAddr]>> {
        let networks = scope.iter().filter_map(|segment| self.zones.network(*segment));
        let gateways = Vec::from_iter(
            networks.flat_map(|network| &network.spec.subnets).filter_map(|subnet| subnet.gateway),
        );
        let servers = querier.containers.first()?.dns.iter();
        let servers = servers.filter(|ip| !ip.is_loopback() && !gateways.contains(ip));
        let upstreams: Arc<[_]> = servers.map(|ip| SocketAddr::new(*ip, DNS_PORT)).collect();
        (!upstreams.is_empty()).then_some(upstreams)
    }
}

impl Relay {
    /// Lets a message pass the container's rules. Returns the namespace to send it from, or `None`
    /// for the host's.
    pub(super) fn prepare(
        &mut self,
        access: &DnsAccess,
        upstream: usize,
        server: SocketAddr,
        message: &[u8],
    ) -> Option<String> {
        let netns = self.netns_for(upstream)?.clone();
        self.lookups.extend(access.lock().begin_lookups(&self.querier, server.ip(), message));
        Some(netns)
    }

    /// Whether a datagram may be taken for an upstream's response. If not, that upstream is asked
    /// from the host from now on.
    pub(super) fn verify(&mut self, upstream: usize, response: &[u8]) -> bool {
        let is_trusted = !self.querier.is_enforced
            || self.netns_for(upstream).is_none()
            || self.lookups.iter().any(|lookup| lookup.has_received(response));
        if !is_trusted {
            self.asked_from_host.insert(upstream);
        }
        is_trusted
    }

    fn netns_for(&self, upstream: usize) -> Option<&String> {
        self.netns.as_ref().filter(|_| !self.asked_from_host.contains(&upstream))
    }
}

/// Opens a UDP socket in a container's namespace, or else in the host's.
pub(super) fn bind_in(
    helper: &PrivilegedHelper,
    netns: Option<String>,
    address: SocketAddr,
) -> io::Result<UdpSocket> {
    let Some(path) = netns else { return UdpSocket::bind(address) };
    let result = helper.ask(move || Netns::open(path)?.within(|| UdpSocket::bind(address)))?;
    result.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_that_no_worker_has_delivered_moves_a_filtered_query_to_the_host() {
        for is_enforced in [false, true] {
            let mut querier = Querier::default();
            querier.is_enforced = is_enforced;
            let netns = Some("container".to_owned());
            let mut relay =
                Relay { querier, netns, asked_from_host: BTreeSet::new(), lookups: Vec::new() };
            assert_eq!(relay.verify(0, b"forged"), !is_enforced);
            assert_eq!(
                [0, 1].map(|upstream| relay.netns_for(upstream).is_some()),
                [!is_enforced, true]
            );
            assert!(relay.verify(0, b"from the host's socket"));
        }
    }
}
