//! Binds the host's sockets at published ports, which keeps local processes from binding them and
//! accepts local clients for the proxy. A port that a process already has is left to it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use base::host_listeners;
use dataplane::device::xdp::Transport;
use dataplane::sockopt;
use dataplane::wire::protocol;
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with};
use serde::{Deserialize, Serialize};

use super::proxy::{Proxy, Served};

/// A transport protocol and port number.
pub(super) type PublishedPort = (Transport, u16);
/// A transport protocol and the address that a socket is bound to.
type BindAddress = (Transport, SocketAddr);

/// Connections of programs that wait until they are taken.
const BACKLOG: i32 = 1024;

/// The ports to publish, and the addresses to bind them at.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct PublishedPorts {
    /// The host's addresses that clients outside come to.
    pub(super) addresses: Vec<IpAddr>,
    /// The ports, with the addresses at which workers take what programs of this host send there, if they do.
    pub(super) ports: BTreeMap<PublishedPort, Vec<IpAddr>>,
}

/// The sockets held at published ports, and the ports that local processes have instead.
#[derive(Debug, Default)]
pub(super) struct PortReservations {
    wanted: PublishedPorts,
    held: BTreeMap<BindAddress, ReservedSocket>,
    /// The program that is there, as far as that can be known.
    taken: BTreeMap<BindAddress, String>,
    proxy: Option<Proxy>,
    /// Sockets of the heddle before this one.
    inherited: Vec<(Reservation, OwnedFd)>,
}

/// A socket at a published port, as a successor knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reservation {
    /// The number of its transport protocol.
    protocol: u8,
    at: SocketAddr,
    /// Whether programs of the host are let in.
    is_served: bool,
}

/// A socket that reserves a published port until it is dropped.
#[derive(Debug)]
struct ReservedSocket {
    /// Where what it hears goes; nowhere if programs are refused.
    ways: Vec<IpAddr>,
    /// The same one, as long as it hears nothing.
    deaf: Option<OwnedFd>,
    socket: OwnedFd,
    _served: Option<Served>,
}

impl PublishedPorts {
    /// Where programs look for them: at the addresses that everybody comes to, and if they are let in, at those of
    /// their own host.
    fn places(&self) -> BTreeMap<BindAddress, &[IpAddr]> {
        let places = self.ports.iter().flat_map(|(&(transport, port), ways)| {
            let own = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            let own = own.into_iter().filter(|_| !ways.is_empty());
            let addresses = self.addresses.iter().copied().chain(own);
            addresses.map(move |address| ((transport, SocketAddr::new(address, port)), &**ways))
        });
        places.collect()
    }
}

impl PortReservations {
    /// Reserves these ports, and gives all others back. Answers which are to be had. Programs are let in by
    /// [`PortReservations::open`].
    pub(super) fn hold(&mut self, wanted: PublishedPorts) -> BTreeSet<PublishedPort> {
        let places = wanted.places();
        self.held.retain(|place, held| places.get(place).is_some_and(|ways| *ways == held.ways));
        let mut before = std::mem::take(&mut self.taken);
        for (place, ways) in places {
            if self.held.contains_key(&place) {
                continue;
            }
            match self.reserve(place, ways) {
                Ok(held) => _ = self.held.insert(place, held),
                Err(Errno::ADDRINUSE) => {
                    let known = before.remove(&place);
                    _ = self.taken.insert(place, known.unwrap_or_else(|| name_of(place)));
                }
                // The address is not here, or not yet; until it is, nobody comes to it.
                Err(_) => {}
            }
        }
        self.wanted = wanted;
        self.free()
    }

    /// Lets programs of the host in. Workers have to take what comes from outside by now: of who gets in here, backends
    /// see the host's address.
    pub(super) fn open(&mut self) {
        let deaf = self.held.values_mut().filter_map(|held| held.deaf.take());
        for socket in deaf {
            if let Err(error) = sockopt::hear(socket) {
                tracing::error!(%error, "local processes cannot reach a published port");
            }
        }
    }

    /// Tries again what was not to be had, or not yet. Answers what is, if that is something else than before.
    pub(super) fn retry(&mut self) -> Option<BTreeSet<PublishedPort>> {
        let is_missing = |place: &BindAddress| !self.held.contains_key(place);
        if !self.wanted.places().keys().any(is_missing) {
            return None;
        }
        let before = self.free();
        let free = self.hold(self.wanted.clone());
        (free != before).then_some(free)
    }

    /// The program of the host that has a published port, and keeps it.
    pub(super) fn owner(&self, door: PublishedPort) -> Option<&str> {
        let is_outside = |at: &SocketAddr| self.wanted.addresses.contains(&at.ip());
        let mut there = self.taken.iter();
        let taken =
            there.find(|((transport, at), _)| (*transport, at.port()) == door && is_outside(at));
        taken.map(|(_, program)| &**program)
    }

    /// A copy of each socket, for a successor.
    pub(super) fn copies(&self) -> impl Iterator<Item = io::Result<(Reservation, OwnedFd)>> {
        self.held.iter().map(|(&(transport, at), ReservedSocket { ways, socket, .. })| {
            let reservation =
                Reservation { protocol: number(transport), at, is_served: !ways.is_empty() };
            Ok((reservation, socket.try_clone()?))
        })
    }

    /// Goes on with sockets of the heddle before this one, as far as they are wanted.
    pub(super) fn inherit(&mut self, sockets: Vec<(Reservation, OwnedFd)>) {
        self.inherited = sockets;
    }

    /// Closes those that nobody has asked for.
    pub(super) fn settle_in(&mut self) {
        self.inherited.clear();
    }

    fn free(&self) -> BTreeSet<PublishedPort> {
        let is_free = |door: &&PublishedPort| self.owner(**door).is_none();
        self.wanted.ports.keys().filter(is_free).copied().collect()
    }

    fn reserve(
        &mut self,
        (transport, at): BindAddress,
        ways: &[IpAddr],
    ) -> Result<ReservedSocket, Errno> {
        let is_served = !ways.is_empty();
        let reservation = Reservation { protocol: number(transport), at, is_served };
        let inherited = self.inherited.iter().position(|(other, _)| *other == reservation);
        let inherited = inherited.map(|at| self.inherited.swap_remove(at).1);
        let is_deaf = is_served && inherited.is_none();
        let socket = inherited.map_or_else(|| bound((transport, at), is_served), Ok)?;
        let copy = || socket.try_clone().map_err(errno);
        let deaf = if is_deaf { Some(copy()?) } else { None };
        if !is_served {
            return Ok(ReservedSocket { ways: Vec::new(), deaf, socket, _served: None });
        }
        // The same IP version comes first.
        let mut to: Vec<_> = ways.iter().map(|way| SocketAddr::new(*way, at.port())).collect();
        to.sort_by_key(|to| to.is_ipv4() != at.is_ipv4());
        let proxy = match &self.proxy {
            Some(proxy) => proxy,
            None => self.proxy.insert(Proxy::start().map_err(errno)?),
        };
        let served = Some(proxy.serve(transport, copy()?, to));
        Ok(ReservedSocket { ways: ways.to_vec(), deaf, socket, _served: served })
    }
}

fn errno(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

/// The number of a transport protocol.
fn number(transport: Transport) -> u8 {
    if transport == Transport::Tcp { protocol::TCP } else { protocol::UDP }
}

/// What the program at a place is called, and a warning that there is one.
fn name_of((transport, at): BindAddress) -> String {
    let program = host_listeners::owner(number(transport), at.port())
        .unwrap_or_else(|| "another program".to_owned());
    tracing::warn!(
        %at,
        ?transport,
        program,
        "published port is already in use by a local process, which keeps it"
    );
    program
}

/// Has a port. A socket that is to be served is deaf; without it, who asks on the host itself is refused.
fn bound((transport, at): BindAddress, is_served: bool) -> Result<OwnedFd, Errno> {
    let family = if at.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let kind = match transport {
        Transport::Tcp => SocketType::STREAM,
        Transport::Udp => SocketType::DGRAM,
    };
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    if is_served {
        sockopt::deafen(&socket)?;
    }
    let listens = is_served && transport == Transport::Tcp;
    // Connections that have ended keep nobody from listening again.
    set_socket_reuseaddr(&socket, listens)?;
    bind(&socket, &at)?;
    if listens {
        listen(&socket, BACKLOG)?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use super::*;

    const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 67));

    fn doors(port: u16, ways: &[IpAddr]) -> PublishedPorts {
        let doors = [(Transport::Tcp, port), (Transport::Udp, port)];
        let ports = doors.into_iter().map(|door| (door, ways.to_vec())).collect();
        PublishedPorts { addresses: vec![OWN], ports }
    }

    #[test]
    fn ports_that_programs_have_are_left_to_them() {
        for ways in [&[][..], &[IpAddr::from(Ipv4Addr::LOCALHOST)]] {
            let program = TcpListener::bind((OWN, 0)).unwrap();
            let port = program.local_addr().unwrap().port();
            let mut reserved = PortReservations::default();
            let wanted = doors(port, ways);
            assert_eq!(reserved.hold(wanted.clone()), BTreeSet::from([(Transport::Udp, port)]));
            let owner = reserved.owner((Transport::Tcp, port)).unwrap();
            assert!(owner.contains(&std::process::id().to_string()), "{owner}");
            assert!(reserved.retry().is_none());
            drop(program);
            assert!(reserved.retry().is_some_and(|free| free.iter().eq(wanted.ports.keys())));
            assert!(TcpListener::bind((OWN, port)).is_err(), "it is heddle's now");
            reserved.hold(PublishedPorts::default());
            TcpListener::bind((OWN, port)).unwrap();
        }
    }

    #[test]
    fn programs_are_let_in_when_workers_take_what_comes_from_outside() {
        let port = TcpListener::bind((OWN, 0)).unwrap().local_addr().unwrap().port();
        let at = SocketAddr::new(OWN, port);
        let mut reserved = PortReservations::default();
        assert_eq!(reserved.hold(doors(port, &[Ipv4Addr::LOCALHOST.into()])).len(), 2);
        let early = TcpStream::connect_timeout(&at, Duration::from_millis(100)).unwrap_err();
        assert_eq!(early.kind(), io::ErrorKind::TimedOut, "it is neither let in nor refused");
        reserved.open();
        TcpStream::connect_timeout(&at, Duration::from_secs(10)).unwrap();
    }

    #[test]
    fn a_program_at_an_address_of_the_host_alone_is_in_nobodys_way() {
        let program = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = program.local_addr().unwrap().port();
        let wanted = doors(port, &[Ipv4Addr::LOCALHOST.into()]);
        assert_eq!(PortReservations::default().hold(wanted).len(), 2);
    }
}
