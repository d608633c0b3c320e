//! Per-network rate limits on packets for the host stack, one per traffic class (control-plane
//! policing).

use std::collections::BTreeMap;

use dataplane::ids::PortId;
use dataplane::time::Nanos;
use pipelines::tables::rate_limit::{LoadMeter, RateLimiter};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    /// ARP and neighbour discovery.
    Neighbor,
    Fragment,
    /// Other ICMP and ICMPv6.
    Icmp,
    Tcp,
    /// UDP other than DNS.
    Udp,
    /// UDP to port 53.
    DnsQuery,
    /// TCP, UDP and ICMP that belongs to a health check in progress.
    CheckReply,
    Other,
}

/// One rate limiter per class, so that a flood of one class cannot starve the others.
#[derive(Debug)]
pub(super) struct Quotas {
    classes: [RateLimiter; 8],
    senders: BTreeMap<PortId, LoadMeter>,
}

impl Quotas {
    /// Creates the limiters. The rates are in packets per second, and each burst size is a tenth of
    /// the rate.
    pub(super) fn new() -> Self {
        let neighbor = 500;
        let fragment = 2000;
        let icmp = 500;
        let tcp = 2000;
        let udp = 1000;
        // Below the workers' limit, because checks see only the drops here.
        let check_reply = CHECK_REPLY_LIMIT / 2;
        let other = 50;
        // In the order of `Class`.
        let rates = [neighbor, fragment, icmp, tcp, udp, DNS_QUERY_LIMIT, check_reply, other];
        Self { classes: rates.map(RateLimiter::new), senders: BTreeMap::new() }
    }

    /// Takes a token from the class's rate limiter. Returns false if the class is over its limit.
    pub(super) fn try_admit(&mut self, class: Class, sender: PortId, now: Nanos) -> bool {
        let is_light = self.senders.entry(sender).or_default().count(class == Class::DnsQuery, now);
        self.classes[class as usize].admits_sender(is_light, now)
    }
}

/// The packets per second that the host stack accepts from one network; the burst size is a tenth
/// of that. The same limit applies to the rejects that are sent to external clients of the
/// network's services.
pub const HOST_STACK_LIMIT: u64 = 4000;

/// The limit on packets per second that one port may punt to the host stack. It is below the TCP
/// quota, so that one container cannot exhaust the quota.
pub const SENDER_LIMIT: u64 = 1600;

/// The DNS queries per second that the host stack accepts in addition to [`HOST_STACK_LIMIT`],
/// since they are cheap to relay.
pub const DNS_QUERY_LIMIT: u64 = 100_000;

/// The packets per second that workers punt to the source ports of health checks, in addition to
/// [`HOST_STACK_LIMIT`]. Only those of a check in progress get more than their class's quota.
pub const CHECK_REPLY_LIMIT: u64 = 40_000;
