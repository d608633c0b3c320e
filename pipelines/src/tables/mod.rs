//! The tables that the stages read. [`Tables`] is the immutable snapshot that the control plane
//! publishes; workers themselves write [`fdb`], [`conntrack`], [`fragments`] and [`duplicates`].
//!
//! The snapshot's rows are in pages of 64 behind `Arc`s, so a change copies only the pages that it
//! touches. Configured MAC addresses are part of the snapshot, apart from the learned ones: frames
//! can neither evict nor move them, and they appear and disappear together with their ports.

pub mod connection_log;
pub mod conntrack;
pub mod dns_responses;
pub mod duplicates;
pub mod exact;
pub mod fdb;
pub(crate) mod features;
pub mod fragments;
pub mod groups;
pub mod host;
mod locks;
pub mod maglev;
pub mod maps;
mod nat;
pub mod pages;
pub mod policy;
mod port;
pub mod port_classes;
pub(crate) mod port_filter;
pub mod prefixes;
pub mod published;
pub mod rate_limit;
pub mod routes;
pub mod sa;
mod segment;
mod seqlock;
pub mod services;
pub mod snat;
pub mod static_fdb;
pub mod trunk;
pub mod tunnels;
mod usage;

use std::sync::Arc;

use dataplane::ids::{PortId, SegmentId};
use dataplane::time::Tick;

use fdb::Row;
pub use features::{Features, SegmentFlags};
use groups::Groups;
use host::HostLink;
use maps::{Neighbor, Neighbors, Peers, Vnis};
use pages::Pages;
use policy::Rules;
pub use port::{Identity, IsolatedHost, Isolation, Port, Role};
use published::Published;
pub use segment::{HostStack, Limits, Segment, Unknown};
use snat::{DirectEgress, KernelEgress};
use static_fdb::StaticFdb;

/// The snapshot of the configured tables. A clone shares all pages with the original until they
/// change.
#[derive(Debug, Clone)]
pub struct Tables {
    /// The ports, indexed by port number.
    pub ports: Pages<Port>,
    /// The segments, indexed by segment number.
    pub segments: Pages<Segment>,
    /// The static FDB: the port of each configured MAC address.
    pub static_macs: StaticFdb,
    /// The MAC addresses of the IP addresses of configured endpoints.
    pub neighbors: Neighbors,
    /// The tunnel port of each peer, by its underlay address.
    pub peers: Peers,
    /// The tunnel port of each peer, by the [synthetic address](host::alias) that identifies it in
    /// relayed packets.
    pub aliases: Peers,
    /// The segment of each VNI.
    pub vnis: Vnis,
    /// The network-wide ACLs, by segment.
    pub rules: Pages<Option<Arc<Rules>>>,
    /// The multicast group memberships of networks with snooping.
    pub groups: Groups,
    /// The inbound ESP security associations.
    pub inbound: sa::Table,
    /// The published ports, if there are any.
    pub published: Option<Arc<Published>>,
    /// The link to the host's kernel that all networks share for egress, if there is one.
    pub shared_link: Option<Arc<KernelEgress>>,
    /// The host kernel's routes into networks, and its addresses for published ports.
    pub host: Arc<HostLink>,
    /// The underlay as the egress for direct server return, if that is available.
    pub direct: Option<Arc<DirectEgress>>,
    /// The sorted clients that have reached their connection limit.
    pub clients_over_limit: Arc<Vec<Neighbor>>,
    /// The sorted ports that have reached their limit of tracked ACL flows.
    pub ports_over_limit: Arc<Vec<PortId>>,
    /// The host's addresses on the parents of isolated networks.
    pub isolated_hosts: Arc<Vec<IsolatedHost>>,
    /// A generation counter for services and egress NAT. When it changes, conntrack entries must be
    /// revalidated.
    pub nat_generation: u64,
}

impl Tables {
    /// Whether a segment has any of these flags.
    #[inline(always)]
    pub fn segment_has(&self, segment: SegmentId, flags: SegmentFlags) -> bool {
        self.segment(segment).is_some_and(|row| row.flags.has(flags))
    }

    /// Creates empty tables. `seed` must be random: see [`Map::new`](exact::Map::new).
    pub fn new(seed: u64) -> Self {
        Self {
            ports: Pages::default(),
            segments: Pages::default(),
            static_macs: StaticFdb::new(seed),
            neighbors: Neighbors::new(seed),
            peers: Peers::new(seed),
            aliases: Peers::new(seed),
            vnis: Vnis::new(seed),
            rules: Pages::default(),
            groups: Groups::new(seed),
            inbound: sa::Table::new(seed),
            published: None,
            shared_link: None,
            host: Arc::default(),
            direct: None,
            clients_over_limit: Arc::default(),
            ports_over_limit: Arc::default(),
            isolated_hosts: Arc::default(),
            nat_generation: 0,
        }
    }

    /// The row of a port; a vacant row for an unused number.
    #[inline(always)]
    pub fn port(&self, port: PortId) -> &Port {
        self.ports.row_or(port.index(), &VACANT)
    }

    /// The row of a segment; `None` or an empty row for an unused number.
    #[inline(always)]
    pub fn segment(&self, segment: SegmentId) -> Option<&Segment> {
        self.segments.row(segment.index())
    }

    /// The network's host port: the TAP that attaches the host's kernel, with the gateway's MAC
    /// address. `None` if there is none.
    pub fn host_port(&self, segment: SegmentId) -> Option<PortId> {
        let gateway = self.segment(segment)?.gateway.as_ref()?;
        self.static_macs.find(fdb::Key::new(segment, gateway.mac)?)
    }

    /// Whether other hosts may have endpoints or services in a network that the tables lack.
    /// Nothing is then rejected for lack of one.
    pub(crate) fn is_incomplete(&self, segment: SegmentId) -> bool {
        let routes = self.segment(segment).and_then(|row| row.routes.as_deref());
        routes.is_some_and(|routes| routes.subnets.iter().any(|subnet| subnet.is_incomplete))
    }

    /// Sets whether other hosts may have endpoints or services in a network that the tables lack.
    /// It has no effect on a network without a gateway, which rejects nothing.
    pub fn set_incomplete(&mut self, segment: SegmentId, is_incomplete: bool) {
        if self.is_incomplete(segment) != is_incomplete
            && let Some(routes) = &mut self.segments.row_mut(segment.index()).routes
        {
            for subnet in &mut Arc::make_mut(routes).subnets {
                subnet.is_incomplete = is_incomplete;
            }
        }
    }

    /// Whether packets from a port may need ESP decryption.
    #[inline(always)]
    pub fn may_decrypt(&self, port: PortId) -> bool {
        !self.inbound.is_empty() && matches!(self.port(port).role, Role::Underlay(_))
    }

    /// Whether a learned address is still valid: it was seen within the ageing time, and its port
    /// has not been reused since.
    pub fn is_learned_mac_valid(&self, row: &Row, now: Tick) -> bool {
        let port = self.port(row.entry.port);
        let segment = row.key.segment();
        let ageing = self.segment(segment).map_or(0, |segment| segment.ageing);
        port.generation == row.entry.generation
            && port.role.carries(segment)
            && row.seen.age(now) <= ageing
    }
}

static VACANT: Port = Port::VACANT;
