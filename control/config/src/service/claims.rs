//! An index of published port ranges that finds conflicts in time independent of their lengths.
//!
//! Two listeners may share a protocol and port only if both have `mode = "host"` and an address,
//! and the addresses do not overlap. The exception is a *shared* port, which reaches its backends
//! through several networks: a service in each of them lists it. Only a cluster defines those, for
//! a swarm's services.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::ServiceConfig;
use super::listener::Listener;

/// The host address on which a port is published; `None` reserves the port on all addresses.
type BindAddress = Option<IpAddr>;

/// Disjoint port ranges, keyed by their first port, each with its last port and the name of the
/// service that owns it.
type OwnedPortRanges = BTreeMap<u16, (u16, String)>;

/// An index of the published ports in use, with the service that owns each. Listeners without a
/// fixed published port are ignored.
#[derive(Debug, Clone, Default)]
pub struct PortClaims {
    ranges_by_bind: BTreeMap<(u8, BindAddress), OwnedPortRanges>,
    /// The titles of the services that list each shareable port, by their networks.
    sharers: BTreeMap<ShareablePort, BTreeMap<String, String>>,
}

/// Published ports that further services of the same owner may list, in other networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ShareablePort {
    owner: String,
    protocol: u8,
    first: u16,
    count: u16,
}

impl ShareablePort {
    fn of(service: &ServiceConfig, listener: Listener) -> Option<Self> {
        let published = listener.published.filter(|published| !published.is_local)?;
        Some(Self {
            owner: service.host.clone()?,
            protocol: listener.protocol,
            first: published.port?,
            count: listener.count,
        })
    }
}

impl PortClaims {
    /// Like [`Self::conflict`] for one of `service`'s listeners, but permits a shared port.
    pub fn conflict_for(&self, service: &ServiceConfig, listener: Listener) -> Option<(u16, &str)> {
        let sharers = ShareablePort::of(service, listener).and_then(|port| self.sharers.get(&port));
        if sharers.is_some_and(|sharers| !sharers.contains_key(&service.network)) {
            return None;
        }
        self.conflict(listener)
    }

    /// Claims the published ports of a service that has no [conflict](Self::conflict_for).
    pub fn insert_service(&mut self, service: &ServiceConfig) {
        let title = service.title();
        for &listener in &service.ports {
            self.insert(listener, &title);
            if let Some(port) = ShareablePort::of(service, listener) {
                let sharers = self.sharers.entry(port).or_default();
                sharers.insert(service.network.clone(), title.clone());
            }
        }
    }

    /// Releases the published ports of a service that was inserted. A shared port stays claimed by
    /// its other services.
    pub(crate) fn remove_service(&mut self, service: &ServiceConfig) {
        for &listener in &service.ports {
            self.remove(listener);
            let Some(port) = ShareablePort::of(service, listener) else { continue };
            let mut sharers = self.sharers.remove(&port).unwrap_or_default();
            sharers.remove(&service.network);
            if let Some(title) = sharers.values().next() {
                self.insert(listener, title);
                self.sharers.insert(port, sharers);
            }
        }
    }

    /// Returns one of `listener`'s published ports that is already in use, and the name of its
    /// owner.
    pub fn conflict(&self, listener: Listener) -> Option<(u16, &str)> {
        let ((protocol, scope), first, last) = claimed_range(listener)?;
        let overlap_in = |ranges| find_overlap(ranges, first, last);
        if let Some(address) = scope.filter(|address| !address.is_unspecified()) {
            let scopes = [None, Some(unspecified(address.is_ipv4())), scope].into_iter();
            return scopes
                .filter_map(|key| self.ranges_by_bind.get(&(protocol, key)))
                .find_map(overlap_in);
        }
        let overlapping =
            self.ranges_by_bind.iter().filter(|((other_protocol, other_scope), _)| {
                *other_protocol == protocol && addresses_overlap(scope, *other_scope)
            });
        overlapping.map(|(_, ranges)| ranges).find_map(overlap_in)
    }

    /// Claims the published ports of a listener that has no [conflict](Self::conflict).
    pub fn insert(&mut self, listener: Listener, owner: &str) {
        if let Some((key, first, last)) = claimed_range(listener) {
            self.ranges_by_bind.entry(key).or_default().insert(first, (last, owner.to_owned()));
        }
    }

    /// Releases the published ports of a listener that was inserted.
    pub fn remove(&mut self, listener: Listener) {
        let Some((key, first, _)) = claimed_range(listener) else { return };
        let Some(ranges) = self.ranges_by_bind.get_mut(&key) else { return };
        ranges.remove(&first);
        if ranges.is_empty() {
            self.ranges_by_bind.remove(&key);
        }
    }
}

/// Whether two host addresses have an address in common. `None` is all addresses, and an
/// unspecified address is all addresses of its IP version.
pub fn addresses_overlap(a: Option<IpAddr>, b: Option<IpAddr>) -> bool {
    a.zip(b).is_none_or(|(a, b)| {
        a.is_ipv4() == b.is_ipv4() && (a == b || a.is_unspecified() || b.is_unspecified())
    })
}

/// The wildcard address of an IP version: `0.0.0.0` or `::`.
pub fn unspecified(is_ipv4: bool) -> IpAddr {
    if is_ipv4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// A listener's protocol and bind address, and its first and last published port.
fn claimed_range(listener: Listener) -> Option<((u8, BindAddress), u16, u16)> {
    let published = listener.published?;
    let ports = listener.published_ports()?;
    let bind_address = published.address.filter(|_| published.is_local);
    Some(((listener.protocol, bind_address), *ports.start(), *ports.end()))
}

fn find_overlap(ranges: &OwnedPortRanges, first: u16, last: u16) -> Option<(u16, &str)> {
    let (start, (end, owner)) = ranges.range(..=last).next_back()?;
    (*end >= first).then_some((first.max(*start), owner))
}
