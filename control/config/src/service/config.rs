//! All keys of a service, of which the released [`Service`] cannot hold those for a LAN.

use std::ops::Deref;
use std::sync::Arc;

use serde_json::Value;

use super::keys::ServiceKeys as Keys;
use super::{Mode, Service};
use crate::document::{Fields, keywords};

/// The maximum number of hosts that can hold one service's virtual IP addresses.
const MAX_FAILOVER_HOSTS: usize = 64;

/// The keys of a service, with all defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceConfig {
    /// The keys of version 0.4.0.
    pub spec: Arc<Service>,
    /// How packets reach the backends that are not endpoints.
    pub forwarding: Forwarding,
    /// What decides which host holds the virtual IP addresses; `None` if this one always does.
    pub failover: Option<Failover>,
}

/// How packets reach the backends that are not endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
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
#[non_exhaustive]
pub enum Failover {
    /// The host on which keepalived's VRRP instance of this name is the master.
    Keepalived(String),
    /// The first of these cluster members that is alive.
    Hosts(Vec<String>),
}

impl ServiceConfig {
    /// The service as an API body. Another host's service also has the key `host`, which only
    /// [`ServiceConfig::from_stored`] accepts.
    pub fn to_json(&self) -> Value {
        let mut json = Keys::to_json(self);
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

    /// The first key that only a service on a LAN can have, if it has one.
    pub(crate) fn lan_key(&self) -> Option<&'static str> {
        match self.failover {
            _ if self.forwarding == Forwarding::Direct => Some("forwarding"),
            Some(Failover::Keepalived(_)) => Some("keepalived"),
            Some(Failover::Hosts(_)) => Some("failover_hosts"),
            None => None,
        }
    }

    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let spec = Service::read(fields);
        let forwarding = fields.get(Keys::forwarding);
        let failover = read_failover(fields);
        let config = Self { spec: Arc::new(spec?), forwarding, failover };
        if let Some(key) = config.lan_key() {
            if config.mode == Mode::Dnsrr {
                fields.forbid(&[key], "with mode = \"dnsrr\"", "with mode = \"vip\"");
            } else if config.vips.is_empty() {
                fields.report_missing("vip", &format!("the address, which `{key}` needs"));
            }
            if config.is_published() {
                fields.forbid(&[key], "with published ports", "for ports at the `vip` only");
            }
        }
        if forwarding == Forwarding::Direct && config.sharing.masquerade {
            let expected = "masquerade = false: direct routing changes no address";
            fields.conflict("masquerade", true, expected);
        }
        fields.values_are_valid().then_some(config)
    }
}

fn read_failover(fields: &mut Fields<'_>) -> Option<Failover> {
    let instance = fields.explicit(Keys::keepalived);
    let hosts = fields.list(Keys::failover_hosts);
    fields.check_length("failover_hosts", hosts.len(), MAX_FAILOVER_HOSTS, "");
    if hosts.is_empty() {
        return instance.map(Failover::Keepalived);
    }
    fields.forbid(&["keepalived"], "with `failover_hosts`", "on hosts without them");
    Some(Failover::Hosts(hosts))
}

impl Deref for ServiceConfig {
    type Target = Service;

    fn deref(&self) -> &Service {
        &self.spec
    }
}

impl From<Arc<Service>> for ServiceConfig {
    fn from(spec: Arc<Service>) -> Self {
        Self { spec, forwarding: Forwarding::default(), failover: None }
    }
}
