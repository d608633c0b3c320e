//! Binds a socket at each published port. It keeps local programs from binding the port, and passes
//! the clients that DNAT cannot serve to the proxy. A program that was there first keeps its traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::host_listeners::{self, Listener};
use dataplane::sockopt;
use dataplane::wire::protocol;
use hostnet::{Forward, Publication};
use rustix::io::Errno;
use rustix::net::sockopt::{set_ip_freebind, set_ipv6_v6only, set_socket_reuseaddr};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with};
use serde::{Deserialize, Serialize};

use super::proxy::{Proxy, Served};

/// A transport protocol and port number.
pub(crate) type PublishedPort = (u8, u16);

/// A longer range gets a socket only at its first port, so that its cost does not grow with its length.
const MAX_RESERVED_RANGE: usize = 128;
/// Connections that wait until the proxy accepts them.
const BACKLOG: i32 = 1024;
/// Interval at which the host's sockets are listed while a program has a published port.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The sockets held at published ports, and those of local programs there.
#[derive(Debug, Default)]
pub(crate) struct PortReservations {
    wanted: Vec<Forward>,
    /// The ports that Docker's swarm publishes too: a socket there is no conflict.
    pub(crate) shared_with_swarm: BTreeSet<PublishedPort>,
    held: BTreeMap<Reservation, ReservedSocket>,
    /// The sockets that could not be bound.
    missing: BTreeMap<Reservation, Purpose>,
    conflicts: Vec<Conflict>,
    scanned: Option<Instant>,
    proxy: Option<Proxy>,
    /// Sockets of the old process in a hot restart.
    inherited: Vec<(Reservation, OwnedFd)>,
    /// Whether sockets were bound in their place, which the next retry reports.
    has_settled: bool,
}

/// Identifies a socket at a published port, also in a hot restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Reservation {
    /// The number of its transport protocol.
    protocol: u8,
    at: SocketAddr,
    /// Whether the proxy serves it. Only the first release has sockets that it does not.
    is_served: bool,
    /// Whether a socket at `::` has IPv4 as well.
    #[serde(default)]
    is_dual_stack: bool,
}

/// What the proxy does at a socket.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Purpose {
    /// The DNAT targets of its port.
    targets: Vec<SocketAddr>,
    /// The long range whose first port it has.
    range: Option<RangeInclusive<u16>>,
}

/// A socket that reserves a published port until it is dropped.
#[derive(Debug)]
struct ReservedSocket {
    purpose: Purpose,
    /// Whether it still has the filter that drops everything.
    is_closed: bool,
    socket: Arc<OwnedFd>,
    served: Served,
}

/// A local program's socket at a published port.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Conflict {
    listener: Listener,
    program: String,
    /// Whether it has only a loopback address of a port that is published more widely.
    is_minor: bool,
}

impl PortReservations {
    /// Reserves these ports, and releases all others. New sockets accept nothing until
    /// [`PortReservations::open`].
    pub(crate) fn hold(&mut self, wanted: Vec<Forward>) {
        if wanted == self.wanted {
            return;
        }
        let sockets = wanted.iter().filter(|one| !one.sockets.is_empty()).flat_map(|forward| {
            let one = &forward.publication;
            let ports = one.ports.clone().take(if is_long(one) { 1 } else { MAX_RESERVED_RANGE });
            ports.zip(0..).map(move |(port, offset)| {
                let target = |first: &SocketAddr| {
                    SocketAddr::new(first.ip(), first.port().saturating_add(offset))
                };
                let (targets, range) = (
                    forward.sockets.iter().map(target).collect(),
                    is_long(one).then(|| one.ports.clone()),
                );
                (Reservation::of(one, port), Purpose { targets, range })
            })
        });
        self.missing = sockets.collect();
        self.held.retain(|reservation, _| self.missing.contains_key(reservation));
        for (reservation, held) in &mut self.held {
            // Its connections go on.
            if let Some(purpose) =
                self.missing.get(reservation).filter(|own| own.range == held.purpose.range)
            {
                held.served.redirect(ordered(*reservation, purpose));
                held.purpose = purpose.clone();
            }
        }
        self.held.retain(|reservation, held| self.missing.get(reservation) == Some(&held.purpose));
        self.missing.retain(|reservation, _| !self.held.contains_key(reservation));
        let before = std::mem::replace(&mut self.wanted, wanted);
        self.bind_missing();
        // The services are in order, so what is new lies between what is the same at both ends.
        let same = before.iter().zip(&self.wanted).take_while(|(old, new)| old == new).count();
        let (before, rest) = (&before[same..], &self.wanted[same..]);
        let same =
            before.iter().rev().zip(rest.iter().rev()).take_while(|(old, new)| old == new).count();
        let new = rest[..rest.len() - same].iter().filter(|one| !before.contains(one));
        let new: Vec<_> = new.map(|one| one.publication.clone()).collect();
        for Publication { ports, .. } in new.iter().filter(|one| one.targets.is_empty()) {
            tracing::warn!(
                ?ports,
                "cannot publish: `outside.subnets` lacks the IP version of the service's backends"
            );
        }
        let has_new_range = new.iter().any(is_long);
        if has_new_range || !self.missing.is_empty() || !self.conflicts.is_empty() {
            self.scan(&new);
        }
    }

    /// Starts accepting clients on the new sockets. Install the DNAT rules first: for a proxied
    /// client, backends see the host's address.
    pub(super) fn open(&mut self) {
        for held in self.held.values_mut().filter(|held| held.is_closed) {
            held.is_closed = false;
            if let Err(error) = sockopt::hear(&held.socket) {
                tracing::error!(%error, "the proxy cannot serve a published port");
            }
        }
    }

    /// Tries the missing sockets again. Returns whether anything has changed.
    pub(crate) fn retry(&mut self, now: Instant) -> bool {
        let has_bound = self.bind_missing() | std::mem::take(&mut self.has_settled);
        let is_due = self.scanned.is_none_or(|scanned| now >= scanned + SCAN_INTERVAL);
        let has_other_conflicts =
            (has_bound || is_due) && !self.conflicts.is_empty() && self.scan(&[]);
        has_bound || has_other_conflicts
    }

    /// The sockets of local programs at published ports.
    pub(crate) fn exempt(&self) -> Vec<(u8, SocketAddr)> {
        self.conflicts.iter().map(|one| (one.listener.protocol, one.listener.address)).collect()
    }

    /// The local program that keeps a published port.
    pub(super) fn owner(&self, port: PublishedPort) -> Option<&str> {
        let is_at = |one: &&Conflict| (one.listener.protocol, one.listener.address.port()) == port;
        self.conflicts.iter().filter(is_at).find(|one| !one.is_minor).map(|one| &*one.program)
    }

    /// The ports that heddle holds at every address.
    pub(crate) fn held_everywhere(&self) -> impl Iterator<Item = PublishedPort> {
        let held = self.held.iter().map(|(reservation, held)| (reservation, &held.purpose));
        held.filter(|(reservation, purpose)| reservation.is_dual_stack && purpose.range.is_none())
            .map(|(own, _)| (own.protocol, own.at.port()))
    }

    /// The long ranges whose first port heddle holds.
    pub(crate) fn redirected(&self) -> Vec<Publication> {
        let is_held =
            |one: &&Publication| self.held.contains_key(&Reservation::of(one, *one.ports.start()));
        self.publications().filter(|one| is_long(one)).filter(is_held).cloned().collect()
    }

    /// A copy of each socket, for the new process.
    pub(super) fn copies(&self) -> impl Iterator<Item = io::Result<(Reservation, OwnedFd)>> {
        self.held.iter().map(|(reservation, held)| Ok((*reservation, held.socket.try_clone()?)))
    }

    /// Continues with the old process's sockets, as far as they are wanted.
    pub(super) fn inherit(&mut self, sockets: Vec<(Reservation, OwnedFd)>) {
        self.inherited = sockets;
    }

    /// Closes the others, and binds what they were in the way of.
    pub(super) fn settle_in(&mut self) {
        self.inherited.clear();
        self.has_settled = self.bind_missing();
    }

    fn publications(&self) -> impl Iterator<Item = &Publication> {
        self.wanted.iter().map(|one| &one.publication)
    }

    /// Returns whether any could be bound.
    fn bind_missing(&mut self) -> bool {
        let before = self.missing.len();
        for (reservation, purpose) in std::mem::take(&mut self.missing) {
            match self.reserve(reservation, &purpose) {
                Ok(held) => _ = self.held.insert(reservation, held),
                Err(_) => _ = self.missing.insert(reservation, purpose),
            }
        }
        self.missing.len() < before
    }

    /// Finds local programs at the `new` ports, and those known ones that are still there. A program
    /// that comes later does not get a published port. Returns whether they are others than before.
    fn scan(&mut self, new: &[Publication]) -> bool {
        self.scanned = Some(Instant::now());
        let own = self.held.values().map(|held| &*held.socket);
        let own = own.chain(self.inherited.iter().map(|(_, socket)| socket));
        let own: BTreeSet<_> =
            own.filter_map(|socket| Some(rustix::fs::fstat(socket).ok()?.st_ino)).collect();
        let conflict = |listener: Listener| {
            let overlaps = |one: &&Publication| one.overlaps(listener.protocol, listener.address);
            let is_same = |known: &&Conflict| {
                (known.listener.protocol, known.listener.address)
                    == (listener.protocol, listener.address)
            };
            let known = self.conflicts.iter().find(is_same);
            let publication = if known.is_some() {
                self.publications().find(overlaps)
            } else {
                new.iter().find(overlaps)
            }?;
            let at = listener.address.ip();
            let is_minor = at.is_loopback() && publication.address != Some(at);
            let known = known.filter(|known| known.listener == listener);
            let program = known.map_or_else(|| report(&listener), |known| known.program.clone());
            Some(Conflict { listener, program, is_minor })
        };
        let foreign = host_listeners::listeners().into_iter().filter(|one| {
            !own.contains(&one.inode)
                && !self.shared_with_swarm.contains(&(one.protocol, one.address.port()))
        });
        let conflicts: Vec<_> = foreign.filter_map(conflict).collect();
        std::mem::replace(&mut self.conflicts, conflicts) != self.conflicts
    }

    fn reserve(
        &mut self,
        reservation: Reservation,
        purpose: &Purpose,
    ) -> io::Result<ReservedSocket> {
        let inherited = self.inherited.iter().position(|(other, _)| *other == reservation);
        let inherited = inherited.map(|at| self.inherited.swap_remove(at).1);
        let is_closed = inherited.is_none();
        let socket = Arc::new(inherited.map_or_else(|| reservation.bind(), Ok)?);
        let (protocol, to) = (reservation.protocol, ordered(reservation, purpose));
        let proxy = self.proxy.take().map_or_else(Proxy::start, Ok)?;
        let (proxy, range) = (self.proxy.insert(proxy), purpose.range.clone());
        let served = proxy.serve(protocol, Arc::clone(&socket), to, range)?;
        Ok(ReservedSocket { purpose: purpose.clone(), is_closed, socket, served })
    }
}

impl Reservation {
    fn of(publication: &Publication, port: u16) -> Self {
        let Publication { protocol, address, .. } = publication;
        let at = SocketAddr::new(address.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), port);
        Self { protocol: *protocol, at, is_served: true, is_dual_stack: address.is_none() }
    }

    /// The socket drops everything at first.
    fn bind(self) -> Result<OwnedFd, Errno> {
        let is_tcp = self.protocol == protocol::TCP;
        let kind = if is_tcp { SocketType::STREAM } else { SocketType::DGRAM };
        let family = if self.at.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let socket =
            match socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None) {
                // The kernel has no IPv6.
                Err(Errno::AFNOSUPPORT) if self.is_dual_stack && self.at.is_ipv6() => {
                    return Self { at: (Ipv4Addr::UNSPECIFIED, self.at.port()).into(), ..self }
                        .bind();
                }
                socket => socket?,
            };
        if self.at.is_ipv6() {
            set_ipv6_v6only(&socket, !self.is_dual_stack)?;
        }
        // The address may be added later.
        set_ip_freebind(&socket, true)?;
        sockopt::deafen(&socket)?;
        // Connections in TIME-WAIT must not keep the port.
        set_socket_reuseaddr(&socket, is_tcp)?;
        bind(&socket, &self.at)?;
        if is_tcp {
            listen(&socket, BACKLOG)?;
        }
        Ok(socket)
    }
}

/// The proxy's targets. The socket's own IP version comes first.
fn ordered(reservation: Reservation, purpose: &Purpose) -> Vec<SocketAddr> {
    let mut targets = purpose.targets.clone();
    targets.sort_by_key(|to| to.is_ipv4() != reservation.at.is_ipv4());
    targets
}

fn is_long(publication: &Publication) -> bool {
    publication.ports.len() > MAX_RESERVED_RANGE
}

/// Warns of a program at a published port, and returns its name.
fn report(listener: &Listener) -> String {
    let program = listener.owner().unwrap_or_else(|| "another program".to_owned());
    let (at, protocol) = (listener.address, config::service::protocol_name(listener.protocol));
    tracing::warn!(%at, protocol, program, "published port is already in use by a local process, which keeps it");
    program
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, TcpListener, TcpStream};

    use super::*;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 67));
    const TARGET: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn published(
        ports: RangeInclusive<u16>,
        address: Option<IpAddr>,
        targets: &[IpAddr],
    ) -> Vec<Forward> {
        let publication = |protocol| Publication {
            protocol,
            ports: ports.clone(),
            address,
            targets: targets.to_vec(),
        };
        [protocol::TCP, protocol::UDP].map(publication).map(Forward::to_placeholders).into()
    }

    #[test]
    fn ports_that_programs_have_are_left_to_them() {
        for address in [Some(OWN), None] {
            let program =
                TcpListener::bind((address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0)).unwrap();
            let at = program.local_addr().unwrap();
            let mut reserved = PortReservations::default();
            reserved.hold(published(at.port()..=at.port(), address, &[TARGET]));
            let exempt =
                |reserved: &PortReservations| reserved.exempt().contains(&(protocol::TCP, at));
            assert!(exempt(&reserved));
            let owner = reserved.owner((protocol::TCP, at.port())).unwrap();
            assert!(owner.contains(&std::process::id().to_string()), "{owner}");
            assert!(!reserved.retry(Instant::now()));
            drop(program);
            assert!(reserved.retry(Instant::now()));
            assert!(!exempt(&reserved));
            assert!(TcpListener::bind(at).is_err(), "it is heddle's now");
            reserved.hold(Vec::new());
            TcpListener::bind(at).unwrap();
        }
    }

    #[test]
    fn clients_are_let_in_once_the_rules_are_in_place() {
        // Without a backend, the proxy could reset the client before `connect` returns.
        let backend = TcpListener::bind((TARGET, 0)).unwrap();
        let at = SocketAddr::new(OWN, backend.local_addr().unwrap().port());
        let mut reserved = PortReservations::default();
        reserved.hold(published(at.port()..=at.port(), Some(OWN), &[TARGET]));
        let early = TcpStream::connect_timeout(&at, Duration::from_millis(100)).unwrap_err();
        assert_eq!(early.kind(), io::ErrorKind::TimedOut, "it is neither let in nor refused");
        reserved.open();
        let _client = TcpStream::connect_timeout(&at, Duration::from_secs(10)).unwrap();
        backend.accept().unwrap();
    }

    #[test]
    fn a_program_at_a_loopback_address_keeps_only_that() {
        let program = TcpListener::bind((OWN, 0)).unwrap();
        let at = program.local_addr().unwrap();
        let mut reserved = PortReservations::default();
        reserved.hold(published(at.port()..=at.port(), None, &[TARGET]));
        assert!(reserved.exempt().contains(&(protocol::TCP, at)));
        assert_eq!(reserved.owner((protocol::TCP, at.port())), None);
        // A program that comes later gets nothing, although heddle could not bind the port.
        let late = TcpListener::bind((TARGET, at.port())).unwrap();
        reserved.retry(Instant::now() + SCAN_INTERVAL);
        assert!(!reserved.exempt().contains(&(protocol::TCP, late.local_addr().unwrap())));
    }

    #[test]
    fn a_long_range_has_one_socket_per_protocol_and_still_spares_programs() {
        let program = TcpListener::bind((OWN, 0)).unwrap();
        let at = program.local_addr().unwrap();
        let mut reserved = PortReservations::default();
        reserved.hold(published(1024..=u16::MAX, Some(OWN), &[TARGET]));
        assert_eq!(reserved.copies().count(), 2);
        assert!(reserved.redirected().iter().eq(reserved.publications()));
        assert!(reserved.exempt().contains(&(protocol::TCP, at)));
    }
}
