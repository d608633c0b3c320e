//! The I/O side of path MTU discovery: the raw ICMP socket and timers, on the control thread's
//! tokio runtime.

use std::cell::RefCell;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::time::Instant;

use dataplane::device::icmp::{MAX_PACKET_LEN, OpenError, SendError, Socket};
use dataplane::ids::PortId;
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::{Instant as At, sleep_until};

use super::scheduler::PathScheduler;
use super::{Ignored, Options, PathChange, Status};

/// Messages, and due peers, processed before yielding to other tasks on the thread.
const POLL_BUDGET: usize = 64;

/// Finds out the path MTU to each peer, and goes on doing so.
///
/// It is shared on one thread: somebody awaits [`Prober::next`] all the time, which does the work,
/// and others add, remove and ask meanwhile.
pub struct Prober {
    socket: Socket,
    /// The same socket, for nothing but to hear that something has come: tokio has no type for raw
    /// sockets, and `AsyncFd` takes a file descriptor only in unsafe code.
    arrival: UdpSocket,
    /// There is something earlier to do than what is waited for.
    woken: Notify,
    inner: RefCell<Inner>,
}

struct Inner {
    fleet: PathScheduler,
    random: Box<dyn FnMut() -> u64>,
    buffer: Vec<u8>,
}

impl Prober {
    /// Opens the socket in the namespace of the calling thread, which is in tokio's runtime.
    /// `random` gives numbers that nobody can guess.
    ///
    /// # Errors
    /// [`OpenError`] names the step that the kernel refused.
    pub fn open(
        options: Options,
        mut random: impl FnMut() -> u64 + 'static,
    ) -> Result<Self, OpenError> {
        let address = options.address;
        let socket = Socket::open(address)?;
        let arrival = arrival(&socket).map_err(|error| {
            let source = Errno::from_io_error(&error).unwrap_or(Errno::IO);
            OpenError { address, step: "epoll", source }
        })?;
        let [low, high, ..] = random().to_ne_bytes();
        let fleet = PathScheduler::new(options, u16::from_ne_bytes([low, high]), Instant::now());
        let inner = Inner { fleet, random: Box::new(random), buffer: vec![0; MAX_PACKET_LEN] };
        Ok(Self { socket, arrival, woken: Notify::new(), inner: RefCell::new(inner) })
    }

    /// Probes the path to a peer from now on. It begins anew if the peer had another address, and
    /// goes on if it had this one.
    pub fn insert(&self, peer: PortId, address: IpAddr) {
        self.inner.borrow_mut().fleet.insert(peer, address, Instant::now());
        self.woken.notify_one();
    }

    /// Forgets a peer. Nothing is told of it any more.
    pub fn remove(&self, peer: PortId) {
        self.inner.borrow_mut().fleet.remove(peer);
    }

    /// Says what the underlay takes from now on: its largest packet, IP header included.
    pub fn set_mtu(&self, mtu: u16) {
        self.inner.borrow_mut().fleet.set_mtu(mtu, Instant::now());
        self.woken.notify_one();
    }

    /// Takes the total of the bytes sent to a peer. Its path is idle if these have grown too little
    /// since the last call to include a packet that may not fit.
    pub fn note_traffic(&self, peer: PortId, sent_bytes: u64) {
        if self.inner.borrow_mut().fleet.note_traffic(peer, sent_bytes, Instant::now()) {
            self.woken.notify_one();
        }
    }

    /// The path MTU to a peer in bytes, IP header included.
    pub fn mtu(&self, peer: PortId) -> Option<u16> {
        self.inner.borrow().fleet.mtu(peer)
    }

    /// The path to a peer as it is now.
    pub fn status(&self, peer: PortId) -> Option<Status> {
        self.inner.borrow().fleet.status(peer, Instant::now())
    }

    /// What came and is about no path.
    pub fn ignored(&self) -> Ignored {
        self.inner.borrow().fleet.ignored()
    }

    /// Works until there is something to tell. A future that is dropped loses nothing.
    pub async fn next(&self) -> PathChange {
        loop {
            self.send();
            if let Some(changed) = self.inner.borrow_mut().fleet.change() {
                return changed;
            }
            let due = self.inner.borrow().fleet.due();
            tokio::select! {
                _ = self.arrival.readable() => self.receive(),
                () = wait(due) => {}
                () = self.woken.notified() => {}
            }
            // The thread is not ours alone.
            tokio::task::yield_now().await;
        }
    }

    /// Sends for those whose turn it is.
    fn send(&self) {
        let Inner { fleet, random, .. } = &mut *self.inner.borrow_mut();
        let now = Instant::now();
        for _ in 0..POLL_BUDGET {
            let Some((peer, address, probes)) = fleet.poll(now, random) else { return };
            for probe in probes {
                // What is not sent for another reason is as good as lost.
                if let Err(SendError::TooLong(size)) = self.socket.send(address, probe) {
                    fleet.refused(peer, size, now);
                }
            }
        }
    }

    /// Takes what has come.
    fn receive(&self) {
        let Inner { fleet, buffer, .. } = &mut *self.inner.borrow_mut();
        let now = Instant::now();
        let take = || {
            for _ in 0..POLL_BUDGET {
                let nothing = io::ErrorKind::WouldBlock;
                fleet.take(self.socket.receive(buffer).ok_or(nothing)?, now);
            }
            Ok(())
        };
        // Its only error is that nothing is left, after which tokio waits for more.
        let _ = self.arrival.try_io(Interest::READABLE, take);
    }
}

/// Must be called in tokio's runtime.
fn arrival(socket: &Socket) -> io::Result<UdpSocket> {
    UdpSocket::from_std(socket.as_fd().try_clone_to_owned()?.into())
}

async fn wait(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(At::from_std(due)).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
