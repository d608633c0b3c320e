//! The tables that the stages read. [`Tables`] is the immutable snapshot that the control plane
//! publishes; workers themselves write [`fdb`], [`conntrack`], [`fragments`] and [`duplicates`].
//!
//! The snapshot's rows are in pages of 64 behind `Arc`s, so a change copies only the pages that it
//! touches. Configured MAC addresses are part of the snapshot, apart from the learned ones: frames can
//! neither evict nor move them, and they appear and disappear together with their ports.

pub mod conntrack;
pub mod duplicates;
pub mod exact;
pub mod fdb;
pub mod fragments;
pub mod groups;
pub mod host;
mod locks;
pub mod maglev;
pub mod maps;
pub mod pages;
pub mod policy;
pub(crate) mod port_filter;
pub mod prefixes;
pub mod published;
pub mod rate_limit;
pub mod routes;
pub mod sa;
pub mod services;
pub mod snat;
pub mod static_fdb;
pub mod trunk;
pub mod tunnels;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dataplane::drops::Reason;
use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId};
use dataplane::time::Tick;
use dataplane::wire::vlan::Vid;

use crate::drops;
use crate::nat::return_path;
use crate::packet::address::Address;
use crate::tables::policy::Rules;
use conntrack::Connection;
use fdb::{PortGeneration, Row};
use groups::{Groups, Snooping};
use host::HostLink;
use maps::{Neighbor, Neighbors, Peers, Vnis};
use pages::Pages;
use policy::Policy;
use published::{Frontend, Published};
use rate_limit::RateLimiter;
use routes::Routes;
use services::{Listener, Services};
use snat::{DirectEgress, KernelEgress};
use static_fdb::StaticFdb;
use trunk::Trunk;
use tunnels::{Tunnel, Underlay};

/// The configured tables. A copy shares all pages with its original until it is changed.
#[derive(Debug, Clone)]
pub struct Tables {
    /// By port number.
    pub ports: Pages<Port>,
    /// By segment number.
    pub segments: Pages<Segment>,
    /// Where configured endpoints are.
    pub stations: StaticFdb,
    /// The MAC addresses of the IP addresses of configured endpoints.
    pub neighbors: Neighbors,
    /// Which peer has an address in the underlay.
    pub peers: Peers,
    /// Which peer has an [alias](host::alias).
    pub aliases: Peers,
    /// Which segment a VXLAN network is.
    pub vnis: Vnis,
    /// The rules of networks that have some, by segment.
    pub rules: Pages<Option<Arc<Rules>>>,
    /// Who wants which multicast group, where that is snooped.
    pub groups: Groups,
    /// The security associations by which peers send.
    pub inbound: sa::Table,
    /// What leads to services from outside, if anything does.
    pub published: Option<Arc<Published>>,
    /// Where packets for hosts outside leave, if they do.
    pub exit: Option<Arc<KernelEgress>>,
    /// What the host's kernel exchanges with networks by that port.
    pub host: Arc<HostLink>,
    /// Where those of them leave for whom the host's kernel is not needed, if there are such.
    pub direct: Option<Arc<DirectEgress>>,
    /// Clients that get no further connections, since they have so many, in order.
    pub crowding: Arc<Vec<Neighbor>>,
    /// Ports of which no further flows are remembered, since there are so many, in order.
    pub talkative: Arc<Vec<PortId>>,
    /// How often services or the way out were changed: then some connections may have to end.
    pub served: u64,
}

/// What is at a port, and so what its frames may do.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Role {
    /// An endpoint of a network.
    Endpoint(SegmentId),
    /// heddle's own host stack in that network.
    Host(SegmentId),
    /// Nothing: the number is not in use.
    #[default]
    Vacant,
    /// Several networks, told apart by tag: an uplink, or an endpoint that gets VLANs tagged.
    Trunk(Arc<Trunk>),
    /// The host's own end of all tunnels.
    Underlay(Arc<Underlay>),
    /// A peer's end of one.
    Tunnel(Arc<Tunnel>),
}

impl Role {
    /// The one segment that the port is in, [`SegmentId::NONE`] for one that is in none or several.
    #[inline(always)]
    pub const fn segment(&self) -> SegmentId {
        match self {
            Self::Vacant | Self::Trunk(_) | Self::Underlay(_) | Self::Tunnel(_) => SegmentId::NONE,
            Self::Endpoint(segment) | Self::Host(segment) => *segment,
        }
    }

    /// Whether frames of the segment come in and leave by the port.
    #[inline(always)]
    pub fn carries(&self, segment: SegmentId) -> bool {
        match self {
            Self::Endpoint(own) | Self::Host(own) => *own == segment,
            Self::Trunk(trunk) => trunk.tagging(segment).is_some(),
            other => other.tunnels(segment),
        }
    }

    /// Whether it is a peer's, and what passes in the segment has to be encrypted.
    pub fn seals(&self, segment: SegmentId) -> bool {
        let Self::Tunnel(tunnel) = self else { return false };
        tunnel.network(segment).is_some_and(|network| network.sealed)
    }

    /// Whether it is a peer's, with endpoints in the segment.
    #[inline(never)]
    fn tunnels(&self, segment: SegmentId) -> bool {
        matches!(self, Self::Tunnel(tunnel) if tunnel.network(segment).is_some())
    }
}

/// A row of the port table.
#[derive(Debug, Clone)]
#[repr(align(64))]
pub struct Port {
    /// What is there.
    pub role: Role,
    /// How often the number has been used.
    pub generation: PortGeneration,
    /// The largest layer 3 packet that may leave by it; tags come on top.
    pub mtu: Mtu,
    /// The VLAN that an endpoint's network is elsewhere, if it is one: the endpoint does not tag it.
    pub vlan: Option<Vid>,
    /// What the endpoint may claim to be; `None` where anything goes.
    pub identity: Option<Arc<Identity>>,
    /// Whether source addresses are learned: not where they are configured.
    pub learns: bool,
    /// With which ports it exchanges no frames.
    pub bars: Bars,
    /// Learned addresses, at most.
    pub mac_limit: u32,
    /// The limit of group and unknown frames that come in, if there is one.
    pub storm: Option<Arc<RateLimiter>>,
    /// The limit of what heddle hears of listeners to multicast there; `None` where it hears nothing.
    pub messages: Option<Arc<RateLimiter>>,
    /// What is special about an endpoint's packets, if anything is.
    pub policy: Option<Arc<Policy>>,
}

impl Port {
    /// The row of a number that is not in use.
    const VACANT: Self = Self {
        role: Role::Vacant,
        generation: PortGeneration::FIRST,
        mtu: Mtu::ETHERNET,
        vlan: None,
        identity: None,
        learns: false,
        bars: Bars::NONE,
        mac_limit: 0,
        storm: None,
        messages: None,
        policy: None,
    };
}

impl Default for Port {
    fn default() -> Self {
        Self::VACANT
    }
}

/// Between which ports no frame passes: those that have a bar in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bars(u8);

impl Bars {
    /// The port exchanges frames with all others.
    pub const NONE: Self = Self(0);
    /// An endpoint of an isolated network: it reaches neither another one nor a peer, where others are.
    pub const ISOLATED: Self = Self(1);
    /// A peer: it reaches no other one (split horizon), and no isolated endpoint.
    pub const PEER: Self = Self(3);

    /// A network's host port: it exchanges frames with all others.
    pub const HOST_PORT: Self = Self(4);

    /// Whether they are those of a host port.
    #[inline(always)]
    pub const fn is_host_port(self) -> bool {
        self.0 == Self::HOST_PORT.0
    }

    /// Whether one of two ports has a bar.
    #[inline(always)]
    pub const fn any(self, other: Self) -> bool {
        self.0 | other.0 != 0
    }

    /// Why no frame passes between two ports; `None` if it does.
    #[inline(always)]
    pub const fn between(self, other: Self) -> Option<Reason> {
        match self.0 & other.0 & Self::PEER.0 {
            0 => None,
            1 => Some(drops::ISOLATED),
            _ => Some(drops::SPLIT_HORIZON),
        }
    }
}

/// The addresses that an endpoint has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Its station address.
    pub mac: MacAddr,
    /// Its IPv4 addresses.
    pub v4: Vec<Ipv4Addr>,
    /// Its IPv6 addresses, the link-local one made from `mac` among them.
    pub v6: Vec<Ipv6Addr>,
}

impl Identity {
    /// The identity of a station with these addresses; its link-local address is added.
    pub fn new(mac: MacAddr, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut identity = Self { mac, v4: Vec::new(), v6: Vec::new() };
        for address in addresses {
            match address {
                IpAddr::V4(address) => identity.v4.push(address),
                IpAddr::V6(address) => identity.v6.push(address),
            }
        }
        identity.v6.push(dataplane::wire::ipv6::link_local(mac));
        identity
    }

    /// Its first address of an IP version.
    pub(crate) fn first(&self, is_v4: bool) -> Option<Address> {
        match is_v4 {
            true => self.v4.first().map(|own| Address::v4(own.octets())),
            false => self.v6.first().map(|own| Address::v6(own.octets())),
        }
    }

    /// Whether the address is one of the endpoint's own.
    #[inline(always)]
    pub fn owns(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => self.v4.contains(&address),
            IpAddr::V6(address) => self.v6.contains(&address),
        }
    }
}

/// A row of the segment table: one network.
#[derive(Debug, Clone, Default)]
#[repr(align(64))]
pub struct Segment {
    /// heddle itself in this network, if it has an address there.
    pub gateway: Option<Arc<Identity>>,
    /// How long a learned address lives, in seconds.
    pub ageing: u32,
    /// heddle's own host stack in this network, if it has one.
    pub host: Option<HostStack>,
    /// The ports that a flood reaches, in the order of their numbers.
    pub members: Arc<Vec<PortId>>,
    /// What becomes of questions for addresses that no endpoint has, where those for known ones are
    /// answered at the source; `None` where all are forwarded.
    pub unknown_neighbor: Option<Unknown>,
    /// Whether the IP addresses in what peers send are checked.
    pub guarded: bool,
    /// What prunes multicast; `None` where it is flooded.
    pub snooping: Option<Arc<Snooping>>,
    /// What listens at virtual IP addresses; `None` where nothing does.
    pub services: Option<Arc<Services>>,
    /// What the gateway passes on; `None` where it is no router.
    pub routes: Option<Arc<Routes>>,
}

/// What becomes of a question for an address that no endpoint is known to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unknown {
    /// It reaches all of the network.
    Flood,
    /// It is dropped.
    Drop,
}

/// heddle's own host stack in a network.
#[derive(Debug, Clone)]
pub struct HostStack {
    /// Its port.
    pub port: PortId,
    /// How much it takes from the network, so that one network leaves room for the others.
    pub limits: Arc<Limits>,
}

/// What heddle takes from a network for itself, and what it refuses for it.
#[derive(Debug)]
pub struct Limits {
    /// Questions for names.
    pub questions: RateLimiter,
    /// All other packets.
    pub rest: RateLimiter,
    /// One sender's share of those, so that it leaves room for the network's others. A port has
    /// the one at its number modulo their count; there may be none.
    pub senders: Box<[RateLimiter]>,
    /// Refusals to clients outside whom nobody serves.
    pub refusals: RateLimiter,
}

impl Tables {
    /// Tables without a row. `seed` is to be random: see [`Map::new`](exact::Map::new).
    pub fn new(seed: u64) -> Self {
        Self {
            ports: Pages::default(),
            segments: Pages::default(),
            stations: StaticFdb::new(seed),
            neighbors: Neighbors::new(seed),
            peers: Peers::new(seed),
            aliases: Peers::new(seed),
            vnis: Vnis::new(seed),
            rules: Pages::default(),
            groups: Groups::new(seed),
            inbound: sa::Table::new(seed),
            published: None,
            exit: None,
            host: Arc::default(),
            direct: None,
            crowding: Arc::default(),
            talkative: Arc::default(),
            served: 0,
        }
    }

    /// The row of a port; a vacant one where there is none.
    #[inline(always)]
    pub fn port(&self, port: PortId) -> &Port {
        self.ports.row_or(port.index(), &VACANT)
    }

    /// The row of a segment; an empty one where there is none.
    #[inline(always)]
    pub fn segment(&self, segment: SegmentId) -> Option<&Segment> {
        self.segments.row(segment.index())
    }

    /// A network's host port, while the host has addresses there. It is the station with the gateway's MAC address.
    pub fn host_port(&self, segment: SegmentId) -> Option<PortId> {
        let gateway = self.segment(segment)?.gateway.as_ref()?;
        self.stations.find(fdb::Key::new(segment, gateway.mac)?)
    }

    /// Whether packets that come in by a port may have to be opened.
    #[inline(always)]
    pub fn opens(&self, port: PortId) -> bool {
        !self.inbound.is_empty() && matches!(self.port(port).role, Role::Underlay(_))
    }

    /// Whether the service of a connection still has its backend, at the same station. One that leads to the
    /// backend's own address is tracked while any service has that backend.
    pub fn serves(&self, connection: &Connection) -> bool {
        let Connection { segment, protocol, service, backend, station, .. } = *connection;
        let services = self.segment(segment).and_then(|row| row.services.as_ref());
        if return_path::Entry::of(connection).is_some() {
            return self.segment(segment).is_some_and(|row| row.routes.is_some());
        }
        if connection.is_direct() {
            return services
                .is_some_and(|all| all.has_backend(Listener { protocol, socket: backend }));
        }
        if self.leads_out(connection) {
            let routes = self.segment(segment).and_then(|row| row.routes.as_ref());
            return routes.is_some_and(|routes| routes.lead_out);
        }
        let Some(services) = services else { return false };
        if let Some(service) = services.find(Listener { protocol, socket: service }) {
            return service.backend_at(backend).is_some_and(|one| one.station == station);
        }
        if self.disguises(connection) {
            return true;
        }
        // A client from outside. The host that he has come to remembers his next hop instead of the backend's station.
        let is_entry = self.peer_at(service.address).is_none();
        let published = services.published(Frontend::at(protocol, service));
        let backend = published.and_then(|service| service.backend_at(backend));
        backend.is_some_and(|one| is_entry || one.station == station)
    }

    /// Whether packets can create entries in the conntrack table of NAT, and in that of ACLs.
    pub fn uses_conntrack(&self) -> [bool; 2] {
        // The host's kernel translates for the senders that it has a route to.
        let has_unrouted_subnet = |segment, routes: &Routes| {
            routes.lead_out
                && routes.subnets.iter().any(|own| !self.host.routes_to(segment, own.first()))
        };
        let translates = |(id, row): (SegmentId, &Segment)| {
            row.services.is_some()
                || row.routes.as_ref().is_some_and(|own| has_unrouted_subnet(id, own))
        };
        let nat = (0..=u16::MAX).map(SegmentId).zip(self.segments.iter()).any(translates)
            || self.ports.iter().any(|port| {
                let segment = port.role.segment();
                port.learns && self.exit.is_some() && self.host_port(segment).is_none()
            });
        let acl = self.rules.iter().any(Option::is_some)
            || self
                .ports
                .iter()
                .any(|port| port.policy.as_ref().is_some_and(|own| own.rules.is_some()));
        [nat, acl]
    }

    /// Whether these tables have a service's address or port that `next` lacks.
    pub fn has_services_beyond(&self, next: &Self) -> bool {
        let rows = (0..).map(SegmentId).zip(self.segments.iter());
        self.served != next.served
            && rows.filter_map(|(id, row)| Some((id, row.services.as_ref()?))).any(|(id, old)| {
                let new = next.segment(id).and_then(|row| row.services.as_ref());
                new.is_none_or(|new| !Arc::ptr_eq(old, new) && old.has_more_than(new))
            })
    }

    /// The peer that is the entry of a published port at this address.
    pub fn peer_at(&self, entry: Address) -> Option<PortId> {
        if host::is_alias(entry) { self.aliases.find(entry) } else { self.peers.find(entry) }
    }

    /// Whether this host is.
    pub fn is_entry(&self, entry: Address) -> bool {
        self.host.entries.iter().any(|own| own.address == entry)
            || Frontend::slot_of(entry).is_some()
            || self.published.as_ref().is_some_and(|own| own.addresses.contains(&entry))
    }

    /// Whether it is by this connection that a backend takes a client for the gateway.
    fn disguises(&self, connection: &Connection) -> bool {
        let address = connection.service.address;
        self.disguise(connection.segment, address) == Some(address)
    }

    /// The address by which a backend of this network takes clients for the gateway: of the same IP version as `like`.
    #[inline(always)]
    pub fn disguise(&self, segment: SegmentId, like: Address) -> Option<Address> {
        self.segment(segment)?.gateway.as_ref()?.first(like.is_v4())
    }

    fn leads_out(&self, connection: &Connection) -> bool {
        self.exit.as_ref().is_some_and(|exit| exit.has(connection))
    }

    /// Whether who has begun a connection is in the place of its backend: one that leads outside, or to somebody who sees
    /// another one.
    pub fn is_turned(&self, connection: &Connection) -> bool {
        self.leads_out(connection)
            || self.disguises(connection)
            || return_path::Entry::of(connection).is_some()
    }

    /// Who has begun a connection.
    pub fn client_of(&self, connection: &Connection) -> Neighbor {
        let client =
            if self.is_turned(connection) { connection.backend } else { connection.client };
        Neighbor { segment: connection.segment, address: client.address }
    }

    /// Whether a client may have another connection.
    #[inline(always)]
    pub fn admits(&self, client: Neighbor) -> bool {
        self.crowding.is_empty() || self.crowding.binary_search(&client).is_err()
    }

    /// Whether another flow that the rules of a port have allowed may be remembered.
    pub fn remembers_more_of(&self, port: PortId) -> bool {
        self.talkative.binary_search(&port).is_err()
    }

    /// Whether a learned address is still to be kept: it was heard within its segment's ageing
    /// time, behind a port that has the same owner since.
    pub fn remembers(&self, row: &Row, now: Tick) -> bool {
        let (port, segment) = (self.port(row.entry.port), row.key.segment());
        let ageing = self.segment(segment).map_or(0, |segment| segment.ageing);
        port.generation == row.entry.generation
            && port.role.carries(segment)
            && row.seen.age(now) <= ageing
    }
}

static VACANT: Port = Port::VACANT;

const _: () = assert!(size_of::<Port>() == 64);
const _: () = assert!(size_of::<Segment>() == 64);
