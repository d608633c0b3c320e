//! A workload's forwarding tables, and the IDs that its network and ports have in those tables.

use std::io;
use std::sync::OnceLock;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use pipelines::tables::fdb::Key;
use pipelines::tables::{Role, Tables};

use super::workload::{GATEWAY, GATEWAY_MAC, Network, SEEDS, SEGMENT, Workload, mac};
use super::{Error, configuration, overlay};

/// A function that compiles a configuration file's text and a hash seed into forwarding tables. It
/// assumes an underlay with jumbo frames.
pub type Compiler = fn(&str, u64) -> io::Result<Tables>;

static CONFIG_COMPILER: OnceLock<Compiler> = OnceLock::new();

/// Sets the configuration compiler that builds the benchmarks' tables. The daemon passes its own,
/// because this crate cannot depend on it; the default is [`Network::tables`]. Only the first call
/// has an effect.
pub fn set_compiler(compiler: Compiler) {
    CONFIG_COMPILER.get_or_init(|| compiler);
}

#[derive(Clone)]
pub(super) struct Topology {
    pub(super) segment: SegmentId,
    pub(super) gateway_mac: MacAddr,
    /// The port IDs in the tables, indexed by the workload's port numbers.
    pub(super) ports: Vec<PortId>,
    /// Whether both trunks use the same VLAN ID for the segment.
    pub(super) has_one_vlan: bool,
}

impl Topology {
    /// The network and port IDs in the tables that [`Network::tables`] builds.
    pub(super) fn default_for(network: Network) -> Self {
        let ports = (0..network.ports()).map(PortId).collect();
        Self { segment: SEGMENT, gateway_mac: GATEWAY_MAC, ports, has_one_vlan: false }
    }

    pub(super) fn build(workload: &Workload) -> Result<(Self, Tables), Error> {
        let network = workload.network;
        let Some(compile) = CONFIG_COMPILER.get() else {
            return Ok((Self::default_for(network), network.tables()));
        };
        let to_error =
            |source| Error::System { call: "compiling the workload's configuration", source };
        let mut tables =
            compile(&configuration::config_toml(workload), SEEDS[0]).map_err(to_error)?;
        let topology = Self::from_tables(network, &tables);
        let topology = topology.ok_or_else(|| to_error(io::Error::other("a port is missing")))?;
        if network.is_sealed() {
            // The ESP keys are not in the configuration file, so they are installed here.
            let peers = (0..).map(PortId).zip(&topology.ports).skip(overlay::TUNNEL.index());
            peers.for_each(|(number, port)| overlay::encrypt_peer(&mut tables, number, *port));
        }
        if let Network::Clients(_) = network {
            // The clients are behind a router, so their port needs anti-spoofing off. The
            // configuration file has that setting only per network.
            tables.ports.row_mut(topology.ports[0].index()).identity = None;
        }
        Ok((topology, tables))
    }

    fn from_tables(network: Network, tables: &Tables) -> Option<Self> {
        let (segment, gateway_mac) = (0..).zip(tables.segments.iter()).find_map(|(id, row)| {
            let gateway = row.gateway.as_ref().filter(|identity| identity.owns(GATEWAY.into()))?;
            Some((SegmentId(id), gateway.mac))
        })?;
        // Collect the trunk and underlay ports, in the order of their port IDs.
        let mut uplinks = (0..).zip(tables.ports.iter()).filter_map(|(id, row)| {
            matches!(row.role, Role::Trunk(_) | Role::Underlay(_)).then_some(PortId(id))
        });
        let find_port = |port: PortId| match configuration::endpoint_at(network, port) {
            Some(endpoint) => tables.static_macs.find(Key::new(segment, mac(endpoint))?),
            None if port >= overlay::TUNNEL => tables.peers.find(overlay::peer_ip(port.0).into()),
            None => uplinks.next(),
        };
        let ports = (0..network.ports()).map(PortId).map(find_port).collect::<Option<_>>()?;
        Some(Self { segment, gateway_mac, ports, has_one_vlan: true })
    }
}
