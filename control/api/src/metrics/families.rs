//! The Prometheus metric families and their HELP text. Names, labels and units are stable.

use std::collections::BTreeMap;
use std::time::Duration;

use protocols::pmtu::State;

use super::page::{Label, Page};
use super::snapshot::{EntryCounts, MetricsSnapshot, Vip};
use crate::show::cluster::View;
use crate::show::counters::{Counts, PORT_COUNTERS};
use crate::show::descriptions;
use crate::show::workers::Worker;

const DROPS_HELP: &str = "Dropped frames by reason; `heddle show drops` explains each reason.";

pub(super) fn render_page(snapshot: &MetricsSnapshot) -> String {
    let mut page = Page::default();
    write_process(&mut page, snapshot);
    write_workers(&mut page, snapshot);
    write_ports(&mut page, snapshot);
    write_networks(&mut page, snapshot);
    write_peers(&mut page, snapshot);
    write_services(&mut page, snapshot);
    write_vips(&mut page, snapshot);
    write_conntrack(&mut page, snapshot);
    write_dns(&mut page, snapshot);
    write_connection_log(&mut page, snapshot);
    write_unenforced_rules(&mut page, snapshot);
    write_cluster(&mut page, snapshot);
    page.into_text()
}

fn write_connection_log(page: &mut Page, snapshot: &MetricsSnapshot) {
    let samples =
        snapshot.logged_connections.iter().map(|([network, direction, verdict], count)| {
            ([("network", network.as_str()), ("direction", direction), ("verdict", verdict)], count)
        });
    let help = "Connections and denied DNS names of the endpoints that have rules or are observed.";
    page.family("observed_connections_total", help, samples);
    let help =
        "Connections, denied packets and denied DNS names that the connection log has missed.";
    page.add_value("observed_missed_total", help, snapshot.missed_connections);
}

fn write_unenforced_rules(page: &mut Page, snapshot: &MetricsSnapshot) {
    let containers = snapshot.unenforced_rules.iter();
    let samples = containers.map(|(name, count)| ([("container", name.as_str())], count));
    let help = "A Docker container's lists of access rules that nothing enforces.";
    page.family("unenforced_rules", help, samples);
}

fn write_process(page: &mut Page, snapshot: &MetricsSnapshot) {
    let pid = std::process::id();
    let cpu_seconds = dataplane::procfs::cpu_time(pid).unwrap_or_default().as_secs_f64();
    let memory = dataplane::procfs::own_memory(pid).unwrap_or_default();
    let version_samples = [([("version", env!("CARGO_PKG_VERSION"))], 1)];
    page.family("build_info", "The running version.", version_samples);
    let help = "Start time of the process, in seconds since the Unix epoch.";
    page.add_value("start_time_seconds", help, snapshot.start_time.as_secs_f64());
    page.add_value("cpu_seconds_total", "CPU time of all threads.", cpu_seconds);
    let help = "Private memory of the process, excluding packet memory and shared tables.";
    page.add_value("memory_bytes", help, memory);
    let help = "Time that the control thread spent collecting these metrics.";
    page.add_value("metrics_reading_seconds", help, snapshot.collect_time.as_secs_f64());
    let help = "Objects that have no series because their kind exceeds the series limit.";
    let omitted_samples =
        snapshot.omitted_counts.iter().map(|(kind, count)| ([("kind", *kind)], count));
    page.family("metrics_omitted", help, omitted_samples);
}

fn write_workers(page: &mut Page, snapshot: &MetricsSnapshot) {
    let named_workers = snapshot.workers.iter().map(|worker| (worker.worker.to_string(), worker));
    let workers: Vec<(String, &Worker)> = named_workers.collect();
    let with_labels = || workers.iter().map(|(name, worker)| ([("worker", &**name)], worker));
    let help = "Batches processed by the pipeline.";
    page.family("worker_batches_total", help, with_labels().map(|(l, worker)| (l, worker.batches)));
    let help = "Packets processed by the pipeline.";
    page.family("worker_packets_total", help, with_labels().map(|(l, worker)| (l, worker.packets)));
    let help = "Times that the worker went to sleep.";
    page.family("worker_sleeps_total", help, with_labels().map(|(l, worker)| (l, worker.sleeps)));
    let sleep_times = with_labels().map(|(labels, worker)| (labels, worker.asleep_seconds));
    page.family("worker_asleep_seconds_total", "Time that the worker spent asleep.", sleep_times);
}

fn write_ports(page: &mut Page, snapshot: &MetricsSnapshot) {
    let rows = snapshot.ports.iter();
    let rows = rows.map(|row| ([("port", &*row.port), ("network", &*row.network)], row));
    let help = "Whether the port forwards frames: 0 while its container or device is missing.";
    page.family("port_served", help, rows.clone().map(|(labels, row)| (labels, row.ports_up)));
    write_port_counters(page, "port", rows.map(|(labels, row)| (labels, &row.counts)));
}

/// Adds the counter families of ports or tunnels.
fn write_port_counters<'r, L: AsRef<[Label<'r>]>>(
    page: &mut Page,
    prefix: &str,
    rows: impl Iterator<Item = (L, &'r Counts)> + Clone,
) {
    for (name, counter_name, count) in PORT_COUNTERS {
        let samples = rows.clone().filter_map(|(labels, counts)| Some((labels, count(counts)?)));
        page.family(&format!("{prefix}_{name}"), descriptions::describe(counter_name), samples);
    }
    let drops = rows.flat_map(|(labels, counts)| drop_samples(labels, &counts.drops));
    page.family(&format!("{prefix}_dropped_packets_total"), DROPS_HELP, drops);
}

fn drop_samples<'r>(
    labels: impl AsRef<[Label<'r>]>,
    drops: &'r BTreeMap<String, u64>,
) -> impl Iterator<Item = (Vec<Label<'r>>, &'r u64)> {
    drops
        .iter()
        .map(move |(reason, count)| ([labels.as_ref(), &[("reason", reason)]].concat(), count))
}

fn write_networks(page: &mut Page, snapshot: &MetricsSnapshot) {
    let with_labels =
        || snapshot.networks.iter().map(|network| ([("network", &*network.name)], network));
    let endpoints = with_labels().map(|(labels, network)| (labels, network.endpoints));
    page.family("network_endpoints", "Endpoints of this host in the network.", endpoints);
    let free_counts = snapshot.networks.iter().flat_map(|network| {
        let free_counts = network.free_addresses.iter();
        free_counts
            .map(|(range, count)| ([("network", &*network.name), ("range", &**range)], count))
    });
    let help = "Free addresses in an allocation range.";
    page.family("network_free_addresses", help, free_counts);
    let rx_samples = with_labels().map(|(labels, network)| (labels, network.received_packets));
    let help = "Packets received by heddle's host stack.";
    page.family("host_stack_received_packets_total", help, rx_samples);
    let tx_samples = with_labels().map(|(labels, network)| (labels, network.sent_packets));
    let help = "Packets sent by heddle's host stack.";
    page.family("host_stack_transmitted_packets_total", help, tx_samples);
    let drops = with_labels().flat_map(|(labels, network)| drop_samples(labels, &network.drops));
    page.family("host_stack_dropped_packets_total", DROPS_HELP, drops);
    page.add_value("learned_addresses", descriptions::describe("stations"), snapshot.learned_macs);
    let outcome_samples =
        snapshot.mac_learning.named_values().map(|(name, count)| ([("outcome", name)], count));
    let help = "MAC learning events by outcome.";
    page.family("address_learning_total", help, outcome_samples);
    let help = "MAC addresses recently seen on more than one port.";
    page.add_value("duplicate_addresses", help, snapshot.duplicate_macs);
    let help = "Multicast memberships of ports and peers, summed over all groups.";
    page.add_value("multicast_listeners", help, snapshot.multicast_listeners);
}

fn write_peers(page: &mut Page, snapshot: &MetricsSnapshot) {
    let with_labels = || snapshot.peers.iter().map(|(peer, _)| ([("peer", &*peer.name)], peer));
    let routed_samples =
        with_labels().map(|(labels, peer)| (labels, u8::from(peer.reason.is_none())));
    page.family("peer_routed", "Whether there is a route to the peer.", routed_samples);
    let mtus = with_labels().map(|(labels, peer)| (labels, peer.mtu));
    page.family("peer_mtu_bytes", "The largest inner packet sent to the peer.", mtus);
    let answers = with_labels().filter_map(|(labels, peer)| {
        Some((labels, u8::from(peer.path?.state != State::Unanswered)))
    });
    let help = "0 if the peer has answered none of the last path MTU probes, and otherwise 1.";
    page.family("peer_answers_probes", help, answers);
    let rtts = with_labels().filter_map(|(l, peer)| Some((l, peer.path?.round_trip_us?)));
    let round_trips = rtts.map(|(l, us)| (l, Duration::from_micros(us).as_secs_f64()));
    let help = "The smoothed round-trip time to the peer.";
    page.family("peer_round_trip_seconds", help, round_trips);
    let rows = snapshot.peers.iter().map(|(peer, counts)| ([("peer", &*peer.name)], counts));
    write_port_counters(page, "peer", rows);
    write_sas(page, snapshot);
    write_keys(page, snapshot);
}

fn write_sas(page: &mut Page, snapshot: &MetricsSnapshot) {
    let with_labels = || {
        let sas = snapshot.sas.iter();
        sas.map(|sa| ([("peer", &*sa.peer), ("direction", &sa.direction), ("spi", &sa.spi)], sa))
    };
    let help = "Packets that a security association has encrypted or decrypted.";
    page.family("sa_packets_total", help, with_labels().map(|(labels, sa)| (labels, sa.packets)));
    let help = "Bytes that a security association has encrypted or decrypted.";
    page.family("sa_bytes_total", help, with_labels().map(|(labels, sa)| (labels, sa.bytes)));
}

fn write_keys(page: &mut Page, snapshot: &MetricsSnapshot) {
    let with_labels = || snapshot.keys.iter().map(|peer| ([("peer", &*peer.name)], peer));
    let key_ages = with_labels().filter_map(|(labels, peer)| Some((labels, peer.age?)));
    let help = "Age of the keys shared with the peer.";
    page.family("key_age_seconds", help, key_ages);
    let key_ttls = with_labels().filter_map(|(labels, peer)| Some((labels, peer.left?)));
    let help = "Time until the keys shared with the peer expire unless they are renewed.";
    page.family("key_remaining_seconds", help, key_ttls);
    let failures = with_labels().map(|(labels, peer)| (labels, u8::from(peer.failure.is_some())));
    let help = "Whether the last key negotiation with the peer failed.";
    page.family("key_agreement_failing", help, failures);
}

fn write_services(page: &mut Page, snapshot: &MetricsSnapshot) {
    // A backend that serves several ports of a service gets one series, with the connections of all
    // those ports.
    let mut backend_stats: BTreeMap<[Label<'_>; 3], (u8, usize)> = BTreeMap::new();
    for listener in &snapshot.services.services {
        for backend in &listener.backends {
            let network = &*listener.network;
            let service = &*listener.service;
            let name = crate::redact::name(&backend.backend);
            let labels = [("network", network), ("service", service), ("backend", name)];
            let (is_serving, connections) = backend_stats.entry(labels).or_default();
            *is_serving |= u8::from(backend.is_serving());
            *connections += backend.connections;
        }
    }
    let is_serving = backend_stats.iter().map(|(labels, (is_serving, _))| (labels, is_serving));
    let help = "Whether the backend receives new connections.";
    page.family("service_backend_serves", help, is_serving);
    let connections = backend_stats.iter().map(|(labels, (_, connections))| (labels, connections));
    let help = "Connections from this host's clients to the backend.";
    page.family("service_backend_connections", help, connections);
    let mut totals: BTreeMap<[Label<'_>; 3], [u64; 3]> = BTreeMap::new();
    for row in &snapshot.backend_totals {
        let name = crate::redact::name(&row.backend);
        let labels = [("network", &*row.network), ("service", &*row.service), ("backend", name)];
        let counts = [row.connections, row.request_bytes, row.reply_bytes];
        totals.entry(labels).or_default().iter_mut().zip(counts).for_each(|(sum, it)| *sum += it);
    }
    for (index, name, help) in [
        (
            0,
            "service_backend_accepted_total",
            "Connections that a service on a LAN has given to the backend.",
        ),
        (1, "service_backend_request_bytes_total", "Bytes of those connections to the backend."),
        (2, "service_backend_reply_bytes_total", "Bytes of those connections from the backend."),
    ] {
        page.family(name, help, totals.iter().map(|(labels, counts)| (labels, counts[index])));
    }
}

fn write_vips(page: &mut Page, snapshot: &MetricsSnapshot) {
    let samples = |value: fn(&Vip) -> bool| {
        snapshot.vips.iter().map(move |vip| {
            let labels =
                [("network", &*vip.network), ("service", &*vip.service), ("vip", &*vip.address)];
            (labels, u8::from(value(vip)))
        })
    };
    let help =
        "Whether this host has the virtual or floating IP address on its LAN, or a route for it.";
    page.family("service_vip_held", help, samples(|vip| vip.is_held));
    let help = "Whether the VIP is announced by a route, so that several hosts may hold it.";
    page.family("service_vip_routed", help, samples(|vip| vip.is_routed));
    page.add_value(
        "drained",
        "Whether this host is out of service.",
        u8::from(snapshot.is_drained),
    );
}

fn entry_samples(counts: &EntryCounts) -> impl Iterator<Item = ([Label<'static>; 2], &usize)> {
    counts
        .iter()
        .map(|(&(protocol, state), count)| ([("protocol", protocol), ("state", state)], count))
}

fn write_conntrack(page: &mut Page, snapshot: &MetricsSnapshot) {
    let help = "Tracked flows that access rules have allowed.";
    page.family("acl_flows", help, entry_samples(&snapshot.acl_flows));
    page.add_value(
        "acl_flows_limit",
        "Capacity of the table of ACL flows.",
        snapshot.acl_flows_limit,
    );
    let help = "Tracked connections to services and external hosts.";
    page.family("connections", help, entry_samples(&snapshot.connections));
    let help = "Capacity of the connection table.";
    page.add_value("connections_limit", help, snapshot.connections_limit);
    for (name, count) in snapshot.balancing.named_values() {
        let help = descriptions::describe(&format!("balancing.{name}"));
        let name = if name == "begun" { "created" } else { name };
        page.add_value(&format!("connections_{name}_total"), help, count);
    }
}

fn write_dns(page: &mut Page, snapshot: &MetricsSnapshot) {
    let queries = &snapshot.dns_queries;
    for (name, help, count) in [
        ("dns_questions_total", "DNS queries received.", queries.received),
        ("dns_own_answers_total", "Queries answered from heddle's own records.", queries.own),
        ("dns_cached_answers_total", "Queries answered from the cache.", queries.cached),
        ("dns_forwarded_total", "Queries forwarded to upstream resolvers.", queries.forwarded),
        ("dns_failed_total", "Queries that no upstream resolver answered.", queries.failed),
        ("dns_refused_total", "Malformed or unsupported queries.", queries.refused),
        (
            "dns_overload_drops_total",
            "Queries rejected because too many were in flight.",
            queries.crowded,
        ),
        ("dns_lost_answers_total", "Responses that could not be sent.", queries.lost),
        (
            "dns_unexpected_responses_total",
            "Upstream responses that matched no query.",
            queries.strange,
        ),
    ] {
        page.add_value(name, help, count);
    }
    let [cached, in_flight, containers] = snapshot.dns_gauges;
    page.add_value("dns_cache_entries", "Upstream responses in the DNS cache.", cached);
    page.add_value("dns_under_way", "Queries in flight to upstream resolvers.", in_flight);
    let help = "Containers in which heddle serves DNS on 127.0.0.11.";
    page.add_value("dns_containers", help, containers);
}

fn write_cluster(page: &mut Page, snapshot: &MetricsSnapshot) {
    let View { host, members, refused, convergence } = &snapshot.cluster;
    let Some(local_host) = host else { return };
    let mut host_counts: BTreeMap<[Label<'_>; 2], usize> = BTreeMap::new();
    for member in members {
        let labels = [("role", member.role.name()), ("state", member.state.name())];
        *host_counts.entry(labels).or_default() += 1;
    }
    page.family("cluster_hosts", "Cluster members, as seen from this host.", &host_counts);
    let is_leader = members.iter().any(|member| member.host == *local_host && member.leads);
    let help = "Whether this host is the Raft leader.";
    page.add_value("cluster_leads", help, u8::from(is_leader));
    let help = "Gossip datagrams that failed authentication or were malformed.";
    page.add_value("cluster_refused_datagrams_total", help, refused);
    let to_seconds = |us: u64| Duration::from_micros(us).as_secs_f64();
    let help = "Median time from a remote endpoint's creation to the first packet that reaches it \
                from this host, over recent endpoints.";
    page.add_value("cluster_convergence_median_seconds", help, to_seconds(convergence.median_us));
    let help = "Longest time from a remote endpoint's creation to the first packet that reaches it \
                from this host, over recent endpoints.";
    page.add_value("cluster_convergence_slowest_seconds", help, to_seconds(convergence.slowest_us));
    let help = "New endpoints on live hosts that were not reached within ten seconds.";
    page.add_value("cluster_unreached_endpoints_total", help, convergence.unreached);
    let pools = || snapshot.pool_usage.iter().map(|pool| ([("pool", &*pool.of)], pool));
    let help = "Allocated entries of a pool. Reported by managers only.";
    page.family("cluster_pool_taken", help, pools().map(|(labels, pool)| (labels, pool.taken)));
    let help = "Total entries of a pool.";
    page.family("cluster_pool_size", help, pools().map(|(labels, pool)| (labels, pool.all)));
}
