//! `show services`: each service's addresses and ports, and the state and health of its backends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::clock::since_epoch;
use config::service::{self, Mode, Published, protocol_name, unspecified};
use dataplane::ids::SegmentId;
use model::objects::Service;
use model::{BackendEligibility, BackendStatus};
use pipelines::tables::conntrack::{Connection, Phase};
use serde::{Deserialize, Serialize};
use switch::{Health, Switch};

use super::ports::origin;
use super::table::{Table, TableBuilder, or_dash};

/// Maximum number of ports in a published range that are checked for a conflict with a local
/// program.
const MAX_CHECKED_PORTS: usize = 128;
/// A placeholder listener, so that a service without ports still gets rows.
const DUMMY_LISTENER: service::Listener =
    service::Listener { port: 0, protocol: 0, published: None, count: 1 };

/// The body of `/v1/services`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Listing {
    #[serde(flatten)]
    pub(crate) view: View,
    /// Which port is checked, for each backend of a service with several ports or with a `port` in
    /// its check.
    #[serde(default)]
    checks: Vec<CheckedPort>,
    /// What the backends of services on a LAN have served since heddle's start or upgrade.
    #[serde(default)]
    pub(crate) totals: Vec<Totals>,
}

/// The port whose check decides about a backend at one of the service's ports.
#[derive(Debug, Clone, Serialize, Deserialize, schemars::JsonSchema)]
struct CheckedPort {
    /// The service's name.
    service: String,
    /// The backend, as listed in the service.
    backend: String,
    /// The service's port, or the first of a range.
    port: u16,
    /// The backend's port that is checked.
    checked_port: u16,
}

/// The connections to a VIP with an end on a LAN that a backend has served, at all ports.
#[derive(Debug, Clone, Serialize, Deserialize, schemars::JsonSchema)]
pub(crate) struct Totals {
    /// The service's network.
    pub(crate) network: String,
    /// The service's name.
    pub(crate) service: String,
    /// The backend, as listed in the service.
    pub(crate) backend: String,
    /// The connections that clients have begun.
    pub(crate) connections: u64,
    /// The bytes of their frames to the backend.
    pub(crate) request_bytes: u64,
    /// The bytes of the backend's frames; zero with direct routing.
    pub(crate) reply_bytes: u64,
}

impl Listing {
    pub(crate) fn of(switch: &Switch) -> Self {
        let services = || switch.inventory.objects().services.values();
        Self {
            view: View::of(switch),
            checks: services().flat_map(|service| checked_ports(switch, service)).collect(),
            totals: services().flat_map(|service| Totals::of(service)).collect(),
        }
    }

    pub(super) fn table(&self) -> Table {
        let checks =
            self.checks.iter().map(|it| ((&*it.service, &*it.backend, it.port), it.checked_port));
        let checks = BTreeMap::from_iter(checks);
        let totals =
            BTreeMap::from_iter(self.totals.iter().map(|it| ((&it.service, &it.backend), it)));
        let totals_of = |(listener, backend): Row<'_>| {
            totals.get(&(&listener.service, &backend?.backend)).copied()
        };
        let checked_port = |(listener, backend): Row<'_>| {
            let key = (&*listener.service, &*backend?.backend, listener.address?.port());
            checks.get(&key).copied()
        };
        let health = |row: Row<'_>| {
            let health = row.1?.health.as_ref()?;
            Some(
                checked_port(row)
                    .map_or(health.to_string(), |port| format!("{health} at port {port}")),
            )
        };
        let mut table = self.view.columns(|row| or_dash(health(row)));
        if !totals.is_empty() {
            table = table
                .right("total", |row| or_dash(totals_of(row).map(|it| it.connections)))
                .right("bytes in", |row| or_dash(totals_of(row).map(|it| it.request_bytes)))
                .right("bytes out", |row| or_dash(totals_of(row).map(|it| it.reply_bytes)))
                .details(&["origin", "target", "weight", "total", "bytes in", "bytes out"]);
        }
        table.build()
    }
}

impl Totals {
    pub(crate) fn of(service: &Service) -> impl Iterator<Item = Self> {
        service.targets().filter_map(|backend| {
            let traffic = service.traffic.of(backend)?;
            let [request_bytes, reply_bytes] = traffic.bytes();
            Some(Self {
                network: service.spec.network.clone(),
                service: service.spec.name.clone(),
                backend: backend.to_string(),
                connections: traffic.connections(),
                request_bytes,
                reply_bytes,
            })
        })
    }
}

fn checked_ports(switch: &Switch, service: &Service) -> Vec<CheckedPort> {
    let spec = &service.spec;
    let is_obvious = |health: &config::Health| {
        health.port.is_none() && matches!(&*service.ports, [listener] if listener.count == 1)
    };
    if spec.health.as_ref().is_none_or(is_obvious) {
        return Vec::new();
    }
    let backends = || spec.backends.iter().zip(&service.backend_statuses);
    let ports = BTreeSet::from_iter(service.ports.iter().map(|listener| listener.port));
    let pairs = ports.into_iter().flat_map(|port| backends().map(move |backend| (port, backend)));
    let to_row = |(port, (backend, status)): (u16, (&service::Backend, &BackendStatus))| {
        let checked_port = switch
            .services
            .health_at(switch.inventory.objects(), service, &backend.target, *status, Some(port))?
            .1?;
        let (service, backend) = (spec.name.clone(), backend.target.to_string());
        Some(CheckedPort { service, backend, port, checked_port })
    };
    pairs.filter_map(to_row).collect()
}

/// A line of the table.
type Row<'v> = (&'v Listener, Option<&'v Backend>);

/// The listeners of `/v1/services`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// The listeners, sorted by service, protocol, port and address.
    pub services: Vec<Listener>,
}

/// One address and port, or port range, of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Listener {
    /// The service's network.
    pub network: String,
    /// The segment and protocol, which identify the listener's conntrack entries.
    #[serde(skip)]
    pub(crate) conntrack_key: (SegmentId, u8),
    /// The service's name.
    pub service: String,
    /// `file`, `api`, or `cluster` for a service of the cluster or of another host.
    pub origin: String,
    /// The name of that other host; null for a service of the cluster.
    #[serde(default)]
    pub host: Option<String>,
    /// The address that clients connect to; null if the name resolves to the backends (dnsrr).
    pub address: Option<SocketAddr>,
    /// For a range, the number of ports, counted from the port in `address` and in each backend's
    /// address. Absent for one port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_count: Option<u16>,
    /// `ingress` or `host` for a port published on this host's own address, and `floating` for one
    /// at a floating address.
    #[serde(default)]
    pub published: Option<String>,
    /// The local program that already listens on the published port and keeps it.
    #[serde(default)]
    pub taken_by: Option<String>,
    /// `tcp`, `udp` or `sctp`; `any` for a service without ports, whose backends have the port 0.
    pub protocol: String,
    /// The configured backends and the removed ones that drain, except those of the other IP
    /// version.
    pub backends: Vec<Backend>,
}

/// A backend of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Backend {
    /// The backend as listed in the service: an endpoint name or an address.
    pub backend: String,
    /// The backend's address; null while it is unresolved.
    pub address: Option<SocketAddr>,
    /// The relative weight; zero means no new connections. It is zero on a host that is
    /// unreachable.
    pub weight: u16,
    /// `active`, `draining`, `drained`, `down`, or `missing` if no endpoint has its name and no
    /// machine answers at its address.
    pub state: String,
    /// Seconds since draining began.
    pub draining_for: Option<u64>,
    /// The health check result; null if this host does not check the backend.
    pub health: Option<Health>,
    /// Connections from this host's clients to the backend through this service address.
    pub connections: usize,
}

impl View {
    /// Builds the view from the switch's current state.
    pub fn of(switch: &Switch) -> Self {
        let mut view = Self::of_services(switch, switch.inventory.objects().services.values());
        if !view.services.is_empty() {
            let now = switch.plane.now().tick();
            view.count(switch.plane.connections().iter(now));
        }
        view
    }

    /// Builds the view of `services`, with all connection counts at zero.
    pub(crate) fn of_services<'s>(
        switch: &Switch,
        services: impl Iterator<Item = &'s Arc<Service>>,
    ) -> Self {
        Self { services: services.flat_map(|service| listener_rows(switch, service)).collect() }
    }

    /// Adds the open connections among conntrack's `entries` to the backends' connection counts.
    pub fn count(&mut self, entries: impl Iterator<Item = (Connection, Phase)>) {
        let live_entries = entries.filter(|(_, phase)| !phase.is_closed());
        self.count_sockets(live_entries.map(|(entry, _)| {
            ((entry.segment, entry.protocol), entry.service.into(), entry.backend.into())
        }));
    }

    /// Counts connections per backend. Each item is ((segment, protocol), service address, backend
    /// address). A connection to a published port at a host address without its own row is counted
    /// in the first row for that port and backend.
    fn count_sockets(
        &mut self,
        connections: impl Iterator<Item = ((SegmentId, u8), SocketAddr, SocketAddr)>,
    ) {
        // Key by the difference between backend port and service port, which is the same for all
        // ports of a range.
        let key_of = |conntrack_key, service: SocketAddr, backend: SocketAddr| {
            (conntrack_key, backend.ip(), backend.port().wrapping_sub(service.port()))
        };
        let mut ranges = BTreeMap::new();
        for (row, listener) in self.services.iter().enumerate() {
            let Some(service) = listener.address else { continue };
            for (index, backend) in listener.backends.iter().enumerate() {
                let Some(backend) = backend.address else { continue };
                let key = key_of(listener.conntrack_key, service, backend);
                let range = (listener.last_port(service), row, index);
                ranges.insert((key, Some(service.ip()), service.port()), range);
                if listener.published.is_some() {
                    ranges.entry((key, None, service.port())).or_insert(range);
                }
            }
        }
        for (conntrack_key, service, backend) in connections {
            let key = key_of(conntrack_key, service, backend);
            let port = service.port();
            let find_row = |address: Option<IpAddr>| {
                let (_, range) =
                    ranges.range((key, address, 0)..=(key, address, port)).next_back()?;
                Some(*range).filter(|(last, ..)| port <= *last)
            };
            if let Some((_, row, index)) = find_row(Some(service.ip())).or_else(|| find_row(None)) {
                self.services[row].backends[index].connections += 1;
            }
        }
    }

    /// Formats the view for the terminal.
    pub fn table(&self) -> Table {
        self.columns(|(_, backend)| or_dash(backend.and_then(|b| b.health.as_ref()))).build()
    }

    fn columns<'v>(&'v self, health: impl Fn(Row<'v>) -> String) -> TableBuilder<Row<'v>> {
        let rows = self.services.iter().flat_map(|listener| {
            let empty_row = listener.backends.is_empty().then_some(None);
            let backends = listener.backends.iter().map(Some).chain(empty_row);
            backends.map(move |backend| (listener, backend))
        });
        let published = self
            .services
            .iter()
            .filter(|listener| listener.published.is_some() && listener.address.is_some());
        let published = BTreeSet::from_iter(published.map(|listener| &listener.service));
        Table::builder(rows, "no services")
            .left("network", |(listener, _)| &listener.network)
            .left("service", |(listener, _)| &listener.service)
            .left("origin", |(listener, _)| listener.origin_cell())
            .left("address", |(listener, _)| or_dash(listener.address_cell()))
            .left("protocol", |(listener, _)| &listener.protocol)
            .left("backend", |(_, backend)| backend.map_or("none", |backend| &backend.backend))
            .left("target", |(listener, backend)| {
                or_dash(backend.and_then(|b| b.address).map(|first| listener.with_range(first)))
            })
            .right("weight", |(_, backend)| or_dash(backend.map(|b| b.weight)))
            .left("state", |(_, backend)| or_dash(backend.map(Backend::state_cell)))
            .left("health", health)
            .right("connections", |(_, backend)| or_dash(backend.map(|b| b.connections)))
            .details(&["origin", "target", "weight"])
            // A container's published port has another row, with the host's address.
            .internal_if(|(listener, _)| {
                listener.address.is_none() && published.contains(&listener.service)
            })
    }
}

impl Listener {
    /// Formats `first`, an address of this listener or of a backend, as `IP:PORT`, or as
    /// `IP:FIRST-LAST` for a port range.
    pub fn with_range(&self, first: SocketAddr) -> String {
        match self.port_count {
            Some(_) => format!("{first}-{}", self.last_port(first)),
            None if first.port() == DUMMY_LISTENER.port => first.ip().to_string(),
            None => first.to_string(),
        }
    }

    fn origin_cell(&self) -> String {
        self.host.as_ref().map_or(self.origin.clone(), |host| format!("{}: {host}", self.origin))
    }

    fn address_cell(&self) -> Option<String> {
        let address = self.with_range(self.address?);
        Some(match (&self.published, &self.taken_by) {
            (Some(_), Some(program)) => format!("{address} (in use by {program})"),
            (Some(mode), None) => format!("{address} {mode}"),
            (None, _) => address,
        })
    }

    fn last_port(&self, first: SocketAddr) -> u16 {
        first.port().saturating_add(self.port_count.unwrap_or(1).saturating_sub(1))
    }
}

impl Backend {
    pub(crate) fn is_serving(&self) -> bool {
        self.state == "active" && self.weight > 0 && self.health.as_ref().is_none_or(|h| h.is_up)
    }

    fn state_cell(&self) -> String {
        let suffix = self.draining_for.map_or(String::new(), |seconds| format!(" {seconds}s"));
        format!("{}{suffix}", self.state)
    }
}

/// One row for each address and port of a service. A service without VIPs has a row for each IP
/// version of its network.
fn listener_rows(switch: &Switch, service: &Service) -> Vec<Listener> {
    let model = switch.inventory.objects();
    let spec = &service.spec;
    let network = model.networks.get(&spec.network);
    let subnets = network.map_or(&[][..], |network| &network.spec.subnets);
    let has_family = |v4: &bool| subnets.iter().any(|subnet| subnet.is_v4() == *v4);
    let families = || [true, false].into_iter().filter(has_family);
    let vips: Vec<_> = match spec.mode {
        Mode::Vip => service.vips.iter().map(|vip| (vip.is_ipv4(), Some(*vip))).collect(),
        Mode::Dnsrr => families().map(|v4| (v4, None)).collect(),
    };
    let host_addresses = model.underlay.iter().flat_map(|underlay| underlay.addresses());
    let mut host_addresses: Vec<_> =
        host_addresses.filter(|ip| has_family(&ip.is_ipv4())).collect();
    if host_addresses.is_empty() {
        host_addresses.extend(families().map(unspecified));
    }
    let to_row = |port: &service::Listener, v4, address, published: Option<Published>| Listener {
        network: spec.network.clone(),
        conntrack_key: (service.segment, port.protocol),
        service: spec.name.clone(),
        origin: origin(service.origin),
        host: spec.host.clone().filter(|host| host != daemon::CLUSTER_OWNER),
        address,
        port_count: Some(port.count).filter(|count| *count > 1),
        published: published.map(|published| published.mode().to_owned()),
        taken_by: published.and_then(|_| conflicting_program(switch, port)),
        protocol: if *port == DUMMY_LISTENER { "any" } else { protocol_name(port.protocol) }
            .to_owned(),
        backends: backend_rows(switch, service, port, v4, published),
    };
    let ports = if service.ports.is_empty() { &[DUMMY_LISTENER] } else { &service.ports[..] };
    let mut rows = Vec::new();
    for port in ports {
        for &(v4, vip) in &vips {
            rows.push(to_row(port, v4, vip.map(|vip| SocketAddr::new(vip, port.port)), None));
        }
        let Some(published) = port.published else { continue };
        let floating = &spec.floating;
        for at in floating.ports_of(*port) {
            let is_v4 = has_family(&at.address.is_ipv4()) == at.address.is_ipv4();
            let address = Some(SocketAddr::new(at.address, *at.ports.start()));
            let row = to_row(port, is_v4, address, Some(published));
            rows.push(Listener { published: Some("floating".to_owned()), taken_by: None, ..row });
        }
        if floating.socket_of(*port).is_some() {
            continue;
        }
        let bind_address = published.address.as_ref().map(std::slice::from_ref);
        for &ip in bind_address.unwrap_or(&host_addresses) {
            // If the network lacks this address's IP version, the userland proxy relays to backends
            // of the other version.
            let is_v4 = if has_family(&ip.is_ipv4()) { ip.is_ipv4() } else { ip.is_ipv6() };
            let address = published.port.map(|port| SocketAddr::new(ip, port));
            rows.push(to_row(port, is_v4, address, Some(published)));
        }
    }
    rows
}

/// The name of a local program that already listens on one of the listener's published ports.
fn conflicting_program(switch: &Switch, listener: &service::Listener) -> Option<String> {
    let mut ports = listener.published_ports()?.take(MAX_CHECKED_PORTS);
    let program = ports.find_map(|port| switch.ports.program_at(listener.protocol, port));
    program.map(ToOwned::to_owned)
}

fn backend_rows(
    switch: &Switch,
    service: &Service,
    port: &service::Listener,
    v4: bool,
    published: Option<Published>,
) -> Vec<Backend> {
    let model = switch.inventory.objects();
    let segment = service.segment;
    let weighted_backends =
        model.weighted_backends_at(service, Some((v4, port.port))).zip(&service.backend_statuses);
    let row = |(backend, eligibility, weight): (&service::Backend, _, _), status: BackendStatus| {
        let resolved = model.backend(segment, &backend.target, (v4, port.port));
        let resolved = resolved.filter(|_| service.spec.backend_network.is_none());
        let external = model.external_backend(service, &backend.target, (v4, port.port));
        let target = resolved.map(|(address, _)| address).or(external.map(|(address, _)| address));
        let is_remote = resolved.is_some_and(|(_, owner)| owner.endpoint.is_none());
        if is_remote && published.is_some_and(|published| published.is_local) {
            return None;
        }
        // Skip a backend that exists but has no address of this row's IP version.
        if target.is_none() && model.address_owner(segment, &backend.target).is_some() {
            return None;
        }
        let has_other_version = |path: model::ExternalPath<'_>| path.address.is_ipv4() != v4;
        let path = model.external_path(service, &backend.target);
        if path.is_some_and(|path| path.is_ok_and(has_other_version)) {
            return None;
        }
        // A backend given by a DNS alias gets no row: the endpoints with that alias have their own.
        if target.is_none() && !model.with_alias(segment, &backend.target).is_empty() {
            return None;
        }
        if model.is_retired(segment, backend) {
            return None;
        }
        let drain_time = status.drains_since.map(|since| since_epoch().saturating_sub(since));
        let state = match backend.state {
            _ if eligibility == BackendEligibility::Rest => "drained",
            service::State::Active if target.is_none() => "missing",
            state => state.name(),
        };
        Some(Backend {
            backend: backend.target.to_string(),
            address: target,
            weight,
            state: state.to_owned(),
            draining_for: drain_time.map(|time| time.as_secs()),
            health: switch
                .services
                .health_at(
                    switch.inventory.objects(),
                    service,
                    &backend.target,
                    status,
                    Some(port.port),
                )
                .map(|it| it.0),
            connections: 0,
        })
    };
    let removed_rows = service.removed.iter().filter_map(|(place, since)| {
        let state = service::State::Draining;
        let spec = service::Backend { weight: 0, state, ..service::Backend::new(place.clone()) };
        let status = BackendStatus { drains_since: Some(*since), ..BackendStatus::default() };
        row((&spec, BackendEligibility::Old, 0), status).filter(|row| row.address.is_some())
    });
    weighted_backends
        .filter_map(|(backend, status)| row(backend, *status))
        .chain(removed_rows)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_port_range_is_shown_as_one_row_with_summed_connections() {
        let row = |address: &str, published: Option<&str>| {
            serde_json::json!({
                "network": "web", "service": "rtp", "origin": "api", "protocol": "udp",
                "address": address, "port_count": 100, "published": published,
                "backends": [{
                    "backend": "a", "address": "10.0.9.65:5000", "weight": 1, "state": "active",
                    "connections": 0,
                }],
            })
        };
        let rows = [row("10.0.9.2:5000", None), row("0.0.0.0:6000", Some("host"))];
        let mut view = View::deserialize(serde_json::json!({ "services": rows })).unwrap();
        let connections = [
            ("10.0.9.2:5000", "10.0.9.65:5000"),
            ("10.0.9.2:5099", "10.0.9.65:5099"),
            ("10.0.9.2:5100", "10.0.9.65:5100"),
            ("10.0.9.3:5000", "10.0.9.65:5000"),
            ("192.0.2.1:6067", "10.0.9.65:5067"),
            ("192.0.2.1:6067", "10.0.9.66:5067"),
        ];
        view.count_sockets(connections.into_iter().map(|(service, backend)| {
            (Default::default(), service.parse().unwrap(), backend.parse().unwrap())
        }));
        let counts: Vec<_> = view.services.iter().map(|row| row.backends[0].connections).collect();
        assert_eq!(counts, [2, 1]);
        let table = format!("{:#}", view.table());
        assert!(table.contains("0.0.0.0:6000-6099 host"), "{table}");
        assert_eq!(table.matches("10.0.9.65:5000-5099").count(), 2, "{table}");
    }
}
