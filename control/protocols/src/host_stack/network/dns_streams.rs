//! DNS connections over TCP to a gateway address, as sockets of the network's TCP/IP stack.
//!
//! No socket listens between frames. Each is created for one SYN, so its client is known from the
//! start and incomplete handshakes count towards that client's limit.

use std::net::SocketAddr;
use std::time::Duration;

use dataplane::ids::MacAddr;
use smoltcp::iface::{SocketHandle, SocketSet};
use smoltcp::socket::tcp;
use smoltcp::wire::{IpAddress, TcpPacket};

use super::super::filter::FrameInfo;
use super::super::phy::{Phy, StackOutput};
use super::super::quota::Class;
use crate::dns::connection_limit::{ConnectionLimit, Usage};
use crate::dns::gateway_channel::{GatewayClient, GatewayMessage, ReturnPath};
use crate::dns::{FrameDecoder, framed};

/// The limits on connections: per network, and per MAC address, since a client can have many IP
/// addresses.
const CONNECTION_LIMIT: ConnectionLimit = ConnectionLimit { max_total: 128, max_per_client: 32 };
/// The maximum number of unanswered queries per connection, at which reading pauses. It limits one
/// client's connections to half of the ring to the DNS thread.
const MAX_PIPELINED_QUERIES: usize = 16;
/// Time allowed for the next complete query, or for progress in sending a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Sizes of a socket's receive and send buffers.
const BUFFER_SIZES: (usize, usize) = (1024, 8192);
const MAX_QUERY_BYTES: usize = 4096;
const MAX_UNSENT_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Streams {
    connections: Vec<Stream>,
}

struct Stream {
    connection_id: u64,
    socket: SocketHandle,
    mac: MacAddr,
    client: SocketAddr,
    gateway: SocketAddr,
    decoder: FrameDecoder,
    unsent: Vec<u8>,
    in_flight: usize,
    is_established: bool,
    last_active: Duration,
}

impl Streams {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.connections.iter().map(Stream::deadline).min()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    /// Creates a socket if `frame` opens a new connection to `gateway`. The caller delivers the
    /// frame and then calls [`Streams::poll`], which removes evicted and unused sockets.
    pub(super) fn listen(
        &mut self,
        [client, gateway]: [SocketAddr; 2],
        frame: &FrameInfo<'_>,
        sockets: &mut SocketSet<'static>,
        output: &mut StackOutput,
        now: Duration,
    ) {
        let is_syn = frame.class == Class::Tcp
            && TcpPacket::new_checked(frame.payload).is_ok_and(|tcp| tcp.syn() && !tcp.ack());
        let is_same_connection =
            |stream: &Stream| (stream.client, stream.gateway) == (client, gateway);
        if !is_syn || self.connections.iter().any(is_same_connection) {
            return;
        }
        let usages = self.connections.iter().map(|stream| (stream.socket, stream.usage()));
        if let Some(victim) = CONNECTION_LIMIT.select_eviction(frame.src_mac, usages) {
            sockets.get_mut::<tcp::Socket<'_>>(victim).abort();
        }
        self.connections.push(Stream {
            connection_id: output.next_unique_id(),
            socket: sockets.add(listening_socket(gateway)),
            mac: frame.src_mac,
            client,
            gateway,
            decoder: FrameDecoder::default(),
            unsent: Vec::new(),
            in_flight: 0,
            is_established: false,
            last_active: now,
        });
    }

    /// Queues a response. Returns whether its connection still exists.
    pub(super) fn respond(&mut self, number: u64, message: &[u8]) -> bool {
        let stream = self.connections.iter_mut().find(|stream| stream.connection_id == number);
        let Some(stream) = stream else { return false };
        stream.in_flight = stream.in_flight.saturating_sub(1);
        stream.unsent.extend(framed(message));
        true
    }

    /// Relays queries to the DNS thread, sends responses, and removes connections that have ended
    /// or timed out.
    pub(super) fn poll(
        &mut self,
        network: u64,
        sockets: &mut SocketSet<'static>,
        phy: &mut Phy<'_>,
        now: Duration,
    ) {
        self.connections.retain_mut(|stream| {
            let socket = sockets.get_mut::<tcp::Socket<'_>>(stream.socket);
            let is_open = now < stream.deadline() && stream.poll(socket, network, phy, now);
            if !is_open {
                sockets.remove(stream.socket);
            }
            is_open
        });
    }
}

impl Stream {
    fn deadline(&self) -> Duration {
        let timeout = if self.is_established { IDLE_TIMEOUT } else { HANDSHAKE_TIMEOUT };
        self.last_active.saturating_add(timeout)
    }

    fn usage(&self) -> Usage<MacAddr> {
        Usage { client: self.mac, is_busy: self.in_flight > 0, active_at: self.last_active }
    }

    /// Relays this connection's queries and responses. Returns whether it stays open.
    fn poll(
        &mut self,
        socket: &mut tcp::Socket<'static>,
        network: u64,
        phy: &mut Phy<'_>,
        now: Duration,
    ) -> bool {
        self.is_established |= socket.may_send();
        let route = ReturnPath::Stream(self.connection_id);
        let gateway_client = GatewayClient { host: phy.port, network, client: self.client, route };
        while self.in_flight < MAX_PIPELINED_QUERIES
            && let Some(message) = self.next_query(socket)
        {
            self.last_active = now;
            let query = GatewayMessage { visitor: gateway_client, message };
            self.in_flight += usize::from(phy.output.send_query(query, phy.counters));
        }
        if let Ok(sent_len @ 1..) = socket.send_slice(&self.unsent) {
            self.unsent.drain(..sent_len);
            self.last_active = now;
        }
        if socket.state() == tcp::State::CloseWait && self.in_flight == 0 && self.unsent.is_empty()
        {
            socket.close();
        }
        socket.is_active()
            && self.decoder.len() <= MAX_QUERY_BYTES
            && self.unsent.len() <= MAX_UNSENT_BYTES
    }

    fn next_query(&mut self, socket: &mut tcp::Socket<'static>) -> Option<Vec<u8>> {
        loop {
            if let Some(message) = self.decoder.message() {
                return Some(message);
            }
            let feed_decoder = |bytes: &mut [u8]| {
                self.decoder.take_in(bytes);
                (bytes.len(), bytes.len())
            };
            socket.recv(feed_decoder).ok().filter(|length| *length > 0)?;
        }
    }
}

fn listening_socket(local: SocketAddr) -> tcp::Socket<'static> {
    let new_buffer = |bytes| tcp::SocketBuffer::new(vec![0; bytes]);
    let mut socket = tcp::Socket::new(new_buffer(BUFFER_SIZES.0), new_buffer(BUFFER_SIZES.1));
    let result = socket.listen((IpAddress::from(local.ip()), local.port()));
    debug_assert!(result.is_ok(), "{result:?}");
    socket
}
