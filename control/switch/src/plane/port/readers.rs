//! Gives a saturated veth of an encrypted network one packet socket per worker, so that all workers
//! encrypt its traffic.
//!
//! Every socket makes a crash without the descriptor store 10 to 20 ms longer, so only a few veths
//! have them at a time. A flow changes its worker only while it is not read: its previous socket is
//! drained first, and then the peers' queues.

use std::cell::Cell;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use dataplane::engine::Placement;
use dataplane::port::af_packet::socket::{Frames, Socket};
use dataplane::port::af_packet::spread;
use dataplane::time::Nanos;
use dataplane::worker::WorkerError;
use model::objects::Model;

use super::{Device, Port, PortOwner, PortQueues};
use crate::plane::io_backend::{self, IoBackend, IoBackendError, OpenRequest};
use crate::plane::port_error::PortError;
use crate::plane::saturation::{SIGNAL_INTERVAL, Saturation};
use crate::plane::{Plane, sum};

/// The most sockets that all veths together have beyond one each.
const MAX_EXTRA_SOCKETS: usize = 64;
/// The minimum time between two changes of a veth's readers, and between its last saturation and
/// their removal.
const HOLD_TIME: Nanos = Nanos(60_000_000_000);
/// How long no packet must have arrived for a veth before its peers count as idle, and how many of
/// these periods its flows wait at most. The total equals TCP's minimum retransmission timeout.
const QUIET_PERIOD: Duration = Duration::from_millis(20);
const MAX_QUIET_PERIODS: usize = 10;

/// The workers that receive from a port.
pub(super) struct Readers {
    pub(super) count: Cell<usize>,
    pub(super) saturation: Arc<Saturation>,
    changed_at: Option<Nanos>,
}

impl Readers {
    pub(super) fn new(plane: &Plane) -> Self {
        let saturation = Arc::new(Saturation::new(plane.saturation_signal()));
        Self { count: Cell::new(0), saturation, changed_at: None }
    }
}

/// Adds readers to one veth that needs them. At the limit, it takes those of the veth whose last
/// saturation is the oldest.
pub(in crate::plane) fn rebalance<'p>(
    ports: impl Iterator<Item = &'p mut Port>,
    plane: &Plane,
    model: &Model,
) -> Result<(), WorkerError> {
    let now = plane.now();
    let (spread, single): (Vec<_>, Vec<_>) = ports.partition(|port| port.has_several_readers());
    let Some(saturated) = single.into_iter().find(|port| port.needs_readers(model, now)) else {
        return Ok(());
    };
    if spread.len() >= max_spread_ports(plane.workers().len()) {
        let unsaturated = spread.into_iter().filter(|port| port.can_lose_readers(now));
        let Some(donor) = unsaturated.min_by_key(|port| port.readers.saturation.last()) else {
            return Ok(());
        };
        donor.change_readers(plane, remove_readers)?;
        if donor.has_several_readers() {
            return Ok(());
        }
    }
    // Other veths may be saturated too. They follow after the control thread's other work.
    plane.saturation_signal().notify_one();
    saturated.change_readers(plane, add_readers)
}

/// Changes the readers of a veth, given its current sockets in the order of their workers.
type Change = fn(PortQueues<'_>, &OpenRequest<'_>, &[Socket]) -> Result<(), PortError>;

impl Port {
    /// Whether the port is a veth with more than one packet socket.
    pub(in crate::plane) fn has_several_readers(&self) -> bool {
        self.is_packet_veth() && self.readers.count.get() > 1
    }

    fn is_packet_veth(&self) -> bool {
        self.spec.is_container_device() && matches!(self.backend(), Some(IoBackend::Packet(_)))
    }

    fn needs_readers(&self, model: &Model, now: Nanos) -> bool {
        let PortOwner::Endpoint(endpoint) = &self.owner else { return false };
        let network = || model.networks.get(&endpoint.spec.network);
        is_within(self.readers.saturation.last(), SIGNAL_INTERVAL, now)
            && self.can_change_readers(now)
            && network().is_some_and(|network| network.spec.is_encrypted())
    }

    fn can_lose_readers(&self, now: Nanos) -> bool {
        self.can_change_readers(now) && !is_within(self.readers.saturation.last(), HOLD_TIME, now)
    }

    /// A rate limiter cannot be drained at once, so its port keeps its readers.
    fn can_change_readers(&self, now: Nanos) -> bool {
        self.is_packet_veth()
            && !self.limits.has_limiter()
            && !is_within(self.readers.changed_at, HOLD_TIME, now)
    }

    fn change_readers(&mut self, plane: &Plane, change: Change) -> Result<(), WorkerError> {
        self.readers.changed_at = Some(plane.now());
        self.unstore_queues(plane);
        match self.try_change_readers(plane, change) {
            Ok(()) => {
                let readers = self.readers.count.get();
                tracing::info!(port = self.name(), readers, "changed its number of readers");
            }
            Err(PortError::Worker(error)) => self.close_on_error(plane, Err(error))?,
            Err(error) => {
                tracing::warn!(port = self.name(), %error, "cannot change its number of readers");
            }
        }
        self.store_queues(plane);
        Ok(())
    }

    fn try_change_readers(&self, plane: &Plane, change: Change) -> Result<(), PortError> {
        let (Device::Socket { link, .. }, Some(frames)) = (&self.device, self.spec.frame_match())
        else {
            return Ok(());
        };
        let queues = PortQueues::new(plane, self);
        let request = queues.open_request(queues.private_netns()?, link, frames);
        let files = plane.workers.duplicate_fds(self.id());
        if files.len() != self.readers.count.get() {
            return Err(std::io::Error::from(rustix::io::Errno::MFILE).into());
        }
        let sockets =
            Vec::from_iter(files.into_iter().map(|fd| Socket::taken_over(fd, Frames::All)));
        let result = change(queues, &request, &sockets);
        // The last close of a socket blocks. If the thread cannot be spawned, they are closed here.
        _ = thread::Builder::new().spawn(move || drop(sockets));
        result
    }
}

fn add_readers(
    queues: PortQueues<'_>,
    request: &OpenRequest<'_>,
    old: &[Socket],
) -> Result<(), PortError> {
    let sockets = io_backend::spread_sockets(request, &old[0])?;
    attach(queues, request, &sockets, |_| false)?;
    wait_for_peers(queues.port);
    Ok(attach(queues, request, &sockets, |_| true)?)
}

fn remove_readers(
    queues: PortQueues<'_>,
    request: &OpenRequest<'_>,
    old: &[Socket],
) -> Result<(), PortError> {
    // The first socket gets all flows, so it must not be read until the others are drained.
    attach(queues, request, old, |worker| worker != 0)?;
    if let Err(error) = spread::gather(&old[0], request.link.index) {
        attach(queues, request, old, |_| true)?;
        return Err(IoBackendError::from(error).into());
    }
    attach(queues, request, &old[..1], |_| false)?;
    wait_for_peers(queues.port);
    Ok(attach(queues, request, &old[..1], |worker| worker == request.single_reader())?)
}

/// Gives each worker its socket, or the only one. Those for which `reads` is false only transmit.
/// Each worker drains its previous socket first.
fn attach(
    queues: PortQueues<'_>,
    request: &OpenRequest<'_>,
    sockets: &[Socket],
    reads: impl Fn(usize) -> bool,
) -> Result<(), WorkerError> {
    let ports = io_backend::packet_ports(request, sockets, reads);
    queues.attach(ports.into_iter().map(Placement::Here).collect())
}

/// Waits until the peers have processed what an unread veth has sent, as far as their replies show
/// that. Each worker has its own SA, so a flow's later packets could otherwise overtake.
fn wait_for_peers(port: &Port) {
    let replies = || sum(&port.counters, |counters| counters.tx_packets.read());
    for _ in 0..MAX_QUIET_PERIODS {
        let old_replies = replies();
        thread::sleep(QUIET_PERIOD);
        if replies() == old_replies {
            break;
        }
    }
}

fn max_spread_ports(workers: usize) -> usize {
    (MAX_EXTRA_SOCKETS / workers.saturating_sub(1).max(1)).max(1)
}

fn is_within(time: Option<Nanos>, period: Nanos, now: Nanos) -> bool {
    time.is_some_and(|time| now.0 < time.0 + period.0)
}
