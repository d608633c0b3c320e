//! Single DNS queries and requests, from the network namespace of the calling thread.

use std::net::SocketAddrV4;

use hickory_proto::op::Message;
use hickory_proto::rr::RData;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use tests::prelude::*;

use super::stack::Protocol;
use crate::dns::query;

/// The size of a TCP request and of its reply, as in `server.c`. Both need packets of the full MTU.
const MESSAGE_BYTES: usize = 4001;
const EMBEDDED_DNS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);

/// The addresses of a name, according to a container's DNS server.
pub(super) fn resolve(name: &str, timeout: Duration) -> io::Result<Vec<Ipv4Addr>> {
    let query = query(&format!("{name}."));
    let response = exchange_datagrams(Ipv4Addr::UNSPECIFIED, EMBEDDED_DNS, &query, timeout)?;
    let address = |data: &RData| match data {
        RData::A(address) => Some(address.0),
        _ => None,
    };
    let answers = Message::from_vec(&response).map_err(io::Error::other)?.answers;
    Ok(answers.iter().filter_map(|record| address(&record.data)).collect())
}

/// Sends a request from a new socket. Returns the reply of `server.c`, which is `HOSTNAME:PORT`.
pub(super) fn request(
    protocol: Protocol,
    source: Ipv4Addr,
    server: SocketAddrV4,
    timeout: Duration,
) -> io::Result<String> {
    let reply = match protocol {
        Protocol::Tcp => exchange_messages(source, server, timeout)?,
        Protocol::Udp => exchange_datagrams(source, server, b"?", timeout)?,
    };
    Ok(String::from_utf8_lossy(&reply).trim_end_matches('\0').to_owned())
}

fn exchange_messages(
    source: Ipv4Addr,
    server: SocketAddrV4,
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    let socket = rustix::net::socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    set_socket_timeout(&socket, Timeout::Send, Some(timeout))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(timeout))?;
    if !source.is_unspecified() {
        rustix::net::bind(&socket, &SocketAddrV4::new(source, 0))?;
    }
    rustix::net::connect(&socket, &server)?;
    let mut stream = TcpStream::from(socket);
    let mut message = vec![0; MESSAGE_BYTES];
    stream.write_all(&message)?;
    stream.read_exact(&mut message)?;
    Ok(message)
}

fn exchange_datagrams(
    source: Ipv4Addr,
    server: SocketAddrV4,
    request: &[u8],
    timeout: Duration,
) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(server)?;
    socket.send(request)?;
    let mut reply = [0; 512];
    let length = socket.recv(&mut reply)?;
    Ok(reply[..length].to_vec())
}
