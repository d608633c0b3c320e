//! A TCP echo server, and a client that verifies the contents and the source address.
//!
//! The server first sends one line with the client's IP address, then returns all that it receives.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

/// The server's port (RFC 862).
pub const PORT: u16 = 7;

/// The time without progress after which a client fails.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Serves IPv4 and IPv6 clients in the calling thread's network namespace.
/// Returns only on an error.
pub fn serve() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT))?;
    loop {
        let (stream, client) = listener.accept()?;
        thread::spawn(move || {
            stream.set_nodelay(true)?;
            (&stream).write_all(format!("{}\n", client.ip().to_canonical()).as_bytes())?;
            io::copy(&mut BufReader::with_capacity(1 << 16, &stream), &mut &stream)
        });
    }
}

/// A connection to an echo server.
#[derive(Debug)]
pub struct Client(BufReader<TcpStream>);

impl Client {
    /// Connects to `server`. Fails if the server sees a source address other than the client's.
    pub fn connect(server: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        let local_ip = stream.local_addr()?.ip().to_string();
        let (mut reader, mut greeting) = (BufReader::new(stream), String::new());
        reader.read_line(&mut greeting)?;
        if greeting.trim_end() != local_ip {
            return Err(io::Error::other(format!(
                "the server sees the client {local_ip} as {greeting:?}"
            )));
        }
        Ok(Self(reader))
    }

    /// Sends `length` pseudo-random bytes. Fails if the echo stalls or differs from them.
    pub fn exchange(&mut self, length: usize) -> io::Result<()> {
        let mut writer = self.0.get_ref().try_clone()?;
        let sent = random_payload(writer.local_addr()?, length);
        let mut received = Vec::with_capacity(length);
        thread::scope(|scope| {
            // A write error can be ignored, because the read then fails too.
            scope.spawn(|| writer.write_all(&sent));
            (&mut self.0).take(length as u64).read_to_end(&mut received).map_err(|error| {
                self.0.get_ref().shutdown(Shutdown::Both).ok();
                io::Error::other(format!("after {} of {length} bytes: {error}", received.len()))
            })
        })?;
        match (0..length).find(|&offset| received.get(offset) != sent.get(offset)) {
            Some(offset) => Err(io::Error::other(format!("byte {offset} is wrong or missing"))),
            None => Ok(()),
        }
    }
}

/// A pseudo-random payload that differs between connections and does not repeat within one.
fn random_payload(client: SocketAddr, length: usize) -> Vec<u8> {
    let mut hasher = DefaultHasher::new();
    client.hash(&mut hasher);
    let words = std::iter::repeat_with(|| {
        hasher.write_u8(0);
        hasher.finish().to_le_bytes()
    });
    words.flatten().take(length).collect()
}
