//! The pair of rings between the host stack and the DNS thread: carries queries that arrive at
//! gateway addresses, and their responses.

use std::net::SocketAddr;
use std::sync::Arc;

use dataplane::engine::RingSender;
use dataplane::ids::{MacAddr, PortId};
use dataplane::sleep::Bell;
use rtrb::{Consumer, RingBuffer};

use super::message::QueryTransport;

/// Capacity of the query ring and of the response ring.
const RING_CAPACITY: usize = 1024;

/// A client that queried a gateway address, and the return path to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GatewayClient {
    /// The host stack's port in its network.
    pub host: PortId,
    /// The number of that network: another one may have the port when the answer comes.
    pub network: u64,
    /// The client.
    pub client: SocketAddr,
    /// How it asked.
    pub route: ReturnPath,
}

/// How a query reached the gateway, and thus how its response returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReturnPath {
    /// In a datagram.
    Datagram {
        /// The client's station.
        mac: MacAddr,
        /// The gateway's address that was asked.
        own: SocketAddr,
        /// Bytes that an answer may have.
        room: u16,
    },
    /// By the connection of this number.
    Stream(u64),
}

impl ReturnPath {
    /// How an answer goes back.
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
    /// Who asked.
    pub visitor: GatewayClient,
    /// The message.
    pub message: Vec<u8>,
}

/// The host stack's end of the channel.
pub struct DnsClientEnd {
    /// To the thread that answers.
    pub questions: RingSender<GatewayMessage>,
    /// What it answers.
    pub answers: Consumer<GatewayMessage>,
}

/// The DNS thread's end of the channel.
pub struct DnsServerEnd {
    pub(crate) questions: Consumer<GatewayMessage>,
    pub(crate) answers: RingSender<GatewayMessage>,
}

/// Both ends. `host` wakes the host stack, `names` the thread that answers.
pub fn open(host: Arc<Bell>, names: Arc<Bell>) -> (DnsClientEnd, DnsServerEnd) {
    let (ask, asked) = RingBuffer::new(RING_CAPACITY);
    let (answer, answered) = RingBuffer::new(RING_CAPACITY);
    let desk = DnsClientEnd { questions: RingSender::new(ask, Some(names)), answers: answered };
    (desk, DnsServerEnd { questions: asked, answers: RingSender::new(answer, Some(host)) })
}
