//! The probes' protocol and its echo server.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

use super::*;

/// A request, or its reply.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Message {
    pub(super) probe: u64,
    pub(super) sequence: u64,
    /// In a reply, the number of the server.
    pub(super) server: u64,
}

#[derive(Clone)]
pub(super) struct Server {
    pub(super) number: u64,
    pub(super) probes: Arc<[Arc<Probe>]>,
}

impl Server {
    pub(super) async fn serve_tcp(self, listener: TcpListener) {
        listener.set_nonblocking(true).unwrap();
        let listener = net::TcpListener::from_std(listener).unwrap();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(self.clone().serve_connection(stream));
        }
    }

    pub(super) async fn serve_udp(self, socket: UdpSocket) {
        socket.set_nonblocking(true).unwrap();
        let socket = net::UdpSocket::from_std(socket).unwrap();
        let mut request = Message::new_zeroed();
        loop {
            let (_, client) = socket.recv_from(request.as_mut_bytes()).await.unwrap();
            // The client notices a reply that cannot be sent.
            _ = socket.send_to(self.reply_to(request).as_bytes(), client).await;
        }
    }

    async fn serve_connection(self, mut stream: net::TcpStream) -> io::Result<()> {
        let mut request = Message::new_zeroed();
        loop {
            stream.read_exact(request.as_mut_bytes()).await?;
            stream.write_all(self.reply_to(request).as_bytes()).await?;
        }
    }

    fn reply_to(&self, request: Message) -> Message {
        let probe = &self.probes[usize::try_from(request.probe).unwrap()];
        probe.record_arrival(request.sequence);
        Message { server: self.number, ..request }
    }
}
