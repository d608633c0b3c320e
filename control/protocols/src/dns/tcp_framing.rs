//! DNS over TCP: length-prefixed message framing (RFC 1035, 4.2.2) and a non-blocking connection.

use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use mio::net::TcpStream;

const READ_CHUNK_BYTES: usize = 4096;
/// The maximum number of reads before other sockets are polled.
const MAX_READS_PER_POLL: usize = 16;
/// The maximum number of bytes buffered for a peer that does not read.
const MAX_UNSENT_BYTES: usize = 256 << 10;

/// Splits received bytes into length-prefixed messages.
#[derive(Debug, Default)]
pub struct FrameDecoder(Vec<u8>);

#[derive(Debug)]
pub(super) struct DnsConnection {
    stream: TcpStream,
    decoder: FrameDecoder,
    unsent: Vec<u8>,
    /// Whether the peer has closed its sending side. It may still be reading.
    pub(super) has_eof: bool,
}

impl FrameDecoder {
    /// Appends received bytes.
    pub fn take_in(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Removes the next complete message.
    pub fn message(&mut self) -> Option<Vec<u8>> {
        let (length, rest) = self.0.split_first_chunk()?;
        let length = usize::from(u16::from_be_bytes(*length));
        let message = rest.get(..length)?.to_vec();
        self.0.drain(..2 + length);
        Some(message)
    }

    /// The number of buffered bytes.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no bytes are buffered.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Prefixes a message with its length. A message above 65,535 bytes gives an empty result.
pub fn framed(message: &[u8]) -> Vec<u8> {
    let Ok(length) = u16::try_from(message.len()) else { return Vec::new() };
    [&length.to_be_bytes(), message].concat()
}

impl DnsConnection {
    /// Wraps a stream, which may still be connecting.
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { stream, decoder: FrameDecoder::default(), unsent: Vec::new(), has_eof: false }
    }

    /// Sends queued output, and reads from the stream. Returns the complete messages, and whether
    /// more input may be pending.
    pub(super) fn read(&mut self) -> io::Result<(Vec<Vec<u8>>, bool)> {
        self.flush()?;
        let mut chunk = [0; READ_CHUNK_BYTES];
        let mut messages = Vec::new();
        for _ in 0..MAX_READS_PER_POLL {
            match self.stream.read(&mut chunk) {
                Ok(0) => {
                    self.has_eof = true;
                    return Ok((messages, false));
                }
                Ok(length) => self.decoder.take_in(&chunk[..length]),
                Err(error) if would_block(&error) => return Ok((messages, false)),
                Err(error) => return Err(error),
            }
            messages.extend(std::iter::from_fn(|| self.decoder.message()));
        }
        Ok((messages, true))
    }

    pub(super) fn has_sent_all(&self) -> bool {
        self.unsent.is_empty()
    }

    /// Makes closing the connection send a TCP reset. If the socket option cannot be set, it closes
    /// normally.
    pub(super) fn reset_on_close(&self) {
        let _ = rustix::net::sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO));
    }

    /// Queues a message and sends as much as possible. Fails with [`ErrorKind::OutOfMemory`] if the
    /// peer does not read.
    pub(super) fn send(&mut self, message: &[u8]) -> io::Result<()> {
        if self.unsent.len() > MAX_UNSENT_BYTES {
            return Err(ErrorKind::OutOfMemory.into());
        }
        self.unsent.extend(framed(message));
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        while !self.unsent.is_empty() {
            match self.stream.write(&self.unsent) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(length) => _ = self.unsent.drain(..length),
                Err(error) if would_block(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn would_block(error: &io::Error) -> bool {
    [ErrorKind::WouldBlock, ErrorKind::NotConnected, ErrorKind::Interrupted].contains(&error.kind())
}
