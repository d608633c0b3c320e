//! `show flows`: the flows that the kernel forwards without the workers.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use config::service::protocol_name;
use dataplane::flows::{self, Decision, Entry, Fields};
use serde::{Deserialize, Serialize};
use switch::Switch;

use super::table::Table;

/// The body of `/v1/flows`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// Flows in no particular order, up to the limit.
    pub flows: Vec<Flow>,
    /// The number of all offloaded flows.
    pub total: usize,
    /// The most that there can be.
    pub capacity: usize,
    /// The ports whose flows can be offloaded.
    pub ports: Vec<String>,
    /// Why no flow is offloaded, if offload is off or the kernel lacks a feature.
    pub unavailable: Option<String>,
}

/// One direction of an offloaded flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Flow {
    /// The port or peer from which its packets arrive.
    pub from: String,
    /// The port or peer to which they leave.
    pub to: String,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// Their source and destination on arrival.
    pub matched: [FlowEnd; 2],
    /// Their source and destination after NAT, if there is any.
    pub translated: Option<[FlowEnd; 2]>,
    /// Packets that the kernel has forwarded.
    pub packets: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// A source or destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct FlowEnd {
    /// The IP address.
    pub address: IpAddr,
    /// The port; null for any port.
    pub port: Option<u16>,
}

impl View {
    /// Builds the view, with at most `limit` flows.
    pub fn of(switch: &Switch, limit: usize) -> Self {
        let unavailable =
            switch.plane.port_resources().offload().unavailable_reason().map(str::to_owned);
        let (flows, ports) = Default::default();
        let mut view = Self { flows, total: 0, capacity: flows::SLOTS, ports, unavailable };
        let Some(sweeper) = switch.plane.offloaded() else { return view };
        view.capacity = sweeper.table().capacity();
        let devices = sweeper.devices();
        let tables = switch.plane.tables();
        let ports: HashMap<_, _> = switch.inventory.objects().ports().collect();
        let name_of_port = |port| ports.get(&port).map(|name| (*name).to_owned());
        let port_name = |fields: &Fields| name_of_port(devices.end(&tables, fields)?.0);
        let rows = devices.rows().iter().filter_map(|row| devices.open(&tables, row.port).ok());
        view.ports = rows.filter_map(|row| name_of_port(row.port)).collect();
        let live_flows = || {
            sweeper.table().entries().filter(|entry| entry.is_live() && !entry.is_service_lookup())
        };
        view.total = live_flows().count();
        view.flows = live_flows()
            .filter_map(|entry| Flow::from_entry(entry, port_name))
            .take(limit)
            .collect();
        view
    }

    /// Formats the view for the terminal.
    pub fn text(&self) -> String {
        if let Some(reason) = &self.unavailable {
            return format!("no flows are offloaded: {reason}\n");
        }
        let table = Table::builder(&self.flows, "no flows")
            .left("from", |flow| super::port_cell(&flow.from))
            .left("to", |flow| super::port_cell(&flow.to))
            .left("protocol", |flow| &flow.protocol)
            .left("flow", |flow| format_src_dst(flow.matched))
            .left("translated", |flow| flow.translated.map(format_src_dst).unwrap_or_default())
            .right("packets", |flow| flow.packets)
            .right("bytes", |flow| flow.bytes)
            .build();
        let hint = if self.total > self.flows.len() { "; raise --limit to show all" } else { "" };
        let total = self.total;
        let capacity = self.capacity;
        let ports = self.ports.len();
        format!("{table}\n{total} of {capacity} flows, {ports} ports with offload{hint}\n")
    }
}

impl Flow {
    fn from_entry(entry: Entry<'_>, name: impl Fn(&Fields) -> Option<String>) -> Option<Self> {
        let decision @ Decision { matched, result, .. } = entry.decision();
        let to_flow_end = |socket: SocketAddr| FlowEnd {
            address: socket.ip(),
            port: (socket.port() != 0).then_some(socket.port()),
        };
        Some(Self {
            from: name(&matched)?,
            to: name(&result)?,
            protocol: protocol_name(matched.protocol).to_owned(),
            matched: matched.sockets().map(to_flow_end),
            translated: decision.translates().then(|| result.sockets().map(to_flow_end)),
            packets: entry.metadata().packets.load(Relaxed),
            bytes: entry.metadata().bytes.load(Relaxed),
        })
    }
}

fn format_src_dst(ends: [FlowEnd; 2]) -> String {
    let format_addr = |FlowEnd { address, port }| {
        port.map_or_else(|| address.to_string(), |port| SocketAddr::new(address, port).to_string())
    };
    ends.map(format_addr).join(" > ")
}
