//! Monitors a namespace's routes and neighbours over netlink and keeps next hops current.

use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};

use dataplane::ids::PortId;
use netdev::netlink::paths::Monitor;
use netdev::netlink::{Error, Netlink};

use super::external::FibMirror;
use super::{ExternalRoutes, NextHopResolver, PeerRoute};

/// Tracks peers' next hops through a device of the namespace in which it was opened, from any
/// thread.
///
/// Peers that are set before the first [`FibMonitor::tend`] reuse the managed neighbour entries of
/// a previous process. Dropping the monitor leaves those entries for the next process;
/// [`FibMonitor::close`] releases them.
#[derive(Debug)]
pub struct FibMonitor {
    netlink: Netlink,
    monitor: Monitor,
    resolver: NextHopResolver,
    fib_mirror: FibMirror,
}

impl FibMonitor {
    /// Monitors the routes through `device` in the calling thread's namespace, for packets from
    /// `sources`, at most one per IP version. The device need not exist yet.
    pub fn open(device: String, sources: Vec<IpAddr>) -> Result<Self, Error> {
        // Subscribe before the first query, so that no event is missed.
        let monitor = Monitor::open()?;
        let resolver = NextHopResolver::new(device, sources);
        Ok(Self { netlink: Netlink::open()?, monitor, resolver, fib_mirror: FibMirror::default() })
    }

    /// Adds a peer or changes its address, as [`NextHopResolver::set`] does.
    pub fn set(&mut self, id: PortId, address: IpAddr) {
        self.resolver.set(id, address);
    }

    /// Removes a peer, as [`NextHopResolver::remove`] does.
    pub fn remove(&mut self, id: PortId) {
        self.resolver.remove(id);
    }

    /// Returns the peer routes that have changed since the last call. Call it several times a
    /// second or when the descriptor is readable, and after peers have changed. It is cheap if
    /// nothing has happened.
    ///
    /// # Errors
    /// As [`NextHopResolver::tend`]; nothing is lost, and it can be called again.
    pub fn tend(&mut self) -> Result<Vec<(PortId, PeerRoute)>, Error> {
        let events = self.monitor.take();
        self.resolver.hear(&events);
        self.fib_mirror.on_events(&events, self.resolver.ifindex());
        self.resolver.tend(&mut self.netlink)
    }

    /// The next hops of external hosts for packets from `local` addresses, if they have changed.
    /// Call it after [`FibMonitor::tend`].
    pub fn look_beyond(&mut self, local: &[IpAddr]) -> Result<Option<ExternalRoutes>, Error> {
        let Some(device) = self.resolver.ifindex() else { return Ok(None) };
        self.fib_mirror.refresh(&mut self.netlink, device, local)
    }

    /// Stops mirroring the routes to external hosts.
    pub fn look_away(&mut self) -> Result<(), Error> {
        self.fib_mirror.clear(&mut self.netlink)
    }

    /// Releases all managed neighbour entries.
    pub fn close(mut self) -> Result<(), Error> {
        self.fib_mirror.clear(&mut self.netlink)?;
        self.resolver.clear(&mut self.netlink)
    }
}

impl AsFd for FibMonitor {
    /// Becomes readable when there are netlink events.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.monitor.as_fd()
    }
}
