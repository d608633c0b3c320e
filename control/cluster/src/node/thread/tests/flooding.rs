//! Tests of a manager under arbitrary traffic from unauthenticated clients.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::tls::TlsEndpoint;
use rustix::net::{AddressFamily, SocketType, bind, socket};
use rustls::ClientConnection;

use super::*;
use crate::node::rate_limit::{EMISSION_INTERVAL, MAX_BURST};
use crate::node::rpc_server::MAX_UNAUTHENTICATED;
use crate::pki::verifiers::AcceptAnyClient;
use crate::rpc::ALPN_PROTOCOL;

/// Connects to `to` from a loopback address whose last octet is `from`.
fn connect(from: u8, to: SocketAddr) -> TcpStream {
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    bind(&socket, &SocketAddr::from(([127, 0, 68, from], 0))).unwrap();
    rustix::net::connect(&socket, &to).unwrap();
    socket.into()
}

#[test]
fn handshake_flood_is_rate_limited_and_does_not_block_joins() {
    let [first, second] = [1, 2].map(Host::start);
    first.init(17);
    let to = first.node_info(17).address;
    let identity = Identity::open(second.directory.path()).unwrap();
    let tls = TlsEndpoint::new(identity.certified.as_ref().clone(), ALPN_PROTOCOL);
    let config = tls.client(Arc::new(AcceptAnyClient)).unwrap();
    let mut client = ClientConnection::new(config, to.ip().into()).unwrap();
    let mut client_hello = Vec::new();
    client.write_tls(&mut client_hello).unwrap();
    let try_handshake = || {
        let (mut stream, mut kind) = (connect(1, to), [0]);
        // The server has answered if its first byte is 22, the TLS content type of a handshake
        // record (RFC 8446, 5.1).
        stream.write_all(&client_hello).is_ok()
            && stream.read_exact(&mut kind).is_ok()
            && kind == [22]
    };
    let (started, has_joined) = (Instant::now(), AtomicBool::new(false));
    let count_answered = |tries: &mut dyn Iterator<Item = u32>| {
        u32::try_from(tries.filter(|_| try_handshake()).count()).unwrap()
    };
    let burst_count = count_answered(&mut (0..2_000));
    let answered_under_flood = std::thread::scope(|scope| {
        let flooder = scope.spawn(|| {
            count_answered(&mut (0..10_000).take_while(|_| !has_joined.load(Ordering::Relaxed)))
        });
        second.join(17, first.token(Role::Worker), &first).unwrap();
        has_joined.store(true, Ordering::Relaxed);
        flooder.join().unwrap()
    });
    let (answered, elapsed) = (burst_count + answered_under_flood, started.elapsed());
    assert!(answered >= MAX_BURST, "{answered} were answered");
    assert!((answered - MAX_BURST) * EMISSION_INTERVAL <= elapsed, "{answered} in {elapsed:?}");
}

#[test]
fn unauthenticated_connections_are_bounded_and_do_not_block_joins() {
    let [mut first, second] = [1, 2].map(Host::start);
    first.init(16);
    let to = first.node_info(16).address;
    let udp_socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    // Half of the clients send garbage, and the others start a maximum-size handshake record and
    // stall.
    let start_client = |number: usize| {
        let mut stream = connect(u8::try_from(number % 200).unwrap(), to);
        let payload = [&[0x43; 257][..], &[0x16, 3, 1, 0x40, 0, 1]][number % 2];
        stream.write_all(payload).unwrap();
        stream.set_nonblocking(true).unwrap();
        for length in 0..67 {
            udp_socket.send_to(&[0x43; 1_500][..length * 22], to).unwrap();
        }
        stream
    };
    let streams: Vec<_> = (0..4 * MAX_UNAUTHENTICATED + 1).map(start_client).collect();
    second.join(16, first.token(Role::Worker), &first).unwrap();
    // The manager accepted the flood's connections before the joining host's, so it has already
    // closed those beyond the limit.
    let is_still_open = |mut stream: &TcpStream| {
        let result = stream.read_to_end(&mut Vec::new());
        result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    let open_count = streams.iter().filter(|stream| is_still_open(stream)).count();
    assert!(open_count <= MAX_UNAUTHENTICATED, "{open_count} connections");
    first.wait_until("datagrams are counted", |host| host.rejected > 0);
    first.wait_for_liveness(2, Liveness::Alive);
}
