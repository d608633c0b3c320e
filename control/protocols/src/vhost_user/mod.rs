//! The back-end of the vhost-user protocol (QEMU's `docs/interop/vhost-user.rst`), by which a
//! hypervisor or a DPDK program shares a guest's memory and rings with the workers.
//!
//! Dirty page logging is not offered, so QEMU refuses a live migration at its start.

mod backend;
mod decoder;
mod message;
mod state;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use dataplane::port::vhost_user::{Device, RingConfig};
use rustix::net::{SendFlags, send};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use vhost::vhost_user::message::FrontendReq;

use decoder::Decoder;
use message::Message;
use state::State;

/// The messages that one call of [`Session::serve`] handles, so that no front-end can keep the
/// thread.
const MAX_MESSAGES: usize = 32;

/// The connection to one front-end. Nothing blocks on it.
pub struct Session {
    socket: Arc<OwnedFd>,
    /// The part of the next message that has arrived.
    next_message: Message<Arc<OwnedFd>>,
    decoder: Decoder,
    rings: Option<Rings>,
}

/// The rings that workers have to serve.
#[derive(Debug, Clone)]
pub struct Rings {
    /// The guest's memory and features.
    pub device: Arc<Device>,
    /// The number of each running queue pair, with its receive and its transmit ring.
    pub pairs: Vec<(usize, [RingConfig; 2])>,
}

/// A session as another process takes it over in a hot restart. `F` is a file descriptor.
#[derive(Debug, Serialize, Deserialize)]
pub struct SessionHandoff<F> {
    socket: F,
    next_message: Message<F>,
    state: State<F>,
}

/// Why a session has ended.
#[derive(Debug, Error)]
pub enum Error {
    /// The front-end has closed the connection.
    #[error("the connection is closed")]
    Closed,
    /// A request is invalid or not supported, for this reason.
    #[error("{0}")]
    Request(String),
    /// A system call has failed.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => Self::Closed,
            _ => Self::Io(error),
        }
    }
}

impl Session {
    /// Starts a session on a connected socket, for a device with at most `max_pairs` queue pairs.
    pub fn new(socket: OwnedFd, max_pairs: u16) -> Result<Self, Error> {
        let socket = Arc::new(socket);
        let next_message = Message::default();
        Self::take_over(SessionHandoff { socket, next_message, state: State::new(max_pairs) })
    }

    /// Continues the session of another process. It does not touch the rings.
    pub fn take_over(handoff: SessionHandoff<Arc<OwnedFd>>) -> Result<Self, Error> {
        let SessionHandoff { socket, next_message, state } = handoff;
        let decoder = Decoder::new(state)?;
        let rings = decoder.backend().rings().map_err(Error::Request)?;
        Ok(Self { socket, next_message, decoder, rings })
    }

    /// What another process needs to continue the session.
    pub fn handoff(&self) -> SessionHandoff<Arc<OwnedFd>> {
        SessionHandoff {
            socket: Arc::clone(&self.socket),
            next_message: self.next_message.clone(),
            state: self.decoder.backend().state.clone(),
        }
    }

    /// The socket, which is readable while [`Session::serve`] has work.
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// The rings, if any are running.
    pub fn rings(&self) -> Option<&Rings> {
        self.rings.as_ref()
    }

    /// Whether the front-end has begun to start the device, but has shared no memory. QEMU stops
    /// there if the guest's memory is private.
    pub fn lacks_memory(&self) -> bool {
        let state = &self.decoder.backend().state;
        state.features != 0 && state.regions.is_empty()
    }

    /// Handles requests that have arrived. If one changes the rings, `attach` is called before the
    /// reply, and must replace the workers' queues. After an error, the caller removes the queues
    /// and drops the session.
    pub fn serve(
        &mut self,
        mut attach: impl FnMut(Option<&Rings>) -> io::Result<()>,
    ) -> Result<(), Error> {
        for _ in 0..MAX_MESSAGES {
            if !self.next_message.receive(self.socket.as_fd())? {
                break;
            }
            let message = std::mem::take(&mut self.next_message);
            let mut reply = self.decoder.handle(&message)?;
            if self.decoder.backend().take_change() {
                let rings = self.decoder.backend().rings().map_err(Error::Request)?;
                if rings.is_some() || self.rings.is_some() {
                    attach(rings.as_ref())?;
                }
                self.rings = rings;
            }
            if message.request() == Some(FrontendReq::GET_VRING_BASE) {
                // The ring's index is final only now that no worker has the ring.
                reply = self.decoder.handle(&message)?;
            }
            self.send_reply(&reply)?;
        }
        Ok(())
    }

    fn send_reply(&self, reply: &[u8]) -> Result<(), Error> {
        if reply.is_empty() {
            return Ok(());
        }
        match send(&self.socket, reply, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(len) if len == reply.len() => Ok(()),
            Ok(_) | Err(rustix::io::Errno::AGAIN) => {
                Err(Error::Request("it does not read its replies".to_owned()))
            }
            Err(error) => Err(io::Error::from(error).into()),
        }
    }
}

impl<F> SessionHandoff<F> {
    /// Converts each file descriptor.
    pub fn map_files<G>(
        &self,
        convert: &mut dyn FnMut(&F) -> io::Result<G>,
    ) -> io::Result<SessionHandoff<G>> {
        Ok(SessionHandoff {
            socket: convert(&self.socket)?,
            next_message: self.next_message.map_files(convert)?,
            state: self.state.map_files(convert)?,
        })
    }
}
