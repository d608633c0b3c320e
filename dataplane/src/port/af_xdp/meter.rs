//! The kernel's statistics of an AF_XDP socket, read by the control plane while a worker uses it.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt;

use super::socket::SocketPair;
use crate::counters::Counter;

/// An AF_XDP socket's statistics, beyond the port's counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Statistics {
    /// Frames dropped because the fill ring had too few buffers.
    pub rx_dropped: u64,
    /// Frames lost because the receive ring was full.
    pub rx_ring_full: u64,
    /// Times that the kernel found the fill ring empty.
    pub fill_ring_empty: u64,
    /// Transmit descriptors that the kernel rejected. Nonzero indicates a bug in heddle.
    pub tx_invalid: u64,
    /// UMEM addresses that the kernel returned on this socket although they were never submitted on
    /// it. Normally zero.
    pub foreign: u64,
    /// Frames that were not reclaimed when the port closed, since the device may still use them.
    pub quarantined: u64,
}

impl Statistics {
    /// Frames that arrived for the socket and were lost in the kernel.
    pub fn lost(&self) -> u64 {
        self.rx_dropped + self.rx_ring_full
    }
}

/// A handle to one socket's statistics, which keeps the last values after the socket is closed.
#[derive(Debug)]
pub struct Meter {
    state: Mutex<SocketState>,
    pub(super) unknown_addrs: Counter,
    pub(super) unreclaimed_frames: Counter,
}

/// The port's own handle to its [`Meter`]. Dropping it releases the sockets, so that other handles
/// do not keep the kernel receiving into the port's frames.
#[derive(Debug, derive_more::Deref)]
pub(super) struct Guard(pub(super) Arc<Meter>);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[derive(Debug)]
enum SocketState {
    /// The sockets are open. Statistics are queried under the mutex, so that a reader cannot keep
    /// the sockets open after the port closes.
    Open(Arc<SocketPair>),
    Closed(Statistics),
}

impl Meter {
    pub(super) fn new(sockets: Arc<SocketPair>) -> Self {
        let state = Mutex::new(SocketState::Open(sockets));
        Self { state, unknown_addrs: Counter::default(), unreclaimed_frames: Counter::default() }
    }

    /// The current statistics. While the port is open, this queries the kernel.
    pub fn read(&self) -> Statistics {
        let stats = match &*self.state.lock().unwrap_or_else(PoisonError::into_inner) {
            SocketState::Open(sockets) => query_statistics(sockets),
            SocketState::Closed(last) => *last,
        };
        let foreign = self.unknown_addrs.read();
        let quarantined = self.unreclaimed_frames.read();
        Statistics { foreign, quarantined, ..stats }
    }

    /// Whether the port is open.
    pub fn is_open(&self) -> bool {
        matches!(*self.state.lock().unwrap_or_else(PoisonError::into_inner), SocketState::Open(_))
    }

    /// A duplicate of the receive socket, while the port is open.
    pub fn socket(&self) -> Option<OwnedFd> {
        match &*self.state.lock().unwrap_or_else(PoisonError::into_inner) {
            SocketState::Open(sockets) => sockets.rx_fd.try_clone().ok(),
            SocketState::Closed(_) => None,
        }
    }

    /// Makes a zero-copy driver look at the fill ring, as ice does not when its link comes up.
    /// Unlike recv(2), poll(2) also wakes a driver that has not asked for receive buffers.
    pub fn wake_driver(&self) {
        if let SocketState::Open(sockets) =
            &*self.state.lock().unwrap_or_else(PoisonError::into_inner)
        {
            // A failure means that the link is down again, and another event follows.
            let _ =
                poll(&mut [PollFd::new(&sockets.rx_fd, PollFlags::IN)], Some(&Timespec::default()));
        }
    }

    /// Saves the final statistics, and releases the sockets.
    pub(super) fn close(&self) {
        let mut socket_state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let SocketState::Open(sockets) = &*socket_state {
            *socket_state = SocketState::Closed(query_statistics(sockets));
        }
    }
}

fn query_statistics(sockets: &SocketPair) -> Statistics {
    let tx_stats = sockopt::xdp_statistics(&sockets.tx_fd);
    let tx_invalid = tx_stats.map_or(0, |tx_stats| tx_stats.tx_invalid_descs);
    Statistics { tx_invalid, ..receive_statistics(sockets) }
}

pub(super) fn receive_statistics(sockets: &SocketPair) -> Statistics {
    // The query cannot fail on a bound socket.
    let Ok(stats) = sockopt::xdp_statistics(&sockets.rx_fd) else {
        return Statistics::default();
    };
    Statistics {
        rx_dropped: stats.rx_dropped,
        rx_ring_full: stats.rx_ring_full.unwrap_or(0),
        fill_ring_empty: stats.rx_fill_ring_empty_descs.unwrap_or(0),
        ..Statistics::default()
    }
}
