//! The pipeline workloads: the network, the frames and the cycle target of each.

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
use pipelines::tables::{Bars, Identity, Port, Role, Segment, Tables};

use super::topology::Topology;
use super::{Error, clients, overlay};

/// One row of the report.
#[derive(Clone, Copy, PartialEq, Debug)]
#[allow(deprecated, reason = "the released field `vpp` keeps its type, also in derived code")]
pub struct Workload {
    /// Its name, as on the command line and in `instructions.json`.
    pub name: &'static str,
    /// Who is on the network.
    pub network: Network,
    /// What they send.
    pub frames: Frames,
    /// Always `None`.
    #[deprecated(note = "the constant VPP figures were removed")]
    pub vpp: Option<Vpp>,
    /// The clocks per packet to reach at a batch of 256, hot.
    pub target: Option<f64>,
}

/// Cycles per packet of VPP. No workload has a value.
#[deprecated(note = "the constant VPP figures were removed")]
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Vpp {
    /// Its nodes alone.
    pub nodes: f64,
    /// With its generator's ends, where that is known.
    pub with_ends: Option<f64>,
}

/// Who is on the network. Its one segment has a gateway, and no storm limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Network {
    /// So many configured endpoints, each with a port, a MAC and its addresses, all admitted by
    /// their identity: the product's default.
    Endpoints(u16),
    /// Two configured endpoints with so many access rules each, of which the last allows what they say.
    Ruled(u32),
    /// So many MACs behind two ports that may send as anybody, all learned: `anti_spoof` off.
    Learned(u32),
    /// The same behind two trunks, on which their segment has a VLAN each.
    Trunks(u32),
    /// An overlay network: one endpoint here, and so many at one peer, over an IPv4 underlay without
    /// UDP checksums; all admitted by their identity, as is the default. Frames go to the peer.
    Encap(u32),
    /// The same; frames come from the peer.
    Decap(u32),
    /// An encrypted overlay network, by AES-GCM with 128 bits and extended sequence numbers: one endpoint
    /// here, and one each at so many peers. Frames go to the peers.
    Seal(u16),
    /// The same; frames come from the peers.
    Open(u16),
    /// So many connections of clients behind one port to a service whose one backend is behind another; packets go
    /// both ways.
    Clients(u32),
}

/// What stations send. 64 bytes, FCS not included, where nothing else is said.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Frames {
    /// UDP over IPv4, from station to random station.
    Udp4,
    /// The same in 1,434 bytes.
    Long,
    /// UDP over IPv6, from station to random station.
    Udp6,
    /// ARP requests for the gateway.
    Arp,
    /// ICMP echo requests to the gateway.
    Echo,
    /// UDP over IPv4 to the broadcast address.
    Broadcast,
    /// TCP super-packets of 45 segments.
    Super,
    /// TCP segments of connections that there are, in any order.
    Tcp,
    /// SYNs, each of a new connection.
    Syn,
}

#[expect(deprecated, reason = "the released field has to be initialized")]
pub(super) const fn row(name: &'static str, network: Network, frames: Frames) -> Workload {
    Workload { name, network, frames, vpp: None, target: None }
}

const fn with_target(workload: Workload, target: f64) -> Workload {
    Workload { target: Some(target), ..workload }
}

/// All workloads, in the report's order.
pub const ALL: [Workload; 32] = {
    use Frames::{Arp, Broadcast, Echo, Long, Super, Syn, Tcp, Udp4, Udp6};
    use Network::{Clients, Decap, Encap, Endpoints, Learned, Open, Ruled, Seal, Trunks};
    [
        with_target(row("bridge-endpoints-2", Endpoints(2), Udp4), 22.0),
        row("bridge-endpoints-64", Endpoints(64), Udp4),
        row("bridge-endpoints-1k", Endpoints(1000), Udp4),
        row("bridge-endpoints-10k", Endpoints(10_000), Udp4),
        row("rules-10", Ruled(10), Udp4),
        row("rules-10k", Ruled(10_000), Udp4),
        with_target(row("bridge-learned-64", Learned(64), Udp4), 22.0),
        with_target(row("bridge-learned-1k", Learned(1000), Udp4), 24.0),
        with_target(row("bridge-learned-10k", Learned(10_000), Udp4), 30.0),
        with_target(row("bridge-learned-100k", Learned(100_000), Udp4), 50.0),
        row("bridge-ipv6-2", Endpoints(2), Udp6),
        row("trunk-learned-64", Trunks(64), Udp4),
        with_target(row("vxlan-encap-1", Encap(1), Udp4), 45.0),
        with_target(row("vxlan-encap-1k", Encap(1000), Udp4), 50.0),
        with_target(row("vxlan-decap-1", Decap(1), Udp4), 50.0),
        with_target(row("vxlan-decap-1k", Decap(1000), Udp4), 60.0),
        with_target(row("esp-out-64", Seal(1), Udp4), 180.0),
        with_target(row("esp-out-1434", Seal(1), Long), 380.0),
        row("esp-out-64-sas-64", Seal(64), Udp4),
        row("esp-out-64-sas-2k", Seal(2000), Udp4),
        with_target(row("esp-in-64", Open(1), Udp4), 200.0),
        with_target(row("esp-in-1434", Open(1), Long), 400.0),
        row("esp-in-64-sas-64", Open(64), Udp4),
        row("esp-in-64-sas-2k", Open(2000), Udp4),
        with_target(row("vip-1k", Clients(1000), Tcp), 70.0),
        with_target(row("vip-100k", Clients(100_000), Tcp), 100.0),
        with_target(row("vip-1m", Clients(1_000_000), Tcp), 160.0),
        with_target(row("vip-new-1m", Clients(1_000_000), Syn), 300.0),
        row("gateway-arp", Endpoints(2), Arp),
        row("gateway-echo", Endpoints(2), Echo),
        row("flood-8-ports", Endpoints(9), Broadcast),
        row("cut-64k", Endpoints(2), Super),
    ]
};

/// How a workload differs from the one with the same network and frames in [`ALL`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Variant {
    Usual,
    /// Its network has no idle services.
    NoServices,
    /// Its endpoints have offload programs, which miss all packets: the second endpoint is closed to offload.
    Veths,
    /// Every 16th frame is for the port of a service's backend.
    Mixed,
}

static VARIANTS: [(Workload, Variant); 10] = {
    use Frames::{Arp, Echo, Tcp, Udp4};
    use Network::{Clients, Decap, Encap, Endpoints, Learned, Seal};
    use Variant::{Mixed, NoServices, Veths};
    [
        (row("bridge-endpoints-2-no-services", Endpoints(2), Udp4), NoServices),
        (row("bridge-learned-1k-no-services", Learned(1000), Udp4), NoServices),
        (row("vxlan-encap-1-no-services", Encap(1), Udp4), NoServices),
        (row("vxlan-decap-1-no-services", Decap(1), Udp4), NoServices),
        (row("gateway-arp-no-services", Endpoints(2), Arp), NoServices),
        (row("gateway-echo-no-services", Endpoints(2), Echo), NoServices),
        (row("bridge-endpoints-2-mixed", Endpoints(2), Udp4), Mixed),
        (row("bridge-endpoints-2-veths", Endpoints(2), Udp4), Veths),
        (row("esp-out-64-veths", Seal(1), Udp4), Veths),
        (row("vip-1k-veths", Clients(1000), Tcp), Veths),
    ]
};

/// The segment that everybody is in.
pub const SEGMENT: SegmentId = SegmentId(1);

/// Lines of the learned FDB, as the product has with its default memory.
const FDB_LINES: usize = 1 << 18;

/// As the product's default.
const AGEING_SECONDS: u32 = 300;

/// Seeds are fixed, so that every run meets the same collisions.
pub const SEEDS: [u64; 3] = [0x9e37_79b9_7f4a_7c15, 0xd1b5_4a32_d192_ed03, 0x2545_f491_4f6c_dd1d];

impl Workload {
    /// The workload of this name.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownWorkload`] if there is none.
    pub fn named(name: &str) -> Result<&'static Self, Error> {
        let found = Self::all().find(|workload| workload.name == name);
        found.ok_or_else(|| Error::UnknownWorkload(name.to_owned()))
    }

    /// [`ALL`], and then their variants.
    pub(super) fn all() -> impl Iterator<Item = &'static Self> {
        ALL.iter().chain(VARIANTS.iter().map(|(workload, _)| workload))
    }

    pub(super) fn variant(&self) -> Variant {
        let found = VARIANTS.iter().find(|(workload, _)| workload.name == self.name);
        found.map_or(Variant::Usual, |(_, variant)| *variant)
    }
}

impl Network {
    /// The number of stations, gateway not included.
    pub fn stations(self) -> u32 {
        match self {
            Self::Endpoints(count) => u32::from(count),
            Self::Learned(count) | Self::Trunks(count) => count,
            Self::Clients(_) | Self::Ruled(_) => 2,
            _ => 1 + self.remote().unwrap_or_default(),
        }
    }

    /// The number of stations at peers, if it is an overlay network.
    pub fn remote(self) -> Option<u32> {
        match self {
            Self::Encap(remote) | Self::Decap(remote) => Some(remote),
            Self::Seal(peers) | Self::Open(peers) => Some(peers.into()),
            _ => None,
        }
    }

    /// The number of peers.
    fn peers(self) -> u16 {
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

    /// Whether what passes between hosts is encrypted.
    pub fn is_sealed(self) -> bool {
        matches!(self, Self::Seal(_) | Self::Open(_))
    }

    /// The number of ports.
    pub fn ports(self) -> u16 {
        match self {
            Self::Endpoints(count) => count,
            _ => 2 + self.peers(),
        }
    }

    /// Where the port that is a tunnel leads through, if the network has one.
    pub fn through(self, port: PortId) -> Option<PortId> {
        (self.peers() > 0 && port >= overlay::TUNNEL).then_some(overlay::UNDERLAY)
    }

    /// Its tables, made without a configuration: they have no idle services and no host port.
    pub fn tables(self) -> Tables {
        let mut tables = Tables::new(SEEDS[0]);
        for number in 0..self.ports() {
            *tables.ports.row_mut(usize::from(number)) = self.port_row(number);
            if matches!(self, Self::Endpoints(_) | Self::Ruled(_) | Self::Clients(_))
                && let Some(key) = Key::new(SEGMENT, mac(number.into()))
            {
                tables.stations.insert(key, PortId(number));
            }
        }
        *tables.segments.row_mut(SEGMENT.index()) = Segment {
            gateway: Some(Arc::new(Identity::new(GATEWAY_MAC, [IpAddr::V4(GATEWAY)]))),
            ageing: AGEING_SECONDS,
            host: None,
            members: Arc::new((0..self.ports()).map(PortId).collect()),
            services: matches!(self, Self::Clients(_)).then(clients::services),
            ..Segment::default()
        };
        if let Some(remote) = self.remote() {
            overlay::fill(&mut tables, remote, self.peers());
        }
        if self.is_sealed() {
            overlay::seal(&mut tables, self.peers());
        }
        tables
    }

    /// The connections that there are, if there is a service.
    ///
    /// # Errors
    ///
    /// [`Error`](enum@Error) when there is no memory.
    pub fn connections(self, frames: Frames) -> Result<Option<Arc<Table>>, Error> {
        self.connections_in(SEGMENT, frames)
    }

    pub(super) fn connections_in(
        self,
        segment: SegmentId,
        frames: Frames,
    ) -> Result<Option<Arc<Table>>, Error> {
        let Self::Clients(count) = self else { return Ok(None) };
        let known = if frames == Frames::Syn { 0 } else { count };
        clients::table(segment, count, known).map(|table| Some(Arc::new(table)))
    }

    /// A learned FDB in which every station that is to be learned has been.
    ///
    /// # Errors
    ///
    /// [`Error`](enum@Error) when there is no memory.
    pub fn fdb(self) -> Result<Arc<fdb::Table>, Error> {
        self.fdb_in(&Topology::of(self))
    }

    pub(super) fn fdb_in(self, topology: &Topology) -> Result<Arc<fdb::Table>, Error> {
        let table = empty_fdb(FDB_LINES)?;
        if let Self::Learned(count) | Self::Trunks(count) = self {
            learn_in(&table, count, (topology.segment, &topology.ports));
            // As the daemon does with a table in use.
            table.collapse(usize::MAX);
        }
        Ok(Arc::new(table))
    }

    /// The tag that frames have when they come in by a port, if they do.
    pub fn tag(self, port: PortId) -> Option<Tag> {
        let vid = VIDS.get(port.index()).filter(|_| matches!(self, Self::Trunks(_)));
        vid.map(|&vid| Tag::new(vid, Marking::NONE))
    }

    /// What is at a port.
    fn role(self, number: u16) -> Role {
        match self {
            Self::Endpoints(_) | Self::Ruled(_) | Self::Learned(_) | Self::Clients(_) => {
                Role::Endpoint(SEGMENT)
            }
            Self::Trunks(_) => {
                let trunk = Trunk::default();
                let vid = VIDS[usize::from(number)];
                let trunk = trunk.with(SEGMENT, Tagging::Tagged(vid)).unwrap_or_default();
                Role::Trunk(Arc::new(trunk))
            }
            _ => overlay::role(PortId(number)),
        }
    }

    fn port_row(self, number: u16) -> Port {
        let station = u32::from(number);
        let addresses = [IpAddr::V4(ipv4(station)), IpAddr::V6(ipv6(station))];
        // Clients come by a router.
        let is_backend = matches!(self, Self::Clients(_)) && number == 1;
        let is_only = self.remote().is_some() && number == 0;
        let is_configured = matches!(self, Self::Endpoints(_) | Self::Ruled(_));
        let endpoint = is_configured || is_backend || is_only;
        let learns = matches!(self, Self::Learned(_) | Self::Trunks(_));
        let tunnel = self.through(PortId(number)).is_some();
        Port {
            role: self.role(number),
            identity: endpoint.then(|| Arc::new(Identity::new(mac(station), addresses))),
            learns,
            bars: if tunnel { Bars::PEER } else { Bars::NONE },
            mac_limit: u32::MAX,
            policy: if let Self::Ruled(count) = self { Some(policy(count)) } else { None },
            ..Port::default()
        }
    }
}

/// So many rules: hosts that nobody is to talk with, and then everybody.
fn policy(count: u32) -> Arc<Policy> {
    let any =
        Rule { allows: true, direction: None, protocol: None, from: None, to: None, ports: None };
    let host = |number| Some(Ranges::new([(Ipv4Addr::from((192 << 24) + 2 * number).into(), 32)]));
    let denied = (1..count).map(|number| Rule { allows: false, to: host(number), ..any.clone() });
    let rules = Rules::new(denied.chain([any.clone()]).collect());
    Arc::new(Policy { rules: Some(Arc::new(rules)), marking: None })
}

/// An empty FDB of `lines` lines.
///
/// # Errors
///
/// [`Error`](enum@Error) when there is no memory.
pub fn empty_fdb(lines: usize) -> Result<fdb::Table, Error> {
    let lines = SharedLines::create("heddle-perf-fdb", fdb::LAYOUT, lines)?;
    Ok(fdb::Table::new(lines, usize::from(u16::MAX), [SEEDS[1], SEEDS[2]])?)
}

/// Learns stations 0 to `count`, in turn behind the two ports.
pub fn learn(table: &fdb::Table, count: u32) {
    learn_in(table, count, (SEGMENT, &[PortId(0), PortId(1)]));
}

fn learn_in(table: &fdb::Table, count: u32, (segment, ports): (SegmentId, &[PortId])) {
    for (station, &port) in (0..count).zip(ports.iter().cycle()) {
        if let Some(key) = Key::new(segment, mac(station)) {
            // Where both buckets are full, frames to the station are flooded, as they would be.
            let _ = table.learn(key, Entry { port, generation: GENERATION }, Tick(0), u32::MAX);
        }
    }
}

/// The VLANs of the two trunks.
pub(super) const VIDS: [Vid; 2] = match (Vid::new(67), Vid::new(257)) {
    (Some(first), Some(second)) => [first, second],
    _ => unreachable!(),
};

const GENERATION: PortGeneration = PortGeneration::FIRST;

/// The gateway's station address.
pub const GATEWAY_MAC: MacAddr = MacAddr([0x02, 0x42, 0xff, 0, 0, 1]);

/// The gateway's address.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 255, 255, 254);

/// The address of a station: unicast, locally administered, otherwise as good as random and never
/// that of another station. Computed, so that making frames reads no table.
#[inline]
pub fn mac(station: u32) -> MacAddr {
    // Multiplication by an odd number permutes the 32 bits below; the upper ones are those of
    // the gateway's prefix but one.
    let scrambled = station.wrapping_mul(0x9e37_79b1);
    MacAddr::from_u64(0x0242_0000_0000 | u64::from(scrambled ^ scrambled >> 15))
}

/// The IPv4 address of a station, in 10.0.0.0/8.
#[inline]
pub fn ipv4(station: u32) -> Ipv4Addr {
    Ipv4Addr::from((10 << 24) + 1 + station)
}

/// The IPv6 address of a station, in fd00:9::/64.
#[inline]
pub fn ipv6(station: u32) -> Ipv6Addr {
    Ipv6Addr::from((0xfd00_0009_u128 << 96) + 1 + u128::from(station))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn stations_have_addresses_of_their_own() {
        let macs: HashSet<_> = (0..100_003).map(mac).collect();
        assert_eq!(macs.len(), 100_003);
        assert!(macs.iter().all(|mac| !mac.is_group()) && !macs.contains(&GATEWAY_MAC));
    }

    #[test]
    fn names_are_unique() {
        let names: HashSet<_> = Workload::all().map(|workload| workload.name).collect();
        assert_eq!(names.len(), ALL.len() + VARIANTS.len());
        assert!(matches!(Workload::named("none"), Err(Error::UnknownWorkload(_))));
    }

    #[test]
    fn every_learned_station_is_known() {
        let network = Network::Learned(1003);
        let table = network.fdb().unwrap();
        assert_eq!(table.len(), 1003);
        assert_eq!(network.tables().ports.iter().filter(|port| port.learns).count(), 2);
    }
}
