//! A container that floods heddle, and the requests of its neighbour meanwhile.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use netdev::netns::Netns;

use crate::lab::{Error, Result};
use crate::threads::join;

/// The port of the service that [`Flood::NewFlows`] and [`Request::Connection`] use.
pub const SERVICE_PORT: u16 = 67;
const LOOPBACK_DNS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// A query for the address of `flooded` (RFC 1035, 4.1), which is that service's name.
const QUERY: &[u8] = b"\0\x43\x01\0\0\x01\0\0\0\0\0\0\x07flooded\0\0\x01\0\x01";

/// What a container sends as fast as it can.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[expect(missing_docs, reason = "the display texts describe the variants")]
pub enum Flood {
    #[display("broadcasts")]
    Broadcasts,
    #[display("queries to the gateway")]
    GatewayQueries,
    #[display("queries to 127.0.0.11")]
    LoopbackQueries,
    #[display("new flows")]
    NewFlows,
}

/// A round trip that needs heddle's threads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[expect(missing_docs, reason = "the display texts describe the variants")]
pub enum Request {
    #[display("DNS at the gateway")]
    GatewayQuery,
    #[display("DNS at 127.0.0.11")]
    LoopbackQuery,
    #[display("connection to a VIP")]
    Connection,
}

/// The addresses in the flooded network, and the socket of the service's backend.
#[derive(Debug)]
pub struct Targets {
    gateway: IpAddr,
    service: SocketAddr,
    listener: TcpListener,
    _sink: UdpSocket,
}

impl Targets {
    /// Listens in the backend of the service `flooded`, which has [`SERVICE_PORT`] for TCP and UDP
    /// at `vip`.
    pub fn open(backend: &Netns, gateway: IpAddr, vip: IpAddr) -> Result<Self> {
        let address = (Ipv4Addr::UNSPECIFIED, SERVICE_PORT);
        let listener = backend.run(|| TcpListener::bind(address))?.map_err(to_error)?;
        let _sink = backend.run(|| UdpSocket::bind(address))?.map_err(to_error)?;
        listener.set_nonblocking(true).map_err(to_error)?;
        Ok(Self { gateway, service: (vip, SERVICE_PORT).into(), listener, _sink })
    }
}

impl Flood {
    /// Every kind.
    pub const ALL: &[Self] =
        &[Self::Broadcasts, Self::GatewayQueries, Self::LoopbackQueries, Self::NewFlows];

    /// Floods from a container while `work` runs.
    pub fn during<R: Send>(
        self,
        from: &Netns,
        targets: &Targets,
        work: impl FnOnce() -> R + Send,
    ) -> Result<R> {
        thread::scope(|scope| {
            let work = scope.spawn(work);
            from.run(|| self.send_until(targets, || work.is_finished()))?.map_err(to_error)?;
            Ok(join(work))
        })
    }

    fn send_until(self, targets: &Targets, is_over: impl Fn() -> bool) -> io::Result<()> {
        let destination = match self {
            Self::Broadcasts => (Ipv4Addr::BROADCAST, 9).into(),
            Self::GatewayQueries => (targets.gateway, 53).into(),
            Self::LoopbackQueries => (LOOPBACK_DNS, 53).into(),
            Self::NewFlows => targets.service,
        };
        let mut socket = bind()?;
        socket.set_broadcast(true)?;
        while !is_over() {
            if self == Self::NewFlows {
                socket = bind()?;
            }
            socket.send_to(QUERY, destination)?;
        }
        Ok(())
    }
}

impl Request {
    /// Every kind.
    pub const ALL: &[Self] = &[Self::GatewayQuery, Self::LoopbackQuery, Self::Connection];

    /// The time of one round trip from a container; `None` if it fails or takes longer than
    /// `timeout`.
    pub fn time(self, from: &Netns, targets: &Targets, timeout: Duration) -> Option<Duration> {
        let query = |server: IpAddr| {
            let socket = bind()?;
            socket.set_read_timeout(Some(timeout))?;
            socket.send_to(QUERY, (server, 53))?;
            socket.recv(&mut [0]).map(drop)
        };
        let round_trip = || {
            while targets.listener.accept().is_ok() {}
            let started = Instant::now();
            let result = match self {
                Self::GatewayQuery => query(targets.gateway),
                Self::LoopbackQuery => query(LOOPBACK_DNS.into()),
                Self::Connection => TcpStream::connect_timeout(&targets.service, timeout).map(drop),
            };
            result.ok().map(|()| started.elapsed())
        };
        from.run(round_trip).ok()?
    }
}

fn bind() -> io::Result<UdpSocket> {
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
}

fn to_error(error: io::Error) -> Error {
    Error::Shown(format!("a socket of the flood has failed: {error}"))
}
