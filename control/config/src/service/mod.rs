//! A load-balanced service: a `[[service]]` table or an API body with the same keys. Clients reach
//! its backends through virtual IP addresses or by DNS round robin.

mod backend;
pub(crate) mod balancing;
mod claims;
mod config;
pub(crate) mod health;
pub(crate) mod keys;
mod listener;
mod syntax;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;

use self::balancing::BalancingPolicy;
use self::health::Health;
use self::keys::ServiceKeys as Keys;
use crate::document::{Fields, keywords, serialize_with};
use crate::units::Interval;

pub use self::backend::{Backend, BackendTarget, BadBackendTarget, State};
pub use self::claims::{PortClaims, addresses_overlap, unspecified};
pub use self::config::{Failover, Forwarding, ServiceConfig};
pub use self::listener::{Listener, Published, protocol_name};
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
    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let name = fields.explicit(Keys::name);
        let network = fields.explicit(Keys::network);
        let mode = fields.get(Keys::mode);
        let vips = fields.list(Keys::vip);
        if mode == Mode::Dnsrr {
            fields.forbid(&["vip"], "with mode = \"dnsrr\"", "with mode = \"vip\"");
        }
        let ports = fields.read_tables(Keys::ports, Listener::expand_short_form, Listener::read);
        if ports.is_empty() && mode == Mode::Vip && fields.values_are_valid() {
            fields.report_missing("ports", "the service's ports, such as [{ target = 80 }]");
        }
        let backends = fields.read_tables(Keys::backends, |_| Ok(None), Backend::read);
        fields.check_length("backends", backends.len(), MAX_BACKENDS, "");
        let drain = fields.get(Keys::drain);
        let health = fields.table(Keys::health, Health::read).flatten();
        let needs_port = health.as_ref().is_some_and(|health| health.port.is_none());
        if needs_port && ports.is_empty() && fields.values_are_valid() {
            fields.report_missing("ports", "a port to check, here or as `port` in `health`");
        }
        let sharing = BalancingPolicy::read(fields);
        let name = name?;
        let network = network?;
        let host = None;
        Some(Self { name, host, network, mode, vips, ports, backends, drain, health, sharing })
            .filter(|_| fields.values_are_valid())
    }

    /// Describes the service for error messages, including the host that defines it.
    pub fn title(&self) -> String {
        let host = self.host.as_ref().map_or(String::new(), |host| format!(" of host `{host}`"));
        format!("service `{}`{host}", self.name)
    }

    /// Whether any of the service's ports is published on the host.
    pub fn is_published(&self) -> bool {
        self.ports.iter().any(|port| port.published.is_some())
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
