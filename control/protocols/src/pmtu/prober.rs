//! The I/O side of path MTU discovery: the raw ICMP socket and timers, on the control thread's
//! tokio runtime.

use std::cell::RefCell;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::Instant;

use dataplane::ids::PortId;
use netdev::icmp::{MAX_PACKET_LEN, OpenError, SendError, Socket};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::sleep_until;

use super::scheduler::PathScheduler;
use super::{Event, Ignored, Options, PathChange, Probe, Status};

/// The maximum number of ICMP messages, and of peers with expired timers, to process before
/// yielding to other tasks.
const POLL_BUDGET: usize = 64;

/// Continuously discovers the path MTU to each peer.
///
/// It is shared within one thread: one task awaits [`Prober::next`], which does the work, while
/// others add, remove and query peers.
pub struct Prober {
    socket: Socket,
    /// A duplicate of the raw socket, used only to await readiness. tokio has no raw socket type,
    /// and `AsyncFd` would need unsafe code.
    poll_socket: UdpSocket,
    /// Notified when the next deadline may have become earlier.
    wakeup: Notify,
    state: RefCell<ProberState>,
}

struct ProberState {
    scheduler: PathScheduler,
    random: Box<dyn FnMut() -> u64>,
    buffer: Vec<u8>,
}

impl Prober {
    /// Opens the socket in the calling thread's namespace. Call it inside a tokio runtime. `random`
    /// must be unpredictable.
    pub fn open(
        options: Options,
        mut random: impl FnMut() -> u64 + 'static,
    ) -> Result<Self, OpenError> {
        let address = options.address;
        let socket = Socket::open(address)?;
        let duplicate_fd = socket.as_fd().try_clone_to_owned();
        let poll_socket =
            duplicate_fd.and_then(|fd| UdpSocket::from_std(fd.into())).map_err(|error| {
                let source = Errno::from_io_error(&error).unwrap_or(Errno::IO);
                OpenError { address, step: "epoll", source }
            })?;
        let [low, high, ..] = random().to_ne_bytes();
        let scheduler =
            PathScheduler::new(options, u16::from_ne_bytes([low, high]), Instant::now());
        let state =
            ProberState { scheduler, random: Box::new(random), buffer: vec![0; MAX_PACKET_LEN] };
        Ok(Self { socket, poll_socket, wakeup: Notify::new(), state: RefCell::new(state) })
    }

    /// Starts probing the path to a peer. The search restarts if the peer's address has changed.
    pub fn insert(&self, peer: PortId, address: IpAddr) {
        self.state.borrow_mut().scheduler.insert(peer, address, Instant::now());
        self.wakeup.notify_one();
    }

    /// Like [`Prober::insert`], for a peer whose probes the owner [sends](Event::TunnelProbes).
    pub fn insert_tunnel(&self, peer: PortId, address: IpAddr) {
        self.state.borrow_mut().scheduler.insert_path(peer, address, true, Instant::now());
        self.wakeup.notify_one();
    }

    /// Processes the reply to a probe in a tunnel.
    pub fn on_tunnel_reply(&self, peer: PortId, probe: Probe) {
        self.state.borrow_mut().scheduler.on_tunnel_reply(peer, probe, Instant::now());
        self.wakeup.notify_one();
    }

    /// Stops probing a peer.
    pub fn remove(&self, peer: PortId) {
        self.state.borrow_mut().scheduler.remove(peer);
    }

    /// Sets the underlay device's MTU.
    pub fn set_mtu(&self, mtu: u16) {
        self.state.borrow_mut().scheduler.set_mtu(mtu, Instant::now());
        self.wakeup.notify_one();
    }

    /// Records the bytes of user traffic to a peer since the last call. The path counts as idle if
    /// they are too few to include a packet that could exceed the path MTU.
    pub fn note_traffic(&self, peer: PortId, sent_bytes: u64) {
        if self.state.borrow_mut().scheduler.note_traffic(peer, sent_bytes, Instant::now()) {
            self.wakeup.notify_one();
        }
    }

    /// The path MTU to a peer in bytes, IP header included.
    pub fn mtu(&self, peer: PortId) -> Option<u16> {
        self.state.borrow().scheduler.mtu(peer)
    }

    /// The current status of the path to a peer.
    pub fn status(&self, peer: PortId) -> Option<Status> {
        self.state.borrow().scheduler.status(peer, Instant::now())
    }

    /// The counters of ICMP messages that matched no path.
    pub fn ignored(&self) -> Ignored {
        self.state.borrow().scheduler.ignored_icmp
    }

    /// Runs path MTU discovery until a path's MTU or state changes, and returns the change. This is
    /// cancel-safe.
    pub async fn next(&self) -> PathChange {
        loop {
            if let Event::Change(change) = self.next_event().await {
                return change;
            }
        }
    }

    /// Like [`Prober::next`], and also returns the probes for tunnels.
    pub async fn next_event(&self) -> Event {
        loop {
            if let Some(probes) = self.send() {
                return probes;
            }
            if let Some(change) = self.state.borrow_mut().scheduler.next_change() {
                return Event::Change(change);
            }
            let deadline = self.state.borrow().scheduler.next_deadline();
            tokio::select! {
                _ = self.poll_socket.readable() => self.receive(),
                () = sleep_until(deadline.unwrap_or_else(Instant::now).into()), if deadline.is_some() => {}
                () = self.wakeup.notified() => {}
            }
            // Let other tasks on the thread run.
            tokio::task::yield_now().await;
        }
    }

    /// Sends the echo requests that are due, up to the first probes for a tunnel.
    fn send(&self) -> Option<Event> {
        let ProberState { scheduler, random, .. } = &mut *self.state.borrow_mut();
        let now = Instant::now();
        for _ in 0..POLL_BUDGET {
            let (peer, address, probes) = scheduler.poll(now, random)?;
            if scheduler.is_in_tunnel(peer) && !probes.is_empty() {
                let probes = probes.iter().map(|it| Probe {
                    size: it.size,
                    sequence: it.sequence,
                    token: it.token,
                });
                return Some(Event::TunnelProbes(peer, probes.collect()));
            }
            for probe in probes {
                // Any other send error counts as a lost probe.
                if let Err(SendError::TooLong(size)) = self.socket.send(address, probe) {
                    scheduler.on_send_refused(peer, size, now);
                }
            }
        }
        None
    }

    fn receive(&self) {
        let ProberState { scheduler, buffer, .. } = &mut *self.state.borrow_mut();
        let now = Instant::now();
        let drain_socket = || {
            for _ in 0..POLL_BUDGET {
                let would_block = io::ErrorKind::WouldBlock;
                scheduler.on_message(self.socket.receive(buffer).ok_or(would_block)?, now);
            }
            Ok(())
        };
        // The only error is `WouldBlock`, which makes tokio wait for readiness again.
        let _ = self.poll_socket.try_io(Interest::READABLE, drain_socket);
    }
}

#[cfg(test)]
mod tests;
