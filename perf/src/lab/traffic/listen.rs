//! Captures the frames that a namespace receives and that its kernel sends, with a packet socket.

use std::os::fd::OwnedFd;

use dataplane::device::netns::Netns;
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with};

use super::Error;

/// Longer than any frame, super-packets included.
const FRAME: usize = 128 << 10;

/// A packet socket that hears all devices of a namespace.
#[derive(Debug)]
pub struct Listener {
    socket: OwnedFd,
}

impl Listener {
    /// Hears everything from now on. What nobody takes for long is lost.
    ///
    /// # Errors
    /// [`Error::Netns`], [`Error::Listen`].
    pub fn open(netns: &Netns) -> Result<Self, Error> {
        let flags = SocketFlags::CLOEXEC;
        let open = || socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(eth::ALL));
        let socket = netns.run(open)?.map_err(listen_error)?;
        Ok(Self { socket })
    }

    /// Sets how many bytes of frames may wait for [`Listener::frames`].
    ///
    /// # Errors
    /// [`Error::Listen`].
    pub fn set_buffer_size(&self, bytes: usize) -> Result<(), Error> {
        set_socket_recv_buffer_size_force(&self.socket, bytes).map_err(listen_error)
    }

    /// Takes all frames that were heard since the last time.
    ///
    /// # Errors
    /// [`Error::Listen`].
    pub fn frames(&self) -> Result<Vec<Vec<u8>>, Error> {
        let mut buffer = vec![0; FRAME];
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
