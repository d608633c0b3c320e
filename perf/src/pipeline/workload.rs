//! The pipeline workloads: the network and the frames of each.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::shm::SharedLines;
use dataplane::time::Tick;
use dataplane::wire::vlan::{Marking, Tag, Vid};
use pipelines::tables::conntrack::Table;
use pipelines::tables::fdb::{self, Entry, Key, PortGeneration};
use pipelines::tables::policy::{Policy, Ranges, Rule, Rules};
use pipelines::tables::trunk::{Tagging, Trunk};
use pipelines::tables::{Identity, Isolation, Port, Role, Segment, Tables};

use super::topology::Topology;
use super::{Error, clients, overlay};

/// A benchmark workload: a network and the frames that it carries.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Workload {
    /// The name, as on the command line and in `instructions.json`.
    pub name: &'static str,
    /// The network's endpoints and tables.
    pub network: Network,
    /// The kind of frames that the endpoints send.
    pub frames: Frames,
}

/// The network of a workload. Its one segment has a gateway and no storm limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Network {
    /// This many configured endpoints, each with a port, a MAC and IP addresses, under
    /// anti-spoofing: the default setup.
    Endpoints(u16),
    /// Two configured endpoints with this many ACL rules each. The last rule allows their traffic.
    Ruled(u32),
    /// This many learned MAC addresses behind two ports, with `anti_spoof` off.
    Learned(u32),
    /// This many learned MAC addresses behind two trunks, each with its own VLAN for the segment.
    Trunks(u32),
    /// VXLAN encapsulation from one local endpoint to this many on one peer. The underlay is IPv4
    /// without UDP checksums, and anti-spoofing is on.
    Encap(u32),
    /// VXLAN decapsulation: the reverse direction of `Encap`, with frames from the peer.
    Decap(u32),
    /// ESP encryption from one local endpoint to one on each of this many peers, with AES-128-GCM
    /// and extended sequence numbers.
    Seal(u16),
    /// ESP decryption: the reverse direction of `Seal`, with frames from the peers.
    Open(u16),
    /// This many connections from clients behind one port to a service with one backend behind
    /// another. Packets flow in both directions.
    Clients(u32),
}

/// The frames of a workload. Unless noted, they have 64 bytes without FCS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Frames {
    /// UDP over IPv4, between random endpoints.
    Udp4,
    /// As `Udp4`, with frames of 1,434 bytes.
    Long,
    /// UDP over IPv6, between random endpoints.
    Udp6,
    /// ARP requests for the gateway.
    Arp,
    /// ICMP echo requests to the gateway.
    Echo,
    /// UDP over IPv4 to the broadcast address.
    Broadcast,
    /// TCP GSO packets of 45 segments.
    Super,
    /// TCP segments of established connections, in random order.
    Tcp,
    /// SYNs, each of a new connection.
    Syn,
}

pub(super) const fn workload_of(name: &'static str, network: Network, frames: Frames) -> Workload {
    Workload { name, network, frames }
}

/// All workloads, in the report's order.
pub const ALL: [Workload; 32] = {
    use Frames::{Arp, Broadcast, Echo, Long, Super, Syn, Tcp, Udp4, Udp6};
    use Network::{Clients, Decap, Encap, Endpoints, Learned, Open, Ruled, Seal, Trunks};
    [
        workload_of("bridge-endpoints-2", Endpoints(2), Udp4),
        workload_of("bridge-endpoints-64", Endpoints(64), Udp4),
        workload_of("bridge-endpoints-1k", Endpoints(1000), Udp4),
        workload_of("bridge-endpoints-10k", Endpoints(10_000), Udp4),
        workload_of("rules-10", Ruled(10), Udp4),
        workload_of("rules-10k", Ruled(10_000), Udp4),
        workload_of("bridge-learned-64", Learned(64), Udp4),
        workload_of("bridge-learned-1k", Learned(1000), Udp4),
        workload_of("bridge-learned-10k", Learned(10_000), Udp4),
        workload_of("bridge-learned-100k", Learned(100_000), Udp4),
        workload_of("bridge-ipv6-2", Endpoints(2), Udp6),
        workload_of("trunk-learned-64", Trunks(64), Udp4),
        workload_of("vxlan-encap-1", Encap(1), Udp4),
        workload_of("vxlan-encap-1k", Encap(1000), Udp4),
        workload_of("vxlan-decap-1", Decap(1), Udp4),
        workload_of("vxlan-decap-1k", Decap(1000), Udp4),
        workload_of("esp-out-64", Seal(1), Udp4),
        workload_of("esp-out-1434", Seal(1), Long),
        workload_of("esp-out-64-sas-64", Seal(64), Udp4),
        workload_of("esp-out-64-sas-2k", Seal(2000), Udp4),
        workload_of("esp-in-64", Open(1), Udp4),
        workload_of("esp-in-1434", Open(1), Long),
        workload_of("esp-in-64-sas-64", Open(64), Udp4),
        workload_of("esp-in-64-sas-2k", Open(2000), Udp4),
        workload_of("vip-1k", Clients(1000), Tcp),
        workload_of("vip-100k", Clients(100_000), Tcp),
        workload_of("vip-1m", Clients(1_000_000), Tcp),
        workload_of("vip-new-1m", Clients(1_000_000), Syn),
        workload_of("gateway-arp", Endpoints(2), Arp),
        workload_of("gateway-echo", Endpoints(2), Echo),
        workload_of("flood-8-ports", Endpoints(9), Broadcast),
        workload_of("cut-64k", Endpoints(2), Super),
    ]
};

/// How a workload differs from the one with the same network and frames in [`ALL`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Variant {
    Default,
    /// The network has no idle services.
    NoServices,
    /// The endpoints have flow offload programs, but every packet takes the slow path, because
    /// offload is disabled for the second endpoint.
    Veths,
    /// Every 16th frame is addressed to a port number on which a service's backend listens.
    Mixed,
}

static VARIANT_WORKLOADS: [(Workload, Variant); 13] = {
    use Frames::{Arp, Echo, Tcp, Udp4};
    use Network::{Clients, Decap, Encap, Endpoints, Learned, Open, Seal};
    use Variant::{Default, Mixed, NoServices, Veths};
    [
        (workload_of("bridge-endpoints-2-no-services", Endpoints(2), Udp4), NoServices),
        (workload_of("bridge-learned-1k-no-services", Learned(1000), Udp4), NoServices),
        (workload_of("vxlan-encap-1-no-services", Encap(1), Udp4), NoServices),
        (workload_of("vxlan-decap-1-no-services", Decap(1), Udp4), NoServices),
        (workload_of("esp-out-64-no-services", Seal(1), Udp4), NoServices),
        (workload_of("esp-in-64-no-services", Open(1), Udp4), NoServices),
        (workload_of("gateway-arp-no-services", Endpoints(2), Arp), NoServices),
        (workload_of("gateway-echo-no-services", Endpoints(2), Echo), NoServices),
        (workload_of("bridge-endpoints-2-mixed", Endpoints(2), Udp4), Mixed),
        (workload_of("bridge-endpoints-2-veths", Endpoints(2), Udp4), Veths),
        (workload_of("esp-out-64-veths", Seal(1), Udp4), Veths),
        (workload_of("vip-1k-veths", Clients(1000), Tcp), Veths),
        (workload_of("vip-4m", Clients(4_000_000), Tcp), Default),
    ]
};

/// The segment of all endpoints.
pub const SEGMENT: SegmentId = SegmentId(1);

/// The size of the learned FDB in cache lines, as in a daemon with the default memory.
const FDB_LINES: usize = 1 << 18;

/// The daemon's default MAC ageing time.
const AGEING_SECONDS: u32 = 300;

/// Fixed hash seeds, so that every run has the same collisions.
pub const SEEDS: [u64; 3] = [0x9e37_79b9_7f4a_7c15, 0xd1b5_4a32_d192_ed03, 0x2545_f491_4f6c_dd1d];

impl Workload {
    /// The workload of this name.
    pub fn named(name: &str) -> Result<&'static Self, Error> {
        let entry = Self::all().find(|workload| workload.name == name);
        entry.ok_or_else(|| Error::UnknownWorkload(name.to_owned()))
    }

    /// The workloads of [`ALL`], followed by their variants.
    pub(super) fn all() -> impl Iterator<Item = &'static Self> {
        ALL.iter().chain(VARIANT_WORKLOADS.iter().map(|(workload, _)| workload))
    }

    pub(super) fn variant(&self) -> Variant {
        let entry = VARIANT_WORKLOADS.iter().find(|(workload, _)| workload.name == self.name);
        entry.map_or(Variant::Default, |(_, variant)| *variant)
    }
}

impl Network {
    /// The number of endpoints, without the gateway.
    pub fn stations(self) -> u32 {
        match self {
            Self::Endpoints(count) => u32::from(count),
            Self::Learned(count) | Self::Trunks(count) => count,
            Self::Clients(_) | Self::Ruled(_) => 2,
            _ => 1 + self.remote().unwrap_or_default(),
        }
    }

    /// The number of endpoints on peers, if this is an overlay network.
    pub fn remote(self) -> Option<u32> {
        match self {
            Self::Encap(remote) | Self::Decap(remote) => Some(remote),
            Self::Seal(peers) | Self::Open(peers) => Some(peers.into()),
            _ => None,
        }
    }

    fn peer_count(self) -> u16 {
        match self {
            Self::Encap(_) | Self::Decap(_) => 1,
            Self::Seal(peers) | Self::Open(peers) => peers,
            _ => 0,
        }
    }

    /// Whether frames come from a peer.
    pub fn is_from_peer(self) -> bool {
        matches!(self, Self::Decap(_) | Self::Open(_))
    }

    /// Whether traffic between hosts is encrypted.
    pub fn is_sealed(self) -> bool {
        matches!(self, Self::Seal(_) | Self::Open(_))
    }

    /// The number of ports.
    pub fn ports(self) -> u16 {
        match self {
            Self::Endpoints(count) => count,
            _ => 2 + self.peer_count(),
        }
    }

    /// If `port` is a tunnel, returns the underlay port that carries its packets.
    pub fn through(self, port: PortId) -> Option<PortId> {
        (self.peer_count() > 0 && port >= overlay::TUNNEL).then_some(overlay::UNDERLAY)
    }

    /// Builds the tables without a configuration. They have no idle services and no host port.
    pub fn tables(self) -> Tables {
        let mut tables = Tables::new(SEEDS[0]);
        for number in 0..self.ports() {
            *tables.ports.row_mut(usize::from(number)) = self.port_entry(number);
            if matches!(self, Self::Endpoints(_) | Self::Ruled(_) | Self::Clients(_)) {
                insert_mac(&mut tables, number.into(), PortId(number));
            }
        }
        *tables.segments.row_mut(SEGMENT.index()) = Segment {
            gateway: Some(Arc::new(Identity::new(GATEWAY_MAC, [IpAddr::V4(GATEWAY)]))),
            ageing: AGEING_SECONDS,
            host: None,
            members: Arc::new((0..self.ports()).map(PortId).collect()),
            services: matches!(self, Self::Clients(_)).then(clients::vip_services),
            ..Segment::default()
        };
        if let Some(remote) = self.remote() {
            overlay::fill(&mut tables, remote, self.peer_count());
        }
        if self.is_sealed() {
            overlay::seal(&mut tables, self.peer_count());
        }
        tables
    }

    /// The conntrack table with the established connections, if the network has a service.
    pub fn connections(self, frames: Frames) -> Result<Option<Arc<Table>>, Error> {
        self.build_conntrack(SEGMENT, frames)
    }

    pub(super) fn build_conntrack(
        self,
        segment: SegmentId,
        frames: Frames,
    ) -> Result<Option<Arc<Table>>, Error> {
        let Self::Clients(count) = self else { return Ok(None) };
        let established = if frames == Frames::Syn { 0 } else { count };
        clients::table(segment, count, established).map(|table| Some(Arc::new(table)))
    }

    /// An FDB in which all of the workload's dynamic MAC addresses are already learned.
    pub fn fdb(self) -> Result<Arc<fdb::Table>, Error> {
        self.build_fdb(&Topology::default_for(self))
    }

    pub(super) fn build_fdb(self, topology: &Topology) -> Result<Arc<fdb::Table>, Error> {
        let table = empty_fdb(FDB_LINES)?;
        if let Self::Learned(count) | Self::Trunks(count) = self {
            learn_macs(&table, count, topology.segment, &topology.ports);
            // Back the table with huge pages, as the daemon does once a table is in use.
            table.collapse(usize::MAX);
        }
        Ok(Arc::new(table))
    }

    /// The VLAN tag of frames that arrive on `port`, if any.
    pub fn tag(self, port: PortId) -> Option<Tag> {
        let vid = TRUNK_VIDS.get(port.index()).filter(|_| matches!(self, Self::Trunks(_)));
        vid.map(|&vid| Tag::new(vid, Marking::NONE))
    }

    fn role(self, number: u16) -> Role {
        match self {
            Self::Endpoints(_) | Self::Ruled(_) | Self::Learned(_) | Self::Clients(_) => {
                Role::Endpoint(SEGMENT)
            }
            Self::Trunks(_) => {
                let tagging = Tagging::Tagged(TRUNK_VIDS[usize::from(number)]);
                Role::Trunk(Arc::new(Trunk::default().with(SEGMENT, tagging).unwrap_or_default()))
            }
            _ => overlay::role(PortId(number)),
        }
    }

    fn port_entry(self, number: u16) -> Port {
        let endpoint = u32::from(number);
        let addresses = [IpAddr::V4(ipv4(endpoint)), IpAddr::V6(ipv6(endpoint))];
        // The clients are behind a router, so only the backend's port has anti-spoofing.
        let is_backend = matches!(self, Self::Clients(_)) && number == 1;
        let is_local_endpoint = self.remote().is_some() && number == 0;
        let is_configured = matches!(self, Self::Endpoints(_) | Self::Ruled(_));
        let has_anti_spoof = is_configured || is_backend || is_local_endpoint;
        let has_learning = matches!(self, Self::Learned(_) | Self::Trunks(_));
        let is_tunnel = self.through(PortId(number)).is_some();
        Port {
            role: self.role(number),
            identity: has_anti_spoof.then(|| Arc::new(Identity::new(mac(endpoint), addresses))),
            learns: has_learning,
            isolation: if is_tunnel { Isolation::PEER } else { Isolation::NONE },
            mac_limit: u32::MAX,
            policy: if let Self::Ruled(count) = self { Some(acl_policy(count)) } else { None },
            ..Port::default()
        }
    }
}

/// An ACL of `count` rules: denials of unused addresses, followed by one that allows everything.
fn acl_policy(count: u32) -> Arc<Policy> {
    let allow_all =
        Rule { allows: true, direction: None, protocol: None, from: None, to: None, ports: None };
    let host = |number| Some(Ranges::new([(Ipv4Addr::from((192 << 24) + 2 * number).into(), 32)]));
    let deny_rules =
        (1..count).map(|number| Rule { allows: false, to: host(number), ..allow_all.clone() });
    let rules = Rules::new(deny_rules.chain([allow_all.clone()]).collect());
    Arc::new(Policy { rules: Some(Arc::new(rules)), marking: None })
}

/// Adds an endpoint's MAC address to the static FDB.
pub(super) fn insert_mac(tables: &mut Tables, endpoint: u32, port: PortId) {
    if let Some(key) = Key::new(SEGMENT, mac(endpoint)) {
        tables.static_macs.insert(key, port);
    }
}

/// An empty FDB of `lines` lines.
pub fn empty_fdb(lines: usize) -> Result<fdb::Table, Error> {
    let table_memory = SharedLines::create("heddle-perf-fdb", fdb::LAYOUT, lines)?;
    Ok(fdb::Table::new(table_memory, usize::from(u16::MAX), [SEEDS[1], SEEDS[2]])?)
}

/// Learns the MAC addresses of endpoints 0 to `count`, alternating between the two ports.
pub fn learn(table: &fdb::Table, count: u32) {
    learn_macs(table, count, SEGMENT, &[PortId(0), PortId(1)]);
}

fn learn_macs(table: &fdb::Table, count: u32, segment: SegmentId, ports: &[PortId]) {
    for (endpoint, &port) in (0..count).zip(ports.iter().cycle()) {
        if let Some(key) = Key::new(segment, mac(endpoint)) {
            let entry = Entry { port, generation: PortGeneration::FIRST };
            // If both buckets are full, frames to this address are flooded, as in the daemon.
            let _ = table.learn(key, entry, Tick(0), u32::MAX);
        }
    }
}

/// The VLANs of the two trunks.
pub(super) const TRUNK_VIDS: [Vid; 2] = [Vid::new(67).unwrap(), Vid::new(257).unwrap()];

/// The gateway's MAC address.
pub const GATEWAY_MAC: MacAddr = MacAddr([0x02, 0x42, 0xff, 0, 0, 1]);

/// The gateway's address.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 255, 255, 254);

/// The MAC address of an endpoint: unique, unicast, locally administered and otherwise
/// pseudo-random. It is computed, so that generating a frame reads no table.
#[inline]
pub fn mac(endpoint: u32) -> MacAddr {
    // Multiplication by an odd number permutes the low 32 bits. The upper 16 are a fixed prefix.
    let hashed_index = endpoint.wrapping_mul(0x9e37_79b1);
    MacAddr::from_u64(0x0242_0000_0000 | u64::from(hashed_index ^ hashed_index >> 15))
}

/// The IPv4 address of an endpoint, in 10.0.0.0/8.
#[inline]
pub fn ipv4(endpoint: u32) -> Ipv4Addr {
    Ipv4Addr::from((10 << 24) + 1 + endpoint)
}

/// The IPv6 address of an endpoint, in fd00:9::/64.
#[inline]
pub fn ipv6(endpoint: u32) -> Ipv6Addr {
    Ipv6Addr::from((0xfd00_0009_u128 << 96) + 1 + u128::from(endpoint))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn endpoint_macs_are_unique_and_unicast() {
        let macs: HashSet<_> = (0..100_003).map(mac).collect();
        assert_eq!(macs.len(), 100_003);
        assert!(macs.iter().all(|mac| !mac.is_group()) && !macs.contains(&GATEWAY_MAC));
    }

    #[test]
    fn workload_names_are_unique() {
        let names: HashSet<_> = Workload::all().map(|workload| workload.name).collect();
        assert_eq!(names.len(), ALL.len() + VARIANT_WORKLOADS.len());
        std::assert_matches!(Workload::named("none"), Err(Error::UnknownWorkload(_)));
    }

    #[test]
    fn fdb_contains_all_learned_macs() {
        let network = Network::Learned(1003);
        let table = network.fdb().unwrap();
        assert_eq!(table.len(), 1003);
        assert_eq!(network.tables().ports.iter().filter(|port| port.learns).count(), 2);
    }
}
