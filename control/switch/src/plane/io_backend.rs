//! Chooses and opens the I/O backend of a kernel device: AF_XDP, packet sockets (AF_PACKET) or UDP
//! sockets.

mod bind;
mod clear_vxlan;
mod error;
mod inherit;
mod predict;
mod program;
mod receiver;
mod spread;
mod stack;
mod state;
mod xdp_backend;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};

use dataplane::device::netlink::{Link, netdev};
use dataplane::device::netns::Netns;
use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::port::af_packet::Queue;
use dataplane::port::af_packet::socket::{self, Frames, Membership, Options, Socket};
use dataplane::port::af_xdp::{self, AfXdp};
use dataplane::port::{Port, udp};
use dataplane::wire;
use dataplane::worker::Handle;
use pipelines::switch::Switch;

pub(super) use error::IoBackendError;
pub(super) use inherit::take_over;
pub(super) use predict::predict;
pub(super) use state::BackendReason;
pub use state::IoBackend;
pub(super) use xdp_backend::{check_xdp, open_xdp};

use super::esp;
use super::frame_match::{FrameMatch, Tunnels};
use super::offload::vxlan;
use super::private_netns::PortResources;

/// A device whose I/O backend is to be opened.
#[derive(Clone, Copy)]
pub(super) struct OpenRequest<'a> {
    /// What all devices share.
    pub backstage: &'a PortResources,
    /// Where the device is.
    pub netns: &'a Netns,
    /// What it is.
    pub link: &'a Link,
    /// The number of its port.
    pub port: PortId,
    /// Workers, each of which is to have a queue of it.
    pub workers: &'a [Handle<Switch>],
    /// What is heddle's there.
    pub claim: FrameMatch<'a>,
    /// Whether heddle has made the device.
    pub made: bool,
    /// Whether it is a parent with endpoints whose flows can be offloaded.
    pub has_veths: bool,
}

/// Its queues, by worker, and what drives them.
pub(super) struct Opened {
    pub places: Vec<Placement>,
    pub drive: IoBackend,
}

/// Opens a device's queues. Frames are taken from then on, and wait for their workers.
///
/// # Errors
///
/// [`IoBackendError`]; nothing stays open.
pub(super) fn open(task: &OpenRequest<'_>) -> Result<Opened, IoBackendError> {
    match choice(task)? {
        (BackendKind::Xdp, BackendReason::Hardware) => {
            match open_xdp(task, BackendReason::Hardware) {
                Err(error) if !error.is_transient() => {
                    tracing::info!(device = task.link.name, %error, "using sockets instead of AF_XDP");
                    xdp_backend::remove_earlier(task)?;
                    open_sockets(task, BackendReason::NoXdp(error.to_string()))
                }
                opened => opened,
            }
        }
        (BackendKind::Xdp, why) => open_xdp(task, why),
        (BackendKind::Sockets, why) => open_sockets(task, why),
    }
}

/// Opens sockets of the network stack on an underlay that AF_XDP drives so far: since it would not
/// reach a peer (`detour`), or since no port is published any more.
///
/// # Errors
///
/// [`IoBackendError`]; nothing stays open.
pub(super) fn reopen_sockets(
    task: &OpenRequest<'_>,
    detour: Option<&IoBackendError>,
) -> Result<Opened, IoBackendError> {
    let why = match detour {
        Some(detour) => BackendReason::NoXdp(detour.to_string()),
        // With zero-copy, AF_XDP would have been chosen without published ports.
        None => choose(&task.claim, task.link, task.has_veths, || Ok(false))?.1,
    };
    open_sockets(task, why)
}

fn choice(task: &OpenRequest<'_>) -> Result<(BackendKind, BackendReason), IoBackendError> {
    let (ledger, device) = (task.backstage.ledger(), task.link.index);
    let probe = || AfXdp::probe_zero_copy(ledger, af_xdp::Queue { device, number: 0 });
    let has_zero_copy = || netdev::zero_copy(device).map(|reported| reported.unwrap_or_else(probe));
    choose(&task.claim, task.link, task.has_veths, || Ok(task.netns.run(has_zero_copy)??))
}

/// The kinds of I/O backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackendKind {
    Xdp,
    /// Those of the network stack.
    Sockets,
}

/// How a device is to be driven, and why.
///
/// # Errors
///
/// Those of `has_zero_copy`, which is asked only of hardware. In copy mode AF_XDP has neither GRO nor GSO, and
/// reaches about a tenth of the TCP throughput of sockets.
fn choose(
    claim: &FrameMatch<'_>,
    link: &Link,
    has_veths: bool,
    has_zero_copy: impl FnOnce() -> Result<bool, IoBackendError>,
) -> Result<(BackendKind, BackendReason), IoBackendError> {
    Ok(match (claim, link.kind.as_deref()) {
        (claim, _) if claim.requires_xdp() => (BackendKind::Xdp, BackendReason::Asked),
        (claim, _) if claim.excludes_xdp() => (BackendKind::Sockets, BackendReason::Asked),
        (_, Some("veth")) => (BackendKind::Sockets, BackendReason::Veth),
        (_, Some(_)) => (BackendKind::Sockets, BackendReason::Virtual),
        (FrameMatch::Stations(_, None), None) => (BackendKind::Sockets, BackendReason::Stations),
        (_, None) if has_veths => (BackendKind::Sockets, BackendReason::Offload),
        (_, None) if !has_zero_copy()? => (BackendKind::Sockets, BackendReason::Copies),
        (_, None) => (BackendKind::Xdp, BackendReason::Hardware),
    })
}

fn open_sockets(task: &OpenRequest<'_>, why: BackendReason) -> Result<Opened, IoBackendError> {
    match task.claim {
        FrameMatch::All(_) => open_packet(task, Frames::All, why),
        FrameMatch::Stations(..) => open_packet(task, Frames::ForOthers, why),
        FrameMatch::Tunnels(_, tunnels) => open_udp(task, tunnels, why),
    }
}

fn open_packet(
    task: &OpenRequest<'_>,
    frames: Frames,
    why: BackendReason,
) -> Result<Opened, IoBackendError> {
    let sockets = packet_sockets(task, frames, task.workers.len())?;
    let here = |socket| Placement::Here(Box::new(Queue::new(task.port, socket)) as _);
    Ok(Opened { places: sockets.into_iter().map(here).collect(), drive: IoBackend::Packet(why) })
}

/// Sockets find their way by themselves: the device is there to be named, and watched. Those for ESP are tried again later if
/// they can't be had.
fn open_udp(
    task: &OpenRequest<'_>,
    tunnels: &Tunnels,
    why: BackendReason,
) -> Result<Opened, IoBackendError> {
    let open = |port| udp_queues(task.netns, task.workers.len(), task.port, tunnels.address, port);
    let local = SocketAddr::new(tunnels.address, tunnels.port);
    let clear = match vxlan::open(task.backstage, local, task.workers.len()) {
        Some(misses) => behind_device(task, local, misses)?,
        None => open(tunnels.port)?.collect(),
    };
    let clear = clear.into_iter();
    let sealed = if tunnels.sealed { open(wire::esp::UDP_PORT).ok() } else { None };
    let (esp, places) = match sealed {
        Some(sealed) => {
            let both = clear.zip(sealed).map(|(clear, sealed)| udp::both([clear, sealed]));
            (esp::Sockets::Open, both.map(|both| Placement::Here(Box::new(both))).collect())
        }
        None => (esp::Sockets::Unwanted, clear.map(Placement::Here).collect()),
    };
    Ok(Opened { places, drive: IoBackend::Udp { why, esp, refused: None } })
}

/// Opens the sending sockets for each queue of the TAP behind the VXLAN device.
fn behind_device(
    task: &OpenRequest<'_>,
    local: SocketAddr,
    misses: Vec<OwnedFd>,
) -> Result<Vec<Box<dyn Port>>, IoBackendError> {
    let options = udp::socket::Options::on(local.ip(), local.port());
    let open = |queue| Ok(udp::port(task.port, udp::socket::with_senders(&options, queue)?));
    misses.into_iter().map(open).collect()
}

/// Opens sockets on a UDP port of an address, by worker.
///
/// # Errors
///
/// [`IoBackendError`]; nothing stays open.
pub(super) fn udp_queues(
    netns: &Netns,
    workers: usize,
    id: PortId,
    address: IpAddr,
    port: u16,
) -> Result<impl Iterator<Item = Box<dyn Port>> + use<>, IoBackendError> {
    let options = udp::socket::Options { workers, ..udp::socket::Options::on(address, port) };
    let sockets = netns.run(|| udp::socket::open(&options))??;
    Ok(sockets.into_iter().map(move |sockets| Box::new(udp::Queue::new(id, sockets)) as _))
}

fn packet_sockets(
    task: &OpenRequest<'_>,
    frames: Frames,
    sockets: usize,
) -> Result<Vec<Socket>, IoBackendError> {
    // A veth lets everything in by itself.
    let is_needed = frames != Frames::Nothing && task.link.kind.as_deref() != Some("veth");
    let membership = if is_needed { Membership::Promiscuous } else { Membership::None };
    let options = Options { sockets, frames, membership, ..Options::default() };
    let receives = matches!(frames, Frames::All | Frames::ForOthers);
    let filter = receives.then(|| offload_filter(task)).flatten();
    Ok(task.netns.run(|| socket::open_filtered(task.link.index, &options, filter))??)
}

/// The socket filter that keeps offloaded packets from workers. Only a veth of heddle's loads the programs.
fn offload_filter<'a>(task: &OpenRequest<'a>) -> Option<BorrowedFd<'a>> {
    let programs = task.backstage.offload();
    match task.claim {
        FrameMatch::Stations(..) => programs.loaded()?.parent_filter().ok(),
        _ => task.made.then(|| programs.load()?.socket_filter().ok())?,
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

        let (some, any) = (Some(BTreeSet::new()), None);
        for (kind, shared, has_veths, zero_copy, chosen) in [
            (Some("veth"), None, false, true, (Sockets, BackendReason::Veth)),
            (Some("bond"), Some(&some), false, true, (Sockets, BackendReason::Virtual)),
            (None, None, false, true, (Xdp, BackendReason::Hardware)),
            (None, None, false, false, (Sockets, BackendReason::Copies)),
            (None, Some(&some), false, true, (Xdp, BackendReason::Hardware)),
            (None, Some(&some), false, false, (Sockets, BackendReason::Copies)),
            (None, Some(&some), true, true, (Sockets, BackendReason::Offload)),
            (None, Some(&any), false, true, (Sockets, BackendReason::Stations)),
        ] {
            let claim = |io| match shared {
                Some(stations) => FrameMatch::Stations(io, stations),
                None => FrameMatch::All(io),
            };
            let choose = |claim| choose(&claim, &link(kind), has_veths, || Ok(zero_copy)).unwrap();
            assert_eq!(choose(claim(Io::Auto)), chosen);
            for (io, asked) in [(Io::AfXdp, Xdp), (Io::AfPacket, Sockets)] {
                assert_eq!(choose(claim(io)), (asked, BackendReason::Asked));
            }
        }
    }

    #[test]
    fn auto_leads_tunnels_by_af_xdp_only_over_hardware_that_does_not_copy() {
        let (address, vnis) = (std::net::Ipv4Addr::LOCALHOST.into(), BTreeSet::new());
        let tunnels = Tunnels {
            address,
            other: None,
            port: 4789,
            sealed: false,
            vnis,
            published: BTreeSet::new(),
            direct_return: false,
        };
        for (kind, zero_copy, io, chosen) in [
            (None, true, Transport::Auto, (BackendKind::Xdp, BackendReason::Hardware)),
            (None, false, Transport::Auto, (BackendKind::Sockets, BackendReason::Copies)),
            (None, false, Transport::AfXdp, (BackendKind::Xdp, BackendReason::Asked)),
            (Some("veth"), false, Transport::Auto, (BackendKind::Sockets, BackendReason::Veth)),
            (Some("bond"), false, Transport::Auto, (BackendKind::Sockets, BackendReason::Virtual)),
            (Some("veth"), false, Transport::AfXdp, (BackendKind::Xdp, BackendReason::Asked)),
            (None, true, Transport::Udp, (BackendKind::Sockets, BackendReason::Asked)),
        ] {
            let claim = FrameMatch::Tunnels(io, &tunnels);
            assert_eq!(choose(&claim, &link(kind), false, || Ok(zero_copy)).unwrap(), chosen);
        }
    }
}
