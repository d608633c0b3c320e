//! A rule, and the fields of a flow that it matches.

use std::ops::RangeInclusive;

use dataplane::wire::protocol;

use super::Ranges;
use crate::packet::address::{Address, Socket};
use crate::packet::rewrite::Ends;

/// The direction of a flow's first packet, as seen from the endpoint that has the ACL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    /// The endpoint initiates the flow.
    Sent,
    /// The other end initiates the flow.
    Received,
}

impl Direction {
    /// The opposite direction.
    #[must_use]
    pub const fn opposite(self) -> Self {
        match self {
            Self::Sent => Self::Received,
            Self::Received => Self::Sent,
        }
    }
}

/// One ACL rule. A field that is `None` matches anything.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Rule {
    /// Whether matching flows are allowed or denied.
    pub allows: bool,
    /// The direction of the first packet.
    pub direction: Option<Direction>,
    /// The transport protocol. ICMP also matches ICMPv6.
    pub protocol: Option<u8>,
    /// The source addresses.
    pub from: Option<Ranges>,
    /// The destination addresses.
    pub to: Option<Ranges>,
    /// The destination ports.
    pub ports: Option<RangeInclusive<u16>>,
}

/// The fields of a flow that ACL rules match on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// The direction of the first packet.
    pub direction: Direction,
    /// The transport protocol; `None` for non-IP frames.
    pub protocol: Option<u8>,
    /// The initiator's address.
    pub source: Address,
    /// The responder's address and port. The port is zero for protocols without ports.
    pub destination: Socket,
}

impl Flow {
    /// The flow whose first packet has these ends.
    pub fn new(direction: Direction, protocol: u8, ends: &Ends) -> Self {
        let protocol = Some(if protocol == protocol::ICMPV6 { protocol::ICMP } else { protocol });
        Self { direction, protocol, source: ends.source.address, destination: ends.destination }
    }

    /// The flow of a non-IP frame. It matches only rules without a protocol, addresses or ports.
    pub fn foreign(direction: Direction) -> Self {
        let unspecified = Socket { address: Address::UNSPECIFIED, port: 0 };
        Self { direction, protocol: None, source: unspecified.address, destination: unspecified }
    }
}
