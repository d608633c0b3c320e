//! Servers that reply with their name and the client's address, and record what they receive.

use std::num::NonZeroU32;
use std::sync::Mutex;

use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType, socket_with};
use tests::prelude::*;

/// The servers of one test. They run until the process ends.
#[derive(Default)]
pub(super) struct Servers {
    /// The server's name and the payload of each received UDP datagram.
    received: Arc<Mutex<Vec<(String, String)>>>,
}

impl Servers {
    /// Serves TCP and UDP over both IP versions.
    pub(super) fn start(&self, netns: &Netns, port: u16, name: &str) {
        let (listener, socket) = (netns.listen(("::", port)), netns.bind_udp(("::", port)));
        let (tcp_name, received) = (name.to_owned(), Arc::clone(&self.received));
        serve_tcp(listener, move |mut stream, client| stream.write_all(&reply(&tcp_name, client)));
        let name = name.to_owned();
        serve_udp(socket, move |bytes, client| {
            received.lock().unwrap().push((name.clone(), String::from_utf8_lossy(bytes).into()));
            bytes.starts_with(REQUEST_PREFIX.as_bytes()).then(|| reply(&name, client))
        });
    }

    /// The name of the server that has received a UDP datagram with this payload, if any.
    pub(super) fn receiver_of(&self, request: &str) -> Option<String> {
        let received = self.received.lock().unwrap();
        received.iter().find(|(_, text)| text == request).map(|(name, _)| name.clone())
    }

    /// Describes each reply that has reached a server instead of its client.
    pub(super) fn misdelivered(&self) -> Vec<String> {
        let received = self.received.lock().unwrap();
        let replies = received.iter().filter(|(_, text)| !text.starts_with(REQUEST_PREFIX));
        replies.map(|(name, text)| format!("the server of {name} received `{text}`")).collect()
    }
}

/// Replies to each request from a new port, as a TFTP server does (RFC 1350, 4).
pub(super) fn start_tftp(netns: &Netns, name: &'static str) {
    let netns = netns.reopen();
    serve_udp(netns.bind_udp(("::", TFTP_PORT)), move |_, client| {
        _ = netns.bind_udp(("::", 0)).send_to(&reply(name, client), client);
        None
    });
}

/// Serves [`EXPERIMENTAL_PROTOCOL`] over both IP versions.
pub(super) fn start_raw(netns: &Netns, name: &'static str) {
    for family in [AddressFamily::INET, AddressFamily::INET6] {
        serve_udp(netns.run(|| raw_socket(family)).unwrap(), |_, client| Some(reply(name, client)));
    }
}

/// A raw socket for [`EXPERIMENTAL_PROTOCOL`]. It takes the same calls as a UDP socket, with
/// port 0.
pub(super) fn raw_socket(family: AddressFamily) -> UdpSocket {
    let protocol = Protocol::from_raw(EXPERIMENTAL_PROTOCOL);
    socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol)).unwrap().into()
}

/// A datagram's text and source. A raw IPv4 socket also returns the IP header, which is removed.
pub(super) fn receive(socket: &UdpSocket, has_header: bool) -> io::Result<(String, SocketAddr)> {
    let mut bytes = [0; 257];
    let (length, source) = socket.recv_from(&mut bytes)?;
    let payload_offset = if has_header { usize::from(bytes[0] & 0xf) * 4 } else { 0 };
    Ok((String::from_utf8_lossy(&bytes[payload_offset..length]).into_owned(), source))
}

/// A datagram that servers reply to. It is a TFTP read request, so that conntrack's helper accepts
/// it.
pub(super) fn tftp_request(number: usize) -> String {
    format!("{REQUEST_PREFIX}{number}\0octet\0")
}

/// The server's name, and the client's address and port, from a reply.
pub(super) fn parse_reply(text: &str) -> Option<(&str, IpAddr, u16)> {
    let mut words = text.split(' ');
    Some((words.next()?, words.next()?.parse().ok()?, words.next()?.parse().ok()?))
}

fn reply(name: &str, client: SocketAddr) -> Vec<u8> {
    format!("{name} {} {}", client.ip().to_canonical(), client.port()).into()
}

pub(super) const TFTP_PORT: u16 = 69;

/// An IP protocol number for tests (RFC 3692).
const EXPERIMENTAL_PROTOCOL: NonZeroU32 = NonZeroU32::new(253).unwrap();

/// TFTP's opcode for a read request.
const REQUEST_PREFIX: &str = "\0\x01";
