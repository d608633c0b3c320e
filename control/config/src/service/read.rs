//! Reads the keys of a service, and checks them against each other.

use super::balancing::BalancingPolicy;
use super::health::Health;
use super::keys::ServiceKeys as Keys;
use super::listener::ListenerConfig;
use super::{Backend, Failover, Floating, Forwarding, Listener, MAX_BACKENDS, Mode, ServiceConfig};
use crate::document::Fields;

/// The maximum number of hosts that can hold one service's virtual IP addresses.
const MAX_FAILOVER_HOSTS: usize = 64;
const MAX_VIPS: usize = 10_000;

impl ServiceConfig {
    /// Reads each key by itself.
    fn read_keys(fields: &mut Fields<'_>) -> Option<Self> {
        let name = fields.explicit(Keys::name);
        let network = fields.explicit(Keys::network);
        let mode = fields.get(Keys::mode);
        let vips = fields.list(Keys::vip);
        fields.check_length("vip", vips.len(), MAX_VIPS, " addresses");
        if mode == Mode::Dnsrr {
            fields.forbid(&["vip"], "with mode = \"dnsrr\"", "with mode = \"vip\"");
        }
        let ports =
            fields.read_tables(Keys::ports, Listener::expand_short_form, ListenerConfig::read);
        let (floating, ports) = Floating::read(fields, name.as_deref().unwrap_or_default(), ports);
        if ports.is_empty() && mode == Mode::Vip && fields.values_are_valid() {
            fields.report_missing("ports", "at least one port, such as 80");
        }
        let backends =
            fields.read_tables(Keys::backends, Backend::expand_short_form, Backend::read);
        fields.check_length("backends", backends.len(), MAX_BACKENDS, "");
        let drain = fields.get(Keys::drain);
        let health = fields.table(Keys::health, Health::read).flatten();
        let needs_port = health.as_ref().is_some_and(|health| health.port.is_none());
        if needs_port && ports.is_empty() && fields.values_are_valid() {
            fields.report_missing("ports", "a port to check, here or as `port` in `health`");
        }
        let balancing = BalancingPolicy::read(fields);
        let is_valid = fields.values_are_valid();
        let forwarding = fields.get(Keys::forwarding);
        let backend_network = fields.explicit(Keys::backend_network);
        let route_table = fields.explicit(Keys::route_table);
        let failover = read_failover(fields);
        let (name, network) = name.zip(network).filter(|_| is_valid)?;
        let backend_network = backend_network.filter(|other| *other != network);
        Some(Self {
            name,
            host: None,
            network,
            mode,
            vips,
            ports,
            backends,
            drain,
            health,
            balancing,
            forwarding,
            failover,
            backend_network,
            route_table,
            floating,
        })
    }

    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let config = Self::read_keys(fields)?;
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
        if config.forwarding == Forwarding::Direct && config.balancing.masquerade {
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
