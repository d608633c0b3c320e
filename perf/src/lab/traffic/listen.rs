//! Captures the frames that a namespace receives and that its kernel sends, with a packet socket.

use std::os::fd::OwnedFd;

use netdev::netns::Netns;
use netdev::sockopt::set_receive_buffer;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with};

use super::{Error, Result};

/// The receive buffer's size. It fits any frame, including GSO packets.
const MAX_FRAME_LEN: usize = 128 << 10;

/// A packet socket that captures on all devices of a namespace.
#[derive(Debug)]
pub struct Listener {
    socket: OwnedFd,
}

impl Listener {
    /// Starts capturing. Frames are lost if the socket buffer fills before they are read.
    pub fn open(netns: &Netns) -> Result<Self> {
        let flags = SocketFlags::CLOEXEC;
        let open = || socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(eth::ALL));
        let socket = netns.run(open)?.map_err(listen_error)?;
        Ok(Self { socket })
    }

    /// Sets how many bytes of frames may wait for [`Listener::frames`].
    pub fn set_buffer_size(&self, bytes: usize) -> Result<()> {
        set_receive_buffer(&self.socket, bytes).map_err(listen_error)
    }

    /// Returns the frames captured since the last call.
    pub fn frames(&self) -> Result<Vec<Vec<u8>>> {
        let mut buffer = vec![0; MAX_FRAME_LEN];
        let mut frames = Vec::new();
        loop {
            match recv(&self.socket, &mut buffer[..], RecvFlags::DONTWAIT) {
                Ok((_, length)) => frames.push(buffer[..length].to_vec()),
                Err(Errno::AGAIN) => return Ok(frames),
                Err(Errno::INTR) => {}
                Err(error) => return Err(listen_error(error)),
            }
        }
    }
}

fn listen_error(errno: Errno) -> Error {
    Error::Listen(errno.into())
}
