//! Which families of metrics there are. Their names, labels and units are stable.

use std::collections::BTreeMap;
use std::time::Duration;

use super::page::{Label, NONE, Page};
use super::ports::Row;
use super::reading::Reading;
use crate::show::cluster::View;
use crate::show::counters::Counts;
use crate::show::dns::Questions;
use crate::show::meanings;
use crate::show::workers::Worker;

/// What is counted at ports and tunnels: what follows `port_` or `peer_` in the family's name, what `show counters` calls it,
/// and the number, where there is one.
type Counted = (&'static str, &'static str, fn(&Counts) -> Option<u64>);

const COUNTED: [Counted; 16] = [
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
    ("af_xdp_empty_total", "af_xdp.fill_ring_empty", |c| c.af_xdp.map(|x| x.fill_ring_empty)),
    ("af_xdp_invalid_packets_total", "af_xdp.tx_invalid", |c| c.af_xdp.map(|x| x.tx_invalid)),
    ("af_xdp_foreign_frames_total", "af_xdp.foreign", |c| c.af_xdp.map(|x| x.foreign)),
    ("af_xdp_quarantined_frames_total", "af_xdp.quarantined", |c| c.af_xdp.map(|x| x.quarantined)),
];

const DROPPED: &str = "Frames that went no further, by reason: `heddle show drops` explains them.";

/// What was counted of questions for names.
type Asked = (&'static str, &'static str, fn(&Questions) -> u64);

const ASKED: [Asked; 9] = [
    ("dns_questions_total", "Questions for names that came.", |q| q.received),
    ("dns_own_answers_total", "Questions that heddle answered by itself.", |q| q.own),
    ("dns_cached_answers_total", "Questions whose answer was kept.", |q| q.cached),
    ("dns_forwarded_total", "Questions that upstreams were asked.", |q| q.forwarded),
    ("dns_failed_total", "Questions that no upstream answered.", |q| q.failed),
    ("dns_refused_total", "What was no question, or none that is answered.", |q| q.refused),
    ("dns_crowded_total", "Questions for which too many were under way.", |q| q.crowded),
    ("dns_lost_answers_total", "Answers that could not be sent.", |q| q.lost),
    ("dns_strange_answers_total", "What upstreams sent that answered nothing.", |q| q.strange),
];

/// The page of a reading.
pub(super) fn page(reading: &Reading) -> String {
    let mut page = Page::default();
    host(&mut page, reading);
    workers(&mut page, reading);
    ports(&mut page, reading);
    networks(&mut page, reading);
    peers(&mut page, reading);
    services(&mut page, reading);
    names(&mut page, reading);
    cluster(&mut page, reading);
    page.into_text()
}

fn host(page: &mut Page, reading: &Reading) {
    let own = std::process::id();
    let cpu = perf::lab::process::cpu_time(own).unwrap_or_default().as_secs_f64();
    let memory = perf::lab::process::own_memory(own).unwrap_or_default();
    let version = [([("version", env!("CARGO_PKG_VERSION"))], 1)];
    page.gauges("build_info", "The version that runs.", version);
    let help = "When heddle started, since the Unix epoch.";
    page.gauges("start_time_seconds", help, [(NONE, reading.started.as_secs_f64())]);
    page.counters("cpu_seconds_total", "CPU time of all threads.", [(NONE, cpu)]);
    let help = "Memory of heddle's own, packets and shared tables not included.";
    page.gauges("memory_bytes", help, [(NONE, memory)]);
    let help = "For how long reading these metrics held up the control thread.";
    page.gauges("metrics_reading_seconds", help, [(NONE, reading.took.as_secs_f64())]);
    let help = "Objects without series of their own, since there are too many of their kind.";
    let omitted = reading.omitted.iter().map(|(kind, count)| ([("kind", *kind)], count));
    page.gauges("metrics_omitted", help, omitted);
}

fn workers(page: &mut Page, reading: &Reading) {
    let named = reading.workers.iter().map(|worker| (worker.worker.to_string(), worker));
    let all: Vec<(String, &Worker)> = named.collect();
    let each = || all.iter().map(|(name, worker)| ([("worker", &**name)], worker));
    let help = "Batches taken through the walk.";
    page.counters("worker_batches_total", help, each().map(|(l, worker)| (l, worker.batches)));
    let help = "Packets taken through the walk.";
    page.counters("worker_packets_total", help, each().map(|(l, worker)| (l, worker.packets)));
    let help = "Times that the worker went to sleep.";
    page.counters("worker_sleeps_total", help, each().map(|(l, worker)| (l, worker.sleeps)));
    let asleep = each().map(|(labels, worker)| (labels, worker.asleep_seconds));
    page.counters("worker_asleep_seconds_total", "For how long the worker slept.", asleep);
}

fn labels(row: &Row) -> [Label<'_>; 2] {
    [("port", &row.port), ("network", &row.network)]
}

fn ports(page: &mut Page, reading: &Reading) {
    let served = reading.ports.iter().map(|row| (labels(row), row.served));
    let help = "Whether frames pass: 0 while the port's container or device is not there.";
    page.gauges("port_served", help, served);
    let rows = reading.ports.iter().map(|row| (labels(row), &row.counts));
    counted(page, "port", &rows.collect::<Vec<_>>());
}

/// What was counted at ports or tunnels.
fn counted<'r, L: AsRef<[Label<'r>]>>(page: &mut Page, of: &str, rows: &[(L, &'r Counts)]) {
    for (name, meaning, count) in COUNTED {
        let samples = rows.iter().filter_map(|(labels, c)| Some((labels.as_ref(), count(c)?)));
        page.counters(&format!("{of}_{name}"), meanings::of(meaning), samples);
    }
    let drops = rows.iter().flat_map(|(labels, counts)| {
        counts.drops.iter().map(move |(reason, count)| (with(labels.as_ref(), reason), count))
    });
    page.counters(&format!("{of}_dropped_packets_total"), DROPPED, drops);
}

/// Labels of which the last is a reason.
fn with<'r>(labels: &[Label<'r>], reason: &'r str) -> Vec<Label<'r>> {
    labels.iter().copied().chain([("reason", reason)]).collect()
}

fn networks(page: &mut Page, reading: &Reading) {
    let each = || reading.networks.iter().map(|one| ([("network", &*one.name)], one));
    let endpoints = each().map(|(labels, one)| (labels, one.endpoints));
    page.gauges("network_endpoints", "Endpoints of this host in the network.", endpoints);
    let left = reading.networks.iter().flat_map(|one| {
        let left = one.left.iter();
        left.map(|(range, left)| ([("network", &*one.name), ("range", &**range)], left))
    });
    let help = "Addresses that are left in a range from which automatic ones come.";
    page.gauges("network_free_addresses", help, left);
    let received = each().map(|(labels, one)| (labels, one.received));
    let help = "Packets that heddle's own host stack got.";
    page.counters("host_stack_received_packets_total", help, received);
    let sent = each().map(|(labels, one)| (labels, one.sent));
    let help = "Packets that heddle's own host stack sent.";
    page.counters("host_stack_transmitted_packets_total", help, sent);
    let drops = each().flat_map(|(labels, one)| {
        one.drops.iter().map(move |(reason, count)| (with(&labels, reason), count))
    });
    page.counters("host_stack_dropped_packets_total", DROPPED, drops);
    let stations = [(NONE, reading.stations)];
    page.gauges("learned_addresses", meanings::of("stations"), stations);
    let outcomes = reading.learning.named().map(|(name, count)| ([("outcome", name)], count));
    let help = "What became of addresses that were not known.";
    page.counters("address_learning_total", help, outcomes);
    let help = "Addresses that were seen in two places of late.";
    page.gauges("duplicate_addresses", help, [(NONE, reading.duplicates)]);
    let help = "Ports and peers that get a multicast group, for each group.";
    page.gauges("multicast_listeners", help, [(NONE, reading.listeners)]);
}

fn peers(page: &mut Page, reading: &Reading) {
    let each = || reading.peers.iter().map(|(peer, _)| ([("peer", &*peer.name)], peer));
    let reached = each().map(|(labels, peer)| (labels, u8::from(peer.reason.is_none())));
    page.gauges("peer_routed", "Whether a way to the peer is known.", reached);
    let mtus = each().map(|(labels, peer)| (labels, peer.mtu));
    page.gauges("peer_mtu_bytes", "The largest inner packet that the peer is sent.", mtus);
    let trips = each().filter_map(|(l, peer)| Some((l, peer.path?.round_trip_us?)));
    let trips = trips.map(|(l, us)| (l, Duration::from_micros(us).as_secs_f64()));
    page.gauges("peer_round_trip_seconds", "The smoothed round-trip time to the peer.", trips);
    let rows = reading.peers.iter().map(|(peer, counts)| ([("peer", &*peer.name)], counts));
    counted(page, "peer", &rows.collect::<Vec<_>>());
    associations(page, reading);
    keys(page, reading);
}

fn associations(page: &mut Page, reading: &Reading) {
    let each = || {
        reading
            .sas
            .iter()
            .map(|sa| ([("peer", &*sa.peer), ("direction", &*sa.direction), ("spi", &*sa.spi)], sa))
    };
    let help = "Packets that a security association has sealed or opened.";
    page.counters("sa_packets_total", help, each().map(|(labels, sa)| (labels, sa.packets)));
    let help = "Bytes that a security association has encrypted or decrypted.";
    page.counters("sa_bytes_total", help, each().map(|(labels, sa)| (labels, sa.bytes)));
}

fn keys(page: &mut Page, reading: &Reading) {
    let each = || reading.keys.iter().map(|peer| ([("peer", &*peer.name)], peer));
    let ages = each().filter_map(|(labels, peer)| Some((labels, peer.age?)));
    let help = "For how long the keys shared with the peer have been in use.";
    page.gauges("key_age_seconds", help, ages);
    let left = each().filter_map(|(labels, peer)| Some((labels, peer.left?)));
    let help = "For how long they can still be used, if no new ones are agreed on.";
    page.gauges("key_remaining_seconds", help, left);
    let failing = each().map(|(labels, peer)| (labels, u8::from(peer.failure.is_some())));
    let help = "Whether the last try to agree on keys with the peer has failed.";
    page.gauges("key_agreement_failing", help, failing);
}

fn services(page: &mut Page, reading: &Reading) {
    // One that several ports lead to has all of their connections.
    let mut backends: BTreeMap<[Label<'_>; 3], (u8, usize)> = BTreeMap::new();
    for listener in &reading.services.services {
        for one in &listener.backends {
            let (network, service) = (&*listener.network, &*listener.service);
            let labels = [("network", network), ("service", service), ("backend", &*one.backend)];
            let (serves, connections) = backends.entry(labels).or_default();
            *serves |= u8::from(one.serves());
            *connections += one.connections;
        }
    }
    let serves = backends.iter().map(|(labels, (serves, _))| (labels, serves));
    let help = "Whether the backend gets new connections.";
    page.gauges("service_backend_serves", help, serves);
    let connections = backends.iter().map(|(labels, (_, connections))| (labels, connections));
    let help = "Connections that the backend has from clients of this host.";
    page.gauges("service_backend_connections", help, connections);
    let connections = reading.connections.iter();
    let connections = connections
        .map(|((protocol, state), count)| ([("protocol", *protocol), ("state", *state)], count));
    let help = "Connections to services and to the outside.";
    page.gauges("connections", help, connections);
    let limit = [(NONE, reading.connections_limit)];
    page.gauges("connections_limit", "How many of them there can be.", limit);
    for (name, count) in reading.balancing.named() {
        let help = meanings::of(&format!("balancing.{name}"));
        page.counters(&format!("connections_{name}_total"), help, [(NONE, count)]);
    }
}

fn names(page: &mut Page, reading: &Reading) {
    for (name, help, count) in ASKED {
        page.counters(name, help, [(NONE, count(&reading.questions))]);
    }
    let [cached, under_way, containers] = reading.names.map(|count| [(NONE, count)]);
    page.gauges("dns_cache_entries", "Answers of upstreams that are kept.", cached);
    page.gauges("dns_under_way", "Questions that upstreams have still to answer.", under_way);
    let help = "Containers in which heddle answers at 127.0.0.11.";
    page.gauges("dns_containers", help, containers);
}

fn cluster(page: &mut Page, reading: &Reading) {
    let View { host, members, refused, convergence } = &reading.cluster;
    let Some(own) = host else { return };
    let mut hosts: BTreeMap<[Label<'_>; 2], usize> = BTreeMap::new();
    for member in members {
        let labels = [("role", member.role.name()), ("state", member.state.name())];
        *hosts.entry(labels).or_default() += 1;
    }
    page.gauges("cluster_hosts", "Hosts of the cluster, as this one sees them.", &hosts);
    let leads = members.iter().any(|member| member.host == *own && member.leads);
    let help = "Whether this host leads the cluster's managers.";
    page.gauges("cluster_leads", help, [(NONE, u8::from(leads))]);
    let help = "Datagrams that no host of the cluster had sealed, or that said nothing.";
    page.counters("cluster_refused_datagrams_total", help, [(NONE, refused)]);
    let seconds = |us: u64| [(NONE, Duration::from_micros(us).as_secs_f64())];
    let help = "From an endpoint's creation on another host to a first packet through from here: half of the last ones took no longer.";
    page.gauges("cluster_convergence_median_seconds", help, seconds(convergence.median_us));
    let help = "The same of the slowest one.";
    page.gauges("cluster_convergence_slowest_seconds", help, seconds(convergence.slowest_us));
    let help = "New endpoints of living hosts to which no packet has got through in ten seconds.";
    page.counters("cluster_unreached_endpoints_total", help, [(NONE, convergence.unreached)]);
    let pools = || reading.pools.iter().map(|pool| ([("pool", &*pool.of)], pool));
    let help = "What managers have handed out of a pool. Only managers say it.";
    page.gauges("cluster_pool_taken", help, pools().map(|(labels, pool)| (labels, pool.taken)));
    let help = "How much there is in a pool.";
    page.gauges("cluster_pool_size", help, pools().map(|(labels, pool)| (labels, pool.all)));
}
