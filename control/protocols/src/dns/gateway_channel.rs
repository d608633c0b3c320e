//! The pair of rings between the host stack and the DNS thread: carries queries that arrive at
//! gateway addresses, and their responses.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::Arc;

use dataplane::engine::RingSender;
use dataplane::ids::{MacAddr, PortId};
use dataplane::sleep::Bell;
use rtrb::{Consumer, RingBuffer};

use super::message::QueryTransport;

const RING_CAPACITY: usize = 1024;

/// A client that queried a gateway address, and the return path to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GatewayClient {
    /// The host stack's port in the client's network.
    pub host: PortId,
    /// The network's unique number, which prevents delivering a late response to a newer network
    /// with the same port ID.
    pub network: u64,
    /// The client's address.
    pub client: SocketAddr,
    /// The path for the response.
    pub route: ReturnPath,
}

impl GatewayClient {
    /// The [`network`](Self::network) of a query that the previous process has received. This
    /// process numbers its networks from 1.
    pub(crate) const BEFORE_START: u64 = 0;

    /// Tells clients apart for their shares of a ring.
    pub(crate) fn sender_key(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one((self.host, self.client.ip()))
    }
}

/// How a query reached the gateway, and thus how its response returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReturnPath {
    /// The query arrived over UDP.
    Datagram {
        /// The client's MAC address.
        mac: MacAddr,
        /// The gateway address that was queried.
        own: SocketAddr,
        /// The largest response that fits the MTU, in bytes.
        room: u16,
    },
    /// The query arrived on the TCP connection with this number.
    Stream(u64),
}

impl ReturnPath {
    /// The transport of the response.
    pub fn carrier(self) -> QueryTransport {
        match self {
            Self::Datagram { room, .. } => QueryTransport::Datagram(room),
            Self::Stream(_) => QueryTransport::Stream,
        }
    }
}

/// A DNS query or response, with its client.
#[derive(Debug)]
pub struct GatewayMessage {
    /// The client that sent the query, with the return path for the response.
    pub(crate) visitor: GatewayClient,
    /// The DNS message in wire format.
    pub message: Vec<u8>,
}

/// The host stack's end of the channel.
pub struct DnsClientEnd {
    /// Queries to the DNS thread.
    pub questions: RingSender<GatewayMessage>,
    /// Responses from the DNS thread.
    pub answers: Consumer<GatewayMessage>,
}

/// The DNS thread's end of the channel.
pub struct DnsServerEnd {
    pub(crate) questions: Consumer<GatewayMessage>,
    pub(crate) answers: RingSender<GatewayMessage>,
}

/// Creates both ends of the channel. `host` wakes the host stack, and `dns` the DNS thread.
pub fn open(host: Arc<Bell>, dns: Arc<Bell>) -> (DnsClientEnd, DnsServerEnd) {
    let (query_sender, query_receiver) = RingBuffer::new(RING_CAPACITY);
    let (response_sender, response_receiver) = RingBuffer::new(RING_CAPACITY);
    let client_end = DnsClientEnd {
        questions: RingSender::new(query_sender, Some(dns)),
        answers: response_receiver,
    };
    let answers = RingSender::new(response_sender, Some(host));
    (client_end, DnsServerEnd { questions: query_receiver, answers })
}
