//! `show ports`: every port with its device, I/O backend, state and traffic counters.

use std::sync::Arc;

use model::Origin;
use model::objects::{Model, Network};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::Switch;
use switch::plane::{Device, LinkFault, PortOwner, VhostUserStatus, sum};

use super::table::{Table, or_dash};

/// The body of `/v1/ports`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct View {
    /// The ports, sorted by network and name.
    pub ports: Vec<Port>,
}

/// One port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Port {
    /// The name of the endpoint or parent device.
    pub name: String,
    /// The port's network; for a parent device, all of its networks.
    pub network: String,
    /// `file` or `api`; `network` for a parent device.
    pub origin: String,
    /// `tap`, `veth`, `device`, `guest`, `host`, `memory` or `pcap`, `uplink` or `underlay`.
    pub kind: String,
    /// The I/O backend and the reason for it, where there is a choice.
    pub io: Option<String>,
    /// The device's current name in its namespace.
    pub device: Option<String>,
    /// The namespace's name or path; null for heddle's own namespace.
    pub netns: Option<String>,
    /// The MAC address; for an uplink, that of the host's device.
    pub mac: String,
    /// Addresses with prefix lengths.
    pub addresses: Vec<String>,
    /// Whether the port forwards frames.
    pub state: State,
    /// Why the port is waiting, or a problem with its device. For a guest, it is null only while
    /// that is attached, reads its frames and is on this host.
    pub reason: Option<String>,
    /// Frames received. A GSO packet counts as one.
    pub rx_packets: u64,
    /// Bytes received, excluding FCS.
    pub rx_bytes: u64,
    /// Frames transmitted.
    pub tx_packets: u64,
    /// Bytes transmitted.
    pub tx_bytes: u64,
    /// Frames received on this port and dropped.
    pub drops: u64,
}

/// The state of a port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The port forwards frames.
    Serving,
    /// The container or device does not exist.
    #[default]
    Waiting,
}

impl View {
    /// Builds the view from the switch's current state.
    pub fn of(switch: &Switch) -> Self {
        Self { ports: switch.ports.iter().map(|(_, port)| port_row(switch, port)).collect() }
            .sorted()
    }

    pub(super) fn sorted(mut self) -> Self {
        self.ports.sort_by(|a, b| (&a.network, &a.name).cmp(&(&b.network, &b.name)));
        self
    }

    /// Formats the view for the terminal.
    pub fn table(&self) -> Table {
        Table::builder(&self.ports, "no ports")
            .left("port", |port| &port.name)
            .left("network", |port| &port.network)
            .left("origin", |port| &port.origin)
            .left("device", Port::device_cell)
            .left("mac", |port| &port.mac)
            .left("addresses", |port| or_dash(Some(port.addresses.join(" "))))
            .count("rx packets", |port| port.rx_packets)
            .count("rx bytes", |port| port.rx_bytes)
            .count("tx packets", |port| port.tx_packets)
            .count("tx bytes", |port| port.tx_bytes)
            .count("drops", |port| port.drops)
            .left("state", Port::state_cell)
            .left("i/o", |port| or_dash(port.io.as_ref()))
            .details(&["origin", "device", "mac", "rx bytes", "tx bytes", "i/o"])
            .internal_if(|port| super::is_internal(&port.name) && port.state == State::Serving)
            .build()
    }
}

impl Port {
    fn device_cell(&self) -> String {
        match (&self.device, &self.netns) {
            (Some(device), Some(netns)) => format!("{device} in {netns}"),
            (Some(device), None) => device.clone(),
            (None, _) => self.kind.clone(),
        }
    }

    fn state_cell(&self) -> String {
        match (self.state, &self.reason) {
            (State::Serving, reason) if self.kind == config::PortConfig::GUEST_KIND => {
                reason.as_deref().unwrap_or("guest attached").to_owned()
            }
            (State::Serving, None) => "up".to_owned(),
            (State::Serving, Some(reason)) => format!("up, but {reason}"),
            (State::Waiting, None) => "waiting".to_owned(),
            (State::Waiting, Some(reason)) => format!("waiting: {reason}"),
        }
    }
}

pub(super) fn origin(origin: Origin) -> String {
    match origin {
        Origin::File => "file",
        Origin::Api => "api",
        Origin::Cluster => "cluster",
    }
    .to_owned()
}

fn port_row(switch: &Switch, port: &switch::plane::Port) -> Port {
    let (state, reason) = match &port.device {
        Device::Waiting { reason, .. } => (State::Waiting, Some(reason.clone())),
        Device::Tap { .. } | Device::Socket { .. } | Device::Memory(_) => {
            (State::Serving, problem_of(switch, port))
        }
    };
    let (io, mac) = match &port.device {
        Device::Socket { drive, link, .. } => (Some(drive.to_string()), link.mac.to_string()),
        _ => (port.vhost_user_status().as_ref().map(describe_vhost_user), String::new()),
    };
    let row = Port {
        name: port.label(switch.inventory.objects()),
        network: network_names(port.owner(), switch.inventory.objects()),
        device: port.device_name(),
        state,
        reason,
        io,
        mac,
        rx_packets: sum(&port.counters, |c| c.rx_packets.read()),
        rx_bytes: sum(&port.counters, |c| c.rx_bytes.read()),
        tx_packets: sum(&port.counters, |c| c.tx_packets.read()),
        tx_bytes: sum(&port.counters, |c| c.tx_bytes.read()),
        drops: sum(&port.counters, |c| c.drops.total()),
        ..Port::default()
    };
    let model = switch.inventory.objects();
    let as_uplink = |row| Port { origin: "network".to_owned(), kind: "uplink".to_owned(), ..row };
    match port.owner() {
        // The names differ only for heddle's port in a Linux bridge, which is shown as an uplink.
        PortOwner::Endpoint(endpoint) if row.name != endpoint.spec.name => {
            as_uplink(Port { mac: endpoint.mac.to_string(), ..row })
        }
        PortOwner::Endpoint(endpoint) => Port {
            origin: origin(endpoint.origin),
            kind: endpoint.spec.kind().to_owned(),
            netns: endpoint.spec.device.netns().map(ToString::to_string),
            mac: model
                .guest(&endpoint.spec.name)
                .map_or(endpoint.mac, |guest| guest.mac)
                .to_string(),
            addresses: (endpoint.addresses.iter().map(ToString::to_string))
                .chain(model.learned_addresses(&endpoint.spec.name).map(|ip| format!("{ip}/128")))
                .collect(),
            ..row
        },
        PortOwner::Underlay(underlay) => {
            let address = Some(underlay.address).filter(|address| !address.is_unspecified());
            let addresses = address.iter().map(ToString::to_string).collect();
            Port { origin: origin(Origin::File), kind: "underlay".to_owned(), addresses, ..row }
        }
        _ => as_uplink(row),
    }
}

fn describe_vhost_user(status: &VhostUserStatus) -> String {
    match status.queues {
        0 | 1 => "vhost-user".to_owned(),
        queues => format!("vhost-user, {queues} queues"),
    }
}

/// Why an open port does not forward everything.
fn problem_of(switch: &Switch, port: &switch::plane::Port) -> Option<String> {
    if let Some((_, other)) =
        switch.lans.loops().iter().find(|(blocked, _)| *blocked == port.name())
    {
        return Some(format!("blocked: it forms a loop with {other}"));
    }
    let Some(guest) = switch.inventory.objects().guest(port.name()) else {
        let link_fault = port.link_fault().map(|fault| fault.to_string());
        return link_fault.or_else(|| port.mtu_mismatch.as_ref().map(ToString::to_string));
    };
    if let Some(status) = port.vhost_user_status() {
        if let Some(problem) = status.problem {
            return Some(format!("stopped: {problem}"));
        }
        if status.lacks_memory {
            return Some("no guest attached: its memory is not shared".to_owned());
        }
    }
    match (guest.is_standby, port.link_fault()) {
        (false, fault) => fault.map(|fault| fault.to_string()),
        (true, Some(LinkFault::NoGuest)) => Some("standby, no guest attached".to_owned()),
        (true, _) => Some("standby, guest attached".to_owned()),
    }
}

/// The network of a port, or all networks of an uplink.
pub(crate) fn network_names(owner: &PortOwner, model: &Model) -> String {
    match owner {
        PortOwner::Endpoint(endpoint) => endpoint.spec.network.clone(),
        PortOwner::Uplink(uplink) => {
            let uses_uplink = |network: &&Arc<Network>| {
                network.spec.parent.as_ref().is_some_and(|parent| parent.device == uplink.device)
            };
            let names = model.networks.values().filter(uses_uplink).map(|n| &*n.spec.name);
            names.collect::<Vec<_>>().join(" ")
        }
        _ => String::new(),
    }
}
