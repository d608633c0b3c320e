//! An echo server that first sends a greeting: its own number, and the source address of the client.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::thread;

use crate::{Namespace, TIMEOUT};

/// The number of the server, and the client's address as the server sees it.
pub type Greeting = (usize, IpAddr);

/// Serves TCP and UDP over both IP versions until the test ends. Over UDP it sends only the greeting.
pub fn serve(namespace: &impl Namespace, port: u16, number: usize) {
    let (listener, socket) = (namespace.listen(("::", port)), namespace.bind_udp(("::", port)));
    let greeting = move |client: SocketAddr| format!("{number} {}\n", client.ip().to_canonical());
    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            thread::spawn(move || {
                client.write_all(greeting(client.peer_addr().unwrap()).as_bytes()).unwrap();
                let mut bytes = [0; 65_536];
                while let Ok(length @ 1..) = client.read(&mut bytes) {
                    client.write_all(&bytes[..length]).unwrap();
                }
            });
        }
    });
    thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0; 67]) {
            socket.send_to(greeting(client).as_bytes(), client).unwrap();
        }
    });
}

/// Opens a TCP connection with a read timeout.
pub fn connect(client: &impl Namespace, server: (&str, u16)) -> io::Result<TcpStream> {
    let server = SocketAddr::new(server.0.parse().unwrap(), server.1);
    let stream = client.as_netns().run(|| TcpStream::connect_timeout(&server, TIMEOUT)).unwrap()?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Opens a TCP connection and consumes the greeting.
pub fn open(client: &impl Namespace, server: (&str, u16)) -> TcpStream {
    let mut stream = connect(client, server).unwrap();
    read_greeting(&mut stream);
    stream
}

/// The greeting of a new TCP connection.
pub fn tcp_greeting(client: &impl Namespace, server: (&str, u16)) -> Greeting {
    read_greeting(&mut connect(client, server).unwrap())
}

/// The reply to one datagram, which must come from the address and port that it was sent to.
pub fn udp_greeting(client: &impl Namespace, server: impl Into<SocketAddr>) -> Greeting {
    let (socket, mut reply) = (client.connect_udp(server.into(), TIMEOUT), [0; 67]);
    socket.send(b"?").unwrap();
    let length = socket.recv(&mut reply).unwrap();
    parse_greeting(&reply[..length])
}

/// Sends 4 MiB on each of four new connections, and verifies the echo.
pub fn bulk_echo(client: &impl Namespace, server: (&str, u16)) {
    let sent: Vec<u8> = (0..=250).cycle().take((4 << 20) + 257).collect();
    for _ in 0..4 {
        let mut stream = open(client, server);
        let (mut writer, bytes) = (stream.try_clone().unwrap(), sent.clone());
        let sender = thread::spawn(move || writer.write_all(&bytes));
        let mut received = vec![0; sent.len()];
        stream.read_exact(&mut received).unwrap();
        sender.join().unwrap().unwrap();
        assert!(received == sent, "{server:?}");
    }
}

/// Sends a short message after the greeting has been read, and verifies the echo.
pub fn round_trip(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"still there?").unwrap();
    let mut reply = [0; 12];
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"still there?");
}

/// Reads the greeting, and nothing after it.
pub fn read_greeting(stream: &mut impl Read) -> Greeting {
    let mut greeting = Vec::new();
    while greeting.last() != Some(&b'\n') {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        greeting.push(byte[0]);
    }
    parse_greeting(&greeting)
}

/// Parses a greeting.
pub fn parse_greeting(greeting: &[u8]) -> Greeting {
    let text = std::str::from_utf8(greeting).unwrap().trim_end();
    let (number, address) = text.split_once(' ').unwrap();
    (number.parse().unwrap(), address.parse().unwrap())
}
