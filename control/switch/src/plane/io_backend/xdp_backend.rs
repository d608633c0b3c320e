//! Opens a port with AF_XDP: an XDP program on each device that receives its frames, and a socket
//! on each receive queue.

use std::sync::Arc;

use dataplane::device::ethtool::{MERGING, Queues, TAG_STRIPPING};
use dataplane::device::netlink::{Link, Netlink};
use dataplane::device::sysfs;
use dataplane::device::xdp::{self, InheritedPins};
use dataplane::port::af_packet::Queue;
use dataplane::port::af_packet::socket::Frames;
use dataplane::port::af_xdp::{AfXdp, Binding, Mode};
use dataplane::wire::vlan::Vid;

use super::bind::{Binder, Bound};
use super::program::{Attached, Request, set_rules};
use super::receiver::{Receiver, queues};
use super::spread::{Sockets, Spread};
use super::stack::Stack;
use super::{
    BackendReason, IoBackend, IoBackendError, OpenRequest, Opened, clear_vxlan, packet_sockets,
};
use crate::plane::frame_match::FrameMatch;
use crate::plane::offloads;

/// Opens a port by AF_XDP.
///
/// # Errors
///
/// [`IoBackendError`]; nothing stays open.
pub(in crate::plane) fn open_xdp(
    task: &OpenRequest<'_>,
    why: BackendReason,
) -> Result<Opened, IoBackendError> {
    let Receivers { devices, is_lower } = Receivers::of(task)?;
    let packet = |frames, count| -> Result<Vec<Queue>, IoBackendError> {
        let sockets = packet_sockets(task, frames, count)?;
        Ok(sockets.into_iter().map(|socket| Queue::new(task.port, socket)).collect())
    };
    // First, since a failure here needs no undoing.
    let mut sockets = Sockets::default();
    if matches!(task.claim, FrameMatch::Stations(..)) {
        sockets.groups = packet(Frames::Groups, 1)?.pop();
    }
    if is_lower {
        sockets.senders = packet(Frames::Nothing, task.workers.len())?;
    }
    // Also before the program: VXLAN that it passes must find the device.
    let clear = if why == BackendReason::Hardware { clear_vxlan::open(task)? } else { Vec::new() };
    let (mut drives, mut spread) = (Vec::new(), Spread { owners: task.workers.len() });
    for mut receiver in devices {
        receiver.passes_vxlan = !clear.is_empty();
        let first = is_lower.then_some(sockets.queues.len());
        match open_device(task, receiver, first, &why) {
            Ok((drive, bound)) => {
                drives.push(drive);
                sockets.queues.extend(bound.queues);
                spread = bound.spread;
            }
            Err(error) => {
                Bound::close(task, spread, 0, sockets.queues);
                drives.into_iter().try_for_each(|drive: IoBackend| drive.stop(task.netns))?;
                return Err(error);
            }
        }
    }
    let drive = if is_lower { IoBackend::Lower { devices: drives, why } } else { drives.remove(0) };
    let places = clear_vxlan::join(spread.places(sockets, task.workers.len()), clear);
    Ok(Opened { places, drive })
}

/// Finds what rules AF_XDP out on a port, as far as that is known without changing a device.
///
/// # Errors
///
/// [`IoBackendError`] with the reason.
pub(in crate::plane) fn check_xdp(task: &OpenRequest<'_>) -> Result<(), IoBackendError> {
    Receivers::of(task).map(drop)
}

/// Removes the program that an earlier process has left on a device which sockets are to serve:
/// it would drop their traffic.
pub(super) fn remove_earlier(task: &OpenRequest<'_>) -> Result<(), IoBackendError> {
    let Ok(pins) = task.backstage.pins() else { return Ok(()) };
    let index = task.link.index;
    match task
        .netns
        .run(|| InheritedPins::hold(pins, index)?.map_or(Ok(()), InheritedPins::remove))?
    {
        // It serves another port.
        Err(xdp::Error::InUse { .. }) => Ok(()),
        removed => Ok(removed?),
    }
}

/// The devices that receive a port's frames.
pub(super) struct Receivers {
    pub(super) devices: Vec<Receiver>,
    /// Whether they are lower devices of the port's own.
    pub(super) is_lower: bool,
}

impl Receivers {
    pub(super) fn of(task: &OpenRequest<'_>) -> Result<Self, IoBackendError> {
        let (link, made) = (task.link, task.made);
        // A veth that heddle has made has no lower devices, and no fixed offloads.
        let links =
            if made { Vec::new() } else { task.netns.run(|| Netlink::open()?.links())?? };
        let (links, vlan, is_lower) = receiving_links(link, &links, &task.claim)?;
        if !made {
            links.iter().try_for_each(|link| check_device(task, link))?;
        }
        let devices = links.into_iter().map(|link| Receiver::new(link, vlan)).collect();
        Ok(Self { devices, is_lower })
    }
}

/// The devices among `links` that receive the frames of `link`, the VLAN tag that the frames have
/// there, and whether they are lower devices.
pub(super) fn receiving_links(
    link: &Link,
    links: &[Link],
    claim: &FrameMatch<'_>,
) -> Result<(Vec<Link>, Option<Vid>, bool), IoBackendError> {
    match Stack::of(link, links)? {
        Stack::Direct => Ok((vec![link.clone()], None, false)),
        // The program would take the frames of LACP and of other VLANs too.
        Stack::Lower { .. } if matches!(claim, FrameMatch::All(_)) => {
            Err(IoBackendError::Stacked(link.name.clone()))
        }
        Stack::Lower { devices, vlan } => Ok((devices, vlan, true)),
    }
}

/// Checks that a device is free, and that its offloads can be turned off.
fn check_device(task: &OpenRequest<'_>, link: &Link) -> Result<(), IoBackendError> {
    if task.backstage.bindings().is_in_use(task.netns.identity()?, link.index) {
        return Err(IoBackendError::Shared(link.name.clone()));
    }
    task.netns.run(|| check_offloads(link))?
}

/// Checks that the offloads of a device in the calling thread's namespace can be turned off.
pub(super) fn check_offloads(link: &Link) -> Result<(), IoBackendError> {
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
    task: &OpenRequest<'_>,
    link: &Link,
    counted: Queues,
) -> Result<Spread, IoBackendError> {
    let is_hardware = link.kind.is_none();
    let in_use = is_hardware.then(|| task.netns.run(|| sysfs::transmit_queues(&link.name)));
    // Without sysfs, the first queue is the only one that is certain to transmit.
    let send = in_use.transpose()?.map_or(counted.send, |count| count.unwrap_or(1));
    Ok(Spread::direct(Queues { send, ..counted }, task.workers.len()))
}

/// Attaches the program to one device, and binds its queues. Of a lower device, `first` is the
/// number of queues that other lower devices have before it.
fn open_device(
    task: &OpenRequest<'_>,
    mut receiver: Receiver,
    first: Option<usize>,
    why: &BackendReason,
) -> Result<(IoBackend, Bound), IoBackendError> {
    let rules = receiver.rules(&task.claim)?;
    let link = &receiver.link;
    // `auto` has sockets, which are faster than skb mode. There a veth would also deliver
    // super-packets, which AF_XDP loses.
    let allows_skb = *why != BackendReason::Hardware && link.kind.as_deref() != Some("veth");
    let (pins, made) = (task.backstage.pins()?, task.made);
    let request = Request { pins, link, rules: rules.as_deref(), allows_skb, made };
    let mut attached = task.netns.run(|| Attached::new(&request))??;
    let needs_zero_copy = *why == BackendReason::Hardware;
    let allows = |binding: &Binding| match binding.mode {
        Mode::ZeroCopy => attached.mode == xdp::Mode::Driver,
        Mode::Copy => !needs_zero_copy,
    };
    let bindings: Vec<_> = Binding::ALL.into_iter().filter(allows).collect();
    // After attaching, which makes virtio-net use more queues.
    let bound = queues(task.netns, link).and_then(|counted| {
        let spread = match first {
            Some(_) => Spread { owners: task.workers.len() },
            None => direct_spread(task, link, counted)?,
        };
        let fill = task.backstage.fill(counted.receive)?;
        let (queues, depth, first) = (counted.receive, fill.depth(), first.unwrap_or(0));
        let binder = Binder { task, link, queues, depth, spread, first };
        let bound = binder.bind(&bindings)?;
        match activate(&mut attached, &bound.queues, rules.as_deref()) {
            Ok(()) => Ok((counted, fill, bound)),
            Err(error) => {
                Bound::close(task, spread, first, bound.queues);
                Err(error.into())
            }
        }
    });
    let (counted, fill, mut bound) = match bound {
        Ok(bound) => bound,
        Err(error) => {
            task.netns.run(|| attached.undo())??;
            return Err(error);
        }
    };
    let Attached { program, mode: runs, refusal, off, .. } = attached;
    let binding = bound.queues[0].binding();
    receiver.opened(counted, binding, refusal.or(bound.refusal.take()));
    let drive = IoBackend::Xdp {
        program: Some((Box::new(program), runs)),
        mode: binding.mode,
        queues: bound.queues.len(),
        meters: bound.queues.iter().map(|queue| Arc::clone(queue.meter())).collect(),
        fill,
        off,
        why: why.clone(),
        receiver: Box::new(receiver),
    };
    Ok((drive, bound))
}

/// Makes the program redirect frames to the sockets.
fn activate(
    attached: &mut Attached,
    queues: &[AfXdp],
    rules: Option<&[xdp::Rule]>,
) -> Result<(), xdp::Error> {
    for (number, queue) in (0..).zip(queues) {
        attached.program.insert_socket(number, queue.socket())?;
    }
    set_rules(&mut attached.program, rules)
}
