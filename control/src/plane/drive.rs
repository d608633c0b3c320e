//! Chooses and opens the I/O backend of a kernel device: AF_XDP, packet sockets (AF_PACKET) or UDP
//! sockets.

mod bind;
mod error;
mod program;
mod receiver;
mod rings;
mod spread;
mod stack;
mod state;
mod taken;

use std::net::IpAddr;

use dataplane::device::netlink::{Link, netdev};
use dataplane::device::netns::Netns;
use dataplane::engine::Place;
use dataplane::ids::PortId;
use dataplane::port::Port;
use dataplane::port::af_packet::Queue;
use dataplane::port::af_packet::socket::{self, Frames, Membership, Options, Socket};
use dataplane::port::af_xdp::{self, AfXdp};
use dataplane::port::udp;
use dataplane::wire;
use dataplane::worker::Handle;
use pipelines::switch::Switch;

pub(super) use error::DriveError;
pub(super) use rings::{check_xdp, open_xdp};
pub use state::Drive;
pub(super) use state::Why;
pub(super) use taken::take_over;

use super::backstage::Backstage;
use super::claim::{Claim, Tunnels};
use super::esp;

/// A device whose I/O backend is to be opened.
#[derive(Clone, Copy)]
pub(super) struct Task<'a> {
    /// What all devices share.
    pub backstage: &'a Backstage,
    /// Where the device is.
    pub netns: &'a Netns,
    /// What it is.
    pub link: &'a Link,
    /// The number of its port.
    pub port: PortId,
    /// Workers, each of which is to have a queue of it.
    pub workers: &'a [Handle<Switch>],
    /// What is heddle's there.
    pub claim: Claim<'a>,
    /// Whether heddle has made the device.
    pub made: bool,
}

/// Its queues, by worker, and what drives them.
pub(super) struct Opened {
    pub places: Vec<Place>,
    pub drive: Drive,
}

/// Opens a device's queues. Frames are taken from then on, and wait for their workers.
///
/// # Errors
///
/// [`DriveError`]; nothing stays open.
pub(super) fn open(task: &Task<'_>) -> Result<Opened, DriveError> {
    match choice(task)? {
        (By::Xdp, Why::Hardware) => match open_xdp(task, Why::Hardware) {
            Err(error) if !error.is_transient() => {
                tracing::info!(device = task.link.name, %error, "using sockets instead of AF_XDP");
                rings::remove_earlier(task)?;
                open_sockets(task, Why::NoXdp(error.to_string()))
            }
            opened => opened,
        },
        (By::Xdp, why) => open_xdp(task, why),
        (By::Sockets, why) => open_sockets(task, why),
    }
}

/// Opens sockets of the network stack on an underlay that AF_XDP drives so far: since it would not
/// reach a peer (`detour`), or since no port is published any more.
///
/// # Errors
///
/// [`DriveError`]; nothing stays open.
pub(super) fn reopen_sockets(
    task: &Task<'_>,
    detour: Option<&DriveError>,
) -> Result<Opened, DriveError> {
    let why = match detour {
        Some(detour) => Why::NoXdp(detour.to_string()),
        // With zero-copy, AF_XDP would have been chosen without published ports.
        None => choose(&task.claim, task.link, || Ok(false))?.1,
    };
    open_sockets(task, why)
}

fn choice(task: &Task<'_>) -> Result<(By, Why), DriveError> {
    let (ledger, device) = (task.backstage.ledger(), task.link.index);
    let probe = || AfXdp::probe_zero_copy(ledger, af_xdp::Queue { device, number: 0 });
    let has_zero_copy = || netdev::zero_copy(device).map(|reported| reported.unwrap_or_else(probe));
    choose(&task.claim, task.link, || Ok(task.netns.run(has_zero_copy)??))
}

/// The kinds of I/O backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum By {
    Xdp,
    /// Those of the network stack.
    Sockets,
}

/// How a device is to be driven, and why.
///
/// # Errors
///
/// Those of `has_zero_copy`, which is asked only of hardware below tunnels: there sockets are
/// better at bulk than AF_XDP that copies, and else they are not.
fn choose(
    claim: &Claim<'_>,
    link: &Link,
    has_zero_copy: impl FnOnce() -> Result<bool, DriveError>,
) -> Result<(By, Why), DriveError> {
    Ok(match (claim, link.kind.as_deref()) {
        (claim, _) if claim.requires_xdp() => (By::Xdp, Why::Asked),
        (claim, _) if claim.excludes_xdp() => (By::Sockets, Why::Asked),
        (_, Some("veth")) => (By::Sockets, Why::Veth),
        (_, Some(_)) => (By::Sockets, Why::Virtual),
        (Claim::Stations(_, None), None) => (By::Sockets, Why::Stations),
        (Claim::Tunnels(..), None) if !has_zero_copy()? => (By::Sockets, Why::Copies),
        (_, None) => (By::Xdp, Why::Hardware),
    })
}

fn open_sockets(task: &Task<'_>, why: Why) -> Result<Opened, DriveError> {
    match task.claim {
        Claim::All(_) => open_packet(task, Frames::All, why),
        Claim::Stations(..) => open_packet(task, Frames::ForOthers, why),
        Claim::Tunnels(_, tunnels) => open_udp(task, tunnels, why),
    }
}

fn open_packet(task: &Task<'_>, frames: Frames, why: Why) -> Result<Opened, DriveError> {
    let sockets = packet_sockets(task, frames, task.workers.len())?;
    let here = |socket| Place::Here(Box::new(Queue::new(task.port, socket)) as _);
    Ok(Opened { places: sockets.into_iter().map(here).collect(), drive: Drive::Packet(why) })
}

/// Sockets find their way by themselves: the device is there to be named, and watched. Those for ESP are tried again later if
/// they can't be had.
fn open_udp(task: &Task<'_>, tunnels: &Tunnels, why: Why) -> Result<Opened, DriveError> {
    let open = |port| udp_queues(task.netns, task.workers.len(), task.port, tunnels.address, port);
    let clear = open(tunnels.port)?;
    let sealed = if tunnels.sealed { open(wire::esp::UDP_PORT).ok() } else { None };
    let (esp, places) = match sealed {
        Some(sealed) => {
            let both = clear.zip(sealed).map(|(clear, sealed)| udp::Both::new([clear, sealed]));
            (esp::Sockets::Open, both.map(|both| Place::Here(Box::new(both))).collect())
        }
        None => (esp::Sockets::Unwanted, clear.map(Place::Here).collect()),
    };
    Ok(Opened { places, drive: Drive::Udp { why, esp, refused: None } })
}

/// Opens sockets on a UDP port of an address, by worker.
///
/// # Errors
///
/// [`DriveError`]; nothing stays open.
pub(super) fn udp_queues(
    netns: &Netns,
    workers: usize,
    id: PortId,
    address: IpAddr,
    port: u16,
) -> Result<impl Iterator<Item = Box<dyn Port>> + use<>, DriveError> {
    let options = udp::socket::Options { workers, ..udp::socket::Options::on(address, port) };
    let sockets = netns.run(|| udp::socket::open(&options))??;
    Ok(sockets.into_iter().map(move |sockets| Box::new(udp::Queue::new(id, sockets)) as _))
}

fn packet_sockets(
    task: &Task<'_>,
    frames: Frames,
    sockets: usize,
) -> Result<Vec<Socket>, DriveError> {
    // A veth lets everything in by itself.
    let is_needed = frames != Frames::Nothing && task.link.kind.as_deref() != Some("veth");
    let membership = if is_needed { Membership::Promiscuous } else { Membership::None };
    let options = Options { sockets, frames, membership, ..Options::default() };
    Ok(task.netns.run(|| socket::open(task.link.index, &options))??)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::config::{Io, Transport};

    fn link(kind: Option<&str>) -> Link {
        Link { kind: kind.map(str::to_owned), ..Link::default() }
    }

    #[test]
    fn auto_drives_hardware_by_af_xdp_unless_any_station_may_be_there() {
        let (some, any) = (Some(BTreeSet::new()), None);
        for (kind, shared, chosen) in [
            (Some("veth"), None, (By::Sockets, Why::Veth)),
            (Some("bond"), Some(&some), (By::Sockets, Why::Virtual)),
            (None, None, (By::Xdp, Why::Hardware)),
            (None, Some(&some), (By::Xdp, Why::Hardware)),
            (None, Some(&any), (By::Sockets, Why::Stations)),
        ] {
            let claim = |io| match shared {
                Some(stations) => Claim::Stations(io, stations),
                None => Claim::All(io),
            };
            let choose = |claim| choose(&claim, &link(kind), || panic!("no tunnels")).unwrap();
            assert_eq!(choose(claim(Io::Auto)), chosen);
            for (io, asked) in [(Io::AfXdp, By::Xdp), (Io::AfPacket, By::Sockets)] {
                assert_eq!(choose(claim(io)), (asked, Why::Asked));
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
            masquerades: false,
        };
        for (kind, zero_copy, io, chosen) in [
            (None, true, Transport::Auto, (By::Xdp, Why::Hardware)),
            (None, false, Transport::Auto, (By::Sockets, Why::Copies)),
            (None, false, Transport::AfXdp, (By::Xdp, Why::Asked)),
            (Some("veth"), false, Transport::Auto, (By::Sockets, Why::Veth)),
            (Some("bond"), false, Transport::Auto, (By::Sockets, Why::Virtual)),
            (Some("veth"), false, Transport::AfXdp, (By::Xdp, Why::Asked)),
            (None, true, Transport::Udp, (By::Sockets, Why::Asked)),
        ] {
            let claim = Claim::Tunnels(io, &tunnels);
            assert_eq!(choose(&claim, &link(kind), || Ok(zero_copy)).unwrap(), chosen);
        }
    }
}
