//! Hot restart: adopts the old process's sockets. The XDP program that feeds them stays untouched
//! and is adopted once the old process has exited, since it has one owner at a time.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use dataplane::device::ethtool::Queues;
use dataplane::device::netlink::Link;
use dataplane::device::netns::Identity;
use dataplane::engine::Placement;
use dataplane::port::af_packet::socket::{Frames, Socket};
use dataplane::port::af_xdp::{AfXdp, Mode};
use dataplane::port::udp;
use dataplane::port::udp::socket::Sockets;
use dataplane::port::{Port, af_packet};
use dataplane::sockopt;
use dataplane::wire::esp::UDP_PORT;

use super::bind::settings;
use super::program::{load, set_rules};
use super::receiver::{Receiver, queues};
use super::spread::{self, Spread};
use super::xdp_backend::Receivers;
use super::{
    BackendKind, BackendReason, IoBackend, IoBackendError, OpenRequest, Opened, choose,
    clear_vxlan, esp, offload_filter,
};
use crate::plane::frame_match::FrameMatch;
use crate::plane::handoff::Queue;
use crate::plane::offloads::TurnedOff;
use crate::plane::takeover::Inherited;

/// Goes on with a device's sockets. `None` if it is to be driven otherwise now, or not all are there.
///
/// # Errors
///
/// [`IoBackendError`] if it can't be said how it is to be driven.
pub(in crate::plane) fn take_over(
    task: &OpenRequest<'_>,
    inherited: Inherited,
) -> Result<Option<Opened>, IoBackendError> {
    if inherited.is_by_xdp() {
        return take_over_xdp(task, inherited);
    }
    // Sockets work, and replacing them would lose packets.
    let why = match choose(&task.claim, task.link, task.has_veths, || Ok(true))? {
        (BackendKind::Xdp, BackendReason::Hardware) => BackendReason::NoXdp(inherited.refusal(0)),
        (BackendKind::Xdp, _) => return Ok(None),
        (BackendKind::Sockets, why) => why,
    };
    let is_sealed = inherited.is_sealed();
    let queues = inherited.queues.into_iter().map(|own| queue(task, own.files, is_sealed));
    let queues = queues.collect::<Option<Vec<_>>>().filter(|all| all.len() == task.workers.len());
    let drive = match task.claim {
        FrameMatch::Tunnels(..) => {
            let esp = if is_sealed { esp::Sockets::Open } else { esp::Sockets::Unwanted };
            IoBackend::Udp { why, esp, refused: None }
        }
        FrameMatch::All(_) | FrameMatch::Stations(..) => IoBackend::Packet(why),
    };
    let places = queues.map(|queues| queues.into_iter().map(Placement::Here).collect());
    Ok(places.map(|places| Opened { places, drive }))
}

/// The same with AF_XDP sockets. Each worker has its own in the order of [`Spread::places`]. Which
/// queue a socket is bound to follows from the devices' queues, so these must be unchanged.
fn take_over_xdp(
    task: &OpenRequest<'_>,
    mut inherited: Inherited,
) -> Result<Option<Opened>, IoBackendError> {
    let Receivers { devices, is_lower } = Receivers::of(task)?;
    let mut workers: Vec<_> = inherited.queues.drain(..).map(Remaining::from).collect();
    let spread = Spread { owners: workers.len() };
    let mut sockets = spread::Sockets::default();
    if is_lower {
        let senders = workers.iter_mut().map(|own| own.packet_socket(task, Frames::Nothing));
        sockets.senders = senders.flatten().collect();
    }
    let mut parts = Vec::new();
    for receiver in devices {
        let first = sockets.queues.len();
        let Some(counted) = take_queues(task, &receiver.link, &mut workers, &mut sockets.queues)?
        else {
            return Ok(None);
        };
        parts.push((receiver, counted, first..sockets.queues.len()));
    }
    sockets.groups = workers[0].packet_socket(task, Frames::Groups);
    let clear = workers.iter_mut().filter(|own| !own.files.is_empty());
    let clear: Vec<_> = clear
        .filter_map(|own| clear_vxlan::take_over(task, own.files.drain(..).collect()))
        .collect();
    let is_complete = sockets.groups.is_some() == matches!(task.claim, FrameMatch::Stations(..))
        && (!is_lower || sockets.senders.len() == task.workers.len())
        && workers.iter().all(Remaining::is_empty);
    let Some(why) = reason_to_keep(task, &sockets.queues)?.filter(|_| is_complete) else {
        return Ok(None);
    };
    let netns = task.netns.identity()?;
    let drives = parts.into_iter().enumerate().map(|(device, (mut receiver, counted, range))| {
        receiver.passes_vxlan = !clear.is_empty();
        let queues = (&sockets.queues[range], counted);
        backend(task, (netns, receiver), queues, why.clone(), inherited.refusal(device))
    });
    let mut devices: Vec<_> = drives.collect();
    let drive = if is_lower { IoBackend::Lower { devices, why } } else { devices.remove(0) };
    let places = clear_vxlan::join(spread.places(sockets, task.workers.len()), clear);
    Ok(Some(Opened { places, drive }))
}

/// Appends the queues of one device to `taken`. Returns their number, or `None` if a socket is missing.
fn take_queues(
    task: &OpenRequest<'_>,
    link: &Link,
    workers: &mut [Remaining],
    taken: &mut Vec<AfXdp>,
) -> Result<Option<Queues>, IoBackendError> {
    let (counted, spread) = (queues(task.netns, link)?, Spread { owners: workers.len() });
    for number in 0..counted.receive.max(1) {
        let Some((files, parameters)) = workers[spread.owner(taken.len())].queue() else {
            return Ok(None);
        };
        let settings = settings(task, link, number, 0);
        taken.push(AfXdp::take_over(task.backstage.ledger(), settings, files, &parameters)?);
    }
    Ok(Some(counted))
}

/// Why the port goes on with these queues; `None` if it has to use sockets.
fn reason_to_keep(
    task: &OpenRequest<'_>,
    queues: &[AfXdp],
) -> Result<Option<BackendReason>, IoBackendError> {
    let zero_copy = queues.iter().all(|queue| queue.mode() == Mode::ZeroCopy);
    let is_underlay = matches!(task.claim, FrameMatch::Tunnels(..));
    // Earlier versions chose AF_XDP for any parent or device on hardware. Replacing its sockets would lose packets.
    Ok(match choose(&task.claim, task.link, false, || Ok(zero_copy || !is_underlay))? {
        (BackendKind::Xdp, why) => Some(why),
        // If that no longer needs AF_XDP, the underlay switches to sockets later, without a pause.
        (BackendKind::Sockets, why) => {
            (is_underlay && why != BackendReason::Asked).then_some(BackendReason::Published)
        }
    })
}

/// Records the bindings of one device's queues, and returns its backend, which has no program yet.
fn backend(
    task: &OpenRequest<'_>,
    (netns, mut receiver): (Identity, Receiver),
    (queues, counted): (&[AfXdp], Queues),
    why: BackendReason,
    refusal: String,
) -> IoBackend {
    for (number, queue) in (0..).zip(queues) {
        let at = settings(task, &receiver.link, number, 0).queue;
        task.backstage.bindings().replace(netns, at, queue);
    }
    let binding = queues[0].binding();
    let copies = receiver.link.kind.is_none() && binding.mode == Mode::Copy;
    receiver.opened(counted, binding, copies.then_some(refusal));
    IoBackend::Xdp {
        program: None,
        mode: binding.mode,
        queues: queues.len(),
        meters: queues.iter().map(|queue| Arc::clone(queue.meter())).collect(),
        fill: task.backstage.held(counted.receive, queues[0].depth()),
        off: None,
        why,
        receiver: Box::new(receiver),
    }
}

/// The sockets of one worker that have not been taken yet.
struct Remaining {
    files: VecDeque<OwnedFd>,
    parameters: VecDeque<u64>,
}

impl From<Queue<OwnedFd>> for Remaining {
    fn from(Queue { files, parameters }: Queue<OwnedFd>) -> Self {
        Self { files: files.into(), parameters: parameters.into() }
    }
}

impl Remaining {
    fn packet_socket(
        &mut self,
        task: &OpenRequest<'_>,
        frames: Frames,
    ) -> Option<af_packet::Queue> {
        let socket = Socket::taken_over(self.files.pop_front()?, frames);
        Some(af_packet::Queue::new(task.port, socket))
    }

    fn queue(&mut self) -> Option<(Vec<OwnedFd>, Vec<u64>)> {
        let files = (0..AfXdp::DESCRIPTORS).map(|_| self.files.pop_front());
        let parameters = (0..AfXdp::PARAMETERS).map(|_| self.parameters.pop_front());
        Some((files.collect::<Option<_>>()?, parameters.collect::<Option<_>>()?))
    }

    fn is_empty(&self) -> bool {
        self.files.is_empty() && self.parameters.is_empty()
    }
}

impl IoBackend {
    /// Takes up the XDP programs that feed the sockets: the heddle before this one has ended.
    ///
    /// # Errors
    ///
    /// [`IoBackendError`] if a program can't be had, and the sockets go on with it.
    pub(in crate::plane) fn settle_in(
        &mut self,
        task: &OpenRequest<'_>,
    ) -> Result<(), IoBackendError> {
        for part in self.parts_mut() {
            let Self::Xdp { program: program @ None, off, meters, receiver, .. } = part else {
                continue;
            };
            let rules = receiver.rules(&task.claim)?;
            let (pins, link, made) = (task.backstage.pins()?, &receiver.link, task.made);
            let take = || -> Result<_, IoBackendError> {
                let mut taken = load(pins, link.index, rules.is_some())?;
                set_rules(&mut taken, rules.as_deref())?;
                // This version's program may have another map for them.
                for (number, socket) in (0..).zip(meters.iter().map(|meter| meter.socket())) {
                    socket.map_or(Ok(()), |socket| taken.insert_socket(number, socket))?;
                }
                let runs = taken.attach(None)?.mode;
                let off = (!made).then(|| TurnedOff::vlan_stripping(link, true)).transpose()?;
                Ok(((Box::new(taken), runs), off))
            };
            let (taken, turned_off) = task.netns.run(take)??;
            (*program, *off) = (Some(taken), turned_off);
        }
        Ok(())
    }
}

/// One worker's queue.
fn queue(
    task: &OpenRequest<'_>,
    mut files: Vec<OwnedFd>,
    is_sealed: bool,
) -> Option<Box<dyn Port>> {
    let frames = match task.claim {
        FrameMatch::All(_) => Frames::All,
        FrameMatch::Stations(..) => Frames::ForOthers,
        FrameMatch::Tunnels(_, tunnels) => {
            let queue = |files, port| -> Option<Box<dyn Port>> {
                let here = SocketAddr::new(tunnels.address, port);
                Some(udp::port(task.port, Sockets::taken_over(here, files)?))
            };
            if !is_sealed {
                return queue(files, tunnels.port);
            }
            let sealed = files.split_off(files.len() / 2);
            let both = [queue(files, tunnels.port)?, queue(sealed, UDP_PORT)?];
            return Some(Box::new(udp::both(both)));
        }
    };
    let [socket] = <[OwnedFd; 1]>::try_from(files).ok()?;
    // Without flows for the device it passes every frame, so the old process can go on with it.
    offload_filter(task).map(|filter| sockopt::attach_program(&socket, filter)).transpose().ok()?;
    Some(Box::new(af_packet::Queue::new(task.port, Socket::taken_over(socket, frames))))
}
