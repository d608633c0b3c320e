//! DNS over TCP: length-prefixed message framing (RFC 1035, 4.2.2) and a non-blocking connection.

use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use mio::net::TcpStream;

/// Bytes per read.
const READ_CHUNK: usize = 4096;
/// Reads before other sockets are polled.
const MAX_READS: usize = 16;
/// Bytes buffered for a peer that does not read.
const MAX_UNSENT_BYTES: usize = 256 << 10;

/// Splits received bytes into length-prefixed messages.
#[derive(Debug, Default)]
pub struct FrameDecoder(Vec<u8>);

/// A TCP connection that carries DNS messages.
#[derive(Debug)]
pub(super) struct DnsConnection {
    stream: TcpStream,
    inbox: FrameDecoder,
    outbox: Vec<u8>,
    /// Whether the other end has said all: it may still listen.
    has_ended: bool,
}

impl FrameDecoder {
    /// Takes bytes in.
    pub fn take_in(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// The next whole message.
    pub fn message(&mut self) -> Option<Vec<u8>> {
        let (length, rest) = self.0.split_first_chunk()?;
        let length = usize::from(u16::from_be_bytes(*length));
        let message = rest.get(..length)?.to_vec();
        self.0.drain(..2 + length);
        Some(message)
    }

    /// How much there is of what is not whole yet.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether nothing is under way.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A message as it goes by a stream. There are none of more than 65,535 bytes.
pub fn framed(message: &[u8]) -> Vec<u8> {
    let Ok(length) = u16::try_from(message.len()) else { return Vec::new() };
    [&length.to_be_bytes(), message].concat()
}

impl DnsConnection {
    /// A connection that carries nothing yet, and may still be under way.
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream, inbox: FrameDecoder::default(), outbox: Vec::new(), has_ended: false }
    }

    /// The messages that have come, and whether there may be more.
    ///
    /// # Errors
    ///
    /// Those of the system.
    pub(super) fn read(&mut self) -> io::Result<(Vec<Vec<u8>>, bool)> {
        let (mut piece, mut messages) = ([0; READ_CHUNK], Vec::new());
        for _ in 0..MAX_READS {
            match self.stream.read(&mut piece) {
                Ok(0) => {
                    self.has_ended = true;
                    return Ok((messages, false));
                }
                Ok(length) => self.inbox.take_in(&piece[..length]),
                Err(error) if is_later(&error) => return Ok((messages, false)),
                Err(error) => return Err(error),
            }
            messages.extend(std::iter::from_fn(|| self.inbox.message()));
        }
        Ok((messages, true))
    }

    /// Whether the other end has said all.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether it has been sent all that there was for it.
    pub(super) fn has_sent_all(&self) -> bool {
        self.outbox.is_empty()
    }

    /// Makes closing send a reset. If that cannot be set, the connection closes normally.
    pub(super) fn reset_on_close(&self) {
        let _ = rustix::net::sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO));
    }

    /// Sends a message, as far as that goes now.
    ///
    /// # Errors
    ///
    /// Those of the system; [`ErrorKind::OutOfMemory`] when the other end does not read.
    pub(super) fn send(&mut self, message: &[u8]) -> io::Result<()> {
        if self.outbox.len() > MAX_UNSENT_BYTES {
            return Err(ErrorKind::OutOfMemory.into());
        }
        self.outbox.extend(framed(message));
        self.flush()
    }

    /// Goes on sending.
    ///
    /// # Errors
    ///
    /// Those of the system.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        while !self.outbox.is_empty() {
            match self.stream.write(&self.outbox) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(length) => _ = self.outbox.drain(..length),
                Err(error) if is_later(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn is_later(error: &io::Error) -> bool {
    [ErrorKind::WouldBlock, ErrorKind::NotConnected, ErrorKind::Interrupted].contains(&error.kind())
}
