//! Sockets to upstream DNS resolvers: one per query and upstream, so that the source port is
//! unpredictable.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use mio::net::{TcpStream, UdpSocket};
use mio::{Interest, Registry, Token};

use super::tcp_framing::DnsConnection;

/// A query's number and the index of one of its upstreams.
type UpstreamKey = (u64, usize);

/// Messages read from an upstream socket, and whether it is TCP.
type UpstreamRead = io::Result<(Vec<Vec<u8>>, bool)>;

/// All sockets, by number.
#[derive(Default)]
pub(super) struct Sockets {
    open: HashMap<usize, (UpstreamKey, Socket)>,
    /// Those of each question.
    flights: HashMap<u64, Vec<usize>>,
}

enum Socket {
    Datagrams(UdpSocket),
    Stream(DnsConnection),
}

impl Sockets {
    /// Sends a question, or sends it again: by a stream it goes once.
    pub(super) fn send(
        &mut self,
        place: UpstreamKey,
        address: SocketAddr,
        message: &[u8],
        registry: &Registry,
        token: impl FnOnce() -> (usize, Token),
    ) -> io::Result<()> {
        let own = self.flights.get(&place.0).into_iter().flatten();
        let mut own = own.filter_map(|socket| self.open.get(socket)).filter(|one| one.0 == place);
        let mut datagrams = None;
        for (_, socket) in own.by_ref() {
            match socket {
                Socket::Stream(_) => return Ok(()),
                Socket::Datagrams(socket) => datagrams = Some(socket),
            }
        }
        if let Some(socket) = datagrams {
            return socket.send(message).map(drop);
        }
        let any = match address {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        let mut socket = UdpSocket::bind(any)?;
        // From here on the kernel takes nothing from others.
        socket.connect(address)?;
        let (number, token) = token();
        registry.register(&mut socket, token, Interest::READABLE)?;
        socket.send(message)?;
        self.put(number, place, Socket::Datagrams(socket));
        Ok(())
    }

    /// Sends a question by a stream.
    pub(super) fn connect(
        &mut self,
        place: UpstreamKey,
        address: SocketAddr,
        message: &[u8],
        registry: &Registry,
        (number, token): (usize, Token),
    ) -> io::Result<()> {
        let own = self.flights.get(&place.0).into_iter().flatten();
        let mut own = own.filter_map(|number| self.open.get(number));
        // An answer may come cut short several times.
        if own.any(|(at, socket)| *at == place && matches!(socket, Socket::Stream(_))) {
            return Ok(());
        }
        let mut stream = TcpStream::connect(address)?;
        registry.register(&mut stream, token, Interest::READABLE | Interest::WRITABLE)?;
        let mut line = DnsConnection::new(stream);
        line.send(message)?;
        self.put(number, place, Socket::Stream(line));
        Ok(())
    }

    /// What came by a socket, and whether that is a stream; `None` if it is closed.
    pub(super) fn read(&mut self, number: usize) -> Option<(UpstreamKey, UpstreamRead)> {
        let (place, socket) = self.open.get_mut(&number)?;
        let said = match socket {
            Socket::Datagrams(socket) => receive(socket).map(|messages| (messages, false)),
            Socket::Stream(line) => {
                let read = line.flush().and_then(|()| line.read());
                read.and_then(|(messages, _)| match &messages[..] {
                    [] if line.has_ended() => Err(ErrorKind::UnexpectedEof.into()),
                    _ => Ok((messages, true)),
                })
            }
        };
        Some((*place, said))
    }

    /// Whether a query has been sent to this upstream.
    pub(super) fn contains(&self, place: UpstreamKey) -> bool {
        let own = self.flights.get(&place.0).into_iter().flatten();
        own.filter_map(|number| self.open.get(number)).any(|(at, _)| *at == place)
    }

    /// Closes those of a question.
    pub(super) fn close(&mut self, flight: u64) {
        for number in self.flights.remove(&flight).into_iter().flatten() {
            self.open.remove(&number);
        }
    }

    fn put(&mut self, number: usize, place: UpstreamKey, socket: Socket) {
        self.flights.entry(place.0).or_default().push(number);
        self.open.insert(number, (place, socket));
    }
}

/// Datagrams that wait; one that was refused is an error.
fn receive(socket: &UdpSocket) -> io::Result<Vec<Vec<u8>>> {
    let (mut bytes, mut messages) = ([0; 4096], Vec::new());
    // An upstream has one answer: who sends more than these is not heard to the end.
    for _ in 0..16 {
        match socket.recv(&mut bytes) {
            Ok(length) => messages.push(bytes[..length].to_vec()),
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) if messages.is_empty() => return Err(error),
            Err(_) => break,
        }
    }
    Ok(messages)
}
