//! Remembers the last AF_XDP socket on each device queue, so that its frames can be reclaimed.
//!
//! A zero-copy driver keeps using a socket's frames for a while after the socket is closed. The
//! kernel lets a new socket bind to the queue only once the driver has finished, so that is when
//! the frames are reclaimed.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use dataplane::port::Port;
use dataplane::port::af_xdp::{AfXdp, Meter, Queue};
use netdev::netns::Identity;

/// AF_XDP sockets that are open, or closed while the kernel still holds their frames.
#[derive(Default)]
pub(super) struct Bindings(RefCell<HashMap<(Identity, Queue), Socket>>);

struct Socket {
    ring_state: Vec<u64>,
    stats: Arc<Meter>,
}

impl Bindings {
    /// Records that `socket` is bound to a queue. Returns the previous socket's parameters for
    /// [`AfXdp::reclaim`], which are empty if the kernel holds none of its frames.
    pub(super) fn replace(&self, netns: Identity, queue: Queue, socket: &AfXdp) -> Vec<u64> {
        let mut sockets = self.0.borrow_mut();
        sockets.retain(|_, other| other.stats.is_open() || other.stats.read().quarantined > 0);
        let socket = Socket { ring_state: socket.parameters(), stats: Arc::clone(socket.meter()) };
        let old_socket = sockets.insert((netns, queue), socket);
        // If the previous socket is still open, it is on another device: its namespace was deleted
        // and the kernel reused the namespace's ID.
        old_socket.filter(|old| !old.stats.is_open()).map(|old| old.ring_state).unwrap_or_default()
    }

    pub(super) fn is_in_use(&self, netns: Identity, device: u32) -> bool {
        let first_queue = (netns, Queue { device, number: 0 });
        self.0.borrow().get(&first_queue).is_some_and(|socket| socket.stats.is_open())
    }
}
