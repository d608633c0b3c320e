//! `show services`: each service's addresses and ports, and the state and health of its backends.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use config::service::{self, Mode, Published, protocol_name};
use dataplane::ids::SegmentId;
use model::{BackendEligibility, BackendStatus, Model, Service};
use pipelines::tables::conntrack::{Connection, Phase};
use serde::{Deserialize, Serialize};
use switch::{Health, Switch};

use super::ports::origin;
use super::table::{Align, Table, or_dash};

/// The body of `/v1/services`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    /// The listeners, sorted by service, protocol, port and address.
    pub services: Vec<Listener>,
}

/// One address and port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Listener {
    /// The service's network.
    pub network: String,
    /// Its number here, and that of the protocol: what connections know it by.
    #[serde(skip)]
    pub(crate) numbers: (SegmentId, u8),
    /// The service's name.
    pub service: String,
    /// `file`, `api`, or `cluster` for a service defined on another host.
    pub origin: String,
    /// The name of that other host.
    #[serde(default)]
    pub host: Option<String>,
    /// The address that clients connect to; null if the name resolves to the backends (dnsrr).
    pub address: Option<SocketAddr>,
    /// `ingress` or `host` for a port published on this host's own address.
    #[serde(default)]
    pub published: Option<String>,
    /// The local program that already listens on the published port and keeps it.
    #[serde(default)]
    pub taken_by: Option<String>,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// The configured backends, except those of the other IP version.
    pub backends: Vec<Backend>,
}

/// A backend of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Backend {
    /// The backend as listed in the service: an endpoint name or an address.
    pub backend: String,
    /// The backend's address; null while it is unresolved.
    pub address: Option<SocketAddr>,
    /// The relative weight; zero means no new connections.
    pub weight: u16,
    /// `active`, `draining`, `drained` or `down`.
    pub state: String,
    /// Seconds since draining began.
    pub draining_for: Option<u64>,
    /// The health check result; null if this host does not check the backend.
    pub health: Option<Health>,
    /// Connections from this host's clients to the backend through this service address.
    pub connections: usize,
}

impl View {
    /// The services as they are now.
    pub fn of(switch: &Switch) -> Self {
        let mut view = Self::among(switch, switch.inventory.model().services.values());
        if !view.services.is_empty() {
            let now = switch.plane.now().tick();
            view.count(switch.plane.connections().iter(now));
        }
        view
    }

    /// Some services as they are now, but for their connections.
    pub(crate) fn among<'s>(
        switch: &Switch,
        services: impl Iterator<Item = &'s Arc<Service>>,
    ) -> Self {
        let scene = ViewBuilder { switch, model: switch.inventory.model(), now: since_epoch() };
        Self { services: services.flat_map(|one| scene.listeners(one)).collect() }
    }

    /// Says how many of these connections each backend has.
    pub fn count(&mut self, all: impl Iterator<Item = (Connection, Phase)>) {
        let mut counts: HashMap<_, &mut usize> = HashMap::new();
        for Listener { numbers, address, backends, .. } in &mut self.services {
            for backend in backends {
                let sockets = address.zip(backend.address);
                counts.extend(sockets.map(|ends| ((*numbers, ends), &mut backend.connections)));
            }
        }
        for (one, _) in all.filter(|(_, phase)| !phase.is_over()) {
            let sockets: (SocketAddr, SocketAddr) = (one.service.into(), one.backend.into());
            if let Some(count) = counts.get_mut(&((one.segment, one.protocol), sockets)) {
                **count += 1;
            }
        }
    }

    /// The same for people.
    pub fn table(&self) -> Table {
        let columns = [
            ("network", Align::Left),
            ("service", Align::Left),
            ("origin", Align::Left),
            ("address", Align::Left),
            ("protocol", Align::Left),
            ("backend", Align::Left),
            ("target", Align::Left),
            ("weight", Align::Right),
            ("state", Align::Left),
            ("health", Align::Left),
            ("connections", Align::Right),
        ];
        let mut table = Table::new(&columns, "no services");
        for one in &self.services {
            let mode = match (&one.published, &one.taken_by) {
                (Some(_), Some(program)) => format!(" (in use by {program})"),
                (Some(mode), None) => format!(" {mode}"),
                (None, _) => String::new(),
            };
            let address = one.address.map(|address| format!("{address}{mode}"));
            let row = |[backend, at, weight, state, health, connections]: [String; 6]| {
                let (network, service) = (one.network.clone(), one.service.clone());
                let host = one.host.as_ref().map_or(String::new(), |host| format!(": {host}"));
                let (from, protocol) = (format!("{}{host}", one.origin), one.protocol.clone());
                let address = or_dash(address.as_deref());
                [
                    network,
                    service,
                    from,
                    address,
                    protocol,
                    backend,
                    at,
                    weight,
                    state,
                    health,
                    connections,
                ]
            };
            if one.backends.is_empty() {
                table.row(row(["none", "-", "-", "-", "-", "-"].map(str::to_owned)));
            }
            for backend in &one.backends {
                table.row(row(backend.cells()));
            }
        }
        table
    }
}

impl Backend {
    /// Whether it gets new connections.
    pub(crate) fn serves(&self) -> bool {
        self.state == "active" && self.weight > 0 && self.health.as_ref().is_none_or(|h| h.is_up)
    }

    /// What it is called, where it is, its weight, its state, its health and its connections.
    fn cells(&self) -> [String; 6] {
        let at = self.address.map(|address| address.to_string());
        let since = self.draining_for.map_or(String::new(), |seconds| format!(" {seconds}s"));
        let (weight, connections) = (self.weight.to_string(), self.connections.to_string());
        let state = format!("{}{since}", self.state);
        let health = self.health.as_ref().map(ToString::to_string);
        let (at, health) = (or_dash(at.as_deref()), or_dash(health.as_deref()));
        [self.backend.clone(), at, weight, state, health, connections]
    }
}

/// The state from which the rows are built.
struct ViewBuilder<'s> {
    switch: &'s Switch,
    model: &'s Model,
    /// Since the Unix epoch.
    now: Duration,
}

impl ViewBuilder<'_> {
    /// Where a service is reached. One without addresses has a row for each IP version of its network.
    fn listeners(&self, service: &Service) -> Vec<Listener> {
        let spec = &service.spec;
        let network = self.model.networks.get(&spec.network);
        let subnets = network.map_or(&[][..], |network| &network.spec.subnets);
        let has = |v4: &bool| subnets.iter().any(|subnet| subnet.is_v4() == *v4);
        let places: Vec<_> = match spec.mode {
            Mode::Vip => service.vips.iter().map(|vip| (vip.is_ipv4(), Some(*vip))).collect(),
            Mode::Dnsrr => [true, false].into_iter().filter(has).map(|v4| (v4, None)).collect(),
        };
        let outside = self.model.underlay.iter().flat_map(|underlay| underlay.addresses());
        let outside: Vec<_> = outside.filter(|own| has(&own.is_ipv4())).collect();
        let listener =
            |port: &service::Listener, (v4, address), published: Option<Published>| Listener {
                network: spec.network.clone(),
                numbers: (service.segment, port.protocol),
                service: spec.name.clone(),
                origin: origin(service.origin),
                host: spec.host.clone(),
                address,
                published: published.map(|published| published.mode().to_owned()),
                taken_by: published
                    .and_then(|one| self.switch.ports.program_at(port.protocol, one.port?))
                    .map(ToOwned::to_owned),
                protocol: protocol_name(port.protocol).to_owned(),
                backends: self.backends(service, port, v4, published),
            };
        let listeners = service.ports.iter().flat_map(|port| {
            let inside = places.iter().map(|&(v4, vip)| {
                let address = vip.map(|vip| SocketAddr::new(vip, port.port));
                listener(port, (v4, address), None)
            });
            let entrances = port.published.into_iter().flat_map(|published| {
                let address = move |own| published.port.map(|port| SocketAddr::new(own, port));
                let entrance =
                    |own: &IpAddr| listener(port, (own.is_ipv4(), address(*own)), Some(published));
                outside.iter().map(entrance).collect::<Vec<_>>()
            });
            inside.chain(entrances).collect::<Vec<_>>()
        });
        listeners.collect()
    }

    fn backends(
        &self,
        service: &Service,
        port: &service::Listener,
        v4: bool,
        published: Option<Published>,
    ) -> Vec<Backend> {
        let segment = service.segment;
        let all = service.backends().zip(&service.standings);
        let backend = |((backend, share), standing): (
            (&service::Backend, BackendEligibility),
            &BackendStatus,
        )| {
            let resident = self.model.backend(segment, &backend.place, (v4, port.port));
            let at = resident.map(|(address, _)| address);
            let is_elsewhere = resident.is_some_and(|(_, resident)| resident.endpoint.is_none());
            if is_elsewhere && published.is_some_and(|published| published.is_local) {
                return None;
            }
            // It is there for the other IP version.
            if at.is_none() && self.model.resident(segment, &backend.place).is_some() {
                return None;
            }
            let since = standing.drains_since.map(|since| self.now.saturating_sub(since).as_secs());
            Some(Backend {
                backend: backend.place.to_string(),
                address: at,
                weight: backend.weight,
                state: if share == BackendEligibility::Rest {
                    "drained"
                } else {
                    backend.state.name()
                }
                .to_owned(),
                draining_for: since,
                health: self.switch.backend_health(service, &backend.place, *standing),
                connections: 0,
            })
        };
        all.filter_map(backend).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_are_shown_with_their_backends() {
        let backend = |name: &str, address: Option<&str>, weight| {
            let address = address.map(|address| address.parse().unwrap());
            Backend {
                backend: name.to_owned(),
                address,
                weight,
                state: if weight > 0 { "active" } else { "draining" }.to_owned(),
                draining_for: (weight == 0).then_some(12),
                health: (weight > 0).then(|| Health { is_up: true, last: "refused".to_owned() }),
                connections: weight.into(),
            }
        };
        let listener = |service: &str, address: Option<&str>, backends| Listener {
            network: "web".to_owned(),
            numbers: Default::default(),
            service: service.to_owned(),
            origin: "file".to_owned(),
            host: None,
            address: address.map(|address| address.parse().unwrap()),
            published: None,
            taken_by: None,
            protocol: "tcp".to_owned(),
            backends,
        };
        let backends =
            vec![backend("10.0.9.65:8080", Some("10.0.9.65:8080"), 2), backend("web-2", None, 0)];
        let services = vec![
            listener("frontend", Some("10.0.9.2:80"), backends),
            listener("names", None, vec![]),
        ];
        let expected = "\
NETWORK  SERVICE   ORIGIN  ADDRESS      PROTOCOL  BACKEND         TARGET          WEIGHT  STATE         HEALTH        CONNECTIONS
web      frontend  file    10.0.9.2:80  tcp       10.0.9.65:8080  10.0.9.65:8080       2  active        up (refused)            2
web      frontend  file    10.0.9.2:80  tcp       web-2           -                    0  draining 12s  -                       0
web      names     file    -            tcp       none            -                    -  -             -                       -
";
        assert_eq!(View { services }.table().to_string(), expected);
    }
}
