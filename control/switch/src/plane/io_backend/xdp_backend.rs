//! Opens a port with AF_XDP: an XDP program on each device that receives its frames, and a socket
//! on each receive queue.

use dataplane::port::af_packet::socket::Frames;
use dataplane::port::af_xdp::{AfXdp, Binding, Mode};
use netdev::ethtool::{self, MERGING, Queues, TAG_STRIPPING};
use netdev::netlink::{Link, Netlink};
use netdev::sysfs;
use netdev::xdp::{self, InheritedPins};

use super::bind::QueueBinder;
use super::program::{AttachedProgram, start_redirect};
use super::queue_owners::{Sockets, duplex_worker_count};
use super::receiver::{Receiver, count_queues};
use super::stack::DeviceStack;
use super::{
    BackendReason, IoBackend, IoBackendError, OpenRequest, OpenedBackend, packet_queues,
    vxlan_queues,
};
use crate::plane::fill::Consumer;
use crate::plane::frame_match::FrameMatch;
use crate::plane::offloads;

/// Opens a port with AF_XDP. After an error nothing stays open.
pub(in crate::plane) fn open_xdp(
    request: &OpenRequest<'_>,
    why: BackendReason,
) -> Result<OpenedBackend, IoBackendError> {
    let DeviceStack { devices, vlan, uses_lower_devices } = receiving_stack(request)?;
    // Check the memory before a program is attached, which can reset the link.
    let queues = devices.iter().map(|link| count_queues(request.netns, link).map(|n| n.receive));
    let queues = queues.sum::<Result<u32, _>>()?;
    request.resources.pin_check.admit(request.resources.ledger.arena(), queues)?;
    let workers = request.workers.len();
    // Open the kernel sockets first, since a failure here needs no cleanup.
    let mut sockets = Sockets { worker_count: workers, ..Sockets::default() };
    if uses_lower_devices {
        sockets.tx_sockets = packet_queues(request, Frames::Nothing, workers)?;
    }
    match request.frame_match {
        FrameMatch::Macs { .. } => {
            sockets.multicast_socket = packet_queues(request, Frames::Groups, 1)?.pop()
        }
        // Open the kernel VXLAN device, so that the XDP program can pass VXLAN packets to it. Skip
        // this with direct server return, because AF_XDP must then also transmit other UDP packets.
        FrameMatch::Tunnels(_, tunnels)
            if why == BackendReason::Hardware && !tunnels.direct_return =>
        {
            sockets.vxlan_queues = vxlan_queues(request, tunnels)?;
        }
        _ => {}
    }
    let mut backends: Vec<IoBackend> = Vec::new();
    for link in devices {
        let receiver = Receiver::new(link, vlan, !sockets.vxlan_queues.is_empty());
        match open_device(request, receiver, &why, &mut sockets) {
            Ok(backend) => backends.push(backend),
            Err(error) => {
                sockets.close_from(0, request);
                backends.into_iter().try_for_each(|backend| backend.stop(Some(request.netns)))?;
                return Err(error);
            }
        }
    }
    Ok(sockets.into_placements(workers, backends, why))
}

/// Removes a previous process's XDP program from a device that will use kernel sockets: it would
/// drop their traffic.
pub(super) fn remove_previous_program(request: &OpenRequest<'_>) -> Result<(), IoBackendError> {
    let Ok(pins) = request.resources.pins() else { return Ok(()) };
    let remove =
        || InheritedPins::hold(pins, request.link.index)?.map_or(Ok(()), InheritedPins::remove);
    match request.netns.run(remove)? {
        // Another port uses the program, so it must stay.
        Err(xdp::Error::InUse { .. }) => Ok(()),
        result => Ok(result?),
    }
}

/// The devices that receive a port's frames. Fails, without changing any device, if AF_XDP is
/// impossible because a device is in use or has offloads that cannot be turned off.
pub(in crate::plane) fn receiving_stack(
    request: &OpenRequest<'_>,
) -> Result<DeviceStack, IoBackendError> {
    // A veth that heddle created has no lower devices and no fixed offloads.
    if request.is_own_device {
        return Ok(DeviceStack::resolve(request.link, &[])?);
    }
    let link = request.link;
    let frame_match = request.frame_match;
    let stack =
        request.netns.run(|| usable_stack(link, &Netlink::open()?.links()?, &frame_match))??;
    let netns = request.netns.identity()?;
    let bindings = &request.resources.xsk_bindings;
    match stack.devices.iter().find(|device| bindings.is_in_use(netns, device.index)) {
        Some(device) => Err(IoBackendError::Shared(device.name.clone())),
        None => Ok(stack),
    }
}

/// Resolves the lower devices of `link` among `links`, and checks that they suit AF_XDP. They must
/// be in the calling thread's namespace.
pub(super) fn usable_stack(
    link: &Link,
    links: &[Link],
    frame_match: &FrameMatch<'_>,
) -> Result<DeviceStack, IoBackendError> {
    let stack = DeviceStack::resolve(link, links)?;
    // Refuse to match all frames on lower devices, because that would also redirect LACP and the
    // frames of other VLANs.
    if stack.uses_lower_devices && matches!(frame_match, FrameMatch::All { .. }) {
        return Err(IoBackendError::Stacked(link.name.clone()));
    }
    stack.devices.iter().try_for_each(check_offloads).map(|()| stack)
}

/// Checks that the offloads of a device in the calling thread's namespace can be turned off.
fn check_offloads(link: &Link) -> Result<(), IoBackendError> {
    let device = link.name.clone();
    if offloads::find_fixed_on(link, &TAG_STRIPPING)?.is_some() {
        return Err(IoBackendError::Tags(device));
    }
    // Reject fixed LRO or hardware GRO even if only tunnels are redirected: attaching in skb mode
    // would cause a kernel warning.
    let fixed_feature = offloads::find_fixed_on(link, &MERGING)?;
    fixed_feature.map_or(Ok(()), |feature| Err(IoBackendError::Merges { device, feature }))
}

fn serving_worker_count(
    request: &OpenRequest<'_>,
    link: &Link,
    queue_counts: Queues,
) -> Result<usize, IoBackendError> {
    let is_hardware = link.kind.is_none();
    let tx_queues = is_hardware.then(|| request.netns.run(|| sysfs::transmit_queues(&link.name)));
    // If sysfs does not give the number of TX queues, assume one: only the first queue is certain
    // to exist.
    let tx_count = tx_queues.transpose()?.map_or(queue_counts.send, |count| count.unwrap_or(1));
    Ok(duplex_worker_count(Queues { send: tx_count, ..queue_counts }, request.workers.len()))
}

fn fill_consumer(request: &OpenRequest<'_>, link: &Link) -> Result<Consumer, IoBackendError> {
    if link.kind.is_some() {
        return Ok(if request.is_own_device { Consumer::OwnVeth } else { Consumer::Virtual });
    }
    let ring = request.netns.run(|| ethtool::receive_ring(&link.name))??;
    Ok(Consumer::Card(ring.map_or(0, |ring| ring.current as usize)))
}

/// Attaches the program to one device, and adds its queues to `sockets`.
fn open_device(
    request: &OpenRequest<'_>,
    mut receiver: Receiver,
    why: &BackendReason,
    sockets: &mut Sockets,
) -> Result<IoBackend, IoBackendError> {
    let rules = receiver.xdp_rules(&request.frame_match)?;
    let link = &receiver.link;
    let is_auto = *why == BackendReason::Hardware;
    let start = sockets.queues.len();
    // `auto` prefers kernel sockets to skb mode, which is slower. In skb mode a veth would also
    // deliver GSO packets, which AF_XDP loses.
    let allows_skb = !is_auto && link.kind.as_deref() != Some("veth");
    let mut program = AttachedProgram::new(request, link, rules.as_deref(), allows_skb, &[])?;
    let is_allowed = |binding: &Binding| match binding.mode {
        Mode::ZeroCopy => program.mode == xdp::Mode::Driver,
        Mode::Copy => !is_auto,
    };
    let bindings: Vec<_> = Binding::ALL.into_iter().filter(is_allowed).collect();
    // Count queues after attaching, which makes virtio-net use more of them.
    let result = count_queues(request.netns, link).and_then(|queue_counts| {
        if sockets.tx_sockets.is_empty() {
            sockets.worker_count = serving_worker_count(request, link, queue_counts)?;
        }
        let consumer = fill_consumer(request, link)?;
        let fill_frames = request.resources.reserve_fill(queue_counts.receive, consumer)?;
        let binder = QueueBinder {
            request,
            link,
            queue_count: queue_counts.receive,
            fill_depth: fill_frames.depth(),
        };
        let zero_copy_error = binder.bind(&bindings, sockets)?;
        let new_sockets = sockets.queues[start..].iter().map(AfXdp::socket);
        start_redirect(&mut program.program, new_sockets, rules.as_deref())?;
        receiver.queue_counts = queue_counts;
        receiver.fallback_reason = program.skb_reason.take().or(zero_copy_error);
        Ok(fill_frames)
    });
    match result {
        Ok(fill) => {
            Ok(receiver.into_backend(&sockets.queues[start..], fill, Some(program), why.clone()))
        }
        Err(error) => {
            sockets.close_from(start, request);
            request.netns.run(|| program.roll_back())?.and(Err(error))
        }
    }
}
