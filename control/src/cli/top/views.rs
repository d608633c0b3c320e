//! The table of each `heddle top` view: sortable rows computed from two successive API responses.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::fmt::Display;
use std::hash::Hash;

use api::show::{connections, drops, peers, ports, sas, services, workers};
use clap::ValueEnum;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// A view of `heddle top`, in the order of the number keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, ValueEnum)]
pub(in crate::cli) enum View {
    /// Rates and drops of every port.
    #[default]
    Ports,
    /// Dropped frames by reason.
    Drops,
    /// Load of the worker threads.
    Workers,
    /// Other hosts.
    Peers,
    /// Security associations with peers.
    Sas,
    /// Backends of services.
    Services,
    /// Tracked connections to services and external hosts.
    Connections,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ViewTable {
    pub(super) headings: &'static [&'static str],
    pub(super) rows: Vec<Row>,
}

/// One row, with the detail line that is shown while it is selected.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Row {
    pub(super) cells: Vec<Cell>,
    pub(super) detail: String,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Cell {
    pub(super) text: String,
    pub(super) number: Option<f64>,
}

/// Maximum number of connections to fetch; the response also gives the total.
const MAX_CONNECTIONS: usize = 1000;

impl View {
    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    pub(super) fn path(self) -> String {
        let limit = (self == Self::Connections).then(|| format!("&limit={MAX_CONNECTIONS}"));
        format!("/v1/{}?names=user{}", self.name(), limit.unwrap_or_default())
    }

    /// The initial sort column: the drop rate, or else a measure of load.
    pub(super) const fn default_sort_column(self) -> usize {
        match self {
            Self::Ports | Self::Peers | Self::Workers => 2,
            Self::Drops => 1,
            Self::Sas => 4,
            Self::Services | Self::Connections => 0,
        }
    }

    /// Builds the view's table from the latest API response, and from the previous response and its
    /// age in seconds. Fails if a response cannot be parsed, which means that the daemon has
    /// another version.
    pub(super) fn table(
        self,
        latest: &Value,
        previous: Option<(&Value, f64)>,
    ) -> Result<ViewTable, serde_json::Error> {
        Ok(match self {
            Self::Ports => ports_table(&Samples::parse(latest, previous)?),
            Self::Drops => drops_table(&Samples::parse(latest, previous)?),
            Self::Workers => workers_table(&Samples::parse(latest, previous)?),
            Self::Peers => peers_table(&Samples::parse(latest, previous)?),
            Self::Sas => sas_table(&Samples::parse(latest, previous)?),
            Self::Services => services_table(&Deserialize::deserialize(latest)?),
            Self::Connections => connections_table(Deserialize::deserialize(latest)?),
        })
    }
}

impl ViewTable {
    /// Sorts by a column: numbers descending and text alphabetically, unless `is_reversed`.
    pub(super) fn sort(&mut self, column: usize, is_reversed: bool) {
        let compare = |(left, right): (&Cell, &Cell)| match (left.number, right.number) {
            (Some(left), Some(right)) => right.total_cmp(&left),
            _ => (left.number.is_none(), &left.text).cmp(&(right.number.is_none(), &right.text)),
        };
        // A stable sort keeps equal rows in place between refreshes.
        self.rows.sort_by(|left, right| {
            let cells = left.cells.get(column).zip(right.cells.get(column));
            let order = cells.map_or(Ordering::Equal, compare);
            if is_reversed { order.reverse() } else { order }
        });
    }

    pub(super) fn filter(&mut self, word: &str) {
        let has_word = |row: &Row| row.cells.iter().any(|cell| cell.text.contains(word));
        self.rows.retain(|row| word.is_empty() || has_word(row) || row.detail.contains(word));
    }
}

/// The latest and the previous sample of an API response, or of one object in it, from which rates
/// are computed.
struct Samples<V> {
    latest: V,
    previous: Option<V>,
    elapsed_secs: f64,
}

impl<V: DeserializeOwned> Samples<V> {
    fn parse(latest: &Value, previous: Option<(&Value, f64)>) -> Result<Self, serde_json::Error> {
        let (previous, seconds) = previous.unzip();
        let previous = previous.map(V::deserialize).transpose()?;
        let elapsed_secs = seconds.unwrap_or(1.0).max(1e-3);
        Ok(Self { latest: V::deserialize(latest)?, previous, elapsed_secs })
    }

    /// Pairs each object of the latest response with the object that has the same `key` in the
    /// previous response.
    fn pair_objects<'l, T: 'l, K: Eq + Hash>(
        &'l self,
        objects: impl Fn(&'l V) -> &'l [T],
        key: impl Fn(&'l T) -> K,
    ) -> impl Iterator<Item = Samples<&'l T>> {
        let previous = self.previous.iter().flat_map(&objects);
        let previous: HashMap<_, _> = previous.map(|object| (key(object), object)).collect();
        objects(&self.latest).iter().map(move |latest| Samples {
            latest,
            previous: previous.get(&key(latest)).copied(),
            elapsed_secs: self.elapsed_secs,
        })
    }
}

impl<T> Samples<&T> {
    /// A counter's increase per second. It is zero for a new object or a reset counter.
    fn rate(&self, count: impl Fn(&T) -> u64) -> f64 {
        let delta = self.previous.and_then(|old| count(self.latest).checked_sub(count(old)));
        count_to_f64(delta.unwrap_or_default()) / self.elapsed_secs
    }
}

fn ports_table(samples: &Samples<ports::View>) -> ViewTable {
    let pairs = samples.pair_objects(|view| &*view.ports, |port| &*port.name);
    let rows = pairs.filter(|pair| !api::show::is_internal(&pair.latest.name)).map(|pair| {
        let port = pair.latest;
        let state = if port.state == ports::State::Serving { "up" } else { "waiting" };
        let cells = vec![
            Cell::text(&port.name),
            Cell::text(&port.network),
            Cell::abbreviated(pair.rate(|port| port.drops)),
            Cell::abbreviated(pair.rate(|port| port.rx_packets)),
            Cell::abbreviated(pair.rate(|port| port.rx_bytes) * 8.0),
            Cell::abbreviated(pair.rate(|port| port.tx_packets)),
            Cell::abbreviated(pair.rate(|port| port.tx_bytes) * 8.0),
            Cell::text(state),
        ];
        let device = port.device.as_deref().unwrap_or(&port.kind);
        let mac = &port.mac;
        let addresses = port.addresses.join(" ");
        let reason = port.reason.as_deref().unwrap_or_default();
        Row { cells, detail: format!("{device} {mac} {addresses} {reason}") }
    });
    let headings = &["port", "network", "drops/s", "rx pps", "rx bps", "tx pps", "tx bps", "state"];
    ViewTable { headings, rows: rows.collect() }
}

fn drops_table(samples: &Samples<drops::View>) -> ViewTable {
    let pairs = samples.pair_objects(|view| &*view.drops, |drop| &*drop.reason);
    let rows = pairs.filter(|pair| pair.latest.count > 0).map(|pair| {
        let drop = pair.latest;
        let ports = drop.ports.iter().map(|entry| format!("{} ({})", entry.port, entry.count));
        let cells = vec![
            Cell::text(&drop.reason),
            Cell::abbreviated(pair.rate(|drop| drop.count)),
            Cell::abbreviated(count_to_f64(drop.count)),
            Cell::text(Vec::from_iter(ports).join(", ")),
        ];
        Row { cells, detail: drop.sentence.clone() }
    });
    ViewTable { headings: &["reason", "drops/s", "total", "top ports"], rows: rows.collect() }
}

fn workers_table(samples: &Samples<workers::View>) -> ViewTable {
    let tsc_hz = count_to_f64(dataplane::cpu::tsc_frequency());
    let rows = samples.pair_objects(|view| &*view.workers, |worker| worker.worker).map(|pair| {
        let worker = pair.latest;
        let packets = pair.rate(|w| w.packets);
        let batches = pair.rate(|w| w.batches);
        let sleep_s = pair.previous.map(|old| worker.asleep_seconds - old.asleep_seconds);
        let load =
            sleep_s.map_or(0.0, |sleep_s| (1.0 - sleep_s / pair.elapsed_secs).clamp(0.0, 1.0));
        let ratio =
            |dividend: f64, divisor: f64| if divisor > 0.0 { dividend / divisor } else { 0.0 };
        let cells = vec![
            Cell::new(worker.worker.to_string(), worker.worker.into()),
            Cell::text(worker.core.map_or("any".to_owned(), |core| core.to_string())),
            Cell::new(format!("{:.1}%", load * 100.0), load),
            Cell::abbreviated(packets),
            Cell::new(format!("{:.1}", ratio(packets, batches)), ratio(packets, batches)),
            Cell::abbreviated(ratio(load * tsc_hz, packets)),
            Cell::abbreviated(pair.rate(|w| w.sleeps)),
        ];
        let detail = "Cycles per packet include all time awake, busy polling too.";
        Row { cells, detail: detail.to_owned() }
    });
    let headings = &["worker", "core", "awake", "pps", "per batch", "cycles/packet", "sleeps/s"];
    ViewTable { headings, rows: rows.collect() }
}

fn peers_table(samples: &Samples<peers::View>) -> ViewTable {
    let rows = samples.pair_objects(|view| &*view.peers, |peer| &*peer.name).map(|pair| {
        let peer = pair.latest;
        let round_trip = peer.path.and_then(|path| path.round_trip_us);
        let cells = vec![
            Cell::text(&peer.name),
            Cell::text(&peer.address),
            Cell::abbreviated(pair.rate(|peer| peer.drops)),
            Cell::abbreviated(pair.rate(|peer| peer.rx_packets)),
            Cell::abbreviated(pair.rate(|peer| peer.rx_bytes) * 8.0),
            Cell::abbreviated(pair.rate(|peer| peer.tx_packets)),
            Cell::abbreviated(pair.rate(|peer| peer.tx_bytes) * 8.0),
            round_trip.map_or(Cell::text("-"), |us| Cell::new(format!("{us}us"), count_to_f64(us))),
        ];
        let networks = peer.networks.join(" ");
        let endpoints = peer.endpoints;
        let mtu = peer.mtu;
        let reason = peer.reason.as_deref().unwrap_or_default();
        Row { cells, detail: format!("{endpoints} endpoints in {networks}, mtu {mtu} {reason}") }
    });
    let headings = &["peer", "address", "drops/s", "rx pps", "rx bps", "tx pps", "tx bps", "rtt"];
    ViewTable { headings, rows: rows.collect() }
}

fn sas_table(samples: &Samples<sas::View>) -> ViewTable {
    let pairs = samples.pair_objects(|view| &*view.sas, |sa| (&sa.peer, &sa.direction, &sa.spi));
    let rows = pairs.map(|pair| {
        let sa = pair.latest;
        let mut cells = Vec::from([&sa.peer, &sa.direction, &sa.spi, &sa.cipher].map(Cell::text));
        cells.push(Cell::abbreviated(pair.rate(|sa| sa.packets)));
        cells.push(Cell::abbreviated(pair.rate(|sa| sa.bytes) * 8.0));
        let packets = sa.packets;
        let number = sa.sequence_number;
        Row { cells, detail: format!("{packets} packets so far, sequence number {number}") }
    });
    let headings = &["peer", "direction", "spi", "cipher", "pps", "bps"];
    ViewTable { headings, rows: rows.collect() }
}

fn services_table(view: &services::View) -> ViewTable {
    let rows = view.services.iter().flat_map(|service| {
        service.backends.iter().map(|backend| {
            let address = service.address.map(|address| service.with_range(address));
            let cells = vec![
                Cell::text(&service.service),
                Cell::text(address.as_deref().unwrap_or("-")),
                Cell::text(&backend.backend),
                Cell::abbreviated(count_to_f64(backend.connections.try_into().unwrap_or(u64::MAX))),
                Cell::abbreviated(backend.weight.into()),
                Cell::text(&backend.state),
                backend.health.as_ref().map_or(Cell::text("-"), Cell::text),
            ];
            let target = backend.address.map(|target| service.with_range(target));
            let target = target.as_deref().unwrap_or("unresolved");
            let network = &service.network;
            let protocol = &service.protocol;
            Row { cells, detail: format!("{protocol} in {network}, backend address {target}") }
        })
    });
    let headings = &["service", "address", "backend", "conns", "weight", "state", "health"];
    ViewTable { headings, rows: rows.collect() }
}

fn connections_table(view: connections::View) -> ViewTable {
    let total = view.connections.len() + view.omitted;
    let capacity = view.capacity;
    let rows = view.connections.into_iter().map(|connection| {
        let connections::Connection { protocol, client, service, backend, state, .. } = &connection;
        let cells: [&dyn Display; 5] = [protocol, client, service, backend, state];
        let detail =
            format!("in {}; {total} of at most {capacity} connections", connection.network);
        Row { cells: cells.map(Cell::text).into(), detail }
    });
    let headings = &["proto", "client", "service", "backend", "state"];
    ViewTable { headings, rows: rows.collect() }
}

impl Cell {
    fn new(text: String, number: f64) -> Self {
        Self { text, number: Some(number) }
    }

    fn text(text: impl Display) -> Self {
        Self { text: text.to_string(), number: None }
    }

    /// A cell with a number abbreviated by an SI prefix: 12, 345k, 1.2M.
    fn abbreviated(number: f64) -> Self {
        let units = ["", "k", "M", "G", "T"];
        let mut value = number;
        let mut unit = 0;
        while value >= 999.5 && unit + 1 < units.len() {
            value /= 1000.0;
            unit += 1;
        }
        let decimals = usize::from(value < 9.95 && value > 0.0 && (unit > 0 || value < 0.95));
        Self::new(format!("{value:.decimals$}{}", units[unit]), number)
    }
}

#[expect(clippy::cast_precision_loss, reason = "only three digits are shown")]
fn count_to_f64(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cell_texts(table: &ViewTable, row: usize) -> Vec<&str> {
        table.rows[row].cells.iter().map(|cell| &*cell.text).collect()
    }

    #[test]
    fn amounts_are_abbreviated_with_si_prefixes() {
        let text = |number| Cell::abbreviated(number).text;
        let texts = [0.0, 0.25, 1.0, 67.0, 999.0, 1234.0, 99_960.0, 1e9, 1e15].map(text);
        assert_eq!(texts, ["0", "0.2", "1", "67", "999", "1.2k", "100k", "1.0G", "1000T"]);
    }

    #[test]
    fn rates_are_computed_from_two_samples() {
        let drops_json = |counts: &[(&str, u64)]| {
            let drop_row = |(reason, count): &(&str, u64)| {
                json!({ "reason": reason, "count": count, "sentence": "It was.",
                        "ports": [{ "port": "a", "count": count }] })
            };
            json!({ "drops": counts.iter().map(drop_row).collect::<Vec<_>>() })
        };
        let (old, new) = (
            drops_json(&[("runt", 7), ("storm", 0)]),
            drops_json(&[("runt", 67), ("storm", 2257)]),
        );
        let mut table = View::Drops.table(&new, Some((&old, 2.0))).unwrap();
        assert_eq!(cell_texts(&table, 0), ["runt", "30", "67", "a (67)"]);
        table.sort(1, false);
        assert_eq!(cell_texts(&table, 0), ["storm", "1.1k", "2.3k", "a (2257)"]);
        table.sort(0, false);
        assert_eq!(cell_texts(&table, 0)[0], "runt");
        table.sort(0, true);
        assert_eq!(cell_texts(&table, 0)[0], "storm");
        table.filter("run");
        assert_eq!(table.rows.len(), 1);
        assert!(View::Drops.table(&json!({}), None).is_err());
        // A single sample gives no rates.
        assert_eq!(cell_texts(&View::Drops.table(&new, None).unwrap(), 0)[1], "0");
    }

    #[test]
    fn worker_load_is_the_share_of_time_not_asleep() {
        let workers_json = |packets: u64, asleep: f64| {
            json!({ "workers": [{ "worker": 0, "core": null, "batches": packets / 4, "packets": packets,
                "packets_per_batch": 4.0, "sleeps": 1, "asleep_share": 0.1, "asleep_seconds": asleep,
                "tracing": false, "capturing": false }] })
        };
        let (old, new) = (workers_json(1000, 10.0), workers_json(3000, 11.5));
        let table = View::Workers.table(&new, Some((&old, 2.0))).unwrap();
        assert_eq!(cell_texts(&table, 0)[..5], ["0", "any", "25.0%", "1.0k", "4.0"]);
    }
}
