//! Automatic allocation of published ports. A service keeps its port for as long as it requests
//! one.

use std::collections::{BTreeSet, HashSet};
use std::ops::RangeInclusive;

use base::cow_map::Map;
use base::hash::fnv1a;
use config::service::{Listener, PortClaims, Published};

use super::planner::{Planner, map_changes};
use crate::PlanError;

/// The range of automatically allocated published ports, which lies below the kernel's ephemeral
/// ports.
const ALLOCATION_RANGE: RangeInclusive<u16> = 30_000..=32_767;

/// Identifies a service's listener: the service's name, the protocol and the service's own port.
pub type ListenerKey = (String, u8, u16);

pub(crate) type AllocatedPorts = Map<ListenerKey, u16>;

/// A change of an allocated published port, which must be stored before it takes effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishedRecord {
    /// The listener.
    pub listener: ListenerKey,
    /// The new port; `None` releases it.
    pub port: Option<u16>,
}

/// Whether a service has an automatic published port, or an explicit one in the allocation range.
pub(crate) fn affects_port_allocation(spec: &config::ServiceConfig) -> bool {
    let overlaps_auto_range = |ports: RangeInclusive<u16>| {
        ports.start() <= ALLOCATION_RANGE.end() && ALLOCATION_RANGE.start() <= ports.end()
    };
    let mut published = spec.ports.iter().filter(|port| port.published.is_some());
    published.any(|port| port.published_ports().is_none_or(overlaps_auto_range))
}

pub(crate) fn resolved_listeners(
    spec: &config::ServiceConfig,
    allocations: &AllocatedPorts,
) -> Vec<Listener> {
    let resolve_port = |listener: &Listener| {
        let is_automatic = listener.published_ports().is_none();
        let port = is_automatic.then(|| allocations.get(&listener_key(spec, listener))).flatten();
        port.map_or(*listener, |port| with_published_port(*listener, *port))
    };
    spec.ports.iter().map(resolve_port).collect()
}

fn with_published_port(listener: Listener, port: u16) -> Listener {
    let published = listener.published.map(|published| Published { port: Some(port), ..published });
    Listener { published, ..listener }
}

fn listener_key(spec: &config::ServiceConfig, listener: &Listener) -> ListenerKey {
    (spec.name.clone(), listener.protocol, listener.port)
}

impl Planner<'_> {
    /// Allocates the automatic published ports of all `services`, outside `occupied_ports`. A
    /// listener keeps the port that it has.
    pub(crate) fn allocate_published_ports(
        &mut self,
        services: &[&config::ServiceConfig],
        occupied_ports: &BTreeSet<(u8, u16)>,
    ) {
        let ports =
            || services.iter().flat_map(|spec| spec.ports.iter().map(move |port| (*spec, port)));
        let mut claims = PortClaims::default();
        for (spec, port) in ports() {
            claims.insert(*port, &spec.name);
        }
        let auto_listeners: Vec<_> = ports()
            .filter(|(_, port)| port.published.is_some_and(|published| published.port.is_none()))
            .map(|(spec, port)| (listener_key(spec, port), *port))
            .collect();
        let old_allocations = std::mem::take(&mut self.next.published_ports);
        let mut allocations = AllocatedPorts::default();
        let mut used_ports = HashSet::new();
        for (key, listener) in &auto_listeners {
            let Some(&port) = old_allocations.get(key) else { continue };
            if let Some((_, service)) = claims.conflict(with_published_port(*listener, port)) {
                let service = service.to_owned();
                let owner = key.0.clone();
                self.errors.push(PlanError::Published { service, port, owner });
            }
            used_ports.insert((listener.protocol, port));
            allocations.insert(key.clone(), port);
        }
        for (key, listener) in auto_listeners {
            if allocations.contains_key(&key) {
                continue;
            }
            let protocol = listener.protocol;
            // A newly allocated port must be free on all host addresses, so that it stays valid if
            // the listener's address changes.
            let published =
                listener.published.map(|published| Published { address: None, ..published });
            let on_all_addresses = Listener { published, ..listener };
            let is_free = |&port: &u16| {
                !used_ports.contains(&(protocol, port))
                    && !occupied_ports.contains(&(protocol, port))
                    && claims.conflict(with_published_port(on_all_addresses, port)).is_none()
            };
            let Some(port) = candidate_ports(&key).find(is_free) else {
                self.errors.push(PlanError::NoPort { service: key.0 });
                continue;
            };
            used_ports.insert((protocol, port));
            allocations.insert(key, port);
        }
        let to_map = |ports: &AllocatedPorts| ports.iter().map(|(k, p)| (k.clone(), *p)).collect();
        let changes = map_changes(&to_map(&old_allocations), &to_map(&allocations)).into_iter();
        let to_record = |(listener, port)| PublishedRecord { listener, port };
        self.plan.published = changes.map(to_record).collect();
        self.next.published_ports = allocations;
    }
}

/// All ports of the range, starting at a hash of the service and its port. A new service thus
/// rarely gets the port of a removed one, and TCP and UDP get the same port if it is free.
fn candidate_ports((service, _, port): &ListenerKey) -> impl Iterator<Item = u16> {
    let first = *ALLOCATION_RANGE.start();
    let last = *ALLOCATION_RANGE.end();
    let hash = fnv1a(format!("{service} {port}").bytes());
    let start =
        u16::try_from(hash % ALLOCATION_RANGE.len() as u64).map_or(first, |offset| first + offset);
    (start..=last).chain(first..start)
}

#[cfg(test)]
mod tests {
    use dataplane::wire::protocol;

    use super::*;
    use crate::Inventory;
    use crate::testing::{WEB_NETWORK, desired, inventory_of, plan, plan_error, secs, try_plan};

    fn service_toml(name: &str, ports: &str) -> String {
        format!("[[service]]\nname = \"{name}\"\nnetwork = \"web\"\nports = [{ports}]\n")
    }

    /// A configuration with one service per (name, host port) pair, each publishing TCP and UDP
    /// port 53 at that host port.
    fn dns_services(services: &[(&str, &str)]) -> String {
        let dns_toml = |(name, port): &(&str, &str)| {
            service_toml(name, &format!("'{port}:53', '{port}:53/udp'"))
        };
        WEB_NETWORK.to_owned() + &services.iter().map(dns_toml).collect::<String>()
    }

    fn published_ports(inventory: &Inventory, service: &str) -> Vec<u16> {
        let ports = &inventory.objects().services[service].ports;
        ports.iter().map(|port| port.published.unwrap().port.unwrap()).collect()
    }

    #[test]
    fn allocated_published_port_is_stable_and_released_with_its_service() {
        let plan_a = plan(&Inventory::default(), &dns_services(&[("a", "auto")]));
        let ports = published_ports(&plan_a.next, "a");
        assert!(ports[0] == ports[1] && ALLOCATION_RANGE.contains(&ports[0]), "{ports:?}");

        // After a restart, the stored port is used even if a new allocation would choose another.
        let stored_port = ports[0] ^ 1;
        let records = plan_a.published.into_iter().map(|record| (record.listener, stored_port));
        let restored = Inventory::default().with_published_ports(records);
        let plan_ab = plan(&restored, &dns_services(&[("a", "auto"), ("b", "auto")]));
        assert_eq!(published_ports(&plan_ab.next, "a"), [stored_port; 2]);
        assert!(plan_ab.published.iter().all(|entry| entry.listener.0 == "b"), "a's is stored");
        let conflict_toml = dns_services(&[("a", "auto"), ("c", &stored_port.to_string())]);
        let message = try_plan(&plan_ab.next, &conflict_toml, 0).unwrap_err()[0].to_string();
        assert!(message.contains("service `c`") && message.contains("service `a`"), "{message}");
        let removal_plan = plan(&plan_ab.next, &dns_services(&[("b", "auto")]));
        let release_record =
            |protocol| PublishedRecord { listener: ("a".to_owned(), protocol, 53), port: None };
        assert_eq!(removal_plan.published, [protocol::TCP, protocol::UDP].map(release_record));
    }

    #[test]
    fn allocated_ports_and_explicit_ranges_do_not_overlap() {
        let auto_service = service_toml("a", "'127.0.0.1:auto:80'");
        let with_range = |range| {
            [WEB_NETWORK, &auto_service, &service_toml("b", &format!("'{range}:{range}'"))].concat()
        };
        let inventory = inventory_of(&with_range("20000-32766"));
        let services = &inventory.objects().services;
        assert_eq!(services["a"].ports[0].host_ports().unwrap().to_string(), "127.0.0.1:32767");
        assert!(affects_port_allocation(&services["b"].spec));
        let error = plan_error(&inventory, &with_range("20000-40000"));
        let (service, owner) = ("b".to_owned(), "a".to_owned());
        assert_eq!(error, PlanError::Published { service, port: 32_767, owner });
    }

    #[test]
    fn ports_used_by_host_programs_are_not_allocated() {
        let mut desired_state = desired(&dns_services(&[("a", "auto")]), &[]);
        let tcp_ports = ALLOCATION_RANGE.map(|port| (protocol::TCP, port));
        desired_state
            .exclude_ports(tcp_ports.clone().filter(|(_, port)| *port != 31_067).collect());
        let plan = Inventory::default().plan_all(&desired_state, secs(0)).unwrap();
        assert_eq!(published_ports(&plan.next, "a")[0], 31_067);
        desired_state.exclude_ports(tcp_ports.collect());
        let errors = Inventory::default().plan_all(&desired_state, secs(0)).unwrap_err();
        assert_eq!(errors, [PlanError::NoPort { service: "a".to_owned() }]);
    }
}
