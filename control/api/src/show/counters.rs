//! `show counters`: all port, MAC learning and load-balancing counters. The metrics reuse them.

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::counters::{Counter, PortCounters};
use dataplane::drops::Reason;
use netdev::xdp;
use pipelines::context::state::{Balancing, Learning};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use switch::Switch;
use switch::plane::{Port, XskStats, sum};

use super::descriptions;
use super::table::{Align, Table};

/// A port or tunnel counter: its metric name without the `port_` or `peer_` prefix, its name in
/// `show counters`, and a getter that returns `None` if the port lacks this counter.
pub(crate) type PortCounter = (&'static str, &'static str, fn(&Counts) -> Option<u64>);

pub(crate) const PORT_COUNTERS: [PortCounter; 17] = [
    ("received_packets_total", "rx_packets", |c| Some(c.rx_packets)),
    ("received_bytes_total", "rx_bytes", |c| Some(c.rx_bytes)),
    ("transmitted_packets_total", "tx_packets", |c| Some(c.tx_packets)),
    ("transmitted_bytes_total", "tx_bytes", |c| Some(c.tx_bytes)),
    ("flood_copies_total", "copies", |c| Some(c.copies)),
    ("segments_total", "segments", |c| Some(c.segments)),
    ("punted_packets_total", "punted", |c| Some(c.punted)),
    ("xdp_taken_packets_total", "xdp.taken", |c| c.xdp.map(|x| x.taken)),
    ("xdp_passed_packets_total", "xdp.passed", |c| c.xdp.map(|x| x.passed)),
    ("xdp_unserved_packets_total", "xdp.unserved", |c| c.xdp.map(|x| x.unserved)),
    ("xdp_malformed_packets_total", "xdp.malformed", |c| c.xdp.map(|x| x.malformed)),
    ("xdp_fragments_total", "xdp.fragments", |c| c.xdp.map(|x| x.fragments)),
    ("xdp_unknown_vni_packets_total", "xdp.unknown_vni", |c| c.xdp.map(|x| x.unknown_vni)),
    ("af_xdp_empty_total", "af_xdp.fill_ring_empty", |c| c.af_xdp.map(|x| x.fill_ring_empty)),
    ("af_xdp_invalid_packets_total", "af_xdp.tx_invalid", |c| c.af_xdp.map(|x| x.tx_invalid)),
    ("af_xdp_foreign_frames_total", "af_xdp.foreign", |c| c.af_xdp.map(|x| x.foreign)),
    ("af_xdp_quarantined_frames_total", "af_xdp.quarantined", |c| c.af_xdp.map(|x| x.quarantined)),
];

/// The body of `/v1/counters`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct View {
    /// Counters by port or peer name. A peer's traffic, except its drops, is also counted on the
    /// underlay port.
    pub ports: BTreeMap<String, Counts>,
    /// MAC learning counters.
    pub learning: Learned,
    /// Load-balancing and connection counters.
    #[serde(default)]
    pub balancing: Balanced,
    /// Current number of learned MAC addresses.
    pub stations: usize,
    /// A description of each counter, by its name without the port: `xdp.taken`, `drops.runt`.
    #[serde(default)]
    pub meanings: BTreeMap<String, String>,
}

/// The counters of one port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Counts {
    /// Frames received.
    pub rx_packets: u64,
    /// Bytes received.
    pub rx_bytes: u64,
    /// Frames passed to the device for transmission.
    pub tx_packets: u64,
    /// Bytes passed to the device for transmission.
    pub tx_bytes: u64,
    /// Extra copies made when flooding frames received on this port.
    pub copies: u64,
    /// Extra frames made by segmenting GSO packets received on this port.
    pub segments: u64,
    /// Frames from this port that were punted to heddle's host stack.
    pub punted: u64,
    /// Frames received on this port and dropped, by reason. Reasons with no drops are omitted.
    pub drops: BTreeMap<String, u64>,
    /// Counters of the device's XDP program, if it has one.
    pub xdp: Option<Xdp>,
    /// Counters of the port's AF_XDP sockets, if it has had any.
    pub af_xdp: Option<AfXdp>,
}

/// Counters of an XDP program since it was attached, possibly by an earlier heddle process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Xdp {
    /// Frames redirected to heddle.
    pub taken: u64,
    /// Frames passed to the kernel.
    pub passed: u64,
    /// Frames for heddle that were dropped because no socket was bound.
    pub unserved: u64,
    /// Passed frames with a truncated or inconsistent header.
    pub malformed: u64,
    /// Passed packets from peers that were IP fragments.
    pub fragments: u64,
    /// Passed VXLAN packets for heddle's port with a VNI that it does not have.
    #[serde(default)]
    pub unknown_vni: u64,
}

/// AF_XDP socket counters since the port was created. Frames lost at these sockets are counted as
/// `queue_full` drops.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AfXdp {
    /// Times the kernel found the fill ring empty.
    pub fill_ring_empty: u64,
    /// Transmit descriptors that the kernel rejected as invalid.
    pub tx_invalid: u64,
    /// UMEM addresses that the kernel returned but had never been given.
    pub foreign: u64,
    /// UMEM frames that the kernel did not return.
    pub quarantined: u64,
}

/// MAC learning outcomes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Learned {
    /// MAC addresses inserted.
    pub learned: u64,
    /// MAC addresses that moved to another port.
    pub moved: u64,
    /// MAC addresses evicted in favour of a port with fewer entries.
    pub evicted: u64,
    /// MAC addresses not learned because the port was at its limit.
    pub refused: u64,
    /// MAC addresses not learned because the table was full.
    pub full: u64,
}

/// Counters of new connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Balanced {
    /// Tracked connections created, to services and elsewhere.
    pub begun: u64,
    /// Connections whose client port was translated.
    pub other_ports: u64,
    /// Connections from external clients that were source-translated to the gateway address.
    pub masqueraded: u64,
    /// Connections for which no backend was available.
    pub without_backend: u64,
    /// Flows allowed by access rules.
    pub allowed: u64,
}

impl View {
    /// Builds the view from the switch's current counters.
    pub fn of(switch: &Switch) -> Self {
        let model = switch.inventory.objects();
        let ports = switch.ports.iter().map(|(_, port)| (port.label(model), port_counts_of(port)));
        let peers =
            model.peers.values().map(|peer| (peer.spec.name.clone(), peer_counts(switch, peer)));
        Self {
            ports: ports.chain(peers).collect(),
            learning: sum_learning(switch.plane.learning()),
            balancing: sum_balancing(switch.plane.balancing()),
            stations: switch.plane.fdb().len(),
            meanings: descriptions::all_descriptions(),
        }
    }

    /// Formats the non-zero counters for the terminal, one per line.
    pub fn table(&self) -> Table {
        use Align::{Count, Left};
        let columns = [("counter", Left), ("value", Count), ("description", Left)];
        let mut table = Table::new(&columns, "all counters are zero");
        let mut add_row = |port: &str, name: String, value: u64| {
            if value > 0 {
                let description = self.meanings.get(&name).cloned().unwrap_or_default();
                table.row([format!("{port}{name}"), value.to_string(), description]);
                if port
                    .strip_prefix("port.")
                    .is_some_and(|port| super::is_internal(port.trim_end_matches('.')))
                {
                    table.mark_last_as_internal();
                }
            }
        };
        for (port, counts) in &self.ports {
            let port = format!("port.{port}.");
            counts.named_values().into_iter().for_each(|(name, value)| add_row(&port, name, value));
        }
        for (name, value) in self.learning.named_values() {
            add_row("", format!("learning.{name}"), value);
        }
        for (name, value) in self.balancing.named_values() {
            add_row("", format!("balancing.{name}"), value);
        }
        add_row("", "stations".to_owned(), u64::try_from(self.stations).unwrap_or(u64::MAX));
        table
    }
}

impl Counts {
    fn named_values(&self) -> Vec<(String, u64)> {
        let counters = PORT_COUNTERS.map(|(_, name, get)| Some((name.to_owned(), get(self)?)));
        let drops = self.drops.iter().map(|(reason, &value)| (format!("drops.{reason}"), value));
        counters.into_iter().flatten().chain(drops).collect()
    }
}

impl Learned {
    pub(crate) fn named_values(&self) -> [(&'static str, u64); 5] {
        [
            ("learned", self.learned),
            ("moved", self.moved),
            ("evicted", self.evicted),
            ("refused", self.refused),
            ("full", self.full),
        ]
    }
}

impl Balanced {
    pub(crate) fn named_values(&self) -> [(&'static str, u64); 5] {
        [
            ("begun", self.begun),
            ("other_ports", self.other_ports),
            ("masqueraded", self.masqueraded),
            ("without_backend", self.without_backend),
            ("allowed", self.allowed),
        ]
    }
}

pub(crate) fn port_counts_of(port: &Port) -> Counts {
    let xdp = port.program().map(Xdp::from);
    let af_xdp = port.sockets().map(AfXdp::from);
    Counts { xdp, af_xdp, ..sum_counters(&port.counters) }
}

pub(crate) fn peer_counts(switch: &Switch, peer: &model::objects::Peer) -> Counts {
    sum_counters(switch.plane.tunnel_counters(peer.id).map_or(&[], Vec::as_slice))
}

pub(crate) fn sum_counters(counters: &[Arc<PortCounters>]) -> Counts {
    let sum_of = |counter: fn(&PortCounters) -> &Counter| sum(counters, |c| counter(c).read());
    Counts {
        rx_packets: sum_of(|c| &c.rx_packets),
        rx_bytes: sum_of(|c| &c.rx_bytes),
        tx_packets: sum_of(|c| &c.tx_packets),
        tx_bytes: sum_of(|c| &c.tx_bytes),
        copies: sum_of(|c| &c.copies),
        segments: sum_of(|c| &c.segments),
        punted: sum_of(|c| &c.punted),
        drops: drop_counts(|reason| sum(counters, |c| c.drops.of(reason).read())),
        xdp: None,
        af_xdp: None,
    }
}

/// The non-zero drop counts, by reason name.
pub(crate) fn drop_counts(count: impl Fn(Reason) -> u64) -> BTreeMap<String, u64> {
    let counts = pipelines::drops::explanations().map(|info| (info, count(info.reason)));
    let counts = counts.filter(|(_, count)| *count > 0);
    counts.map(|(info, count)| (info.symbol.to_owned(), count)).collect()
}

impl From<xdp::Counters> for Xdp {
    fn from(counters: xdp::Counters) -> Self {
        let xdp::Counters { taken, passed, unserved, malformed, fragments, unknown_vni } = counters;
        Self { taken, passed, unserved, malformed, fragments, unknown_vni }
    }
}

impl From<XskStats> for AfXdp {
    fn from(sockets: XskStats) -> Self {
        let XskStats { fill_ring_empty, tx_invalid, foreign, quarantined } = sockets;
        Self { fill_ring_empty, tx_invalid, foreign, quarantined }
    }
}

pub(crate) fn sum_balancing(workers: &[Arc<Balancing>]) -> Balanced {
    let sum_of =
        |counter: fn(&Balancing) -> &Counter| workers.iter().map(|w| counter(w).read()).sum();
    Balanced {
        begun: sum_of(|b| &b.begun),
        other_ports: sum_of(|b| &b.other_ports),
        masqueraded: sum_of(|b| &b.masqueraded),
        without_backend: sum_of(|b| &b.without_backend),
        allowed: sum_of(|b| &b.allowed),
    }
}

pub(crate) fn sum_learning(workers: &[Arc<Learning>]) -> Learned {
    let sum_of =
        |counter: fn(&Learning) -> &Counter| workers.iter().map(|w| counter(w).read()).sum();
    Learned {
        learned: sum_of(|l| &l.learned),
        moved: sum_of(|l| &l.moved),
        evicted: sum_of(|l| &l.evicted),
        refused: sum_of(|l| &l.refused),
        full: sum_of(|l| &l.full),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_omits_zero_counters() {
        let drops = BTreeMap::from([("runt".to_owned(), 67)]);
        let xdp = Some(Xdp { passed: 17, ..Xdp::default() });
        let af_xdp = Some(AfXdp { foreign: 3, ..AfXdp::default() });
        let counts = Counts { rx_packets: 257, drops, xdp, af_xdp, ..Counts::default() };
        let view = View {
            ports: BTreeMap::from([("a".to_owned(), counts)]),
            learning: Learned { moved: 1, ..Learned::default() },
            balancing: Balanced::default(),
            stations: 0,
            meanings: descriptions::all_descriptions(),
        };
        let text = format!("{:#}", view.table());
        let lines: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().take(3).collect()).collect();
        let expected = [
            ["COUNTER", "VALUE", "DESCRIPTION"],
            ["port.a.rx_packets", "257", "Frames"],
            ["port.a.xdp.passed", "17", "Frames"],
            ["port.a.af_xdp.foreign", "3", "UMEM"],
            ["port.a.drops.runt", "67", "The"],
            ["learning.moved", "1", "MAC"],
        ];
        assert_eq!(lines, expected, "{text}");
    }

    #[test]
    fn every_counter_has_a_description() {
        let mut names = PORT_COUNTERS.map(|(_, name, _)| name.to_owned()).to_vec();
        names.extend(Learned::default().named_values().map(|(n, _)| format!("learning.{n}")));
        names.extend(Balanced::default().named_values().map(|(n, _)| format!("balancing.{n}")));
        names.push("stations".to_owned());
        for name in names {
            assert!(descriptions::all_descriptions()[&name].ends_with('.'), "{name}");
        }
    }

    #[test]
    fn counters_response_of_an_earlier_version_parses() {
        let body = serde_json::json!({
            "ports": {}, "stations": 67,
            "learning": { "learned": 0, "moved": 0, "evicted": 0, "refused": 0, "full": 0 },
        });
        assert_eq!(serde_json::from_value::<View>(body).unwrap().stations, 67);
    }
}
