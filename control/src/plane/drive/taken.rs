//! Sockets that the heddle before this one has opened, and with which this one goes on. The XDP program that feeds them
//! stays as it is, and is taken up when that heddle has ended: there is one heddle for each at a time.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use dataplane::engine::Place;
use dataplane::port::Port;
use dataplane::port::af_packet;
use dataplane::port::af_packet::socket::{Frames, Socket};
use dataplane::port::af_xdp::AfXdp;
use dataplane::port::udp::socket::Sockets;
use dataplane::port::udp::{self, Both};
use dataplane::wire::esp::UDP_PORT;

use super::rings::{known, load, places, set_rules, settings};
use super::{By, Drive, DriveError, Opened, Task, Why, choice, esp, tags};
use crate::plane::backstage::BackstageError;
use crate::plane::claim::Claim;
use crate::plane::legacy::{Inherited, Queue};

/// Goes on with a device's sockets. `None` if it is to be driven otherwise now, or not all are there.
///
/// # Errors
///
/// [`DriveError`] if it can't be said how it is to be driven.
pub(in crate::plane) fn take_over(
    task: &Task<'_>,
    inherited: Inherited,
) -> Result<Option<Opened>, DriveError> {
    let (by, why) = match choice(task)? {
        (By::Sockets, _) if inherited.is_by_xdp() && task.claim.publishes() => {
            (By::Xdp, Why::Published)
        }
        chosen => chosen,
    };
    if inherited.is_by_xdp() != (by == By::Xdp) {
        return Ok(None);
    }
    if by == By::Xdp {
        return take_over_xdp(task, inherited.queues, why).map(Some);
    }
    let is_sealed = inherited.is_sealed();
    let queues = inherited.queues.into_iter().map(|own| queue(task, own.files, is_sealed));
    let queues = queues.collect::<Option<Vec<_>>>().filter(|all| all.len() == task.workers.len());
    let drive = match task.claim {
        Claim::Tunnels(..) => {
            let esp = if is_sealed { esp::Sockets::Open } else { esp::Sockets::Unwanted };
            Drive::Udp { why, esp, refused: None }
        }
        Claim::All(_) | Claim::Stations(..) => Drive::Packet(why),
    };
    let places = queues.map(|queues| queues.into_iter().map(Place::Here).collect());
    Ok(places.map(|places| Opened { places, drive }))
}

/// The same with AF_XDP sockets.
fn take_over_xdp(
    task: &Task<'_>,
    queues: Vec<Queue<OwnedFd>>,
    why: Why,
) -> Result<Opened, DriveError> {
    let (mut ports, mut groups) = (Vec::new(), None);
    for (number, Queue { mut files, parameters }) in (0..).zip(queues) {
        // The first queue has a socket for groups with it, where others need those as well.
        let socket = files.split_off(files.len().min(SOCKETS)).pop();
        let socket = socket.map(|socket| Socket::taken_over(socket, Frames::Groups));
        groups = groups.or(socket.map(|socket| af_packet::Queue::new(task.port, socket)));
        let (settings, ledger) = (settings(task, number, 0), task.backstage.ledger());
        let port = AfXdp::take_over(ledger, settings, files, &parameters);
        ports.push(port.map_err(BackstageError::from)?);
    }
    let (meters, mode) = known(&ports);
    let depth = ports.first().map_or(0, AfXdp::depth);
    let fill = task.backstage.held(u32::try_from(ports.len()).unwrap_or(u32::MAX), depth);
    let (queues, program, off) = (ports.len(), None, None);
    let drive = Drive::Xdp { program, mode, queues, meters, fill, off, why };
    Ok(Opened { places: places(ports, groups, task.workers.len()), drive })
}

/// Sockets of one queue by AF_XDP.
const SOCKETS: usize = 2;

impl Drive {
    /// Takes up the XDP program that feeds the sockets: the heddle before this one has ended.
    ///
    /// # Errors
    ///
    /// [`DriveError`] if the program can't be had, and the sockets go on with it.
    pub(in crate::plane) fn settle_in(&mut self, task: &Task<'_>) -> Result<(), DriveError> {
        let Self::Xdp { program: program @ None, off, meters, .. } = self else { return Ok(()) };
        let (pins, link, made) = (task.backstage.pins()?, task.link, task.made);
        let rules = task.claim.rules(&link.name)?;
        let take = || -> Result<_, DriveError> {
            let mut taken = load(pins, link.index, rules.is_some())?;
            set_rules(&mut taken, rules)?;
            // This version's program may have another map for them.
            for (number, socket) in (0..).zip(meters.iter().map(|meter| meter.socket())) {
                socket.map_or(Ok(()), |socket| taken.insert_socket(number, socket))?;
            }
            let runs = taken.attach(None)?.mode;
            let off = (!made).then(|| tags::receive_in_frames(link, true)).transpose()?;
            Ok(((Box::new(taken), runs), off))
        };
        let (taken, turned_off) = task.netns.run(take)??;
        (*program, *off) = (Some(taken), turned_off);
        Ok(())
    }
}

/// One worker's queue.
fn queue(task: &Task<'_>, mut files: Vec<OwnedFd>, is_sealed: bool) -> Option<Box<dyn Port>> {
    let frames = match task.claim {
        Claim::All(_) => Frames::All,
        Claim::Stations(..) => Frames::ForOthers,
        Claim::Tunnels(_, tunnels) => {
            let queue = |files, port| -> Option<Box<dyn Port>> {
                let here = SocketAddr::new(tunnels.address, port);
                let sockets = Sockets::taken_over(here, files)?;
                Some(Box::new(udp::Queue::taken_over(task.port, sockets)))
            };
            if !is_sealed {
                return queue(files, tunnels.port);
            }
            let sealed = files.split_off(files.len() / 2);
            let both = [queue(files, tunnels.port)?, queue(sealed, UDP_PORT)?];
            return Some(Box::new(Both::new(both)));
        }
    };
    let [socket] = <[OwnedFd; 1]>::try_from(files).ok()?;
    Some(Box::new(af_packet::Queue::new(task.port, Socket::taken_over(socket, frames))))
}
