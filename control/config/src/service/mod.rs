//! A load-balanced service: a `[[service]]` table or an API body with the same keys. Clients reach
//! its backends through virtual IP addresses or by DNS round robin.

mod backend;
pub(crate) mod balancing;
mod claims;
mod floating;
pub(crate) mod health;
pub(crate) mod keys;
mod listener;
mod payload;
mod read;
mod syntax;

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use self::balancing::BalancingPolicy;
use self::health::Health;
use self::keys::ServiceKeys;
use crate::document::{keywords, serialize_with};
use crate::units::Interval;

pub use self::backend::{Backend, BackendTarget, BadBackendTarget, State};
pub use self::balancing::Algorithm;
pub use self::claims::{PortClaims, addresses_overlap, unspecified};
pub use self::floating::{Floating, FloatingPorts, MAX_FLOATING_ADDRESSES};
pub use self::health::OnFailure;
pub use self::listener::{Listener, Published, protocol_name};
pub use self::payload::Payload;
pub use self::syntax::{HostPorts, PortRange, PortSyntaxError, host_address, short_port};

/// The maximum number of backends per service.
pub const MAX_BACKENDS: usize = 1000;

/// A load-balanced service, reached at virtual IP addresses or by DNS round robin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceConfig {
    /// The service's name, which is unique among services.
    pub name: String,
    /// The cluster host that defines the service; `None` is this host.
    pub host: Option<String>,
    /// The name of the service's network.
    pub network: String,
    /// Whether its name resolves to virtual IP addresses or to the backends.
    pub mode: Mode,
    /// The requested virtual IP addresses; if empty, heddle allocates them.
    pub vips: Vec<IpAddr>,
    /// The ports that it listens on. With DNS round robin there may be none.
    pub ports: Vec<Listener>,
    /// The backends that serve its connections.
    pub backends: Vec<Backend>,
    /// How long a draining backend keeps its connections.
    pub drain: Interval,
    /// The health check; with `None`, all backends count as up.
    pub health: Option<Health>,
    /// The load-balancing policy.
    pub balancing: BalancingPolicy,
    /// How packets reach the backends that are not endpoints.
    pub forwarding: Forwarding,
    /// What decides which host holds the virtual IP addresses; `None` if this one always does.
    pub failover: Option<Failover>,
    /// The name of the backends' network, if that is not the service's.
    pub backend_network: Option<String>,
    /// The kernel routing table that has the virtual IP addresses while the service can serve.
    pub route_table: Option<u8>,
    /// The addresses at which the published ports answer, on whichever host holds them.
    pub floating: Floating,
}

/// What a service's name resolves to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mode {
    /// Virtual IP addresses.
    #[default]
    Vip,
    /// DNS round robin: the addresses of all backends. The service has no virtual IP address.
    Dnsrr,
}

keywords!(Mode { "vip" => Vip, "dnsrr" => Dnsrr });

/// How packets reach the backends that are not endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Forwarding {
    /// By DNAT, so that replies must pass this host.
    #[default]
    Nat,
    /// By direct routing: only the MAC addresses change.
    Direct,
}

keywords!(Forwarding { "nat" => Nat, "direct" => Direct });

/// What decides which host holds a service's virtual IP addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failover {
    /// The host on which keepalived's VRRP instance of this name is the master.
    Keepalived(String),
    /// The first of these cluster members that can serve.
    Hosts(Vec<String>),
}

serialize_with!(ServiceConfig, ServiceConfig::to_json);

impl ServiceConfig {
    /// Describes the service for error messages, including the host that defines it.
    pub fn title(&self) -> String {
        let host = self.host.as_ref().map_or(String::new(), |host| format!(" of host `{host}`"));
        format!("service `{}`{host}", self.name)
    }

    /// Whether any of the service's ports is published on the host.
    pub fn is_published(&self) -> bool {
        self.ports.iter().any(|port| port.published.is_some())
    }

    /// The first ports of the listeners that have their own checks and results. It is empty if one
    /// check decides for all listeners.
    pub fn ports_checked_alone(&self) -> BTreeSet<u16> {
        let Some(health) = &self.health else { return BTreeSet::new() };
        let listeners = self.ports.iter().filter(|listener| listener.protocol == health.protocol());
        let alone = listeners.filter(|listener| health.checks_alone(listener));
        let ports = BTreeSet::from_iter(alone.map(|listener| listener.port));
        if ports.len() > 1 || health.each_port == Some(true) { ports } else { BTreeSet::new() }
    }

    /// The first setting that a host with cluster protocol 5 refuses in an overlay.
    pub fn setting_of_protocol_6(&self) -> Option<&'static str> {
        let is_plain = |health: &Health| {
            health.check != health::Check::Https
                && (health.host.is_none() && health.statuses.is_empty())
                && (health.request.is_none() && health.reply.is_none())
                && health.each_port != Some(true)
                && health.on_failure == OnFailure::Reset
        };
        match &self.health {
            _ if self.balancing.algorithm == Algorithm::RoundRobin => Some("`round_robin`"),
            _ if self.has_backups() => Some("`backup`"),
            Some(health) if !is_plain(health) => Some("this health check"),
            _ => None,
        }
    }

    /// Whether it publishes ports of a container of Podman, which binds those itself.
    pub fn is_podmans(&self) -> bool {
        self.name.starts_with(crate::container::PODMAN_PREFIX)
    }

    /// Stops publishing the listeners that `is_selected` accepts. Their targets stay open at the
    /// virtual IP addresses.
    pub fn unpublish(&mut self, is_selected: impl Fn(&Listener) -> bool) {
        let target = |listener: &Listener| (listener.protocol, listener.port);
        let others = self.ports.iter().filter(|listener| !is_selected(listener));
        let mut targets: BTreeSet<_> = others.map(target).collect();
        self.ports.retain_mut(|listener| {
            if !is_selected(listener) {
                return true;
            }
            listener.published = None;
            // A target may be listed twice only if it is published both times.
            targets.insert(target(listener))
        });
    }

    /// The listeners at the virtual IP addresses. Of several that publish the same target, only the
    /// first is one.
    pub fn distinct_listeners(listeners: &[Listener]) -> impl Iterator<Item = &Listener> {
        let is_repeated = |index: usize, listener: &Listener| {
            listener.published.is_some()
                && listeners[..index].iter().any(|earlier| earlier.shares_target_with(*listener))
        };
        let distinct = listeners.iter().enumerate();
        distinct
            .filter(move |(index, listener)| !is_repeated(*index, listener))
            .map(|(_, item)| item)
    }

    /// Whether the service only publishes ports of a single container, as `docker run -p` does, and
    /// so needs no load balancing.
    pub fn is_container_port(&self) -> bool {
        self.mode == Mode::Dnsrr
            && self.is_published()
            && self.backends.len() == 1
            && self.health.is_none()
            && self.balancing == BalancingPolicy::default()
            && self.ports.iter().all(|port| port.published.is_some())
    }

    /// Whether any backend is a backup.
    pub fn has_backups(&self) -> bool {
        self.backends.iter().any(|backend| backend.is_backup)
    }

    /// The backend that is listed as `target`.
    pub fn backend(&self, target: &BackendTarget) -> Option<&Backend> {
        self.backends.iter().find(|backend| backend.target == *target)
    }

    /// Whether heddle allocates the service's virtual IP addresses.
    pub fn is_allocated(&self) -> bool {
        self.mode == Mode::Vip && self.vips.is_empty()
    }

    /// The service as an API body. Another host's service also has the key `host`, which only
    /// [`ServiceConfig::from_stored`] accepts.
    pub fn to_json(&self) -> Value {
        let mut json = ServiceKeys::to_json(self);
        if let Some(host) = &self.host {
            json["host"] = host.as_str().into();
        }
        json
    }

    /// The name of the VRRP instance that decides where the virtual IP addresses are.
    pub fn keepalived_instance(&self) -> Option<&str> {
        if let Some(Failover::Keepalived(name)) = &self.failover { Some(name) } else { None }
    }

    /// The cluster members that can hold the virtual IP addresses, in order of preference.
    pub fn failover_hosts(&self) -> &[String] {
        if let Some(Failover::Hosts(hosts)) = &self.failover { hosts } else { &[] }
    }

    /// The name of the network that the backends are in.
    pub fn network_of_backends(&self) -> &str {
        self.backend_network.as_ref().unwrap_or(&self.network)
    }

    /// This service as one of `host`, where `None` is this host.
    #[must_use]
    pub fn of_host(mut self, host: Option<&str>) -> Self {
        self.host = host.map(str::to_owned);
        self
    }

    /// The first key that only a service on a LAN can have, if it has one.
    pub fn lan_key(&self) -> Option<&'static str> {
        match self.failover {
            _ if self.forwarding == Forwarding::Direct => Some("forwarding"),
            Some(Failover::Keepalived(_)) => Some("keepalived"),
            Some(Failover::Hosts(_)) => Some("failover_hosts"),
            None if self.route_table.is_some() => Some("route_table"),
            None => self.backend_network.as_ref().map(|_| "backend_network"),
        }
    }
}
