//! Adopts the sockets of another process. In a hot restart, the XDP program that feeds them stays
//! untouched and is adopted once the old process has exited, since it has one owner at a time.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use dataplane::port::af_packet::socket::{Frames, Socket};
use dataplane::port::af_xdp::{AfXdp, Mode};
use dataplane::port::udp;
use dataplane::port::{Port, af_packet};
use dataplane::wire::esp::UDP_PORT;
use netdev::ethtool::Queues;

use super::bind::socket_settings;
use super::program::AttachedProgram;
use super::queue_owners::Sockets;
use super::receiver::{Receiver, count_queues};
use super::stack::DeviceStack;
use super::xdp_backend::receiving_stack;
use super::{
    BackendKind, BackendReason, IoBackend, IoBackendError, OpenRequest, OpenedBackend, choose,
    frames_to_receive, has_zero_copy, offload_filter, share_out,
};
use crate::plane::frame_match::{FrameMatch, Tunnels};
use crate::plane::handoff::Queue;
use crate::plane::takeover::InheritedPort;

/// Adopts a device's sockets. `None` if it now needs another backend, or a socket is missing.
pub(in crate::plane) fn take_over(
    request: &OpenRequest<'_>,
    inherited: InheritedPort,
) -> Result<Option<OpenedBackend>, IoBackendError> {
    if inherited.uses_xdp() {
        return take_over_xdp(request, inherited);
    }
    // Keep working sockets even if AF_XDP is possible: replacing them would lose packets.
    let reason = match choose(&request.frame_match, request.link, || Ok(true))? {
        (BackendKind::Xdp, BackendReason::Hardware) => {
            BackendReason::NoXdp(inherited.fallback_reason(0))
        }
        (BackendKind::Xdp, _) => return Ok(None),
        (BackendKind::Sockets, why) => why,
    };
    let has_esp = inherited.handoff.has_esp;
    let queues =
        restore_queues(request, inherited.queues.into_iter().map(|old| old.files), has_esp);
    Ok(queues.map(|queues| OpenedBackend::from_sockets(request, queues, has_esp, reason)))
}

/// Adopts packet or UDP sockets from the descriptor store, in the order of their workers. `None`
/// unless they are of the kind that [`open`](super::open) would open.
pub(in crate::plane) fn adopt_stored(
    request: &OpenRequest<'_>,
    mut files: Vec<OwnedFd>,
    has_esp: bool,
) -> Option<OpenedBackend> {
    let choice = choose(&request.frame_match, request.link, || has_zero_copy(request));
    let Ok((BackendKind::Sockets, why)) = choice else { return None };
    let workers = request.workers.len();
    let has_added_readers = request.saturation.is_some() && files.len() == workers;
    let count = if has_added_readers { workers } else { request.receiver_count() };
    let files_per_receiver = files.len() / count;
    let receivers = (0..count).map_while(|_| take_front(&mut files, files_per_receiver));
    let queues = restore_queues(request, receivers, has_esp).filter(|_| files.is_empty())?;
    Some(OpenedBackend::from_sockets(request, queues, has_esp, why))
}

/// Adopts AF_XDP sockets. Their queue numbers follow from the devices' queue counts, so these must
/// be unchanged.
fn take_over_xdp(
    request: &OpenRequest<'_>,
    mut inherited: InheritedPort,
) -> Result<Option<OpenedBackend>, IoBackendError> {
    let stack = receiving_stack(request)?;
    let rings = stack.devices.iter().map(|link| count_queues(request.netns, link));
    let counts = rings.collect::<Result<Vec<_>, _>>()?;
    let Some(sockets) = restore_sockets(request, &stack, &counts, &mut inherited.queues)? else {
        return Ok(None);
    };
    let Some(why) = reason_to_keep(request, &sockets.queues)? else { return Ok(None) };
    let netns = request.netns.identity()?;
    let mut remaining_queues = &sockets.queues[..];
    let mut backends = Vec::new();
    for (link, queue_counts) in stack.devices.into_iter().zip(counts) {
        let device_sockets;
        (device_sockets, remaining_queues) =
            remaining_queues.split_at(queue_counts.receive.max(1) as usize);
        for (number, socket) in (0..).zip(device_sockets) {
            let queue = socket_settings(request, &link, number, 0).queue;
            request.resources.xsk_bindings.replace(netns, queue, socket);
        }
        let is_copy_mode = link.kind.is_none() && device_sockets[0].mode() == Mode::Copy;
        let mut receiver = Receiver::new(link, stack.vlan, !sockets.vxlan_queues.is_empty());
        receiver.queue_counts = queue_counts;
        receiver.fallback_reason = is_copy_mode.then(|| inherited.fallback_reason(backends.len()));
        let fill_frames =
            request.resources.fill_budget.charge(queue_counts.receive, device_sockets[0].depth());
        backends.push(receiver.into_backend(device_sockets, fill_frames, None, why.clone()));
    }
    Ok(Some(sockets.into_placements(request.workers.len(), backends, why)))
}

/// Rebuilds the inherited sockets, which each worker lists in the order of
/// [`Sockets::into_placements`]. `None` if a socket is missing or left over.
fn restore_sockets(
    request: &OpenRequest<'_>,
    stack: &DeviceStack,
    counts: &[Queues],
    workers: &mut [Queue<OwnedFd>],
) -> Result<Option<Sockets>, IoBackendError> {
    let mut sockets = Sockets { worker_count: workers.len(), ..Sockets::default() };
    if stack.uses_lower_devices {
        let take_socket = |worker_queue| take_packet_socket(request, worker_queue, Frames::Nothing);
        sockets.tx_sockets.extend(workers.iter_mut().filter_map(take_socket));
    }
    for (link, queue_counts) in stack.devices.iter().zip(counts) {
        for number in 0..queue_counts.receive.max(1) {
            let owner = &mut workers[sockets.next_worker()];
            let files = take_front(&mut owner.files, AfXdp::DESCRIPTORS);
            let parameters = take_front(&mut owner.parameters, AfXdp::PARAMETERS);
            let Some((files, parameters)) = files.zip(parameters) else { return Ok(None) };
            let ledger = &request.resources.ledger;
            let settings = socket_settings(request, link, number, 0);
            sockets.queues.push(AfXdp::take_over(ledger, settings, files, &parameters)?);
        }
    }
    let mut is_complete =
        !stack.uses_lower_devices || sockets.tx_sockets.len() == request.workers.len();
    match request.frame_match {
        FrameMatch::Macs { .. } => {
            sockets.multicast_socket = take_packet_socket(request, &mut workers[0], Frames::Groups);
            is_complete &= sockets.multicast_socket.is_some();
        }
        FrameMatch::Tunnels(_, tunnels) => {
            let files = workers.iter_mut().map(|worker| std::mem::take(&mut worker.files));
            sockets.vxlan_queues.extend(
                files.filter_map(|files| restore_udp_queue(request, tunnels, files, false)),
            );
        }
        FrameMatch::All { .. } => {}
    }
    is_complete &=
        workers.iter().all(|worker| worker.files.is_empty() && worker.parameters.is_empty());
    Ok(is_complete.then_some(sockets))
}

/// The reason to report for keeping the inherited AF_XDP queues; `None` if the port must use kernel
/// sockets instead.
fn reason_to_keep(
    request: &OpenRequest<'_>,
    queues: &[AfXdp],
) -> Result<Option<BackendReason>, IoBackendError> {
    let zero_copy = queues.iter().all(|queue| queue.mode() == Mode::ZeroCopy);
    let is_underlay = matches!(request.frame_match, FrameMatch::Tunnels(..));
    // Inherited sockets stay even where a start would choose others, since replacing them would
    // lose packets.
    Ok(match choose(&request.frame_match, request.link, || Ok(zero_copy || !is_underlay))? {
        (BackendKind::Xdp, why) => Some(why),
        (BackendKind::Sockets, BackendReason::Offload) => Some(BackendReason::Hardware),
        // An underlay that no longer needs AF_XDP switches to sockets later, without a pause.
        (BackendKind::Sockets, why) => {
            (is_underlay && why != BackendReason::Configured).then_some(BackendReason::Published)
        }
    })
}

fn take_packet_socket(
    request: &OpenRequest<'_>,
    worker_queue: &mut Queue<OwnedFd>,
    frames: Frames,
) -> Option<af_packet::Queue> {
    let socket = Socket::taken_over(take_front(&mut worker_queue.files, 1)?.pop()?, frames);
    Some(af_packet::Queue::new(request.port, socket))
}

fn take_front<T>(items: &mut Vec<T>, count: usize) -> Option<Vec<T>> {
    (count <= items.len()).then(|| items.drain(..count).collect())
}

impl IoBackend {
    /// Adopts the XDP programs that feed the sockets, after the old process has exited.
    pub(in crate::plane) fn adopt_programs(
        &mut self,
        request: &OpenRequest<'_>,
    ) -> Result<(), IoBackendError> {
        for part in self.device_backends_mut() {
            let Self::Xdp { program: program @ None, off, meters, receiver, .. } = part else {
                continue;
            };
            let rules = receiver.xdp_rules(&request.frame_match)?;
            let sockets: Vec<_> = meters.iter().map_while(|meter| meter.socket()).collect();
            let attached =
                AttachedProgram::new(request, &receiver.link, rules.as_deref(), true, &sockets)?;
            *program = Some((attached.program, attached.mode));
            *off = attached.disabled_offloads;
        }
        Ok(())
    }
}

/// Rebuilds each worker's queue from the descriptors of each receiver; `None` if one is missing.
/// A veth has a packet socket per worker if it was saturated. All
/// of those are kept, because closing one would lose its packets.
fn restore_queues(
    request: &OpenRequest<'_>,
    receivers: impl Iterator<Item = Vec<OwnedFd>>,
    has_esp: bool,
) -> Option<Vec<Box<dyn Port>>> {
    let queues = if let FrameMatch::Tunnels(_, tunnels) = request.frame_match {
        let queues = receivers.map(|files| restore_udp_queue(request, tunnels, files, has_esp));
        queues.collect::<Option<_>>()?
    } else {
        let sockets = receivers.map(|files| restore_packet_socket(request, files));
        share_out(request, &sockets.collect::<Option<Vec<_>>>()?)
    };
    (queues.len() == request.workers.len()).then_some(queues)
}

fn restore_udp_queue(
    request: &OpenRequest<'_>,
    tunnels: &Tunnels,
    mut files: Vec<OwnedFd>,
    has_esp: bool,
) -> Option<Box<dyn Port>> {
    let udp_queue = |files, port| {
        let local = SocketAddr::new(tunnels.address, port);
        Some(udp::port(request.port, udp::socket::Sockets::taken_over(local, files)?))
    };
    if !has_esp {
        return udp_queue(files, tunnels.port);
    }
    let esp_files = files.split_off(files.len() / 2);
    let pair = [udp_queue(files, tunnels.port)?, udp_queue(esp_files, UDP_PORT)?];
    Some(Box::new(udp::both(pair)))
}

fn restore_packet_socket(request: &OpenRequest<'_>, files: Vec<OwnedFd>) -> Option<Socket> {
    let [socket] = <[OwnedFd; 1]>::try_from(files).ok()?;
    // Attaching the socket filter does not affect the old process: it passes every frame while the
    // device has no offloaded flows.
    if let Some(filter) = offload_filter(request) {
        af_packet::socket::replace_filter(&socket, frames_to_receive(request), filter).ok()?;
    }
    Some(Socket::taken_over(socket, frames_to_receive(request)))
}
