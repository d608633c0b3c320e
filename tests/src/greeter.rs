//! Servers that tell each client who serves it and whom they take it for, and then everything that it says.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;

use dataplane::device::netns::Netns;

use crate::PATIENCE;

/// Listens in a container, by TCP and UDP.
pub fn serve(netns: &Netns, port: u16, member: usize) {
    let bind = || (TcpListener::bind(("::", port)), UdpSocket::bind(("::", port)));
    let (listener, socket) = netns.run(bind).unwrap();
    let (listener, socket) = (listener.unwrap(), socket.unwrap());
    let greeting = move |client: SocketAddr| format!("{member} {}\n", client.ip().to_canonical());
    thread::spawn(move || {
        for client in listener.incoming() {
            let mut client = client.unwrap();
            thread::spawn(move || {
                let greeting = greeting(client.peer_addr().unwrap());
                client.write_all(greeting.as_bytes()).unwrap();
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

/// Connects to an address and port from a container.
///
/// # Errors
///
/// Those of the system.
pub fn connect(client: &Netns, (address, port): (&str, u16)) -> std::io::Result<TcpStream> {
    let address = SocketAddr::new(address.parse().unwrap(), port);
    client.run(|| TcpStream::connect_timeout(&address, PATIENCE)).unwrap()
}

/// Sends megabytes to a server and has every byte come back, four times by new connections.
pub fn carry(client: &Netns, server: (&str, u16)) {
    for _ in 0..4 {
        let mut stream = connect(client, server).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        greeted(&mut stream);
        let sent: Vec<u8> = (0..=250).cycle().take((4 << 20) + 257).collect();
        let mut sending = stream.try_clone().unwrap();
        let bytes = sent.clone();
        let sender = thread::spawn(move || sending.write_all(&bytes));
        let mut received = vec![0; sent.len()];
        stream.read_exact(&mut received).unwrap();
        sender.join().unwrap().unwrap();
        assert!(received == sent, "{server:?}");
    }
}

/// Says something to a [`serve`]r that has greeted, which says it back.
pub fn speak(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"still there?").unwrap();
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"still there?");
}

/// Who answers, and whom it takes the client for.
pub fn greeted(stream: &mut impl Read) -> (usize, IpAddr) {
    let mut greeting = Vec::new();
    while greeting.last() != Some(&b'\n') {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        greeting.push(byte[0]);
    }
    read(&greeting)
}

/// The same of a greeting.
pub fn read(greeting: &[u8]) -> (usize, IpAddr) {
    let text = std::str::from_utf8(greeting).unwrap().trim_end();
    let (member, address) = text.split_once(' ').unwrap();
    (member.parse().unwrap(), address.parse().unwrap())
}
