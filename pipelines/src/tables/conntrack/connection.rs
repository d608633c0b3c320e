//! A connection, the key by which a packet finds it, and its encoding in a cache line.

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::shm::Line;
use dataplane::sync::Ordering;

use super::IdleTimeout;
use super::layout::{
    ATTRIBUTE_IDLE, ATTRIBUTE_MAC, ATTRIBUTE_PROTOCOL, ATTRIBUTE_REMAPPED, ATTRIBUTES_WORD,
    BACKEND_WORD, CLIENT_WORD, PORTS_BACKEND, PORTS_CLIENT, PORTS_SEGMENT, PORTS_SERVICE,
    PORTS_WORD, SERVICE_WORD, StoredConnection,
};
use crate::packet::address::{Address, Socket};

/// A conntrack entry: a client's connection to a service with its chosen backend, or directly to a
/// backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Connection {
    /// The network of the connection.
    pub segment: SegmentId,
    /// The transport protocol.
    pub protocol: u8,
    /// The address and port of the end that opened the connection.
    pub client: Socket,
    /// The client's port as the backend sees it. It is remapped if another connection uses the
    /// original port.
    pub source: u16,
    /// The client's destination: a virtual IP address with the service's port, or else the backend.
    pub service: Socket,
    /// The address and port of the end that accepted the connection, after DNAT.
    pub backend: Socket,
    /// The backend's MAC address.
    pub mac: MacAddr,
    /// The timeout once it is established.
    pub idle: IdleTimeout,
}

/// A packet's direction in its connection, with the server's address and port as the packet has
/// them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// From a client to this address of a service.
    ToService(Socket),
    /// From this backend to a client, at the translated source port.
    FromBackend(Socket),
}

/// The key of a conntrack lookup, as read from a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lookup {
    /// The packet's network.
    pub segment: SegmentId,
    /// The transport protocol.
    pub protocol: u8,
    /// The client's address and port.
    pub client: Socket,
    /// The packet's direction, with the server's address and port.
    pub direction: Target,
}

impl Connection {
    /// Whether the client connects to the backend's own address, without DNAT.
    pub fn is_direct(&self) -> bool {
        self.service == self.backend
    }

    /// The lookup for a packet of the client.
    pub const fn request(&self) -> Lookup {
        let Self { segment, protocol, client, service, .. } = *self;
        Lookup { segment, protocol, client, direction: Target::ToService(service) }
    }

    pub(super) const fn reply_key(&self) -> Lookup {
        let Self { segment, protocol, client, source, backend, .. } = *self;
        let client = Socket { port: source, ..client };
        Lookup { segment, protocol, client, direction: Target::FromBackend(backend) }
    }

    /// Decodes a connection from its cache line. `source` computes the translated source port from
    /// the client's port and two stored flag bits.
    #[inline(always)]
    pub(super) fn read(line: &Line, source: impl FnOnce(u16, u8) -> u16) -> Self {
        let load_word = |index: usize| line.0[index].load(Ordering::Relaxed);
        let load_address =
            |index: usize| Address::from_words([load_word(index), load_word(index + 1)]);
        let client = load_address(CLIENT_WORD);
        let service = load_address(SERVICE_WORD);
        let backend = load_address(BACKEND_WORD);
        let ports = load_word(PORTS_WORD);
        let attributes = load_word(ATTRIBUTES_WORD);
        let client_port = PORTS_CLIENT.read_u16(ports);
        Self {
            segment: SegmentId(PORTS_SEGMENT.read_u16(ports)),
            protocol: ATTRIBUTE_PROTOCOL.read_u8(attributes),
            client: Socket { address: client, port: client_port },
            source: source(client_port, ATTRIBUTE_REMAPPED.read_u8(attributes)),
            service: Socket { address: service, port: PORTS_SERVICE.read_u16(ports) },
            backend: Socket { address: backend, port: PORTS_BACKEND.read_u16(ports) },
            mac: MacAddr::from_u64(ATTRIBUTE_MAC.read(attributes)),
            idle: IdleTimeout::from_bits(ATTRIBUTE_IDLE.read_u8(attributes)),
        }
    }

    pub(super) fn write(&self, line: &Line) {
        for (word, value) in line.0.iter().zip(self.to_words()) {
            word.store(value, Ordering::Relaxed);
        }
    }

    /// Encodes the connection as a cache line, except for `source`, for which there is no room. A
    /// flag records whether `source` differs from the client's port.
    #[inline(always)]
    pub(crate) fn to_words(self) -> [u64; 8] {
        zerocopy::transmute!(StoredConnection {
            client: self.client.address.to_words(),
            service: self.service.address.to_words(),
            backend: self.backend.address.to_words(),
            ports: PORTS_CLIENT.place(self.client.port.into())
                | PORTS_SERVICE.place(self.service.port.into())
                | PORTS_BACKEND.place(self.backend.port.into())
                | PORTS_SEGMENT.place(self.segment.0.into()),
            attributes: self.mac_word(),
        })
    }

    /// The last word of the stored entry, which packs the protocol, the flags and the MAC address.
    #[inline(always)]
    pub(crate) fn mac_word(&self) -> u64 {
        ATTRIBUTE_PROTOCOL.place(self.protocol.into())
            | ATTRIBUTE_IDLE.place(self.idle.to_bits().into())
            | ATTRIBUTE_REMAPPED.place((self.source != self.client.port).into())
            | ATTRIBUTE_MAC.place(self.mac.to_u64())
    }
}

impl Lookup {
    #[inline(always)]
    pub(super) fn matches(&self, connection: &Connection) -> bool {
        let Connection { segment, protocol, client, source, service, backend, .. } = *connection;
        let (port, socket, stored_socket) = match self.direction {
            Target::ToService(socket) => (client.port, socket, service),
            Target::FromBackend(socket) => (source, socket, backend),
        };
        // Compare all fields without branching, since an entry with the right hash tag nearly
        // always matches.
        socket.equals(stored_socket)
            & Socket { port, ..client }.equals(self.client)
            & (self.segment.0 == segment.0)
            & (self.protocol == protocol)
    }
}
