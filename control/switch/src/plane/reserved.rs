//! Binds a socket at each published port. The socket keeps local programs from binding the port,
//! and passes the clients that DNAT cannot serve to the proxy. A program that bound the port first
//! keeps its traffic.
//!
//! Podman binds its containers' ports itself, before or after it asks heddle to publish them. Their
//! sockets are therefore at ports that the kernel chooses, and nftables redirects the proxy's clients.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::host_listeners::{self, Listener};
use dataplane::wire::protocol;
use hostnet::{Forward, Publication};
use netdev::sockopt;
use rustix::io::Errno;
use rustix::net::sockopt::{set_ip_freebind, set_ipv6_v6only, set_socket_reuseaddr};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, listen, socket_with};
use serde::{Deserialize, Serialize};

use super::proxy::{Connection, ProxiedSocket, Proxy, SnatClients};

/// A transport protocol and port number.
pub(crate) type PublishedPort = (u8, u16);

/// A published range longer than this gets a socket only at its first port, so that its cost does
/// not grow with its length.
const MAX_RESERVED_RANGE: usize = 128;
const BACKLOG: i32 = 1024;
/// How often the host's sockets are listed again while a local program occupies a published port.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The sockets that heddle binds to reserve published ports, and the conflicting sockets of local
/// programs.
#[derive(Debug, Default)]
pub(crate) struct PortReservations {
    forwards: Vec<Forward>,
    /// The ports that Docker's swarm also publishes. Another program's socket on one of them is not
    /// a conflict.
    pub(crate) shared_with_swarm: BTreeSet<PublishedPort>,
    bound: BTreeMap<Reservation, ReservedSocket>,
    /// The sockets that could not be bound.
    unbound: BTreeMap<Reservation, ProxyConfig>,
    conflicts: Vec<Conflict>,
    last_scan: Option<Instant>,
    proxy: Option<Proxy>,
    /// The proxy gets a clone when it starts.
    pub(crate) snat_clients: SnatClients,
    /// Sockets of the old process in a hot restart, for reuse by matching reservations.
    pub(super) inherited_sockets: Vec<(Reservation, OwnedFd)>,
    /// Whether sockets were bound at the end of a hot restart. The next call of `retry_binds`
    /// reports that as a change.
    has_bound_after_takeover: bool,
}

/// Identifies a socket at a published port, also in a hot restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Reservation {
    /// The IP protocol number.
    protocol: u8,
    #[serde(rename = "at")]
    address: SocketAddr,
    /// Always true. The handoff of version 0.6.0 has this field.
    is_served: bool,
    /// Whether a socket bound to `::` accepts IPv4 as well.
    #[serde(default)]
    is_dual_stack: bool,
    /// Whether the socket is at a port that the kernel has chosen, in place of that of `address`.
    #[serde(default)]
    is_displaced: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ProxyConfig {
    /// The DNAT targets of the socket's port, with those of the socket's IP version first.
    targets: Vec<SocketAddr>,
    /// The ports that are redirected to the socket.
    range: Option<RangeInclusive<u16>>,
}

/// A socket that reserves a published port until it is dropped.
#[derive(Debug)]
struct ReservedSocket {
    /// The ports that are redirected to the socket.
    range: Option<RangeInclusive<u16>>,
    /// Whether the socket still has its initial drop-all BPF filter, and so accepts no clients.
    is_filtered: bool,
    /// The port that the socket is bound to.
    port: u16,
    socket: Arc<OwnedFd>,
    proxied_socket: ProxiedSocket,
}

/// A local program's socket at a published port.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Conflict {
    listener: Listener,
    program: String,
    /// Whether the program has bound only a loopback address, while the port is also published on
    /// other addresses.
    is_loopback_only: bool,
}

impl PortReservations {
    /// Reserves these ports, and releases all others. New sockets accept nothing until
    /// [`PortReservations::start_accepting`].
    pub(crate) fn set_forwards(&mut self, forwards: Vec<Forward>) {
        if forwards == self.forwards {
            return;
        }
        self.unbound = forwards.iter().flat_map(sockets_of).collect();
        // Keep a socket and its connections if only its targets have changed.
        self.bound
            .retain(|key, held| self.unbound.get(key).is_some_and(|new| new.range == held.range));
        for (reservation, held) in &self.bound {
            if let Some(config) = self.unbound.remove(reservation) {
                held.proxied_socket.set_targets(config.targets);
            }
        }
        let old_list = std::mem::replace(&mut self.forwards, forwards);
        self.bind_missing();
        // Find the added entries cheaply: both lists are sorted, so they differ only between their
        // common prefix and suffix.
        let prefix_len = old_list.iter().zip(&self.forwards).take_while(|(a, b)| a == b).count();
        let old_list = &old_list[prefix_len..];
        let new_list = &self.forwards[prefix_len..];
        let suffix_len =
            old_list.iter().rev().zip(new_list.iter().rev()).take_while(|(a, b)| a == b).count();
        let changed = new_list[..new_list.len() - suffix_len].iter();
        let added = Vec::from_iter(changed.filter(|forward| !old_list.contains(forward)));
        let publications = added.iter().map(|forward| &forward.publication);
        for Publication { ports, .. } in publications.filter(|new| new.targets.is_empty()) {
            tracing::warn!(
                ?ports,
                "cannot publish: `outside.subnets` lacks the IP version of the service's backends"
            );
        }
        // The engine's own socket is no conflict.
        let unreserved = added.iter().filter(|forward| !forward.is_reserved_by_engine);
        let publications = Vec::from_iter(unreserved.map(|forward| forward.publication.clone()));
        let has_new_range = publications.iter().any(is_long_range);
        if has_new_range || !self.unbound.is_empty() || !self.conflicts.is_empty() {
            self.scan_conflicts(&publications);
        }
    }

    /// Starts accepting clients on the new sockets. Install the DNAT rules first, or the proxy
    /// would take their clients and backends would see the host's address instead of the client's.
    pub(super) fn start_accepting(&mut self) {
        for held in self.bound.values_mut().filter(|held| held.is_filtered) {
            held.is_filtered = false;
            if let Err(error) = sockopt::hear(&held.socket) {
                tracing::error!(%error, "the proxy cannot serve a published port");
            }
        }
    }

    /// Retries binding the ports that were in use, and rechecks the conflicts. Returns whether
    /// anything has changed.
    pub(crate) fn retry_binds(&mut self, now: Instant) -> bool {
        let has_bound = self.bind_missing() | std::mem::take(&mut self.has_bound_after_takeover);
        let is_due = self.last_scan.is_none_or(|last_scan| now >= last_scan + SCAN_INTERVAL);
        let has_changed_conflicts =
            (has_bound || is_due) && !self.conflicts.is_empty() && self.scan_conflicts(&[]);
        has_bound || has_changed_conflicts
    }

    /// The sockets of local programs at published ports.
    pub(crate) fn conflicting_sockets(&self) -> Vec<(u8, SocketAddr)> {
        let listeners = self.conflicts.iter().map(|conflict| &conflict.listener);
        listeners.map(|listener| (listener.protocol, listener.address)).collect()
    }

    /// The name of the local program that has bound a published port.
    pub(super) fn owning_program(&self, port: PublishedPort) -> Option<&str> {
        let is_owner = |Conflict { listener, is_loopback_only, .. }: &&Conflict| {
            (listener.protocol, listener.address.port()) == port && !is_loopback_only
        };
        self.conflicts.iter().find(is_owner).map(|conflict| &*conflict.program)
    }

    /// The published ports that heddle has bound on the wildcard address.
    pub(crate) fn wildcard_ports(&self) -> impl Iterator<Item = PublishedPort> {
        let sockets =
            self.bound.iter().filter(|(key, held)| key.is_dual_stack && held.range.is_none());
        sockets.map(|(reservation, _)| (reservation.protocol, reservation.address.port()))
    }

    /// The published ports whose clients nftables redirects to a single socket of the proxy, each
    /// with that socket's port.
    pub(crate) fn redirected_ranges(&self) -> Vec<(Publication, u16)> {
        let with_port = |forward @ Forward { publication, .. }: &Forward| {
            let held = self.bound.get(&Reservation::of(forward, *publication.ports.start()))?;
            Some((publication.clone(), held.port))
        };
        self.forwards
            .iter()
            .filter(|forward| is_redirected(forward))
            .filter_map(with_port)
            .collect()
    }

    pub(super) fn duplicate_sockets(
        &self,
    ) -> impl Iterator<Item = io::Result<(Reservation, OwnedFd)>> {
        self.bound.iter().map(|(reservation, held)| Ok((*reservation, held.socket.try_clone()?)))
    }

    /// Stops the proxy for good. Returns the open connections of each socket.
    pub(super) fn stop_proxy(&self) -> impl Iterator<Item = (Reservation, Vec<Connection>)> {
        self.bound.values().for_each(|held| held.proxied_socket.stop());
        self.bound.iter().map(|(key, held)| (*key, held.proxied_socket.take_connections()))
    }

    /// Serves the inherited sockets, each with its open connections. Those of a port that is no
    /// longer published end.
    pub(super) fn resume_proxy(&mut self, mut connections: BTreeMap<Reservation, Vec<Connection>>) {
        for (reservation, held) in &mut self.bound {
            held.proxied_socket.start(connections.remove(reservation).unwrap_or_default());
        }
    }

    /// Closes the inherited sockets that were not reused, and binds the ports that they blocked.
    pub(super) fn finish_takeover(&mut self) {
        self.resume_proxy(BTreeMap::new());
        self.inherited_sockets.clear();
        self.has_bound_after_takeover = self.bind_missing();
    }

    fn publications(&self) -> impl Iterator<Item = &Publication> {
        self.forwards.iter().map(|forward| &forward.publication)
    }

    /// Tries to bind the sockets that are still missing. Returns whether any was bound.
    fn bind_missing(&mut self) -> bool {
        let missing_count = self.unbound.len();
        for (reservation, config) in std::mem::take(&mut self.unbound) {
            match self.reserve(reservation, &config) {
                Ok(held) => _ = self.bound.insert(reservation, held),
                Err(_) => _ = self.unbound.insert(reservation, config),
            }
        }
        self.unbound.len() < missing_count
    }

    /// Records the local programs that listen on the `new` published ports, and forgets conflicts
    /// that have ended. A program that binds a port after it was published is not exempted from
    /// DNAT. Returns whether the conflicts have changed.
    fn scan_conflicts(&mut self, new: &[Publication]) -> bool {
        self.last_scan = Some(Instant::now());
        let own_sockets = self.bound.values().map(|held| &*held.socket);
        let own_sockets =
            own_sockets.chain(self.inherited_sockets.iter().map(|(_, socket)| socket));
        let own_sockets: BTreeSet<_> =
            own_sockets.filter_map(|socket| Some(rustix::fs::fstat(socket).ok()?.st_ino)).collect();
        let to_conflict = |listener: Listener| {
            let overlaps = |publication: &&Publication| {
                publication.overlaps(listener.protocol, listener.address)
            };
            let socket_of = |listener: &Listener| (listener.protocol, listener.address);
            let old_conflict =
                self.conflicts.iter().find(|old| socket_of(&old.listener) == socket_of(&listener));
            let publication = match old_conflict {
                Some(_) => self.publications().find(overlaps)?,
                None => new.iter().find(overlaps)?,
            };
            let ip = listener.address.ip();
            let is_loopback_only = ip.is_loopback() && publication.address != Some(ip);
            let old_conflict = old_conflict.filter(|old| old.listener == listener);
            let program =
                old_conflict.map_or_else(|| log_conflict(&listener), |old| old.program.clone());
            Some(Conflict { listener, program, is_loopback_only })
        };
        let foreign_listeners = host_listeners::listeners().into_iter().filter(|listener| {
            !own_sockets.contains(&listener.inode)
                && !self.shared_with_swarm.contains(&(listener.protocol, listener.address.port()))
        });
        let conflicts: Vec<_> = foreign_listeners.filter_map(to_conflict).collect();
        std::mem::replace(&mut self.conflicts, conflicts) != self.conflicts
    }

    fn reserve(
        &mut self,
        reservation: Reservation,
        config: &ProxyConfig,
    ) -> io::Result<ReservedSocket> {
        let index = self.inherited_sockets.iter().position(|(other, _)| *other == reservation);
        let old_socket = index.map(|index| self.inherited_sockets.swap_remove(index).1);
        let is_filtered = old_socket.is_none();
        let socket = Arc::new(old_socket.map_or_else(|| reservation.bind(), Ok)?);
        let port = SocketAddr::try_from(getsockname(&*socket)?)?.port();
        let start = || Proxy::start(self.snat_clients.clone());
        let proxy = self.proxy.take().map_or_else(start, Ok)?;
        let proxy = self.proxy.insert(proxy);
        let ProxyConfig { targets, range } = config.clone();
        let mut proxied_socket =
            proxy.serve(reservation.protocol, Arc::clone(&socket), targets, range.clone())?;
        // The old process serves an inherited socket until it hands over the connections.
        if is_filtered {
            proxied_socket.start(Vec::new());
        }
        Ok(ReservedSocket { range, is_filtered, port, socket, proxied_socket })
    }
}

impl Reservation {
    fn of(forward: &Forward, port: u16) -> Self {
        let Publication { protocol, address: ip, .. } = &forward.publication;
        let address = SocketAddr::new(ip.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), port);
        Self {
            protocol: *protocol,
            address,
            is_served: true,
            is_dual_stack: ip.is_none(),
            is_displaced: forward.is_reserved_by_engine,
        }
    }

    /// Binds the socket, with a filter that drops everything.
    fn bind(self) -> Result<OwnedFd, Errno> {
        let is_tcp = self.protocol == protocol::TCP;
        let kind = if is_tcp { SocketType::STREAM } else { SocketType::DGRAM };
        let family =
            if self.address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket =
            match socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None) {
                // The kernel has no IPv6, so fall back from the dual-stack wildcard address to the
                // IPv4 one.
                Err(Errno::AFNOSUPPORT) if self.is_dual_stack && self.address.is_ipv6() => {
                    let address = (Ipv4Addr::UNSPECIFIED, self.address.port()).into();
                    return Self { address, ..self }.bind();
                }
                socket => socket?,
            };
        if self.address.is_ipv6() {
            set_ipv6_v6only(&socket, !self.is_dual_stack)?;
        }
        // Use `IP_FREEBIND`, because the address may be assigned to the host only later.
        set_ip_freebind(&socket, true)?;
        sockopt::deafen(&socket)?;
        // Set `SO_REUSEADDR` for TCP, so that old connections in TIME-WAIT do not make the bind
        // fail.
        set_socket_reuseaddr(&socket, is_tcp)?;
        let mut address = self.address;
        if self.is_displaced {
            address.set_port(0);
        }
        bind(&socket, &address)?;
        if is_tcp {
            listen(&socket, BACKLOG)?;
        }
        Ok(socket)
    }
}

/// The sockets that a published port or port range needs.
fn sockets_of(forward: &Forward) -> impl Iterator<Item = (Reservation, ProxyConfig)> {
    let Forward { publication, sockets, .. } = forward;
    let socket_count = if is_redirected(forward) { 1 } else { MAX_RESERVED_RANGE };
    let has_proxy = !sockets.is_empty() && publication.protocol != protocol::SCTP;
    let ports = publication.ports.clone().take(socket_count).filter(move |_| has_proxy);
    ports.zip(0..).map(move |(port, offset)| {
        let shift_port =
            |to: &SocketAddr| SocketAddr::new(to.ip(), to.port().saturating_add(offset));
        let reservation = Reservation::of(forward, port);
        let mut targets: Vec<_> = sockets.iter().map(shift_port).collect();
        targets.sort_by_key(|to| to.is_ipv4() != reservation.address.is_ipv4());
        let range = is_redirected(forward).then(|| publication.ports.clone());
        (reservation, ProxyConfig { targets, range })
    })
}

fn is_redirected(forward: &Forward) -> bool {
    forward.is_reserved_by_engine || is_long_range(&forward.publication)
}

fn is_long_range(publication: &Publication) -> bool {
    publication.ports.len() > MAX_RESERVED_RANGE
}

fn log_conflict(listener: &Listener) -> String {
    let program = listener.owner().unwrap_or_else(|| "another program".to_owned());
    let address = listener.address;
    let protocol = config::service::protocol_name(listener.protocol);
    tracing::warn!(at = %address, protocol, program, "published port is already in use by a local process, which keeps it");
    program
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, TcpListener, TcpStream};

    use netdev::testing::enter_new_netns;

    use super::*;

    const PUBLISHED_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 67));
    const BACKEND_IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    /// Reserves `ports` at `address` for both TCP and UDP.
    fn reserve(ports: RangeInclusive<u16>, address: Option<IpAddr>) -> PortReservations {
        let forward = |protocol| {
            let (ports, targets) = (ports.clone(), vec![BACKEND_IP]);
            Forward::to_placeholders(Publication { protocol, ports, address, targets })
        };
        let mut reservations = PortReservations::default();
        reservations.set_forwards([protocol::TCP, protocol::UDP].map(forward).into());
        reservations
    }

    fn is_exempt(reserved: &PortReservations, socket: SocketAddr) -> bool {
        reserved.conflicting_sockets().contains(&(protocol::TCP, socket))
    }

    #[test]
    fn local_program_keeps_a_port_that_it_bound_first() {
        netdev::require_root!();
        enter_new_netns();
        for address in [Some(PUBLISHED_ADDRESS), None] {
            let foreign_socket =
                TcpListener::bind((address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0)).unwrap();
            let socket = foreign_socket.local_addr().unwrap();
            let mut reservations = reserve(socket.port()..=socket.port(), address);
            assert!(is_exempt(&reservations, socket));
            let owner = reservations.owning_program((protocol::TCP, socket.port())).unwrap();
            assert!(owner.contains(&std::process::id().to_string()), "{owner}");
            assert!(!reservations.retry_binds(Instant::now()));
            drop(foreign_socket);
            assert!(reservations.retry_binds(Instant::now()));
            assert!(!is_exempt(&reservations, socket));
            assert!(TcpListener::bind(socket).is_err(), "heddle has reserved the port");
            reservations.set_forwards(Vec::new());
            TcpListener::bind(socket).unwrap();
        }
    }

    #[test]
    fn reserved_socket_drops_clients_until_it_starts_accepting() {
        netdev::require_root!();
        enter_new_netns();
        // Without a backend, the proxy could reset the client before `connect` returns.
        let backend = TcpListener::bind((BACKEND_IP, 0)).unwrap();
        let address = SocketAddr::new(PUBLISHED_ADDRESS, backend.local_addr().unwrap().port());
        let mut reservations = reserve(address.port()..=address.port(), Some(PUBLISHED_ADDRESS));
        let error = TcpStream::connect_timeout(&address, Duration::from_millis(100)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "the SYN is dropped, not refused");
        reservations.start_accepting();
        let _client = TcpStream::connect_timeout(&address, Duration::from_secs(10)).unwrap();
        backend.accept().unwrap();
    }

    #[test]
    fn loopback_listener_is_exempt_from_dnat_without_blocking_the_published_port() {
        netdev::require_root!();
        enter_new_netns();
        let foreign_socket = TcpListener::bind((PUBLISHED_ADDRESS, 0)).unwrap();
        let socket = foreign_socket.local_addr().unwrap();
        let mut reservations = reserve(socket.port()..=socket.port(), None);
        assert!(is_exempt(&reservations, socket));
        assert_eq!(reservations.owning_program((protocol::TCP, socket.port())), None);
        // A program that binds later is not exempt, although heddle could not bind the port.
        let late_listener = TcpListener::bind((BACKEND_IP, socket.port())).unwrap();
        reservations.retry_binds(Instant::now() + SCAN_INTERVAL);
        assert!(!is_exempt(&reservations, late_listener.local_addr().unwrap()));
    }

    #[test]
    fn long_port_range_uses_one_socket_per_protocol_and_exempts_local_listeners_from_dnat() {
        netdev::require_root!();
        let foreign_socket = TcpListener::bind((PUBLISHED_ADDRESS, 0)).unwrap();
        let socket = foreign_socket.local_addr().unwrap();
        let reservations = reserve(1024..=u16::MAX, Some(PUBLISHED_ADDRESS));
        assert_eq!(reservations.duplicate_sockets().count(), 2);
        let at_first_port = reservations.publications().map(|range| (range.clone(), 1024));
        assert_eq!(reservations.redirected_ranges(), Vec::from_iter(at_first_port));
        assert!(is_exempt(&reservations, socket));
    }
}
