//! The queries that heddle forwards in place of Docker Engine's resolver.
//!
//! Like the engine, heddle asks a container's own name servers from that container's namespace. The
//! container can forge a response there. So under a DNS filter or a domain rule, a response counts
//! only if a worker has delivered it, and otherwise the query is repeated from the host. That of a
//! server on the container's loopback device is returned, and admits no address.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use base::privileges::PrivilegedHelper;
use dataplane::ids::SegmentId;
use mio::net::{TcpStream, UdpSocket};
use netdev::netns::Netns;
use pipelines::tables::policy::PendingLookup;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::{ClientKey, PendingRequest, Server};
use crate::dns::DNS_PORT;
use crate::dns::access::{DnsAccess, Querier, Source};
use crate::dns::cache::RelayKey;
use crate::dns::engine_resolver::RESOLVER_ADDRESS;
use crate::dns::upstream::wildcard_address;

/// How long the segments that close a connection pass the container's rules.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The forwarder's queries that are for containers of Docker Engine.
#[derive(Default)]
pub(super) struct Relays {
    by_query: HashMap<u64, Relay>,
    /// The connections that were closed since the last call of [`Self::expire`].
    just_closed: Vec<PendingLookup>,
    /// The earlier ones, with their deadlines.
    closing: VecDeque<(Duration, Vec<PendingLookup>)>,
}

/// One query in flight.
#[derive(Default)]
pub(super) struct Relay {
    querier: Querier,
    upstreams: Arc<[SocketAddr]>,
    /// The container's namespace, if the upstreams are its own.
    netns: Option<String>,
    /// The indices of the upstreams that are asked from the host nevertheless.
    asked_from_host: BTreeSet<usize>,
    datagrams: Vec<PendingLookup>,
    streams: Vec<PendingLookup>,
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

    pub(super) fn begin_relay(
        &mut self,
        query_id: u64,
        listener: usize,
        querier: &Querier,
        upstreams: Arc<[SocketAddr]>,
    ) {
        let Some(listener) = self.listeners.find(listener) else { return };
        let has_own_servers = self.own_name_servers(querier, &listener.scope).is_some();
        let netns = listener.paths.first().filter(|_| has_own_servers).cloned();
        let relay = Relay { querier: querier.clone(), upstreams, netns, ..Relay::default() };
        self.relays.by_query.insert(query_id, relay);
    }

    /// The servers that a container has in place of the host's, without heddle itself.
    pub(super) fn own_name_servers(
        &self,
        querier: &Querier,
        scope: &[SegmentId],
    ) -> Option<Arc<[SocketAddr]>> {
        let networks = scope.iter().filter_map(|segment| self.zones.network_of(*segment));
        let subnets = networks.flat_map(|network| &network.spec.subnets);
        let mut own_addresses = Vec::from_iter(subnets.filter_map(|subnet| subnet.gateway));
        own_addresses.push(IpAddr::V4(*RESOLVER_ADDRESS.ip()));
        let servers = querier.containers.first()?.dns.iter();
        let servers = servers.filter(|ip| !own_addresses.contains(ip));
        let upstreams: Arc<[_]> = servers.map(|ip| SocketAddr::new(*ip, DNS_PORT)).collect();
        (!upstreams.is_empty()).then_some(upstreams)
    }
}

impl Relays {
    pub(super) fn get_mut(&mut self, query_id: u64) -> Option<&mut Relay> {
        self.by_query.get_mut(&query_id)
    }

    pub(super) fn remove(&mut self, query_id: u64) {
        let relay = self.by_query.remove(&query_id);
        self.just_closed.extend(relay.into_iter().flat_map(|relay| relay.streams));
    }

    pub(super) fn expire(&mut self, now: Duration) {
        while self.closing.pop_front_if(|(deadline, _)| *deadline <= now).is_some() {}
        if !self.just_closed.is_empty() {
            self.closing.push_back((now + CLOSE_TIMEOUT, std::mem::take(&mut self.just_closed)));
        }
    }

    pub(super) fn next_expiry(&self) -> Option<Duration> {
        self.closing.front().map(|(deadline, _)| *deadline)
    }
}

impl Relay {
    /// Lets a datagram pass the container's rules. Returns the namespace to send it from, or `None`
    /// for the host's.
    pub(super) fn prepare(
        &mut self,
        access: &DnsAccess,
        upstream: usize,
        message: &[u8],
    ) -> Option<String> {
        let netns = self.netns_for(upstream)?.clone();
        let server = self.upstreams[upstream].ip();
        self.datagrams.extend(access.lock().begin_lookups(&self.querier, server, message));
        Some(netns)
    }

    /// Starts a TCP connection for a message, which passes the container's rules.
    pub(super) fn connect(
        &mut self,
        access: &DnsAccess,
        helper: &PrivilegedHelper,
        upstream: usize,
        message: &[u8],
    ) -> io::Result<TcpStream> {
        let server = self.upstreams[upstream];
        let Some(netns) = self.netns_for(upstream) else { return TcpStream::connect(server) };
        let socket = open_in(helper, netns.clone(), move || bound_tcp_socket(server))?;
        let stream = TcpStream::from(socket);
        let port = stream.local_addr()?.port();
        let lookups = access.lock().begin_stream_lookups(&self.querier, server.ip(), port, message);
        self.streams.extend(lookups);
        match rustix::net::connect(&stream, &server) {
            Ok(()) | Err(Errno::INPROGRESS) => Ok(stream),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Whether a message may be taken for an upstream's response. If not, that upstream is asked
    /// from the host from now on.
    pub(super) fn verify(&mut self, upstream: usize, response: &[u8]) -> bool {
        let mut lookups = self.datagrams.iter().chain(&self.streams);
        let is_accepted = !self.querier.is_enforced
            || self.netns_for(upstream).is_none()
            || self.source_of(upstream) == Source::Loopback
            || lookups.any(|lookup| lookup.has_received(response));
        if !is_accepted {
            self.asked_from_host.insert(upstream);
        }
        is_accepted
    }

    pub(super) fn source_of(&self, upstream: usize) -> Source {
        let server = self.upstreams[upstream].ip().to_canonical();
        // Linux connects the unspecified address to the loopback device.
        let is_local = server.is_loopback() || server.is_unspecified();
        if is_local && self.netns.is_some() { Source::Loopback } else { Source::Upstream }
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
    open_in(helper, path, move || UdpSocket::bind(address))
}

fn open_in<S: Send + 'static>(
    helper: &PrivilegedHelper,
    netns: String,
    open: impl FnOnce() -> io::Result<S> + Send + 'static,
) -> io::Result<S> {
    helper.ask(move || Netns::open(netns)?.within(open))?.map_err(io::Error::other)?
}

/// A non-blocking socket with an ephemeral port, for a connection to `server`.
fn bound_tcp_socket(server: SocketAddr) -> io::Result<OwnedFd> {
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    rustix::net::bind(&socket, &wildcard_address(server))?;
    Ok(socket)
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
            let upstreams = ["192.0.2.1:53", "127.0.0.1:53"].map(|text| text.parse().unwrap());
            let mut relay =
                Relay { querier, netns, upstreams: upstreams.into(), ..Relay::default() };
            assert!(relay.verify(1, b"from the container's own server"));
            assert_eq!(
                [0, 1].map(|index| relay.source_of(index)),
                [Source::Upstream, Source::Loopback]
            );
            assert_eq!(relay.verify(0, b"forged"), !is_enforced);
            assert_eq!(
                [0, 1].map(|upstream| relay.netns_for(upstream).is_some()),
                [!is_enforced, true]
            );
            assert!(relay.verify(0, b"from the host's socket"));
        }
    }
}
