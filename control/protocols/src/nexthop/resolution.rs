//! The result of next-hop resolution for a peer: its next hops, or why it is unreachable.

use std::net::IpAddr;

use dataplane::device::netlink::neighbor::Resolution;
use dataplane::device::netlink::route::{NextHop, NextHopState, NoRoute, Route};
use dataplane::device::netlink::{Error, Link};
use dataplane::ids::MacAddr;
use thiserror::Error as ThisError;

use super::{Device, NextHopResolver, Peer};

/// A peer's next hops (at least one, ordered by gateway address), or why it has none.
pub type PeerRoute = Result<Vec<Hop>, NextHopError>;

/// Between which stations outer packets go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hop {
    /// The device's own MAC address.
    pub source_mac: MacAddr,
    /// The gateway's, or the peer's own.
    pub destination_mac: MacAddr,
}

/// Why a peer is unreachable through the underlay device.
#[derive(Debug, Clone, PartialEq, Eq, ThisError)]
pub enum NextHopError {
    /// It is not there.
    #[error("there is no device {0}")]
    NoDevice(String),
    /// No route leads out of the host.
    #[error("{0}")]
    Nowhere(NoRoute),
    /// Routes lead out by others.
    #[error("the route uses another device, {0}")]
    OtherDevice(String),
    /// The device is down, or has no carrier.
    #[error("the route uses device {0}, which is down")]
    Down(String),
    /// Next hops take it with something else in front.
    #[error("the route uses encapsulation, which heddle does not support")]
    Encapsulated,
    /// A neighbour was asked for and has not answered yet.
    #[error("next hop {0} is not resolved yet")]
    Pending(IpAddr),
    /// A neighbour does not answer.
    #[error("next hop {0} does not answer")]
    Silent(IpAddr),
    /// The kernel does not say.
    #[error("{0}")]
    Refused(String),
}

impl NextHopError {
    /// Takes an answer about one object as a reason; what concerns all that is asked is an error.
    pub(super) fn refused(error: Error) -> Result<Self, Error> {
        match error {
            Error::Refused { .. } | Error::Unreadable { .. } => {
                Ok(Self::Refused(error.to_string()))
            }
            Error::Open(_) | Error::NoAnswer { .. } => Err(error),
        }
    }
}

impl NextHopResolver {
    /// The neighbours by which a route to `address` leaves by the device, in order.
    pub(super) fn by_device(
        &self,
        index: u32,
        address: IpAddr,
        route: &Route,
    ) -> Result<Vec<IpAddr>, NextHopError> {
        let ours = || route.hops.iter().filter(|hop| hop.device == index);
        let running = self.links.get(&index).is_some_and(|device| device.running);
        let usable = ours().filter(|hop| running && hop.standing == NextHopState::Usable);
        let mut gateways: Vec<_> = usable.map(|hop| hop.gateway.unwrap_or(address)).collect();
        gateways.sort_unstable();
        gateways.dedup();
        if !gateways.is_empty() {
            return Ok(gateways);
        }
        let has = |standing| ours().any(|hop| hop.standing == standing);
        Err(if has(NextHopState::Down) || has(NextHopState::Usable) {
            NextHopError::Down(self.device.clone())
        } else if has(NextHopState::Encapsulated) {
            NextHopError::Encapsulated
        } else {
            NextHopError::OtherDevice(self.names(&route.hops))
        })
    }

    /// What is to be told of a peer now.
    pub(super) fn way(&self, peer: &Peer) -> PeerRoute {
        let Some((_, source_mac)) = self.at else {
            return Err(NextHopError::NoDevice(self.device.clone()));
        };
        let (mut hops, mut trouble) = (Vec::new(), None);
        for address in peer.route.as_ref().map_err(Clone::clone)? {
            let answer = self.gateways.get(address).map_or(&Ok(Resolution::Pending), |g| &g.answer);
            let reason = match answer {
                Ok(Resolution::At(mac)) => {
                    hops.push(Hop { source_mac, destination_mac: *mac });
                    continue;
                }
                Ok(Resolution::Pending) => NextHopError::Pending(*address),
                Ok(Resolution::Silent) => NextHopError::Silent(*address),
                Err(reason) => reason.clone(),
            };
            trouble.get_or_insert(reason);
        }
        match trouble {
            Some(reason) if hops.is_empty() => Err(reason),
            None if hops.is_empty() => Err(NextHopError::Nowhere(NoRoute::NoRoute)),
            _ => Ok(hops),
        }
    }

    fn names(&self, hops: &[NextHop]) -> String {
        let name = |hop: &NextHop| match self.links.get(&hop.device) {
            Some(device) => device.name.clone(),
            None => format!("ifindex {}", hop.device),
        };
        let mut names: Vec<_> = hops.iter().map(name).collect();
        names.sort_unstable();
        names.dedup();
        names.join(" and ")
    }
}

impl From<Link> for Device {
    fn from(link: Link) -> Self {
        Self { running: link.up && link.carrier, name: link.name, mac: link.mac }
    }
}
