//! The sockets that serve 127.0.0.11:53 in one container's namespace.
//!
//! Binding port 53 would keep a DNS server in the container from binding it on all addresses. So
//! the sockets have ephemeral ports, and a [`Redirect`] delivers the queries to them. All of this
//! exists only as descriptors, which the next process gets from the descriptor store. If it has to
//! open new ones, its redirect overrides the old sockets.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Once;

use mio::net::{TcpListener, UdpSocket};
use mio::{Interest, Registry};
use netdev::netns::{self, Netns};
use netdev::sk_lookup::Redirect;
use netdev::sockopt::set_receive_buffer;
use rustix::net::{self, AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sockopt};

use super::engine_resolver::{EngineResolver, RESOLVER_ADDRESS};
use super::server::SocketKind;
use crate::udp;

const BACKLOG: i32 = 1024;
/// The UDP receive buffer size (`SO_RCVBUF`) per container. The kernel's default of 208 KiB drops
/// part of a burst of 200 queries.
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
const SOCKET_FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);

pub(super) struct NetnsSockets {
    /// Receives queries; [`NetnsSockets::send_to`] sends the responses.
    pub(super) udp_socket: UdpSocket,
    pub(super) listener: TcpListener,
    /// The link of the redirect from port 53, and a raw socket that sends responses from that port.
    /// `None` if the sockets are bound to port 53 directly.
    redirect: Option<(OwnedFd, OwnedFd)>,
    /// Set in a container of Docker Engine.
    pub(super) engine: Option<EngineResolver>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error(transparent)]
    Netns(#[from] netns::Error),
    #[error("{0}")]
    Bind(#[from] io::Error),
}

impl NetnsSockets {
    /// Sets the namespace's `lo` up and opens the sockets. Needs the control thread's privileges.
    pub(super) fn open(netns: &Netns, has_engine: bool) -> Result<Self, OpenError> {
        netns.set_loopback_up()?;
        Ok(netns.within(|| {
            let sockets =
                Self::open_with_redirect(netns).or_else(|cause| Self::open_on_port_53(&cause))?;
            io::Result::Ok(Self {
                engine: has_engine.then(EngineResolver::intercept).transpose()?,
                ..sockets
            })
        })??)
    }

    /// Adopts the [descriptors](Self::descriptors) of another process; `None` if one is missing.
    pub(super) fn from_descriptors(descriptors: Vec<OwnedFd>) -> Option<Self> {
        let mut descriptors = descriptors.into_iter();
        let udp_socket = UdpSocket::from(descriptors.next()?);
        let listener = TcpListener::from(descriptors.next()?);
        let has_port_53 = udp_socket.local_addr().ok()? == RESOLVER_ADDRESS.into();
        let mut next_pair = || descriptors.next().zip(descriptors.next());
        let redirect = if has_port_53 { None } else { Some(next_pair()?) };
        let engine =
            next_pair().map(|(relay, table)| EngineResolver::from_descriptors(relay, table));
        Some(Self { udp_socket, listener, redirect, engine })
    }

    pub(super) fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let redirect =
            self.redirect.iter().flat_map(|(link, raw_fd)| [link.as_fd(), raw_fd.as_fd()]);
        let engine = self.engine.iter().flat_map(EngineResolver::descriptors);
        [self.udp_socket.as_fd(), self.listener.as_fd()]
            .into_iter()
            .chain(redirect)
            .chain(engine)
            .collect()
    }

    /// Stops polling the sockets. Closing them does not, while another process has a copy.
    pub(super) fn deregister(&mut self, registry: &Registry) {
        // This fails only if the registration has failed.
        let _ = registry.deregister(&mut self.udp_socket);
        let _ = registry.deregister(&mut self.listener);
        if let Some(engine) = &mut self.engine {
            let _ = registry.deregister(&mut engine.relay);
        }
    }

    /// Registers the sockets for polling, with tokens that encode the container's `number`.
    pub(super) fn register(&mut self, registry: &Registry, number: usize) {
        let [udp, tcp] =
            [SocketKind::Datagrams, SocketKind::Listener].map(|kind| kind.token(number));
        let mut result = registry.register(&mut self.udp_socket, udp, Interest::READABLE);
        if let Some(engine) = &mut self.engine {
            result = result.and(registry.register(
                &mut engine.relay,
                SocketKind::Engine.token(number),
                Interest::READABLE,
            ));
        }
        if let Err(error) =
            result.and(registry.register(&mut self.listener, tcp, Interest::READABLE))
        {
            tracing::warn!(%error, "cannot poll a container's DNS sockets; its queries will not be answered");
        }
    }

    pub(super) fn send_to(&self, message: &[u8], client: SocketAddr) -> io::Result<usize> {
        let Some((_, raw_fd)) = &self.redirect else {
            return self.udp_socket.send_to(message, client);
        };
        send_raw(raw_fd, RESOLVER_ADDRESS.into(), client, message)
    }

    fn open_with_redirect(netns: &Netns) -> io::Result<Self> {
        let sockets = Self::bind(0)?;
        let family = AddressFamily::INET;
        let protocol = Some(ipproto::RAW);
        let raw_fd = net::socket_with(family, SocketType::RAW, SOCKET_FLAGS, protocol)?;
        let udp = sockets.udp_socket.as_fd();
        let tcp = sockets.listener.as_fd();
        let redirect = Redirect::attach(netns, RESOLVER_ADDRESS, udp, tcp)?;
        Ok(Self { redirect: Some((redirect.into(), raw_fd)), ..sockets })
    }

    fn open_on_port_53(cause: &io::Error) -> io::Result<Self> {
        static WARN_ONCE: Once = Once::new();
        let sockets = Self::bind(RESOLVER_ADDRESS.port())?;
        WARN_ONCE.call_once(|| {
            tracing::warn!(
                error = %cause,
                "cannot attach a BPF sk_lookup program, so heddle binds 127.0.0.11:53 in containers; \
                 a container that runs its own DNS server needs `dns = {{ loopback = false }}`"
            );
        });
        Ok(sockets)
    }

    fn bind(port: u16) -> io::Result<Self> {
        let udp = bind_socket(SocketType::DGRAM, port)?;
        let tcp = bind_socket(SocketType::STREAM, port)?;
        // If this fails, the socket keeps the default buffer size and may drop bursts of queries.
        let _ = set_receive_buffer(&udp, RECEIVE_BUFFER_BYTES);
        net::listen(&tcp, BACKLOG)?;
        let udp_socket = UdpSocket::from_std(udp.into());
        Ok(Self {
            udp_socket,
            listener: TcpListener::from_std(tcp.into()),
            redirect: None,
            engine: None,
        })
    }
}

fn send_raw(
    socket: &OwnedFd,
    from: SocketAddr,
    to: SocketAddr,
    message: &[u8],
) -> io::Result<usize> {
    let mut packet = vec![0; udp::headers_len(to) + message.len()];
    udp::write_packet(&mut packet, from, to, message);
    Ok(net::sendto(socket, &packet, SendFlags::empty(), &to)?)
}

fn bind_socket(kind: SocketType, port: u16) -> io::Result<OwnedFd> {
    let socket = net::socket_with(AddressFamily::INET, kind, SOCKET_FLAGS, None)?;
    // Accepted connections have local port 53. They inherit `SO_REUSEADDR`, so another server in
    // the container can still bind that port.
    sockopt::set_socket_reuseaddr(&socket, kind == SocketType::STREAM)?;
    // `SO_REUSEPORT` lets the old and the new process bind the same fixed port during a hot
    // restart.
    sockopt::set_socket_reuseport(&socket, port != 0)?;
    net::bind(&socket, &SocketAddrV4::new(*RESOLVER_ADDRESS.ip(), port))?;
    Ok(socket)
}
