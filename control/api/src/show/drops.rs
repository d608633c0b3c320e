//! `show drops`: drop counts by reason, with the ports that have the most.

use dataplane::drops::Reason;
use serde::{Deserialize, Serialize};
use switch::Switch;
use switch::plane::sum;

use super::table::Table;

/// The body of `/v1/drops`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// All drop reasons, most frequent first.
    pub drops: Vec<Drop>,
}

/// One drop reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Drop {
    /// The reason's stable name.
    pub reason: String,
    /// Frames dropped for this reason, summed over all current ports.
    pub count: u64,
    /// The ingress ports and peers with the most drops. A gateway entry stands for heddle's host
    /// stack.
    pub ports: Vec<AtPort>,
    /// What the reason means and what to check.
    pub sentence: String,
}

/// One port's drops for a reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct AtPort {
    /// The port's name.
    pub port: String,
    /// Number of drops.
    pub count: u64,
}

const MAX_PORTS_PER_REASON: usize = 3;

impl View {
    /// Builds the view from the switch's current counters.
    pub fn of(switch: &Switch) -> Self {
        let drops = pipelines::drops::explanations().map(|explanation| {
            let (count, ports) = count_by_port(switch, explanation.reason);
            let reason = explanation.symbol.to_owned();
            Drop { reason, count, ports, sentence: explanation.sentence.to_owned() }
        });
        let mut drops: Vec<Drop> = drops.collect();
        // The sort is stable, so reasons with equal counts keep their order.
        drops.sort_by_key(|drop| std::cmp::Reverse(drop.count));
        Self { drops }
    }

    /// Formats the reasons with a non-zero count for the terminal.
    pub fn table(&self) -> Table {
        let format_entry =
            |entry: &AtPort| format!("{} ({})", super::port_cell(&entry.port), entry.count);
        Table::builder(self.drops.iter().filter(|drop| drop.count > 0), "nothing was dropped")
            .left("reason", |drop| &drop.reason)
            .count("count", |drop| drop.count)
            .left("ports", |drop| Vec::from_iter(drop.ports.iter().map(format_entry)).join(", "))
            .left("description", |drop| &drop.sentence)
            .build()
    }
}

/// The total drops for one reason, and the ports with the most.
fn count_by_port(switch: &Switch, reason: Reason) -> (u64, Vec<AtPort>) {
    // The host's kernel announces itself on every link, whether anything listens there or not.
    let endpoints = &switch.inventory.objects().endpoints;
    let is_hosts = |name: &str| {
        super::is_internal(name) || endpoints.get(name).is_some_and(|port| port.spec.is_host())
    };
    let is_expected = |name| reason == dataplane::drops::NO_RECEIVER && is_hosts(name);
    let counts =
        switch.ports.iter().filter(|(_, port)| !is_expected(port.name())).map(|(_, port)| {
            let count = sum(&port.counters, |c| c.drops.of(reason).read());
            (count, port.label(switch.inventory.objects()))
        });
    let gateway_drops = switch.inventory.objects().networks.values().map(|network| {
        (
            switch.plane.drops_at_gateway(network, reason),
            format!("gateway of {}", network.spec.name),
        )
    });
    let peer_drops = switch.inventory.objects().peers.values().map(|peer| {
        let counters = switch.plane.tunnel_counters(peer.id).map_or(&[][..], Vec::as_slice);
        (sum(counters, |c| c.drops.of(reason).read()), peer.spec.name.clone())
    });
    let counts = counts.chain(gateway_drops).chain(peer_drops).filter(|(count, _)| *count > 0);
    let mut ports: Vec<(u64, String)> = counts.collect();
    let total = ports.iter().map(|(count, _)| count).sum();
    ports.sort_by(|a, b| b.cmp(a));
    let top_ports = ports.into_iter().take(MAX_PORTS_PER_REASON);
    (total, top_ports.map(|(count, port)| AtPort { port, count }).collect())
}
