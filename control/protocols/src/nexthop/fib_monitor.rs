//! Monitors a namespace's routes and neighbours over netlink and keeps next hops current.

use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use dataplane::device::netlink::paths::Monitor;
use dataplane::device::netlink::{Error, Netlink};
use dataplane::ids::PortId;

use super::external::FibMirror;
use super::{ExternalRoutes, NextHopResolver, PeerRoute};

/// Minimum interval between refreshes of external routes: each dumps all routes.
const MIN_DUMP_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks peers' next hops through a device of the namespace in which it was opened, from any
/// thread.
///
/// Peers that are set before the first [`FibMonitor::tend`] keep what an earlier heddle had kept for
/// them. When it is dropped, neighbours stay kept, for the next one; [`FibMonitor::close`] gives them
/// back.
#[derive(Debug)]
pub struct FibMonitor {
    netlink: Netlink,
    monitor: Monitor,
    hops: NextHopResolver,
    scope: FibMirror,
    looked: Option<Instant>,
}

impl FibMonitor {
    /// Follows, in the calling thread's namespace, the ways by the device called `device`, which need
    /// not be there yet, of packets from `sources`: one of each family at most.
    ///
    /// # Errors
    /// [`Error::Open`].
    pub fn open(device: String, sources: Vec<IpAddr>) -> Result<Self, Error> {
        // It hears first what is asked afterwards, so that nothing is missed in between.
        let monitor = Monitor::open()?;
        let (netlink, hops, scope) =
            (Netlink::open()?, NextHopResolver::new(device, sources), FibMirror::default());
        Ok(Self { netlink, monitor, hops, scope, looked: None })
    }

    /// As [`NextHopResolver::set`].
    pub fn set(&mut self, id: PortId, address: IpAddr) {
        self.hops.set(id, address);
    }

    /// As [`NextHopResolver::remove`].
    pub fn remove(&mut self, id: PortId) {
        self.hops.remove(id);
    }

    /// The ways that are others than they were at the last call. To be called some times in a second,
    /// or whenever it is readable, and after peers have changed. It is short if nothing has happened.
    ///
    /// # Errors
    /// As [`NextHopResolver::tend`]; nothing is lost, and it can be called again.
    pub fn tend(&mut self) -> Result<Vec<(PortId, PeerRoute)>, Error> {
        let news = self.monitor.take();
        self.hops.hear(&news);
        self.scope.hear(&news, self.hops.index());
        self.hops.tend(&mut self.netlink)
    }

    /// Which hosts outside packets from `own` addresses reach by the device, if that is another answer than the last.
    /// To be called after [`FibMonitor::tend`].
    ///
    /// # Errors
    /// As [`NextHopResolver::tend`].
    pub fn look_beyond(&mut self, own: &[IpAddr]) -> Result<Option<ExternalRoutes>, Error> {
        let Some(device) = self.hops.index() else { return Ok(None) };
        if !self.scope.is_old()
            || self.looked.is_some_and(|looked| looked.elapsed() < MIN_DUMP_INTERVAL)
        {
            return Ok(None);
        }
        self.looked = Some(Instant::now());
        self.scope.find(&mut self.netlink, device, own)
    }

    /// Nobody wants to know of hosts outside, for now.
    ///
    /// # Errors
    /// As [`NextHopResolver::tend`].
    pub fn look_away(&mut self) -> Result<(), Error> {
        self.looked = None;
        self.scope.clear(&mut self.netlink)
    }

    /// Gives back all neighbours that are kept.
    ///
    /// # Errors
    /// As [`NextHopResolver::tend`].
    pub fn close(mut self) -> Result<(), Error> {
        self.scope.clear(&mut self.netlink)?;
        self.hops.clear(&mut self.netlink)
    }
}

impl AsFd for FibMonitor {
    /// What becomes readable when there is something to tend to.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.monitor.as_fd()
    }
}
