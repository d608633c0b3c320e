//! The pair of rings between the host stack and the DNS thread: carries queries that arrive at
//! gateway addresses, and their responses.

use std::net::SocketAddr;
use std::sync::Arc;

use dataplane::engine::Way;
use dataplane::ids::{MacAddr, PortId};
use dataplane::sleep::Bell;
use rtrb::{Consumer, RingBuffer};

use super::message::Carrier;

/// Capacity of the query ring and of the response ring.
const WAITING: usize = 1024;

/// A client that queried a gateway address, and the return path to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Visitor {
    /// The host stack's port in its network.
    pub host: PortId,
    /// The number of that network: another one may have the port when the answer comes.
    pub network: u64,
    /// The client.
    pub client: SocketAddr,
    /// How it asked.
    pub route: Route,
}

/// How a query reached the gateway, and thus how its response returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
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

impl Route {
    /// How an answer goes back.
    pub fn carrier(self) -> Carrier {
        match self {
            Self::Datagram { room, .. } => Carrier::Datagram(room),
            Self::Stream(_) => Carrier::Stream,
        }
    }
}

/// A DNS query or response, with its client.
#[derive(Debug)]
pub struct Letter {
    /// Who asked.
    pub visitor: Visitor,
    /// The message.
    pub message: Vec<u8>,
}

/// The host stack's end of the channel.
pub struct Desk {
    /// To the thread that answers.
    pub questions: Way<Letter>,
    /// What it answers.
    pub answers: Consumer<Letter>,
}

/// The DNS thread's end of the channel.
pub struct Office {
    pub(crate) questions: Consumer<Letter>,
    pub(crate) answers: Way<Letter>,
}

/// Both ends. `host` wakes the host stack, `names` the thread that answers.
pub fn open(host: Arc<Bell>, names: Arc<Bell>) -> (Desk, Office) {
    let (ask, asked) = RingBuffer::new(WAITING);
    let (answer, answered) = RingBuffer::new(WAITING);
    let desk = Desk { questions: Way::new(ask, Some(names)), answers: answered };
    (desk, Office { questions: asked, answers: Way::new(answer, Some(host)) })
}
