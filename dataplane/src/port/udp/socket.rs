//! Creates and binds the underlay's UDP sockets, as one group for all workers.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use thiserror::Error;

use super::system;
use crate::sockopt::{CLOSED, attach_filter, never_fragment};

/// How sockets are to be opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// Our own address, from which and to which datagrams go.
    pub address: IpAddr,
    /// The UDP port that peers send to.
    pub port: u16,
    /// How many workers there are.
    pub workers: usize,
    /// By how many sockets, and so source ports, each of them sends.
    pub sending: usize,
    /// Bytes of datagrams that may wait for each worker, the kernel's overhead included.
    pub receive_bytes: usize,
    /// Bytes of datagrams that each sending socket may have under way, counted the same.
    pub send_bytes: usize,
}

impl Options {
    /// A worker's sockets on this address and port, with eight source ports.
    pub fn on(address: IpAddr, port: u16) -> Self {
        let bytes = 8 << 20;
        Self { address, port, workers: 1, sending: 8, receive_bytes: bytes, send_bytes: bytes }
    }
}

/// Why the sockets can't be opened.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Error {
    /// Somebody else receives there.
    #[error(
        "UDP port {} of {} is taken: by a VXLAN device of the kernel or of Docker, another heddle, \
         or another program", .0.port(), .0.ip()
    )]
    Taken(SocketAddr),
    /// The host does not have the address, or not yet: an IPv6 address is not usable while it is
    /// tentative.
    #[error("{0} is not an address of this host")]
    NoAddress(IpAddr),
    /// No worker, or no socket to send by.
    #[error("{workers} workers with {sending} sockets each: both must be at least 1")]
    None {
        /// The workers asked for.
        workers: usize,
        /// The sockets for each.
        sending: usize,
    },
    /// The kernel refused a step.
    #[error("UDP socket on {address}: {step}: {source}")]
    System {
        /// Where it was to be bound.
        address: SocketAddr,
        /// What was tried.
        step: &'static str,
        /// The kernel's answer.
        source: Errno,
    },
}

/// One worker's sockets.
#[derive(Debug)]
pub struct Sockets {
    /// Where datagrams arrive.
    pub(super) here: SocketAddr,
    pub(super) receiving: OwnedFd,
    pub(super) sending: Vec<OwnedFd>,
}

impl Sockets {
    /// Those that another process has [opened](open) at this address for a worker, in the order of
    /// [`Port::descriptors`](crate::port::Port::descriptors); `None` if too few are left of them.
    pub fn taken_over(here: SocketAddr, sockets: Vec<OwnedFd>) -> Option<Self> {
        let mut sockets = sockets.into_iter();
        let (receiving, sending) = (sockets.next()?, Vec::from_iter(sockets));
        (!sending.is_empty()).then_some(Self { here, receiving, sending })
    }
}

/// Opens the sockets of all workers in the namespace of the calling thread.
///
/// Each flow comes to one of the workers, by the kernel's hash over both addresses and ports
/// (`SO_REUSEPORT`). All are opened at once and closed together, since flows move when there are
/// more or fewer.
///
/// # Errors
///
/// [`Error::Taken`], also if those who have the port would share it; [`Error::NoAddress`];
/// [`Error::None`]; [`Error::System`] names the step that the kernel refused.
pub fn open(options: &Options) -> Result<Vec<Sockets>, Error> {
    let Options { workers, sending, .. } = *options;
    if workers == 0 || sending == 0 {
        return Err(Error::None { workers, sending });
    }
    // The first asks for the port for itself alone, and only then lets the others join.
    let first = receiving(options, false)?;
    let share = sockopt::set_socket_reuseport(&first, true);
    share.map_err(refused(options, "SO_REUSEPORT"))?;
    let others = (1..workers).map(|_| receiving(options, true));
    std::iter::once(Ok(first)).chain(others).map(|own| with_senders(options, own?)).collect()
}

/// Opens the sending sockets of a worker that receives by `receiving`: a socket, or a queue of the
/// TAP behind a VXLAN device.
///
/// # Errors
///
/// [`Error::NoAddress`], [`Error::System`].
pub fn with_senders(options: &Options, receiving: OwnedFd) -> Result<Sockets, Error> {
    let sending = (0..options.sending).map(|_| sender(options)).collect::<Result<_, _>>()?;
    Ok(Sockets { here: SocketAddr::new(options.address, options.port), receiving, sending })
}

/// A socket that datagrams of peers come to.
fn receiving(options: &Options, shared: bool) -> Result<OwnedFd, Error> {
    let socket = socket(options)?;
    let failed = |step| refused(options, step);
    sockopt::set_socket_reuseport(&socket, shared).map_err(failed("SO_REUSEPORT"))?;
    sockopt::set_socket_recv_buffer_size_force(&socket, options.receive_bytes / 2)
        .map_err(failed("SO_RCVBUFFORCE"))?;
    system::take_trains(&socket).map_err(failed("UDP_GRO"))?;
    if options.address.is_ipv4() {
        sockopt::set_ip_recvtos(&socket, true).map_err(failed("IP_RECVTOS"))?;
    } else {
        sockopt::set_ipv6_recvtclass(&socket, true).map_err(failed("IPV6_RECVTCLASS"))?;
    }
    bind(&socket, SocketAddr::new(options.address, options.port))?;
    Ok(socket)
}

/// A socket that sends from a port of its own, and takes nothing.
fn sender(options: &Options) -> Result<OwnedFd, Error> {
    let socket = socket(options)?;
    let failed = |step| refused(options, step);
    attach_filter(&socket, &CLOSED).map_err(failed("SO_ATTACH_FILTER"))?;
    bind(&socket, SocketAddr::new(options.address, 0))?;
    Ok(socket)
}

/// A socket with the options that both kinds have.
fn socket(options: &Options) -> Result<OwnedFd, Error> {
    let failed = |step| refused(options, step);
    let v4 = options.address.is_ipv4();
    let family = if v4 { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, SocketType::DGRAM, flags, None)
        .map_err(failed("socket"))?;
    if !v4 {
        sockopt::set_ipv6_v6only(&socket, true).map_err(failed("IPV6_V6ONLY"))?;
    }
    never_fragment(&socket, v4).map_err(failed("IP_MTU_DISCOVER"))?;
    sockopt::set_socket_send_buffer_size_force(&socket, options.send_bytes / 2)
        .map_err(failed("SO_SNDBUFFORCE"))?;
    Ok(socket)
}

fn bind(socket: &OwnedFd, address: SocketAddr) -> Result<(), Error> {
    rustix::net::bind(socket, &address).map_err(|source| match source {
        Errno::ADDRINUSE => Error::Taken(address),
        Errno::ADDRNOTAVAIL => Error::NoAddress(address.ip()),
        _ => Error::System { address, step: "bind", source },
    })
}

fn refused(options: &Options, step: &'static str) -> impl Fn(Errno) -> Error {
    let address = SocketAddr::new(options.address, options.port);
    move |source| Error::System { address, step, source }
}
