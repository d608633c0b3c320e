//! Ports whose queues depend on a session with another process, which the control thread serves.
//!
//! It handles no request during a hot restart, so the session that the new process gets is current.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use dataplane::ids::PortId;
use dataplane::worker::WorkerError;
use protocols::vhost_user::SessionHandoff;
use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::port::PortQueues;

/// The sockets of an open port, which [its kind of device](super::port_spec::DeviceKind::resume)
/// has set.
pub(super) trait PortSession: Send {
    /// Handles the requests and connections that are waiting.
    fn serve(&mut self, queues: PortQueues<'_>) -> Result<(), WorkerError>;

    /// Whether the other process has started its queues.
    fn is_running(&self) -> bool;

    fn status(&self) -> VhostUserStatus;

    /// The state from which another port or process resumes the session.
    fn handoff(&self) -> Handoff<Arc<OwnedFd>>;

    /// Closes the sockets, and removes their files.
    fn remove(self: Box<Self>);
}

/// A port's sockets and the state of its session. `F` is a file descriptor.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Handoff<F> {
    pub listener: Option<F>,
    pub session: Option<SessionHandoff<F>>,
}

/// The state of a vhost-user port, for reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VhostUserStatus {
    /// The number of queue pairs that the guest has started.
    pub queues: usize,
    /// What has stopped the port, or has ended its last connection.
    pub problem: Option<String>,
    /// See [`Session::lacks_memory`](protocols::vhost_user::Session::lacks_memory).
    pub lacks_memory: bool,
}

impl<F> Handoff<F> {
    pub(super) fn map_files<G>(
        &self,
        convert: &mut dyn FnMut(&F) -> io::Result<G>,
    ) -> io::Result<Handoff<G>> {
        let listener = self.listener.as_ref().map(&mut *convert).transpose()?;
        let session =
            self.session.as_ref().map(|session| session.map_files(convert)).transpose()?;
        Ok(Handoff { listener, session })
    }
}

/// An epoll instance for the sockets of all sessions.
#[derive(Debug)]
pub(super) struct Sockets(OwnedFd);

impl Sockets {
    pub(super) fn new() -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        // The control thread's event loop polls it, and takes only non-blocking descriptors.
        rustix::io::ioctl_fionbio(&epoll, true)?;
        Ok(Self(epoll))
    }

    /// Some of the ports that have a request, or a connection to accept.
    pub(super) fn ready_ports(&self) -> Vec<PortId> {
        let mut events = Vec::with_capacity(64);
        let buffer = rustix::buffer::spare_capacity(&mut events);
        // An interrupted call leaves the events for the next.
        let _ = epoll::wait(&self.0, buffer, Some(&Timespec::default()));
        events
            .into_iter()
            .filter_map(|event| event.data.u64().try_into().ok().map(PortId))
            .collect()
    }

    /// Adds a socket, or assigns it to another port.
    pub(super) fn watch(&self, socket: BorrowedFd<'_>, port: PortId) -> io::Result<()> {
        let data = epoll::EventData::new_u64(port.0.into());
        match epoll::add(&self.0, socket, data, epoll::EventFlags::IN) {
            Err(Errno::EXIST) => Ok(epoll::modify(&self.0, socket, data, epoll::EventFlags::IN)?),
            result => Ok(result?),
        }
    }
}

impl AsFd for Sockets {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
