//! Chooses and opens the I/O backend of a kernel device: AF_XDP, packet sockets (AF_PACKET) or UDP
//! sockets.

mod bind;
mod error;
mod inherit;
mod predict;
mod program;
mod queue_owners;
mod receiver;
mod stack;
mod state;
mod xdp_backend;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::port::af_packet::socket::{self, Frames, Membership, Options, Socket};
use dataplane::port::af_packet::{Queue, TransmitRing, Transmitter, spread};
use dataplane::port::af_xdp::{self, AfXdp};
use dataplane::port::{Port, udp};
use dataplane::wire;
use dataplane::worker::Handle;
use netdev::netlink::Link;
use netdev::netns::Netns;
use pipelines::switch::Switch;

pub(super) use error::IoBackendError;
pub(super) use inherit::{adopt_stored, take_over};
pub(super) use predict::{predict, uses_sockets};
pub(super) use state::BackendReason;
pub use state::IoBackend;
pub(super) use xdp_backend::{open_xdp, receiving_stack};

use super::Plane;
use super::frame_match::{FrameMatch, Tunnels};
use super::host_device::HostDevice;
use super::offload::vxlan;
use super::offloads::zero_copy_without_merging;
use super::port::EspSockets;
use super::port_spec::PortSpec;
use super::private_netns::PortResources;
use super::saturation::{Saturation, Watched};

#[derive(Clone, Copy)]
pub(super) struct OpenRequest<'a> {
    pub resources: &'a PortResources,
    /// The device's namespace.
    pub netns: &'a Netns,
    pub link: &'a Link,
    pub port: PortId,
    /// The worker threads, each of which gets one queue of the device.
    pub workers: &'a [Handle<Switch>],
    pub frame_match: FrameMatch<'a>,
    /// Whether heddle created the device.
    pub is_own_device: bool,
    /// Whether it is a guest's TAP.
    pub is_guest: bool,
    /// Whether it is a device in the host's namespace that heddle did not create.
    pub is_on_host: bool,
    /// Whether a LAN is behind the port.
    pub is_lan: bool,
    /// Where the readers of packet sockets report saturation, if more can be added.
    pub saturation: Option<&'a Arc<Saturation>>,
}

impl<'a> OpenRequest<'a> {
    pub(super) fn new(
        plane: &'a Plane,
        port: PortId,
        spec: &PortSpec,
        netns: &'a Netns,
        link: &'a Link,
        frame_match: FrameMatch<'a>,
    ) -> Self {
        let resources = &plane.resources;
        let workers = plane.workers();
        let is_own_device = spec.host_device().is_none();
        Self {
            resources,
            netns,
            link,
            port,
            workers,
            frame_match,
            is_own_device,
            is_guest: spec.is_guest(),
            is_on_host: spec.host_device().is_some_and(|device| device.netns_path().is_none()),
            is_lan: spec.host_device().is_some_and(HostDevice::is_lan),
            saturation: None,
        }
    }

    /// How many workers receive from the device, if it has packet or UDP sockets. heddle's veths
    /// start with a single socket: there may be hundreds, and a process that exits waits for one
    /// RCU grace period per packet socket.
    fn receiver_count(&self) -> usize {
        if self.is_own_device { 1 } else { self.workers.len() }
    }

    /// The worker that reads the device if it has a single packet socket.
    pub(super) fn single_reader(&self) -> usize {
        self.port.index() % self.workers.len()
    }
}

/// An open backend and its queues, by worker.
pub(super) struct OpenedBackend {
    pub placements: Vec<Placement>,
    pub backend: IoBackend,
}

impl OpenedBackend {
    /// Packet sockets or UDP sockets, one queue for each worker.
    fn from_sockets(
        request: &OpenRequest<'_>,
        queues: Vec<Box<dyn Port>>,
        has_esp: bool,
        why: BackendReason,
    ) -> Self {
        let esp = if has_esp { EspSockets::Open } else { EspSockets::NotNeeded };
        let backend = match request.frame_match {
            FrameMatch::Tunnels(..) => IoBackend::Udp { why, esp, refused: None },
            FrameMatch::All { .. } | FrameMatch::Macs { .. } => IoBackend::Packet(why),
        };
        Self { placements: queues.into_iter().map(Placement::Here).collect(), backend }
    }
}

/// Opens a device's queues, which receive frames from then on. After an error nothing stays open.
pub(super) fn open(request: &OpenRequest<'_>) -> Result<OpenedBackend, IoBackendError> {
    match choose(&request.frame_match, request.link, || has_zero_copy(request))? {
        (BackendKind::Xdp, why) => match open_xdp(request, why.clone()) {
            Err(error) if why == BackendReason::Hardware && !error.is_transient() => {
                tracing::info!(device = request.link.name, %error, "using sockets instead of AF_XDP");
                xdp_backend::remove_previous_program(request)?;
                open_sockets(request, BackendReason::NoXdp(error.to_string()))
            }
            opened => opened,
        },
        (BackendKind::Sockets, why) => open_sockets(request, why),
    }
}

fn has_zero_copy(request: &OpenRequest<'_>) -> Result<bool, IoBackendError> {
    let ledger = &request.resources.ledger;
    let device = request.link.index;
    let pin_check = request.resources.pin_check;
    // The probe pins the packet memory. If that does not fit, `open_xdp` reports it.
    let probe = || {
        pin_check.admit(ledger.arena(), 1).is_err()
            || AfXdp::probe_zero_copy(ledger, af_xdp::Queue { device, number: 0 })
    };
    let link = request.link;
    request.netns.run(|| Ok(zero_copy_without_merging(link)?.unwrap_or_else(probe)))?
}

/// Opens kernel sockets on an underlay that uses AF_XDP, because AF_XDP cannot reach a peer
/// (`xdp_unreachable_peer`) or no port is published any more.
pub(super) fn reopen_sockets(
    request: &OpenRequest<'_>,
    xdp_unreachable_peer: Option<&IoBackendError>,
) -> Result<OpenedBackend, IoBackendError> {
    let reason = match xdp_unreachable_peer {
        Some(error) => BackendReason::NoXdp(error.to_string()),
        // Pass `false` for zero-copy support: a device that has it would use AF_XDP even without
        // published ports.
        None => choose(&request.frame_match, request.link, || Ok(false))?.1,
    };
    open_sockets(request, reason)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackendKind {
    Xdp,
    /// Packet sockets or UDP sockets.
    Sockets,
}

/// Chooses a device's backend. `has_zero_copy` is called only for hardware. In copy mode AF_XDP has
/// neither GRO nor GSO, and reaches about a tenth of the TCP throughput of sockets.
fn choose(
    frame_match: &FrameMatch<'_>,
    link: &Link,
    has_zero_copy: impl FnOnce() -> Result<bool, IoBackendError>,
) -> Result<(BackendKind, BackendReason), IoBackendError> {
    let reason = match (frame_match, link.kind.as_deref()) {
        _ if frame_match.requires_xdp() || frame_match.excludes_xdp() => BackendReason::Configured,
        (_, Some("veth")) => BackendReason::Veth,
        (_, Some(_)) => BackendReason::Virtual,
        (FrameMatch::Macs { macs: None, .. }, None) => BackendReason::AnyMac,
        (_, None) if frame_match.prefers_offload() => BackendReason::Offload,
        (_, None) if !has_zero_copy()? => BackendReason::CopyMode,
        (_, None) => BackendReason::Hardware,
    };
    let uses_xdp = frame_match.requires_xdp() || reason == BackendReason::Hardware;
    Ok((if uses_xdp { BackendKind::Xdp } else { BackendKind::Sockets }, reason))
}

/// Opens packet or UDP sockets for a port. UDP sockets are not bound to the device, since the
/// kernel routes their packets. ESP sockets that cannot be opened are retried later.
fn open_sockets(
    request: &OpenRequest<'_>,
    why: BackendReason,
) -> Result<OpenedBackend, IoBackendError> {
    let FrameMatch::Tunnels(_, tunnels) = request.frame_match else {
        let sockets =
            packet_sockets(request, frames_to_receive(request), request.receiver_count())?;
        return Ok(OpenedBackend::from_sockets(request, share_out(request, &sockets), false, why));
    };
    let open_udp =
        |port| udp_queues(request.netns, request.workers.len(), request.port, tunnels, port);
    let mut queues = vxlan_queues(request, tunnels)?;
    if queues.is_empty() {
        queues.extend(open_udp(tunnels.port)?);
    }
    let Some(Ok(esp)) = tunnels.has_esp.then(|| open_udp(wire::esp::UDP_PORT)) else {
        return Ok(OpenedBackend::from_sockets(request, queues, false, why));
    };
    let paired_queues =
        queues.into_iter().zip(esp).map(|pair| Box::new(udp::both(pair.into())) as _);
    Ok(OpenedBackend::from_sockets(request, paired_queues.collect(), true, why))
}

/// Opens the kernel VXLAN device, and returns each worker's queue for the packets that match no
/// offloaded flow. Returns no queues if no flow can be offloaded.
fn vxlan_queues(
    request: &OpenRequest<'_>,
    tunnels: &Tunnels,
) -> Result<Vec<Box<dyn Port>>, IoBackendError> {
    let miss_queues = vxlan::open(request.resources, tunnels.local_socket(), request.workers.len());
    let options = udp::socket::Options::on(tunnels.address, tunnels.port);
    let to_udp_port = |queue| {
        let sockets = udp::socket::with_senders(&options, queue)?;
        if tunnels.fragments {
            sockets.allow_fragments()?;
        }
        Ok(udp::port(request.port, sockets))
    };
    miss_queues.into_iter().flatten().map(to_udp_port).collect()
}

pub(super) fn udp_queues(
    netns: &Netns,
    workers: usize,
    id: PortId,
    tunnels: &Tunnels,
    port: u16,
) -> Result<impl Iterator<Item = Box<dyn Port>> + use<>, IoBackendError> {
    let open_at = |address| {
        let options = udp::socket::Options { workers, ..udp::socket::Options::on(address, port) };
        udp::socket::open(&options).map(|sockets| (address, sockets))
    };
    // The kernel may lack IPv6, and another instance may have the port at another address.
    let wildcards: [IpAddr; 2] = [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()];
    let is_wildcard = tunnels.answers_any_address && port == wire::esp::UDP_PORT;
    let (address, sockets) = netns.run(|| {
        let opened = wildcards.into_iter().filter(|_| is_wildcard).find_map(|it| open_at(it).ok());
        opened.map_or_else(|| open_at(tunnels.address), Ok)
    })??;
    if tunnels.fragments {
        sockets.iter().try_for_each(udp::socket::Sockets::allow_fragments)?;
    }
    let queues = Vec::from_iter(sockets.into_iter().map(|sockets| udp::Queue::new(id, sockets)));
    if port == wire::esp::UDP_PORT {
        steer_esp(queues[0].descriptors()[0], address, workers);
    }
    Ok(queues.into_iter().map(|queue| Box::new(queue) as _))
}

/// Spreads the SAs of each peer over the workers. `socket` is one of their ESP sockets.
fn steer_esp(socket: impl AsFd, address: IpAddr, workers: usize) {
    if let Err(error) = udp::steer_by_spi(socket, address, workers) {
        tracing::warn!(%error, "cannot steer ESP by SPI; workers may be loaded unevenly");
    }
}

/// Each worker's queue, from one packet socket per worker or from a single one. One worker reads a
/// single socket, and all workers transmit on it.
fn share_out(request: &OpenRequest<'_>, sockets: &[Socket]) -> Vec<Box<dyn Port>> {
    packet_ports(request, sockets, |worker| sockets.len() > 1 || worker == request.single_reader())
}

/// Each worker's queue on its own socket, or on the only one. It only transmits unless `reads`
/// returns true for the worker's number.
pub(super) fn packet_ports(
    request: &OpenRequest<'_>,
    sockets: &[Socket],
    reads: impl Fn(usize) -> bool,
) -> Vec<Box<dyn Port>> {
    let count = if sockets.len() == 1 { request.workers.len() } else { sockets.len() };
    let queue_of = |(worker, socket): (usize, Socket)| -> Box<dyn Port> {
        if !reads(worker) {
            return Box::new(Transmitter::new(socket));
        }
        let queue = packet_queue(request, socket);
        match request.saturation {
            Some(saturation) => Box::new(Watched::new(queue, Arc::clone(saturation))),
            None => Box::new(queue),
        }
    };
    sockets.iter().cloned().cycle().take(count).enumerate().map(queue_of).collect()
}

/// Opens one packet socket per worker on a veth. They take over all frames from `old`.
pub(super) fn spread_sockets(
    request: &OpenRequest<'_>,
    old: &Socket,
) -> Result<Vec<Socket>, IoBackendError> {
    let options = Options { sockets: request.workers.len(), ..Options::default() };
    let filter = offload_filter(request);
    let index = request.link.index;
    Ok(request.netns.within(|| spread::scatter(old, index, &options, filter))??)
}

/// A LAN port's queue also gets a ring, for full-size frames with a service tag or two tags.
fn packet_queue(request: &OpenRequest<'_>, socket: Socket) -> Queue {
    let queue = Queue::new(request.port, socket);
    if !request.is_lan {
        return queue;
    }
    let index = request.link.index;
    let ring = request.netns.within(|| TransmitRing::open(index));
    match ring.map_err(std::io::Error::other).flatten() {
        Ok(ring) => queue.with_ring(ring),
        Err(error) => {
            let device = &request.link.name;
            tracing::warn!(device, %error, "no transmit ring: full-size 802.1ad frames are dropped");
            queue
        }
    }
}

fn packet_queues(
    request: &OpenRequest<'_>,
    frames: Frames,
    count: usize,
) -> Result<Vec<Queue>, IoBackendError> {
    let sockets = packet_sockets(request, frames, count)?;
    Ok(sockets.into_iter().map(|socket| Queue::new(request.port, socket)).collect())
}

fn packet_sockets(
    request: &OpenRequest<'_>,
    frames: Frames,
    sockets: usize,
) -> Result<Vec<Socket>, IoBackendError> {
    // A veth and a guest's TAP have no MAC filter, so they need no promiscuous mode.
    let has_filter = !request.is_guest && request.link.kind.as_deref() != Some("veth");
    let needs_promiscuous = frames != Frames::Nothing && has_filter;
    let membership = if needs_promiscuous { Membership::Promiscuous } else { Membership::None };
    let options = Options { sockets, frames, membership, ..Options::default() };
    let is_receiver = matches!(frames, Frames::All | Frames::ForOthers);
    let filter = is_receiver.then(|| offload_filter(request)).flatten();
    let index = request.link.index;
    let can_add_readers = sockets == 1 && request.saturation.is_some();
    if can_add_readers {
        return Ok(vec![request.netns.within(|| spread::open_single(index, &options, filter))??]);
    }
    Ok(request.netns.within(|| socket::open_filtered(index, &options, filter))??)
}

fn frames_to_receive(request: &OpenRequest<'_>) -> Frames {
    if matches!(request.frame_match, FrameMatch::All { .. }) {
        Frames::All
    } else {
        Frames::ForOthers
    }
}

/// The BPF socket filter that keeps offloaded packets from also reaching the workers. The offload
/// programs are loaded on demand only for a device that heddle created.
fn offload_filter<'a>(request: &OpenRequest<'a>) -> Option<BorrowedFd<'a>> {
    let programs = request.resources.offload();
    match request.frame_match {
        FrameMatch::Macs { .. } => programs.loaded()?.parent_filter().ok(),
        _ if request.is_guest => programs.load()?.device_filter().ok(),
        _ if request.is_own_device => programs.load()?.socket_filter().ok(),
        // The indices of another namespace's devices would match the flows of the host's.
        _ => programs.loaded().filter(|_| request.is_on_host)?.device_filter().ok(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use config::{Io, Transport};

    use super::*;

    fn link(kind: Option<&str>) -> Link {
        Link { kind: kind.map(str::to_owned), ..Link::default() }
    }

    #[test]
    fn auto_uses_af_xdp_only_with_zero_copy_and_for_traffic_that_cannot_be_offloaded() {
        use BackendKind::{Sockets, Xdp};

        let (listed_macs, any_mac) = (Some(BTreeSet::new()), None);
        for (kind, parent_macs, prefers_offload, zero_copy, chosen) in [
            (Some("veth"), None, false, true, (Sockets, BackendReason::Veth)),
            (Some("bond"), Some(&listed_macs), false, true, (Sockets, BackendReason::Virtual)),
            (None, None, false, true, (Xdp, BackendReason::Hardware)),
            (None, None, true, true, (Sockets, BackendReason::Offload)),
            (None, None, false, false, (Sockets, BackendReason::CopyMode)),
            (None, Some(&listed_macs), false, true, (Xdp, BackendReason::Hardware)),
            (None, Some(&listed_macs), false, false, (Sockets, BackendReason::CopyMode)),
            (None, Some(&listed_macs), true, true, (Sockets, BackendReason::Offload)),
            (None, Some(&any_mac), false, true, (Sockets, BackendReason::AnyMac)),
        ] {
            let frame_match = |io| match parent_macs {
                Some(macs) => FrameMatch::Macs { io, macs, prefers_offload },
                None => FrameMatch::All { io, prefers_offload },
            };
            let choose = |frame_match| choose(&frame_match, &link(kind), || Ok(zero_copy)).unwrap();
            assert_eq!(choose(frame_match(Io::Auto)), chosen);
            for (io, configured) in [(Io::AfXdp, Xdp), (Io::AfPacket, Sockets)] {
                assert_eq!(choose(frame_match(io)), (configured, BackendReason::Configured));
            }
        }
    }

    #[test]
    fn auto_uses_af_xdp_for_tunnels_only_on_zero_copy_hardware() {
        let tunnels = Tunnels::for_test(11, 67);
        for (kind, zero_copy, io, chosen) in [
            (None, true, Transport::Auto, (BackendKind::Xdp, BackendReason::Hardware)),
            (None, false, Transport::Auto, (BackendKind::Sockets, BackendReason::CopyMode)),
            (None, false, Transport::AfXdp, (BackendKind::Xdp, BackendReason::Configured)),
            (Some("veth"), false, Transport::Auto, (BackendKind::Sockets, BackendReason::Veth)),
            (Some("bond"), false, Transport::Auto, (BackendKind::Sockets, BackendReason::Virtual)),
            (Some("veth"), false, Transport::AfXdp, (BackendKind::Xdp, BackendReason::Configured)),
            (None, true, Transport::Udp, (BackendKind::Sockets, BackendReason::Configured)),
        ] {
            let frame_match = FrameMatch::Tunnels(io, &tunnels);
            assert_eq!(choose(&frame_match, &link(kind), || Ok(zero_copy)).unwrap(), chosen);
        }
    }
}
