//! An underlay with zero-copy AF_XDP whose clear VXLAN is offloaded. The XDP program takes only ESP, which workers
//! have to handle anyway. VXLAN goes through the kernel's VXLAN device, as it does without AF_XDP.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use dataplane::engine::Placement;
use dataplane::port::udp::socket::Sockets;
use dataplane::port::{Port, udp};

use super::{IoBackendError, OpenRequest, behind_device};
use crate::plane::frame_match::FrameMatch;
use crate::plane::offload::vxlan;

/// Opens the VXLAN device, and returns each worker's queue behind it. There is none if no flow can be offloaded, or
/// AF_XDP has other UDP traffic to send.
///
/// # Errors
///
/// [`IoBackendError`] if the sending sockets cannot be opened.
pub(super) fn open(task: &OpenRequest<'_>) -> Result<Vec<Box<dyn Port>>, IoBackendError> {
    let Some(local) = local(task).filter(|_| !task.claim.sends_for_clients()) else {
        return Ok(Vec::new());
    };
    let misses = vxlan::open(task.backstage, local, task.workers.len());
    behind_device(task, local, misses.unwrap_or_default())
}

/// One worker's queue from the descriptors of a hot restart's old process.
pub(super) fn take_over(task: &OpenRequest<'_>, files: Vec<OwnedFd>) -> Option<Box<dyn Port>> {
    Some(udp::port(task.port, Sockets::taken_over(local(task)?, files)?))
}

/// Adds a queue to each worker that has AF_XDP sockets. The other queues are closed, and the TAP stops using them.
pub(super) fn join(places: Vec<Placement>, clear: Vec<Box<dyn Port>>) -> Vec<Placement> {
    let mut clear = clear.into_iter();
    let join = |place| match (place, clear.next()) {
        (Placement::Here(raw), Some(clear)) => Placement::Here(udp::beside(raw, clear)),
        (place, _) => place,
    };
    places.into_iter().map(join).collect()
}

fn local(task: &OpenRequest<'_>) -> Option<SocketAddr> {
    let FrameMatch::Tunnels(_, tunnels) = task.claim else { return None };
    Some(SocketAddr::new(tunnels.address, tunnels.port))
}
