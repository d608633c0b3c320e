//! Opens a port with AF_XDP: an XDP program on each device that receives its frames, and a socket
//! on each receive queue.

use dataplane::device::ethtool::{MERGING, Queues, TAG_STRIPPING};
use dataplane::device::netlink::{Link, Netlink};
use dataplane::device::sysfs;
use dataplane::device::xdp::{self, InheritedPins};
use dataplane::port::af_packet::socket::Frames;
use dataplane::port::af_xdp::{AfXdp, Binding, Mode};

use super::bind::Binder;
use super::program::{Attached, activate};
use super::receiver::{Receiver, queues};
use super::spread::{Sockets, Spread};
use super::stack::Stack;
use super::{
    BackendReason, IoBackend, IoBackendError, OpenRequest, Opened, packet_queues, vxlan_queues,
};
use crate::plane::frame_match::FrameMatch;
use crate::plane::offloads;

/// Opens a port by AF_XDP.
///
/// # Errors
///
/// [`IoBackendError`]; nothing stays open.
pub(in crate::plane) fn open_xdp(
    request: &OpenRequest<'_>,
    why: BackendReason,
) -> Result<Opened, IoBackendError> {
    let (Stack { devices, vlan, is_lower }, workers) = (receivers(request)?, request.workers.len());
    // First, since a failure here needs no undoing.
    let mut sockets = Sockets { spread: Spread { owners: workers }, ..Sockets::default() };
    if is_lower {
        sockets.senders = packet_queues(request, Frames::Nothing, workers)?;
    }
    match request.frame_match {
        FrameMatch::Macs { .. } => {
            sockets.groups = packet_queues(request, Frames::Groups, 1)?.pop()
        }
        // VXLAN that the program passes must find the device. With direct return, AF_XDP has other UDP to send.
        FrameMatch::Tunnels(_, own) if why == BackendReason::Hardware && !own.direct_return => {
            sockets.clear = vxlan_queues(request, own)?;
        }
        _ => {}
    }
    let mut backends: Vec<IoBackend> = Vec::new();
    for link in devices {
        let receiver = Receiver::new(link, vlan, !sockets.clear.is_empty());
        match open_device(request, receiver, &why, &mut sockets) {
            Ok(backend) => backends.push(backend),
            Err(error) => {
                sockets.close_from(0, request);
                backends.into_iter().try_for_each(|backend| backend.stop(Some(request.netns)))?;
                return Err(error);
            }
        }
    }
    Ok(sockets.finish(workers, backends, why))
}

/// Removes the program that an earlier process has left on a device which sockets are to serve:
/// it would drop their traffic.
pub(super) fn remove_earlier(request: &OpenRequest<'_>) -> Result<(), IoBackendError> {
    let Ok(pins) = request.resources.pins() else { return Ok(()) };
    let remove =
        || InheritedPins::hold(pins, request.link.index)?.map_or(Ok(()), InheritedPins::remove);
    match request.netns.run(remove)? {
        // It serves another port.
        Err(xdp::Error::InUse { .. }) => Ok(()),
        removed => Ok(removed?),
    }
}

/// The devices that receive a port's frames, if they are free and their offloads can be turned off.
/// This finds what rules AF_XDP out, as far as that is known without changing a device.
pub(in crate::plane) fn receivers(request: &OpenRequest<'_>) -> Result<Stack, IoBackendError> {
    // A veth that heddle has made has no lower devices, and no fixed offloads.
    if request.made {
        return Ok(Stack::of(request.link, &[])?);
    }
    let (link, frame_match) = (request.link, request.frame_match);
    let stack =
        request.netns.run(|| usable_stack(link, &Netlink::open()?.links()?, &frame_match))??;
    let (netns, bindings) = (request.netns.identity()?, request.resources.bindings());
    match stack.devices.iter().find(|device| bindings.is_in_use(netns, device.index)) {
        Some(device) => Err(IoBackendError::Shared(device.name.clone())),
        None => Ok(stack),
    }
}

/// The stack of a device among the `links` of the calling thread's namespace, if it suits AF_XDP.
pub(super) fn usable_stack(
    link: &Link,
    links: &[Link],
    frame_match: &FrameMatch<'_>,
) -> Result<Stack, IoBackendError> {
    let stack = Stack::of(link, links)?;
    // The program would take the frames of LACP and of other VLANs too.
    if stack.is_lower && matches!(frame_match, FrameMatch::All(_)) {
        return Err(IoBackendError::Stacked(link.name.clone()));
    }
    stack.devices.iter().try_for_each(check_offloads).map(|()| stack)
}

/// Checks that the offloads of a device in the calling thread's namespace can be turned off.
fn check_offloads(link: &Link) -> Result<(), IoBackendError> {
    let device = link.name.clone();
    if offloads::fixed_on(link, &TAG_STRIPPING)?.is_some() {
        return Err(IoBackendError::Tags(device));
    }
    // Even where only tunnels are taken: attaching in skb mode would cause a kernel warning.
    let merging = offloads::fixed_on(link, &MERGING)?;
    merging.map_or(Ok(()), |feature| Err(IoBackendError::Merges { device, feature }))
}

/// How the queues of a device are spread if its own sockets transmit.
fn direct_spread(
    request: &OpenRequest<'_>,
    link: &Link,
    counted: Queues,
) -> Result<Spread, IoBackendError> {
    let is_hardware = link.kind.is_none();
    let in_use = is_hardware.then(|| request.netns.run(|| sysfs::transmit_queues(&link.name)));
    // Without sysfs, the first queue is the only one that is certain to transmit.
    let send = in_use.transpose()?.map_or(counted.send, |count| count.unwrap_or(1));
    Ok(Spread::direct(Queues { send, ..counted }, request.workers.len()))
}

/// Attaches the program to one device, and adds its queues to `sockets`.
fn open_device(
    request: &OpenRequest<'_>,
    mut receiver: Receiver,
    why: &BackendReason,
    sockets: &mut Sockets,
) -> Result<IoBackend, IoBackendError> {
    let (rules, link) = (receiver.rules(&request.frame_match)?, &receiver.link);
    let (is_auto, first) = (*why == BackendReason::Hardware, sockets.queues.len());
    // `auto` has sockets, which are faster than skb mode. There a veth would also deliver
    // GSO packets, which AF_XDP loses.
    let allows_skb = !is_auto && link.kind.as_deref() != Some("veth");
    let mut attached = Attached::new(request, link, rules.as_deref(), allows_skb, &[])?;
    let allows = |binding: &Binding| match binding.mode {
        Mode::ZeroCopy => attached.mode == xdp::Mode::Driver,
        Mode::Copy => !is_auto,
    };
    let bindings: Vec<_> = Binding::ALL.into_iter().filter(allows).collect();
    // After attaching, which makes virtio-net use more queues.
    let bound = queues(request.netns, link).and_then(|counted| {
        if sockets.senders.is_empty() {
            sockets.spread = direct_spread(request, link, counted)?;
        }
        let fill = request.resources.fill(counted.receive)?;
        let binder = Binder { request, link, queues: counted.receive, depth: fill.depth() };
        let refusal = binder.bind(&bindings, sockets)?;
        let own = sockets.queues[first..].iter().map(AfXdp::socket);
        activate(&mut attached.program, own, rules.as_deref())?;
        (receiver.queues, receiver.refusal) = (counted, attached.refusal.take().or(refusal));
        Ok(fill)
    });
    match bound {
        Ok(fill) => {
            Ok(receiver.into_backend(&sockets.queues[first..], fill, Some(attached), why.clone()))
        }
        Err(error) => {
            sockets.close_from(first, request);
            request.netns.run(|| attached.undo())?.and(Err(error))
        }
    }
}
