//! DNS alongside other software: the host's resolvers, servers in containers, and other clients.

mod connections;
mod host_server;
mod port_53;
mod repeats;
mod resolv_conf;
mod upgrade;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use protocols::dns::framed;
use tests::prelude::*;

const QUERY_NAME: &str = "git.corp.test.";
pub(super) const EMBEDDED_DNS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);
/// Longer than heddle's timeout for upstreams.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn wait_until_served(testbed: &Testbed, containers: usize) {
    wait_for_eq("containers with DNS", &json!(containers), || {
        testbed.show("dns")["containers"].take()
    });
}

pub(super) fn query(name: &str) -> Vec<u8> {
    let mut query = Message::query();
    query.metadata.recursion_desired = true;
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    query.to_vec().unwrap()
}

type DnsResult = Result<Ipv4Addr, ResponseCode>;

fn dns_response(query: &[u8], result: DnsResult) -> Vec<u8> {
    let mut response = Message::from_vec(query).unwrap().into_response();
    let Query { name, query_type, .. } = response.queries[0].clone();
    response.metadata.recursion_available = true;
    match result {
        Ok(address) if query_type == RecordType::A => {
            response.add_answer(Record::from_rdata(name, 0, RData::A(A(address))));
        }
        Ok(_) => {}
        Err(code) => response.metadata.response_code = code,
    }
    response.to_vec().unwrap()
}

pub(super) fn first_address(response: &[u8]) -> Option<String> {
    Message::from_vec(response).unwrap().answers.first().map(|record| record.data.to_string())
}

/// Looks a name up with a connected socket, which accepts responses only from `server`.
pub(super) fn resolve_udp(
    netns: &Netns,
    server: SocketAddr,
    name: &str,
) -> io::Result<Option<String>> {
    let socket = netns.connect_udp(server, QUERY_TIMEOUT);
    socket.send(&query(name))?;
    let mut bytes = [0; 512];
    let length = socket.recv(&mut bytes)?;
    Ok(first_address(&bytes[..length]))
}

fn connect(netns: &Netns, server: SocketAddr) -> TcpStream {
    netns.connect_tcp(server, QUERY_TIMEOUT).unwrap()
}

fn resolve_tcp(stream: &mut TcpStream, name: &str) -> io::Result<Option<String>> {
    stream.write_all(&framed(&query(name)))?;
    Ok(first_address(&read_framed(stream)?))
}

/// Reads one length-prefixed DNS message from a TCP stream (RFC 1035, 4.2.2).
pub(super) fn read_framed(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut bytes = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}
