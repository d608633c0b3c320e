//! The result of next-hop resolution for a peer: its next hops, or why it is unreachable.

use std::collections::BTreeSet;
use std::net::IpAddr;

use dataplane::ids::MacAddr;
use netdev::netlink::neighbor::Resolution;
use netdev::netlink::route::{NextHop, NextHopState, NoRoute, Route};
use netdev::netlink::{Error, Link};
use thiserror::Error as ThisError;

use super::{Device, NextHopResolver, Peer};

/// A peer's next hops (at least one, ordered by gateway address), or why it has none.
pub type PeerRoute = Result<Vec<Hop>, NextHopError>;

/// The Ethernet addresses of outer packets for one next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hop {
    /// The device's own MAC address.
    pub source_mac: MacAddr,
    /// The MAC address of the gateway, or of an on-link peer.
    pub destination_mac: MacAddr,
}

/// Why a peer is unreachable through the underlay device.
#[derive(Debug, Clone, PartialEq, Eq, ThisError)]
pub enum NextHopError {
    /// The underlay device does not exist.
    #[error("there is no device {0}")]
    NoDevice(String),
    /// The host has no usable route.
    #[error("{0}")]
    Nowhere(NoRoute),
    /// The route leaves through these devices instead of the underlay device.
    #[error("the route uses another device, {0}")]
    OtherDevice(String),
    /// The device is down, or has no carrier.
    #[error("the route uses device {0}, which is down")]
    Down(String),
    /// The route has a lightweight tunnel encapsulation.
    #[error("the route uses encapsulation, which heddle does not support")]
    Encapsulated,
    /// Address resolution is in progress.
    #[error("next hop {0} is not resolved yet")]
    Pending(IpAddr),
    /// Address resolution has failed.
    #[error("next hop {0} does not answer")]
    Silent(IpAddr),
    /// The kernel refused the lookup.
    #[error("{0}")]
    Refused(String),
}

impl NextHopError {
    /// Converts the kernel's refusal of a lookup into the reason why a peer is unreachable. Errors
    /// of the netlink socket stay errors.
    pub(super) fn from_refusal(error: Error) -> Result<Self, Error> {
        match error {
            Error::Refused { .. } | Error::Unreadable { .. } => {
                Ok(Self::Refused(error.to_string()))
            }
            Error::Open(_) | Error::NoAnswer { .. } => Err(error),
        }
    }
}

impl NextHopResolver {
    /// The sorted next hops of the route to `address`, limited to those on the underlay device.
    pub(super) fn next_hops_on(
        &self,
        index: u32,
        address: IpAddr,
        route: &Route,
    ) -> Result<Vec<IpAddr>, NextHopError> {
        let device_hops = || route.hops.iter().filter(|hop| hop.device == index);
        let is_running = self.links.get(&index).is_some_and(|device| device.is_running);
        let usable_hops =
            device_hops().filter(|hop| is_running && hop.state == NextHopState::Usable);
        let gateways: BTreeSet<_> = usable_hops.map(|hop| hop.gateway.unwrap_or(address)).collect();
        if !gateways.is_empty() {
            return Ok(Vec::from_iter(gateways));
        }
        let has_state = |state| device_hops().any(|hop| hop.state == state);
        Err(if has_state(NextHopState::Down) || has_state(NextHopState::Usable) {
            NextHopError::Down(self.device.clone())
        } else if has_state(NextHopState::Encapsulated) {
            NextHopError::Encapsulated
        } else {
            NextHopError::OtherDevice(self.device_names(&route.hops))
        })
    }

    pub(super) fn route_of(&self, peer: &Peer) -> PeerRoute {
        let Some((_, source_mac)) = self.link else {
            return Err(NextHopError::NoDevice(self.device.clone()));
        };
        let mut hops = Vec::new();
        let mut first_error = None;
        for address in peer.next_hops.as_ref().map_err(Clone::clone)? {
            let resolution = self.gateways.get(address).map(|gateway| &gateway.resolution);
            let reason = match resolution.unwrap_or(&Ok(Resolution::Pending)) {
                Ok(Resolution::At(mac)) => {
                    hops.push(Hop { source_mac, destination_mac: *mac });
                    continue;
                }
                Ok(Resolution::Pending) => NextHopError::Pending(*address),
                Ok(Resolution::Silent) => NextHopError::Silent(*address),
                Err(reason) => reason.clone(),
            };
            first_error.get_or_insert(reason);
        }
        match first_error {
            Some(reason) if hops.is_empty() => Err(reason),
            None if hops.is_empty() => Err(NextHopError::Nowhere(NoRoute::NoRoute)),
            _ => Ok(hops),
        }
    }

    fn device_names(&self, hops: &[NextHop]) -> String {
        let device_name = |hop: &NextHop| match self.links.get(&hop.device) {
            Some(device) => device.name.clone(),
            None => format!("ifindex {}", hop.device),
        };
        let names: BTreeSet<_> = hops.iter().map(device_name).collect();
        Vec::from_iter(names).join(" and ")
    }
}

impl From<Link> for Device {
    fn from(link: Link) -> Self {
        Self { is_running: link.up && link.carrier, name: link.name, mac: link.mac }
    }
}
