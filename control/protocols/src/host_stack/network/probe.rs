//! One health check in progress, with its sockets.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use config::Check;
use config::service::Payload;
use smoltcp::iface::{SocketHandle, SocketSet};
use smoltcp::socket::{icmp, tcp, udp};
use smoltcp::wire::{IpAddress, IpListenEndpoint};

use super::super::filter::FrameInfo;
use super::super::quota::Class;
use super::IpStack;
use crate::health::{CheckFailure, CheckSpec, Exchange, Failure};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Holds the longest request, and a usual chain of certificates.
const BUFFER_BYTES: usize = 4096;

pub(super) struct Probe {
    socket: SocketHandle,
    transport: Transport,
    source: SocketAddr,
    target: SocketAddr,
    pub(super) deadline: Duration,
    /// Whether the result is known, and only the connection remains to be closed.
    pub(super) has_result: bool,
}

enum Transport {
    /// The exchange begins once the connection is established.
    Tcp(Option<Exchange>),
    /// Has the socket that receives ICMP port unreachable.
    Udp(SocketHandle),
}

impl Probe {
    pub(super) fn start(
        spec: &CheckSpec,
        source: SocketAddr,
        stack: &mut IpStack,
        now: Duration,
    ) -> Self {
        let IpStack { interface, sockets, .. } = stack;
        let target = &spec.target;
        if let Some(path) = spec.path.filter(|path| path.next_hop != target.at.ip()) {
            // A network has one router of each IP version, for which the table has room.
            let _ = match path.next_hop {
                IpAddr::V4(router) => interface.routes_mut().add_default_ipv4_route(router),
                IpAddr::V6(router) => interface.routes_mut().add_default_ipv6_route(router),
            };
        }
        let to = (IpAddress::from(target.at.ip()), target.at.port());
        let from = IpListenEndpoint { addr: Some(source.ip().into()), port: source.port() };
        let (socket, transport) = if target.rule.check == Check::Udp {
            let request =
                spec.target.rule.request.as_ref().map(Payload::to_bytes).unwrap_or_default();
            let (socket, icmp_errors) = udp_sockets(from, to, &request);
            (sockets.add(socket), Transport::Udp(sockets.add(icmp_errors)))
        } else {
            let new_buffer = || tcp::SocketBuffer::new(vec![0; BUFFER_BYTES]);
            let mut socket = tcp::Socket::new(new_buffer(), new_buffer());
            socket.set_nagle_enabled(false);
            // The socket is removed in TIME-WAIT, before a delayed ACK would leave.
            socket.set_ack_delay(None);
            // This cannot fail: the target is a unicast address, and the source port is not zero.
            let result = socket.connect(interface.context(), to, from);
            debug_assert!(result.is_ok(), "{result:?}");
            (sockets.add(socket), Transport::Tcp(None))
        };
        let deadline = now.saturating_add(target.rule.timeout.duration());
        Self { socket, transport, source, target: target.at, deadline, has_result: false }
    }

    /// Whether a frame is from this check's connection, or may be the ICMP error for its datagram.
    pub(super) fn expects(&self, frame: &FrameInfo<'_>) -> bool {
        match (frame.class, &self.transport) {
            (Class::Tcp, Transport::Tcp(_)) | (Class::Udp, Transport::Udp(_)) => {
                frame.socket_addresses() == Some([self.target, self.source])
            }
            (Class::Icmp, Transport::Udp(_)) => {
                frame.addresses == Some([self.target.ip(), self.source.ip()])
            }
            _ => false,
        }
    }

    /// Goes on with the check, and returns its result once that is known.
    pub(super) fn poll(
        &mut self,
        spec: &CheckSpec,
        sockets: &mut SocketSet<'static>,
        now: Duration,
    ) -> Option<Result<(), Failure>> {
        let has_timed_out = now >= self.deadline;
        let silent = Err((CheckFailure::Silent, None));
        let exchange = match &mut self.transport {
            Transport::Tcp(exchange) => exchange,
            Transport::Udp(errors) if sockets.get::<icmp::Socket<'_>>(*errors).can_recv() => {
                return Some(Err((CheckFailure::Refused, None)));
            }
            Transport::Udp(_) => {
                let socket = sockets.get_mut::<udp::Socket<'_>>(self.socket);
                if let Ok((reply, _)) = socket.recv() {
                    return Some(Exchange::datagram_outcome(spec, reply));
                }
                // Few UDP services reply to an empty datagram, so a timeout counts as success,
                // unless address resolution failed and the datagram was never sent.
                let may_be_silent = spec.target.rule.reply.is_none() && socket.send_queue() == 0;
                return has_timed_out.then_some(if may_be_silent { Ok(()) } else { silent });
            }
        };
        let socket = sockets.get_mut::<tcp::Socket<'_>>(self.socket);
        match socket.state() {
            tcp::State::SynSent => return has_timed_out.then_some(silent),
            tcp::State::Closed if exchange.is_none() => {
                return Some(Err((CheckFailure::Refused, None)));
            }
            _ => {}
        }
        let exchange = exchange.get_or_insert_with(|| Exchange::new(spec));
        while socket.can_recv() {
            let _ = socket.recv(|bytes| (bytes.len(), exchange.receive(bytes)));
        }
        let sent = socket.send_slice(&exchange.output).unwrap_or_default();
        exchange.output.drain(..sent);
        let timeout = || has_timed_out.then(|| Err(exchange.timeout_failure(spec)));
        exchange.outcome(spec, !socket.may_recv()).or_else(timeout)
    }

    pub(super) fn close(&mut self, sockets: &mut SocketSet<'static>, now: Duration) {
        self.has_result = true;
        self.deadline = now.saturating_add(CLOSE_TIMEOUT);
        if let Transport::Tcp(exchange) = &mut self.transport {
            *exchange = None;
            sockets.get_mut::<tcp::Socket<'_>>(self.socket).close();
        }
    }

    pub(super) fn is_closing(&self, sockets: &SocketSet<'static>) -> bool {
        self.has_result
            && matches!(self.transport, Transport::Tcp(_))
            && sockets.get::<tcp::Socket<'_>>(self.socket).is_active()
    }

    /// Resets the connection if the backend may still have it open, and returns whether it does. The
    /// stack has to send before the sockets are removed.
    pub(super) fn abort(&self, sockets: &mut SocketSet<'static>) -> bool {
        let Transport::Tcp(_) = self.transport else { return false };
        let socket = sockets.get_mut::<tcp::Socket<'_>>(self.socket);
        let is_active = socket.is_active();
        if is_active {
            socket.abort();
        }
        is_active
    }

    pub(super) fn remove_sockets(&self, sockets: &mut SocketSet<'static>) {
        sockets.remove(self.socket);
        if let Transport::Udp(icmp_errors) = self.transport {
            sockets.remove(icmp_errors);
        }
    }
}

/// A UDP socket with `request` queued for `to`, and an ICMP socket for its errors.
fn udp_sockets(
    from: IpListenEndpoint,
    to: (IpAddress, u16),
    request: &[u8],
) -> (udp::Socket<'static>, icmp::Socket<'static>) {
    let udp_buffer =
        |bytes| udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; 1], vec![0; bytes]);
    let mut socket = udp::Socket::new(udp_buffer(BUFFER_BYTES), udp_buffer(request.len() + 64));
    let is_queued = socket.bind(from).is_ok() && socket.send_slice(request, to).is_ok();
    debug_assert!(is_queued, "a new socket accepts the datagram");
    let icmp_buffer =
        |bytes| icmp::PacketBuffer::new(vec![icmp::PacketMetadata::EMPTY; 1], vec![0; bytes]);
    let mut icmp_errors = icmp::Socket::new(icmp_buffer(1280), icmp_buffer(1));
    let result = icmp_errors.bind(icmp::Endpoint::Udp(from));
    debug_assert!(result.is_ok(), "{result:?}");
    (socket, icmp_errors)
}
