//! The result of next-hop resolution for a peer: its next hops, or why it is unreachable.

use std::net::IpAddr;

use dataplane::device::netlink::neighbor::Answer;
use dataplane::device::netlink::route::{NextHop, Nowhere, Route, Standing};
use dataplane::device::netlink::{Error, Link};
use dataplane::ids::MacAddr;
use thiserror::Error as ThisError;

use super::{Device, Hops, Peer};

/// A peer's next hops (at least one, ordered by gateway address), or why it has none.
pub type Way = Result<Vec<Hop>, NoWay>;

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
pub enum NoWay {
    /// It is not there.
    #[error("there is no device {0}")]
    NoDevice(String),
    /// No route leads out of the host.
    #[error("{0}")]
    Nowhere(Nowhere),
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

impl NoWay {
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

impl Hops {
    /// The neighbours by which a route to `address` leaves by the device, in order.
    pub(super) fn by_device(
        &self,
        index: u32,
        address: IpAddr,
        route: &Route,
    ) -> Result<Vec<IpAddr>, NoWay> {
        let ours = || route.hops.iter().filter(|hop| hop.device == index);
        let running = self.links.get(&index).is_some_and(|device| device.running);
        let usable = ours().filter(|hop| running && hop.standing == Standing::Usable);
        let mut gateways: Vec<_> = usable.map(|hop| hop.gateway.unwrap_or(address)).collect();
        gateways.sort_unstable();
        gateways.dedup();
        if !gateways.is_empty() {
            return Ok(gateways);
        }
        let has = |standing| ours().any(|hop| hop.standing == standing);
        Err(if has(Standing::Down) || has(Standing::Usable) {
            NoWay::Down(self.device.clone())
        } else if has(Standing::Encapsulated) {
            NoWay::Encapsulated
        } else {
            NoWay::OtherDevice(self.names(&route.hops))
        })
    }

    /// What is to be told of a peer now.
    pub(super) fn way(&self, peer: &Peer) -> Way {
        let Some((_, source_mac)) = self.at else {
            return Err(NoWay::NoDevice(self.device.clone()));
        };
        let (mut hops, mut trouble) = (Vec::new(), None);
        for address in peer.route.as_ref().map_err(Clone::clone)? {
            let answer = self.gateways.get(address).map_or(&Ok(Answer::Pending), |g| &g.answer);
            let reason = match answer {
                Ok(Answer::At(mac)) => {
                    hops.push(Hop { source_mac, destination_mac: *mac });
                    continue;
                }
                Ok(Answer::Pending) => NoWay::Pending(*address),
                Ok(Answer::Silent) => NoWay::Silent(*address),
                Err(reason) => reason.clone(),
            };
            trouble.get_or_insert(reason);
        }
        match trouble {
            Some(reason) if hops.is_empty() => Err(reason),
            None if hops.is_empty() => Err(NoWay::Nowhere(Nowhere::NoRoute)),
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
