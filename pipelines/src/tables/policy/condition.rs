//! The parts of a rule that depend on other objects: sets of containers and of addresses, and
//! resolved domains.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::rules::{Binding, DomainTag};
use super::{Direction, Flow, Ranges};
use crate::packet::address::{Address, Socket};
use crate::tables::maglev::mix;

/// A further requirement of a rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Condition {
    /// The initiator is in the set.
    Source(SharedSet),
    /// The responder is in the set, and the flow reaches it on one of these ports.
    Destination(SharedSet, RangeInclusive<u16>),
    /// The endpoint has resolved a name of the domain with this ID to the destination.
    Domain(u64),
}

/// The addresses of one subject.
#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub struct AddressSet {
    /// The addresses that belong to it.
    pub members: Ranges,
    /// The addresses whose containers are not identified yet.
    pub unknown: Ranges,
    /// The other addresses, mostly hosts', that a member may have as a client of a published port.
    pub masqueraded: Ranges,
    /// The published ports that lead to members.
    pub published: Vec<PublishedPorts>,
}

/// An [`AddressSet`] that all rules with its subject share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedSet {
    hash: u64,
    set: Arc<AddressSet>,
}

/// A range of published ports.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct PublishedPorts {
    hosts: Ranges,
    protocol: u8,
    ports: RangeInclusive<u16>,
    first_target: u16,
}

/// The order is that of a conjunction, whose result is the least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Match {
    No,
    Unknown,
    Yes,
}

impl Condition {
    pub(super) fn check(&self, flow: &Flow, binding: &Binding, earlier_domain: DomainTag) -> Match {
        let Some(protocol) = flow.protocol else { return Match::No };
        let Socket { address, port } = flow.destination;
        match self {
            Self::Source(SharedSet { set, .. }) => {
                if binding.is_published && set.masqueraded.contains(flow.source) {
                    return Match::Yes;
                }
                set.find(flow.source)
            }
            Self::Destination(SharedSet { set, .. }, ports) => {
                let mut targets = set
                    .published
                    .iter()
                    .filter_map(|range| range.target(protocol, flow.destination));
                if targets.any(|target| ports.contains(&target)) {
                    Match::Yes
                } else if ports.contains(&port) {
                    set.find(address)
                } else {
                    Match::No
                }
            }
            Self::Domain(id) => {
                let is_resolved = self.domain_tag(binding) == Some(earlier_domain)
                    || binding
                        .resolved
                        .as_ref()
                        .is_some_and(|resolved| resolved.mark_used(*id, address));
                if is_resolved && flow.direction == Direction::Sent {
                    Match::Yes
                } else {
                    Match::No
                }
            }
        }
    }

    pub(super) fn domain_tag(&self, binding: &Binding) -> Option<DomainTag> {
        let Self::Domain(id) = self else { return None };
        Some(((mix(id ^ binding.owner?) >> 48) as u16).max(1))
    }
}

impl AddressSet {
    /// Makes it usable in rules that allow, or else in rules that deny.
    pub fn share(self, allows: bool) -> SharedSet {
        let mut hasher = DefaultHasher::new();
        if allows {
            // Unknown addresses change no verdict of such a rule, so tracked flows stay valid when
            // a container starts.
            (&self.members, &self.masqueraded, &self.published).hash(&mut hasher);
        } else {
            self.hash(&mut hasher);
        }
        SharedSet { hash: hasher.finish(), set: Arc::new(self) }
    }

    fn find(&self, address: Address) -> Match {
        if self.members.contains(address) {
            Match::Yes
        } else if self.unknown.contains(address) {
            Match::Unknown
        } else {
            Match::No
        }
    }
}

impl Hash for SharedSet {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.hash.hash(hasher);
    }
}

impl PublishedPorts {
    /// `ports` at the addresses `hosts` lead to as many ports from `first_target` on.
    pub const fn new(
        hosts: Ranges,
        protocol: u8,
        ports: RangeInclusive<u16>,
        first_target: u16,
    ) -> Self {
        Self { hosts, protocol, ports, first_target }
    }

    /// The port to which a connection to `socket` leads, if that is one of the published ones.
    pub fn target(&self, protocol: u8, socket: Socket) -> Option<u16> {
        if protocol != self.protocol
            || !self.ports.contains(&socket.port)
            || !self.hosts.contains(socket.address)
        {
            return None;
        }
        self.first_target.checked_add(socket.port - self.ports.start())
    }
}
