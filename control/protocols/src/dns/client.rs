//! A DNS client for the lookups that the system's resolver cannot make.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};

use super::engine_resolver::RESOLVER_ADDRESS;

/// The source ports of [`lookup_at`], by which routes and filters recognise its queries. Only a
/// privileged program can bind them.
pub const LOOKUP_PORTS: RangeInclusive<u16> = 512..=1023;
const BIND_ATTEMPTS: usize = 8;
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The IPv4 and IPv6 addresses that 127.0.0.11 gives for a name in the calling thread's namespace.
pub fn lookup(name: &str) -> io::Result<Vec<IpAddr>> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(RESOLVER_ADDRESS)?;
    query(&socket, name, ENGINE_TIMEOUT)
}

/// The IPv4 and IPv6 addresses that a name server gives for a name.
pub fn lookup_at(server: SocketAddr, name: &str) -> io::Result<Vec<IpAddr>> {
    let any = config::service::unspecified(server.is_ipv4());
    let sources =
        [(); BIND_ATTEMPTS].map(|()| SocketAddr::new(any, rand::random_range(LOOKUP_PORTS)));
    let socket = UdpSocket::bind(&sources[..])?;
    socket.connect(server)?;
    query(&socket, name, SERVER_TIMEOUT)
}

fn query(socket: &UdpSocket, name: &str, timeout: Duration) -> io::Result<Vec<IpAddr>> {
    let name = format!("{}.", name.trim_end_matches('.'));
    let name = Name::from_ascii(name).map_err(io::Error::other)?;
    socket.set_read_timeout(Some(timeout))?;
    let mut addresses = Vec::new();
    let mut buffer = [0; 4096];
    for kind in [RecordType::A, RecordType::AAAA] {
        let mut query = Message::query();
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(name.clone(), kind));
        socket.send(&query.to_vec().map_err(io::Error::other)?)?;
        let length = socket.recv(&mut buffer)?;
        let response = Message::from_vec(&buffer[..length]).map_err(io::Error::other)?;
        if response.metadata.id != query.metadata.id {
            return Err(io::Error::other("the response is for another query"));
        }
        addresses.extend(response.answers.iter().filter_map(|record| record.data.ip_addr()));
    }
    Ok(addresses)
}
