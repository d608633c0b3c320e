//! The keys of `[[service]]`.

use std::net::IpAddr;

use super::backend::BACKEND;
use super::balancing::{AFFINITY, Affinity, Algorithm, IDLE, Idle};
use super::health::HEALTH;
use super::listener::LISTENER;
use super::{Forwarding, Mode, ServiceConfig};
use crate::document::values::{self, ADDRESS, BOOLEAN, DURATION, NAME};
use crate::document::{Format, Table, integer, keys, list, table, tables};
use crate::text;
use crate::units::Interval;

keys! {
    /// The keys of `[[service]]`.
    pub const SERVICE: "[[service]]";
    struct ServiceKeys for service: ServiceConfig;

    /// Name of the service.
    name: String = NAME, required: "the service's name", json: service.name;
    /// Name of the network that it belongs to.
    network: String = NAME, required: "a network's name", json: service.network;
    /// What the service's name resolves to: its virtual IP addresses (vip), or the addresses of all
    /// backends (dnsrr).
    mode: Mode = Mode::FORMAT, default: "vip", json: service.mode;
    /// Virtual IP addresses. Allocated automatically by default. In an overlay network they are
    /// required, unless the service is created at run time in a cluster. Elsewhere, services with
    /// different ports can [share one](services.md#virtual-ips). At most 10,000.
    vip: IpAddr = list(&ADDRESS), default: [], json: text::non_empty_list(&service.vips);
    /// Ports of the service: at least one, unless the mode is dnsrr.
    ports: Table = tables(&LISTENER),
        json: Vec::from_iter(service.ports.iter().map(|it| service.floating.listener_json(*it)));
    /// Addresses on the LAN of a cluster's hosts. [One host holds each](services.md#floating-addresses),
    /// and the service's published ports answer there. At most 16.
    floating: IpAddr = list(&ADDRESS), json: text::non_empty_list(&service.floating.addresses);
    /// Backends of the service, at most 1000.
    backends: Table = tables(&BACKEND), default: [], json: service.backends;
    /// How long a draining backend keeps its connections.
    drain: Interval = DRAIN_TIMEOUT, default: "30s", json: service.drain.to_string();
    /// Health check of the backends. Without it, all backends are considered up.
    health: Table = table(&HEALTH), json: service.health;
    /// Load-balancing algorithm for new connections. maglev: consistent hash of the source and
    /// destination addresses and ports; least_connections: the backend with the fewest connections;
    /// local_first: maglev among the backends on this host, if there are any; round_robin: each
    /// backend in turn, as often as its weight says.
    balance: Algorithm = Algorithm::FORMAT, default: "maglev", json: service.balancing.algorithm;
    /// Session affinity: send a client's new connections to the backend that it last used, for the
    /// given duration (3h if omitted).
    affinity: Affinity = AFFINITY, default: "none", json: service.balancing.affinity.to_string();
    /// Conntrack idle timeouts, from 4s to 60h.
    idle: Table = table(&IDLE),
        json: Some(service.balancing.idle).filter(|idle| !Idle::is_default(idle));
    /// SNAT external clients, so that backends see the gateway's address instead of the client's.
    /// At a virtual IP address, it applies only to [external
    /// backends](services.md#external-backends).
    masquerade: bool = BOOLEAN, default: false, json: service.balancing.masquerade;
    /// How packets reach [external backends](services.md#external-backends). nat: with the
    /// backend's address as their destination; direct: unchanged, to a backend that has the virtual
    /// IP address too.
    forwarding: Forwarding = Forwarding::FORMAT, default: "nat",
        json: Self::forwarding.unless_default(service.forwarding);
    /// The network on whose LAN the backends are, if that is [another
    /// one](services.md#backends-in-another-network).
    backend_network: String = NAME, json: service.backend_network;
    /// Number of a kernel routing table. While the service can serve, that has [a route to each
    /// virtual IP address](services.md#behind-a-router), which a routing daemon can announce.
    route_table: u8 = integer!(1, 252), json: service.route_table;
    /// Name of a VRRP instance of keepalived. This host [holds the virtual IP
    /// addresses](services.md#failover) only while that is the master.
    keepalived: String = NAME, json: service.keepalived_instance();
    /// Names of cluster members, instead of `keepalived`. The first that can serve [holds the
    /// virtual IP addresses](services.md#failover).
    failover_hosts: String = list(&NAME),
        json: Some(service.failover_hosts()).filter(|hosts| !hosts.is_empty());
}

const DRAIN_TIMEOUT: Format<Interval> =
    Format::new(DURATION, |node| values::parse(node, "a duration such as \"30s\""));
