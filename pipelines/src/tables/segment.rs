//! The rows of the segment table: a network's gateway, flood list, services and punt limits.

use std::sync::Arc;

use dataplane::ids::PortId;

use super::Identity;
use super::SegmentFlags;
use super::groups::Snooping;
use super::rate_limit::RateLimiter;
use super::routes::Routes;
use super::services::Services;

/// A row of the segment table: one network.
#[derive(Debug, Clone, Default)]
#[repr(align(64))]
pub struct Segment {
    /// The gateway's addresses in this network, if it has any.
    pub gateway: Option<Arc<Identity>>,
    /// How long a learned address lives, in seconds.
    pub ageing: u32,
    /// heddle's own host stack in this network, if it has one.
    pub host: Option<HostStack>,
    /// The sorted ports that a flood reaches.
    pub members: Arc<Vec<PortId>>,
    /// The action for ARP and ND requests for unknown addresses; `None` if suppression is off and
    /// all requests are forwarded.
    pub unknown_neighbor: Option<Unknown>,
    /// Whether the source IP addresses of frames from peers are checked.
    pub guarded: bool,
    /// The segment's optional behaviours.
    pub flags: SegmentFlags,
    /// The IGMP and MLD snooping state; `None` if multicast is flooded.
    pub snooping: Option<Arc<Snooping>>,
    /// The load-balanced services, if there are any.
    pub services: Option<Arc<Services>>,
    /// The gateway's routes; `None` if it does not route.
    pub routes: Option<Arc<Routes>>,
}

/// The action for an ARP or ND request for an unknown address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unknown {
    /// Flood the request to the network.
    Flood,
    /// Drop the request.
    Drop,
}

/// heddle's own host stack in a network.
#[derive(Debug, Clone)]
pub struct HostStack {
    /// The host stack's port.
    pub port: PortId,
    /// The punt rate limits, which keep one network from starving the others.
    pub limits: Arc<Limits>,
}

/// A network's rate limits for punted packets and for rejections.
#[derive(Debug)]
pub struct Limits {
    /// The limit for DNS queries.
    pub questions: RateLimiter,
    /// The limit for packets to the source ports of health checks.
    pub check_replies: RateLimiter,
    /// The limit for all other punted packets.
    pub rest: RateLimiter,
    /// Per-sender punt limits, so that one sender cannot use up the network's limit `rest`. They
    /// are indexed by port number modulo their count, and may be empty.
    pub senders: Box<[RateLimiter]>,
    /// The limit for TCP resets and ICMP errors to external clients that have no backend.
    pub refusals: RateLimiter,
}

const _: () = assert!(size_of::<Segment>() == 64);
