//! How a device that is there is driven: by AF_XDP, or by sockets of the network stack.

mod error;
mod rings;
mod taken;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::device::ethtool::Queues;
use dataplane::device::netlink::{Link, netdev};
use dataplane::device::netns::Netns;
use dataplane::device::xdp::{self, Program};
use dataplane::engine::Place;
use dataplane::ids::PortId;
use dataplane::port::Port;
use dataplane::port::af_packet::Queue;
use dataplane::port::af_packet::socket::{self, Frames, Membership, Options, Socket};
use dataplane::port::af_xdp::{self, Meter};
use dataplane::port::udp;
use dataplane::wire;
use dataplane::worker::Handle;
use pipelines::switch::Switch;

pub(super) use error::DriveError;
pub(super) use rings::open_xdp;
pub(super) use taken::take_over;

use rings::queues;

use super::backstage::Backstage;
use super::claim::{Claim, Tunnels};
use super::esp;
use super::fill::Grant;
use super::published::Refused;
use super::tags::{self, TurnedOff};
use crate::config::{Io, Transport};

/// A device that is to be driven.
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

/// What drives a device.
#[derive(Debug)]
pub enum Drive {
    /// Packet sockets.
    Packet(Why),
    /// UDP sockets, for the packets of peers.
    Udp {
        /// Why.
        why: Why,
        /// Those for ESP.
        esp: esp::Sockets,
        /// Why AF_XDP has not taken their place, though ports are published.
        refused: Option<Refused>,
    },
    /// An XDP program and AF_XDP sockets.
    Xdp {
        /// The program, and where it runs. It stays on the device when heddle dies. `None` while the heddle before
        /// this one has it.
        program: Option<(Box<Program>, xdp::Mode)>,
        /// Who moves the bytes.
        mode: af_xdp::Mode,
        /// Queues that are served.
        queues: usize,
        /// What the kernel counts at their sockets.
        meters: Vec<Arc<Meter>>,
        /// What the queues hold for arrivals.
        fill: Grant,
        /// What was turned off at the device.
        off: Option<TurnedOff>,
        /// Why.
        why: Why,
    },
}

/// Why a device is driven in its way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// It was asked for.
    Asked,
    /// Super-packets cross a veth whole only by packet sockets.
    Veth,
    /// Hardware has receive queues that AF_XDP can have to itself.
    Hardware,
    /// Other devices of the kernel's copy for AF_XDP, and cut super-packets.
    Virtual,
    /// The driver copies for AF_XDP, and sockets take trains of packets.
    Copies,
    /// AF_XDP was tried first; the log says what kept it.
    NoXdp,
    /// What is published comes by it alone.
    Published,
    /// The program must know which frames are not the host's, and here any may be.
    Stations,
}

/// Opens a device's queues. Frames are taken from then on, and wait for their workers.
///
/// # Errors
///
/// [`DriveError`]; nothing stays open.
pub(super) fn open(task: &Task<'_>) -> Result<Opened, DriveError> {
    match choice(task)? {
        (By::Xdp, Why::Hardware) => match open_xdp(task, Why::Hardware) {
            Err(error) if error.is_of_the_device() => {
                tracing::info!(device = task.link.name, %error, "AF_XDP can't be had");
                open_sockets(task, Why::NoXdp)
            }
            opened => opened,
        },
        (By::Xdp, why) => open_xdp(task, why),
        (By::Sockets, why) => open_sockets(task, why),
    }
}

/// Opens sockets of the network stack on a device that was driven by them before ports were published.
///
/// # Errors
///
/// [`DriveError`]; nothing stays open.
pub(super) fn reopen_sockets(task: &Task<'_>) -> Result<Opened, DriveError> {
    let why = match choice(task)? {
        (By::Xdp, _) => Why::NoXdp,
        (By::Sockets, why) => why,
    };
    open_sockets(task, why)
}

fn choice(task: &Task<'_>) -> Result<(By, Why), DriveError> {
    let has_zero_copy = || Ok(task.netns.run(|| netdev::has_zero_copy(task.link.index))??);
    choose(&task.claim, task.link.kind.as_deref(), has_zero_copy)
}

/// By what a device can be driven.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum By {
    Xdp,
    /// Those of the network stack.
    Sockets,
}

/// How a device of this kind is to be driven, and why.
///
/// # Errors
///
/// Those of `has_zero_copy`, which is asked only of hardware below tunnels: there sockets are
/// better at bulk than AF_XDP that copies, and else they are not.
fn choose(
    claim: &Claim<'_>,
    kind: Option<&str>,
    has_zero_copy: impl FnOnce() -> Result<bool, DriveError>,
) -> Result<(By, Why), DriveError> {
    Ok(match (claim, kind) {
        (Claim::All(Io::AfXdp) | Claim::Stations(Io::AfXdp, _), _)
        | (Claim::Tunnels(Transport::AfXdp, _), _) => (By::Xdp, Why::Asked),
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
    let membership = match task.link.kind.as_deref() {
        Some("veth") => Membership::None,
        _ => Membership::Promiscuous,
    };
    let options = Options { sockets, frames, membership, ..Options::default() };
    Ok(task.netns.run(|| socket::open(task.link.index, &options))??)
}

impl Drive {
    /// Lets the device go: nothing of heddle's stays on it, and queues that workers still have get nothing more.
    ///
    /// # Errors
    ///
    /// [`DriveError`] when the program can't be taken off.
    pub(super) fn stop(self, netns: &Netns) -> Result<(), DriveError> {
        match self {
            Self::Packet(_) | Self::Udp { .. } => Ok(()),
            Self::Xdp { program, off, .. } => {
                let stop = || {
                    off.iter().for_each(TurnedOff::put_back);
                    program.map_or(Ok(()), |(program, _)| program.detach())
                };
                Ok(netns.run(stop)??)
            }
        }
    }

    /// The same for a device whose namespace is gone.
    ///
    /// # Errors
    ///
    /// [`DriveError`] when what outlives heddle can't be removed.
    pub(super) fn abandon(self) -> Result<(), DriveError> {
        match self {
            Self::Packet(_) | Self::Udp { .. } => Ok(()),
            Self::Xdp { program, .. } => {
                Ok(program.map_or(Ok(()), |(program, _)| program.abandon())?)
            }
        }
    }

    /// Takes up what is heddle's of a shared device now. Packet sockets get everything anyway, and
    /// UDP sockets what is sent to them.
    ///
    /// # Errors
    ///
    /// [`DriveError`] when the program can't be told, or any station may be there now.
    pub(super) fn set_claim(&mut self, name: &str, claim: &Claim<'_>) -> Result<(), DriveError> {
        let Self::Xdp { program: Some((program, _)), .. } = self else { return Ok(()) };
        if let Some(rules) = claim.rules(name)? {
            program.set_rules(rules)?;
        }
        Ok(())
    }

    /// Whether there are sockets for ESP in UDP.
    pub(super) fn has_esp(&self) -> bool {
        matches!(self, Self::Udp { esp: esp::Sockets::Open, .. })
    }

    /// Whether a device uses other queues now than those that are served.
    pub(super) fn misses_queues(&self, netns: &Netns, link: &Link) -> bool {
        let Self::Xdp { queues: served, .. } = self else { return false };
        let others =
            |now: Queues| usize::try_from(now.receive) != Ok(*served) || now.send < now.receive;
        // What can't be counted now is counted with the next news.
        queues(netns, link).is_ok_and(others)
    }
}

impl fmt::Display for Drive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Packet(why) => write!(f, "af_packet{why}"),
            Self::Udp { why, esp, refused } => {
                write!(f, "udp{why}{esp}")?;
                refused.iter().try_for_each(|refused| refused.fmt(f))
            }
            Self::Xdp { program: Some((_, runs)), mode, why, .. } => {
                write!(f, "af_xdp, {runs} mode, {mode}{why}")
            }
            Self::Xdp { mode, why, .. } => write!(f, "af_xdp, {mode}{why}"),
        }
    }
}

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Asked => "",
            Self::Veth => " (auto: only sockets take super-packets whole from a veth)",
            Self::Hardware => " (auto: a device with receive queues of its own)",
            Self::Virtual => " (auto: AF_XDP would copy, and cut super-packets)",
            Self::Copies => " (auto: the driver would copy for AF_XDP)",
            Self::NoXdp => " (auto: AF_XDP can't be had, see the log)",
            Self::Published => " (published ports come by it alone)",
            Self::Stations => " (auto: any station may be behind its networks, or too many are)",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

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
            let choose = |claim| choose(&claim, kind, || panic!("no tunnels")).unwrap();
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
            assert_eq!(choose(&claim, kind, || Ok(zero_copy)).unwrap(), chosen);
        }
    }
}
