//! `show connections`: the conntrack table, with connections to services and to external hosts.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use config::service::protocol_name;
use dataplane::wire::protocol;
use pipelines::tables::conntrack::Phase;
use pipelines::tables::maps::Neighbor;
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::Table;

/// The body of `/v1/connections`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// The connections, unsorted.
    pub connections: Vec<Connection>,
    /// Number of connections beyond the limit.
    pub omitted: usize,
    /// Capacity of the connection table.
    pub capacity: usize,
    /// The clients with the most connections, in descending order.
    #[serde(default)]
    pub clients: Vec<Client>,
}

/// A client and its connection count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Client {
    /// The client's network.
    pub network: String,
    /// The client's address.
    pub address: IpAddr,
    /// Number of connections.
    pub connections: usize,
}

const MAX_TOP_CLIENTS: usize = 10;

/// One connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Connection {
    /// The connection's network.
    pub network: String,
    /// `tcp` or `udp`; `icmp` for echo requests to external hosts.
    pub protocol: String,
    /// The initiator's address and port.
    pub client: SocketAddr,
    /// The service address that the client uses; for an outbound connection, the client's address
    /// after SNAT.
    pub service: SocketAddr,
    /// The responder's address and port.
    pub backend: SocketAddr,
    /// The connection's state.
    pub state: String,
}

impl View {
    /// Builds the view, with at most `limit` connections.
    pub fn of(switch: &Switch, limit: usize) -> Self {
        let table = switch.plane.connections();
        let now = switch.plane.now().tick();
        let network_names = switch.inventory.objects().segments();
        let tables = switch.plane.tables();
        let to_row = |(entry, phase): (pipelines::tables::conntrack::Connection, Phase)| {
            // For a connection to an external host, conntrack stores client and backend swapped.
            let (client, backend) = match tables.is_reversed(&entry) {
                true => (entry.backend, entry.client),
                false => (entry.client, entry.backend),
            };
            Connection {
                network: network_names.get(&entry.segment).cloned().unwrap_or_default(),
                protocol: protocol_label(entry.protocol).to_owned(),
                client: client.into(),
                service: entry.service.into(),
                backend: backend.into(),
                state: state_label(phase).to_owned(),
            }
        };
        let mut connections = Vec::new();
        let mut omitted = 0;
        let mut client_counts: HashMap<Neighbor, usize> = HashMap::new();
        for entry in table.iter(now) {
            *client_counts.entry(tables.client_of(&entry.0)).or_default() += 1;
            if connections.len() < limit {
                connections.push(to_row(entry));
            } else {
                omitted += 1;
            }
        }
        let to_client_row = |(client, connections): (Neighbor, usize)| Client {
            network: network_names.get(&client.segment).cloned().unwrap_or_default(),
            address: client.address.into(),
            connections,
        };
        let mut clients: Vec<_> = client_counts.into_iter().map(to_client_row).collect();
        clients.sort_unstable_by(|a, b| {
            (b.connections, &a.network, a.address).cmp(&(a.connections, &b.network, b.address))
        });
        clients.truncate(MAX_TOP_CLIENTS);
        Self { connections, omitted, capacity: table.capacity(), clients }
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        let table = Table::builder(&self.connections, "no connections")
            .left("network", |entry| &entry.network)
            .left("protocol", |entry| &entry.protocol)
            .left("client", |entry| entry.client)
            .left("service", |entry| entry.service)
            .left("backend", |entry| entry.backend)
            .left("state", |entry| &entry.state)
            .build();
        let mut text = table.to_string();
        if self.omitted > 0 {
            text += &format!("and {} more\n", self.omitted);
        }
        if self.clients.len() > 1 {
            text += "top clients:\n";
            for Client { network, address, connections } in &self.clients {
                text += &format!("  {connections}  {address} in {network}\n");
            }
        }
        text
    }
}

pub(crate) fn protocol_label(protocol: u8) -> &'static str {
    match protocol {
        protocol::ICMP | protocol::ICMPV6 => "icmp",
        other => protocol_name(other),
    }
}

pub(crate) const fn state_label(phase: Phase) -> &'static str {
    match phase {
        Phase::Vacant | Phase::Filling => "-",
        Phase::Opening | Phase::SynAckSent | Phase::SynAckRepeated | Phase::FinSynAckRepeated => {
            "opening"
        }
        Phase::Open => "open",
        Phase::ClientFin | Phase::BackendFin => "half closed",
        Phase::Closing | Phase::ClientReset | Phase::BackendReset => "closing",
    }
}
