//! An echo server that first sends a greeting: its own number, and the source address of the
//! client.

use std::fmt::Display;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::thread;

use crate::{Namespace, TIMEOUT, eventually, serve_tcp, serve_udp, short_or_full};

/// The contents of an echo server's first line: the server's number, and the client address that it
/// sees.
pub type Greeting = (usize, IpAddr);

/// Serves TCP and UDP over both IP versions until the test ends. A UDP reply has only the server's
/// number and the client's address.
pub fn serve(namespace: &impl Namespace, port: u16, number: usize) {
    let (listener, socket) = (namespace.listen(("::", port)), namespace.bind_udp(("::", port)));
    let banner_for = move |client: SocketAddr| format!("{number} {}\n", client.ip().to_canonical());
    serve_tcp(listener, move |mut stream, client| {
        stream.write_all(banner_for(client).as_bytes())?;
        let mut bytes = [0; 65_536];
        while let length @ 1.. = stream.read(&mut bytes)? {
            stream.write_all(&bytes[..length])?;
        }
        Ok(())
    });
    serve_udp(socket, move |_, client| Some(banner_for(client).into()));
}

/// Opens a TCP connection with a read timeout.
pub fn connect(client: &impl Namespace, server: (impl Display, u16)) -> io::Result<TcpStream> {
    client.connect_tcp((server.0.to_string().parse::<IpAddr>().unwrap(), server.1), TIMEOUT)
}

/// The server's first line on a new connection. `None` if that is refused, or reset before the
/// line, as when its backend has just gone down.
pub fn try_greeting(client: &impl Namespace, server: (impl Display, u16)) -> Option<Greeting> {
    let mut stream = connect(client, server).ok()?;
    let is_reset =
        stream.peek(&mut [0]).is_err_and(|it| it.kind() == io::ErrorKind::ConnectionReset);
    (!is_reset).then(|| read_banner(&mut stream))
}

/// Repeats [`connect`] until it succeeds.
#[track_caller]
pub fn wait_for_server(client: &impl Namespace, (ip, port): (impl Display, u16)) -> TcpStream {
    eventually(&format!("{ip} responds at port {port}"), || connect(client, (&ip, port)).ok())
}

/// Opens a TCP connection and reads the server's first line.
pub fn open(client: &impl Namespace, server: (impl Display, u16)) -> TcpStream {
    let mut stream = connect(client, server).unwrap();
    read_banner(&mut stream);
    stream
}

/// Opens a TCP connection, and returns the server's number and the client address that the server
/// sees.
#[track_caller]
pub fn tcp_banner(client: &impl Namespace, (ip, port): (impl Display, u16)) -> Greeting {
    let context = format!("{ip}, port {port}");
    read_banner(&mut connect(client, (&ip, port)).expect(&context))
}

/// Sends one datagram, and returns the server's number and the client address that it sees. The
/// reply must come from the request's destination.
#[track_caller]
pub fn udp_banner(client: &impl Namespace, server: impl Into<SocketAddr>) -> Greeting {
    let socket = client.connect_udp(server.into(), TIMEOUT);
    let context = format!("UDP from {:?} to {:?}", socket.local_addr(), socket.peer_addr());
    request_banner(&socket).expect(&context)
}

/// Like [`udp_banner`], on a socket that is already connected to the server.
pub fn request_banner(socket: &UdpSocket) -> io::Result<Greeting> {
    let mut reply = [0; 67];
    socket.send(b"?")?;
    let length = socket.recv(&mut reply)?;
    Ok(parse_banner(&reply[..length]))
}

/// Sends 4 MiB (1 MiB in the short form) on each of four new connections, and verifies the echo.
pub fn bulk_echo(client: &impl Namespace, server: (impl Display, u16)) {
    for _ in 0..4 {
        let stream = open(client, (&server.0, server.1));
        send_verified(&stream, &stream, short_or_full(1 << 20, 4 << 20) + 257);
    }
}

/// Writes `length` bytes to one stream, and verifies that they can be read from the other.
pub fn send_verified(from: &TcpStream, mut to: &TcpStream, length: usize) {
    let mut sent = Vec::from_iter(0..=250_u8).repeat(length.div_ceil(251));
    sent.truncate(length);
    let (mut writer, bytes) = (from.try_clone().unwrap(), sent.clone());
    let sender = thread::spawn(move || writer.write_all(&bytes));
    let mut received = vec![0; length];
    to.read_exact(&mut received).unwrap_or_else(|error| panic!("{to:?}: {error}"));
    sender.join().unwrap().unwrap();
    assert!(received == sent, "{to:?}");
}

/// Sends a short message and verifies the echo. The server's first line must already have been
/// read.
#[track_caller]
pub fn round_trip(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"still there?").unwrap();
    let mut reply = [0; 12];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"still there?");
}

/// Reads the server's first line (its number and the client's address), and nothing after it.
pub fn read_banner(stream: &mut impl Read) -> Greeting {
    let mut banner = Vec::new();
    while banner.last() != Some(&b'\n') {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        banner.push(byte[0]);
    }
    parse_banner(&banner)
}

/// Parses the server's first line into its number and the client's address.
pub fn parse_banner(greeting: &[u8]) -> Greeting {
    let text = std::str::from_utf8(greeting).unwrap().trim_end();
    let (number, address) = text.split_once(' ').unwrap();
    (number.parse().unwrap(), address.parse().unwrap())
}
