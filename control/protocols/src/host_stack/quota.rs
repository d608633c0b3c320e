//! Per-network rate limits on packets for the host stack, one per traffic class (control-plane
//! policing).

use dataplane::time::Nanos;
use pipelines::tables::rate_limit::RateLimiter;

/// What a packet for heddle itself asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// ARP and neighbour discovery.
    Neighbor,
    /// A part of a larger packet.
    Fragment,
    /// Other ICMP and ICMPv6.
    Icmp,
    /// A segment.
    Tcp,
    /// A datagram.
    Udp,
    /// A datagram that asks for a name.
    Question,
    /// Any other protocol.
    Other,
}

/// A rate for each class, so that none of them leaves the others without answers.
#[derive(Debug)]
pub(super) struct Quotas([RateLimiter; 7]);

impl Quotas {
    /// Packets a second, and a tenth of it at once.
    pub(super) fn new() -> Self {
        let rate = |class| match class {
            Class::Neighbor | Class::Icmp => 500,
            Class::Fragment | Class::Tcp => 2000,
            Class::Udp => 1000,
            Class::Question => DNS_QUERY_LIMIT,
            Class::Other => 50,
        };
        use Class::*;
        Self(
            [Neighbor, Fragment, Icmp, Tcp, Udp, Question, Other]
                .map(|class| RateLimiter::new(rate(class))),
        )
    }

    /// Whether one more packet of the class may pass now; it is counted if so.
    pub(super) fn admits(&self, class: Class, now: Nanos) -> bool {
        self.0[class as usize].admits(now)
    }
}

/// Packets a second that the host stack takes from one network, and refusals to clients outside of its services; a
/// tenth of it at once.
pub const HOST_STACK_LIMIT: u64 = 4000;

/// Packets per second of those from one port. It is below the quota of TCP, so that one container
/// cannot use that up.
pub const SENDER_LIMIT: u64 = 1600;

/// DNS queries per second that the host stack accepts in addition: they are cheap for it.
pub const DNS_QUERY_LIMIT: u64 = 100_000;
