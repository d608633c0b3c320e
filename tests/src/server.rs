//! The accept and receive loops of servers that run until the test ends.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;

/// Handles each connection on a thread of its own. An error ends only that connection.
pub fn serve_tcp(
    listener: TcpListener,
    handle: impl FnOnce(TcpStream, SocketAddr) -> io::Result<()> + Clone + Send + 'static,
) {
    thread::spawn(move || {
        while let Ok((stream, client)) = listener.accept() {
            let handle = handle.clone();
            thread::spawn(move || handle(stream, client));
        }
    });
}

/// Passes each received datagram to `respond` on a background thread, and sends the result, if any,
/// back to the sender.
pub fn serve_udp(
    socket: UdpSocket,
    respond: impl Fn(&[u8], SocketAddr) -> Option<Vec<u8>> + Send + 'static,
) {
    thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok((length, client)) = socket.recv_from(&mut bytes) {
            // A send error is ignored, because a firewall may reject the reply.
            _ = respond(&bytes[..length], client).map(|reply| socket.send_to(&reply, client));
        }
    });
}
