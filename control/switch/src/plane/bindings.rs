//! The last AF_XDP socket on each queue of a device.
//!
//! A zero-copy driver uses a socket's frames until some time after it was closed. The kernel binds
//! the next socket to the queue only after that, so this is when the frames are reclaimed.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use dataplane::device::netns::Identity;
use dataplane::port::Port;
use dataplane::port::af_xdp::{AfXdp, Meter, Queue};

/// Sockets that are open, or closed with frames still on loan.
#[derive(Default)]
pub(super) struct Bindings(RefCell<HashMap<(Identity, Queue), Socket>>);

struct Socket {
    parameters: Vec<u64>,
    meter: Arc<Meter>,
}

impl Bindings {
    /// Records that `socket` is bound to a queue. Returns the parameters of the previous socket for
    /// [`AfXdp::reclaim`], which are empty if that has no frames on loan.
    pub(super) fn replace(&self, netns: Identity, queue: Queue, socket: &AfXdp) -> Vec<u64> {
        let mut sockets = self.0.borrow_mut();
        sockets.retain(|_, other| other.meter.is_open() || other.meter.read().quarantined > 0);
        let socket = Socket { parameters: socket.parameters(), meter: Arc::clone(socket.meter()) };
        let previous = sockets.insert((netns, queue), socket);
        // An open one belongs to a namespace that has ended, whose identity the kernel has reused.
        previous.filter(|old| !old.meter.is_open()).map(|old| old.parameters).unwrap_or_default()
    }

    /// Whether a port has sockets on this device.
    pub(super) fn is_in_use(&self, netns: Identity, device: u32) -> bool {
        let first = (netns, Queue { device, number: 0 });
        self.0.borrow().get(&first).is_some_and(|socket| socket.meter.is_open())
    }
}
