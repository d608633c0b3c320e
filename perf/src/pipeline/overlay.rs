//! The tables and encapsulated frames of [`Network::Encap`](super::workload::Network::Encap) and
//! the other VXLAN and ESP workloads: one local endpoint, the rest on peers.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use dataplane::aead::{Cipher, Key};
use dataplane::ids::{MacAddr, PortId, Spi, Vni};
use dataplane::memory::Packet;
use pipelines::packet::outer::{Ends, PerPacket, Template};
use pipelines::tables::maps::Neighbor;
use pipelines::tables::sa::{Inbound, IvPrefix, Outbound, OutboundSet};
use pipelines::tables::tunnels::{Network, Tunnel, Underlay};
use pipelines::tables::{Role, Tables, Unknown};

use super::workload::{self, Network as WorkloadNetwork, SEGMENT};

/// The port of the underlay.
pub const UNDERLAY: PortId = PortId(1);

/// The tunnel port of the first peer. Further peers have consecutive port IDs.
pub const TUNNEL: PortId = PortId(2);

pub(crate) const LOCAL_VTEP: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 255, 254));
/// The base address of the peers. A peer's address is this plus its port ID.
const PEER_BASE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
pub(crate) const OUTER_MACS: [MacAddr; 2] =
    [MacAddr([2, 0x42, 0xfe, 0, 0, 11]), MacAddr([2, 0x42, 0xfe, 0, 0, 12])];
const VXLAN_PORT: u16 = 4789;
pub(crate) const VNI: Vni = Vni::new(4097).unwrap();
const LOCAL_UNDERLAY: Underlay =
    Underlay { id: UNDERLAY, address: LOCAL_VTEP, port: VXLAN_PORT, checksum: false };

/// The role of a port: the endpoint, the underlay or a peer's tunnel.
pub fn role(port: PortId) -> Role {
    let underlay = Arc::new(LOCAL_UNDERLAY);
    match port {
        UNDERLAY => Role::Underlay(underlay),
        PortId(peer) if port >= TUNNEL => {
            let next_hops = Vec::from_iter(outer_headers(LOCAL_VTEP, peer_ip(peer), OUTER_MACS));
            let networks = vec![Network { segment: SEGMENT, vni: VNI, encrypted: false }];
            let alias = pipelines::tables::host::alias(peer_ip(peer).into(), true);
            let tunnel = Tunnel {
                underlay,
                networks,
                hops: next_hops,
                sealing: None,
                clear_mtu: None,
                alias,
            };
            Role::Tunnel(Arc::new(tunnel))
        }
        _ => Role::Endpoint(SEGMENT),
    }
}

pub(crate) fn peer_ip(port: u16) -> IpAddr {
    IpAddr::V4(Ipv4Addr::from(u32::from(PEER_BASE) + u32::from(port)))
}

/// Adds an overlay's MAC, neighbour and peer entries. Endpoint 0 is local, and `remote` further
/// ones are spread over the peers.
pub fn fill(tables: &mut Tables, remote: u32, peers: u16) {
    let mut tunnels = (TUNNEL.0..TUNNEL.0 + peers).map(PortId).cycle();
    for endpoint in 0..=remote {
        let port = if endpoint == 0 { Some(PortId(0)) } else { tunnels.next() };
        if let Some(port) = port {
            workload::insert_mac(tables, endpoint, port);
        }
        let address = IpAddr::V4(workload::ipv4(endpoint)).into();
        tables.neighbors.insert(Neighbor { segment: SEGMENT, address }, workload::mac(endpoint));
    }
    let tunnels = tunnels.take(peers.into());
    tunnels.clone().for_each(|port| tables.peers.insert(peer_ip(port.0).into(), port));
    tables.vnis.insert(Some(VNI), SEGMENT);
    let row = tables.segments.row_mut(SEGMENT.index());
    row.members = Arc::new([PortId(0)].into_iter().chain(tunnels).collect());
    (row.guarded, row.unknown_neighbor) = (true, Some(Unknown::Flood));
}

/// Enables encryption with every peer, in both directions and for each of [`WORKERS`].
pub fn seal(tables: &mut Tables, peers: u16) {
    (TUNNEL.0..TUNNEL.0 + peers).map(PortId).for_each(|port| encrypt_peer(tables, port, port));
}

/// Enables ESP for the peer at `port`. The keys derive from `number`, the port's ID in the
/// workload's own numbering.
pub(super) fn encrypt_peer(tables: &mut Tables, number: PortId, port: PortId) {
    if let Role::Tunnel(tunnel) = &mut tables.ports.row_mut(port.index()).role {
        let tunnel = Arc::make_mut(tunnel);
        tunnel.networks.iter_mut().for_each(|network| network.encrypted = true);
        let outbound = (0..WORKERS).filter_map(|worker| outbound_sa(number, worker));
        tunnel.sealing = Some(Arc::new(OutboundSet::new(outbound)));
    }
    for (spi, key) in (0..WORKERS).filter_map(|worker| spi_and_key(number, worker)) {
        tables.inbound.insert(Arc::new(Inbound::new(spi, key, port)));
    }
}

/// The maximum number of workers.
pub const WORKERS: u8 = 2;

/// A worker's SA for the peer at a port. The same key serves both directions.
fn outbound_sa(port: PortId, worker: u8) -> Option<Outbound> {
    let (spi, key) = spi_and_key(port, worker)?;
    Some(Outbound::negotiated(spi, key))
}

fn spi_and_key(port: PortId, worker: u8) -> Option<(Spi, Key)> {
    let spi = spi(port, worker);
    Some((Spi::new(spi)?, Key::new(Cipher::Aes128Gcm, &aes_key(spi), SALT).ok()?))
}

pub(crate) fn spi(port: PortId, worker: u8) -> u32 {
    0x6865_0000 | u32::from(port.0) << 4 | u32::from(worker)
}

pub(crate) fn aes_key(spi: u32) -> [u8; 16] {
    zerocopy::transmute!([spi.to_be_bytes(); 4])
}

pub(crate) const SALT: [u8; 4] = [0x25, 0x70, 0x67, 0x25];

/// Encapsulates frames as a peer would.
pub struct PeerEncapsulator {
    headers: Template,
    /// Each peer's outbound SA; empty without encryption.
    sas: Vec<Outbound>,
}

impl PeerEncapsulator {
    /// Creates the encapsulator for one worker; `None` if the network's frames do not come from
    /// peers.
    pub fn new(network: WorkloadNetwork, worker: u8) -> Option<Self> {
        let headers = outer_headers(peer_ip(TUNNEL.0), LOCAL_VTEP, [OUTER_MACS[1], OUTER_MACS[0]])?;
        let ports = (0..network.ports()).map(PortId).filter(|port| *port >= TUNNEL);
        let sas = ports.filter_map(|port| outbound_sa(port, worker));
        let sas = if network.is_sealed() { sas.collect() } else { Vec::new() };
        network.is_from_peer().then_some(Self { headers, sas })
    }

    /// Switches to 32-bit sequence numbers.
    pub(crate) fn without_esn(self) -> Self {
        Self { sas: self.sas.into_iter().map(Outbound::short).collect(), ..self }
    }

    /// Encapsulates a frame as if it were sent by the peer that hosts `endpoint`. Returns `None` if
    /// the buffer has no room.
    pub fn wrap(&self, endpoint: u32, packet: &mut Packet) -> Option<()> {
        // The source port is per flow, and all frames of an endpoint are one flow here.
        let source_port = 0xc000 | u16::try_from(endpoint & 0x3fff).ok()?;
        let outer_fields = PerPacket { vni: VNI, class: 0, source_port, checksum: false };
        if self.sas.is_empty() {
            return self.headers.write(packet, outer_fields, 0);
        }
        let sa = self.sas.get(usize::try_from(endpoint).ok()?.checked_sub(1)?)?;
        self.headers.write(packet, outer_fields, sa.gap(&LOCAL_UNDERLAY))?;
        pipelines::ipsec::wrap(sa, IvPrefix::new(0), &LOCAL_UNDERLAY, packet).ok()?;
        pipelines::ipsec::encrypt(sa, &LOCAL_UNDERLAY, packet);
        Some(())
    }
}

fn outer_headers(source: IpAddr, destination: IpAddr, macs: [MacAddr; 2]) -> Option<Template> {
    Template::new(&Ends { macs: macs.into(), source, destination, port: VXLAN_PORT })
}
