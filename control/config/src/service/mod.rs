//! A load-balanced service: a `[[service]]` table or an API body with the same keys. Clients reach
//! its backends through virtual IP addresses or by DNS round robin.

mod backend;
pub(crate) mod balancing;
mod claims;
mod config;
mod floating;
pub(crate) mod health;
pub(crate) mod keys;
mod listener;
mod payload;
mod syntax;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;

use self::balancing::BalancingPolicy;
use self::health::Health;
use crate::document::{keywords, serialize_with};
use crate::units::Interval;

pub use self::backend::{Backend, BackendTarget, BadBackendTarget, State};
pub use self::balancing::Algorithm;
pub use self::claims::{PortClaims, addresses_overlap, unspecified};
pub use self::config::{Failover, Forwarding, ServiceConfig};
pub use self::floating::{Floating, FloatingPorts};
pub use self::health::{HealthOptions, OnFailure};
pub use self::listener::{Listener, Published, protocol_name};
pub use self::payload::Payload;
pub use self::syntax::{HostPorts, PortRange, PortSyntaxError, host_address, short_port};

/// The maximum number of backends per service.
pub const MAX_BACKENDS: usize = 1000;

/// A load-balanced service, reached at virtual IP addresses or by DNS round robin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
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
    pub sharing: BalancingPolicy,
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

serialize_with!(Service, Service::to_json);

impl Service {
    /// Describes the service for error messages, including the host that defines it.
    pub fn title(&self) -> String {
        let host = self.host.as_ref().map_or(String::new(), |host| format!(" of host `{host}`"));
        format!("service `{}`{host}", self.name)
    }

    /// Whether any of the service's ports is published on the host.
    pub fn is_published(&self) -> bool {
        self.ports.iter().any(|port| port.published.is_some())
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
            && self.sharing == BalancingPolicy::default()
            && self.ports.iter().all(|port| port.published.is_some())
    }

    /// Whether heddle allocates the service's virtual IP addresses.
    pub fn is_allocated(&self) -> bool {
        self.mode == Mode::Vip && self.vips.is_empty()
    }

    /// The service as an API body. Another host's service also has the key `host`, which only
    /// [`Service::from_stored`] accepts.
    pub fn to_json(&self) -> Value {
        ServiceConfig::from(Arc::new(self.clone())).to_json()
    }
}
