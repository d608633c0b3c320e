//! Automatic allocation of published ports. A service keeps its port for as long as it requests
//! one.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use base::cow_map::Map;
use base::hash::fnv1a;
use config::service::{Listener, PortClaims, Published};

use super::planner::Planner;
use crate::{Desired, PlanError};

/// Where they are chosen from: hosts don't give these to connections of their own.
const RANGE: RangeInclusive<u16> = 30_000..=32_767;

/// Identifies a service's listener: the service's name, the protocol and the service's own port.
pub type ListenerKey = (String, u8, u16);

/// The published port allocated to each listener.
pub(crate) type AllocatedPorts = Map<ListenerKey, u16>;

/// A port that was chosen, which must be stored before it counts; `None` if it is given up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishedRecord {
    /// What for.
    pub listening: ListenerKey,
    /// The port.
    pub port: Option<u16>,
}

/// Whether what a service publishes can be in the way of ports that are chosen, or is one.
pub(crate) fn is_among_chosen(spec: &config::Service) -> bool {
    let overlaps =
        |ports: RangeInclusive<u16>| ports.start() <= RANGE.end() && RANGE.start() <= ports.end();
    let mut published = spec.ports.iter().filter(|port| port.published.is_some());
    published.any(|port| port.published_ports().is_none_or(overlaps))
}

/// What a service listens to, with the ports that were chosen for it.
pub(crate) fn ports(spec: &config::Service, chosen: &AllocatedPorts) -> Vec<Listener> {
    let port = |listener: &Listener| {
        let published = listener.published.map(|published| Published {
            port: published.port.or_else(|| chosen.get(&listening(spec, listener)).copied()),
            ..published
        });
        Listener { published, ..*listener }
    };
    spec.ports.iter().map(port).collect()
}

fn listening(spec: &config::Service, listener: &Listener) -> ListenerKey {
    (spec.name.clone(), listener.protocol, listener.port)
}

impl Planner<'_> {
    /// Chooses published ports for services that leave it to heddle. What one has it keeps.
    pub(crate) fn choose_published(&mut self, desired: &Desired) {
        let services = || desired.services.iter().map(|(_, spec)| &**spec);
        let all = || services().flat_map(|spec| spec.ports.iter().map(move |port| (spec, port)));
        let mut asked = PortClaims::default();
        all().for_each(|(spec, port)| asked.insert(*port, &spec.name));
        let wanted: Vec<_> = all()
            .filter(|(_, port)| port.published.is_some_and(|published| published.port.is_none()))
            .map(|(spec, port)| (listening(spec, port), *port))
            .collect();
        let old = std::mem::take(&mut self.next.published);
        let (mut chosen, mut taken) = (AllocatedPorts::default(), HashSet::new());
        for (one, listener) in &wanted {
            let Some(&port) = old.get(one) else { continue };
            let published = listener.published.map(|own| Published { port: Some(port), ..own });
            if let Some((_, service)) = asked.conflict(Listener { published, ..*listener }) {
                let (service, owner) = (service.to_owned(), one.0.clone());
                self.errors.push(PlanError::Published { service, port, owner });
            }
            taken.insert((listener.protocol, port));
            chosen.insert(one.clone(), port);
        }
        for (one, listener) in wanted {
            if chosen.contains_key(&one) {
                continue;
            }
            let protocol = listener.protocol;
            // A new port is free on all addresses, so it stays valid if the address changes.
            let is_free = |&port: &u16| {
                let published = Some(Published {
                    port: Some(port),
                    is_local: false,
                    is_swarm: false,
                    address: None,
                });
                !taken.contains(&(protocol, port))
                    && !desired.occupied.contains(&(protocol, port))
                    && asked.conflict(Listener { published, ..listener }).is_none()
            };
            let free = candidates(&one).find(is_free);
            let Some(port) = free else {
                self.errors.push(PlanError::NoPort { service: one.0 });
                continue;
            };
            taken.insert((protocol, port));
            chosen.insert(one, port);
        }
        let record =
            |listening: &ListenerKey, port| PublishedRecord { listening: listening.clone(), port };
        let gone = old.keys().filter(|one| !chosen.contains_key(*one)).map(|one| record(one, None));
        let new = chosen.iter().filter(|(one, port)| old.get(*one) != Some(port));
        self.published = gone.chain(new.map(|(one, port)| record(one, Some(*port)))).collect();
        self.next.published = chosen;
    }
}

/// All ports of the range, from one on that follows from the service: so that the next service seldom gets the
/// port of one that has gone, and TCP and UDP have the same one where that is free.
fn candidates((service, _, port): &ListenerKey) -> impl Iterator<Item = u16> {
    let (first, last) = (*RANGE.start(), *RANGE.end());
    let hash = fnv1a(format!("{service} {port}").bytes());
    let begin = u16::try_from(hash % RANGE.len() as u64).map_or(first, |offset| first + offset);
    (begin..=last).chain(first..begin)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use config::Config;
    use dataplane::wire::protocol;

    use super::*;
    use crate::Inventory;

    const NETWORK: &str = "[underlay]\ndevice = \"eth0\"\naddress = \"192.0.2.11\"\n\
                           [[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";

    fn desired(services: &[(&str, &str)]) -> Desired {
        let service = |(name, published): &(&str, &str)| {
            let port = |protocol| {
                format!("{{ target = 53, protocol = \"{protocol}\", published = {published} }}")
            };
            let ports = [port("tcp"), port("udp")].join(", ");
            format!("[[service]]\nname = \"{name}\"\nnetwork = \"web\"\nports = [{ports}]\n")
        };
        let services: String = services.iter().map(service).collect();
        Desired::new(&Config::parse(&format!("{NETWORK}{services}"), "test").unwrap(), &[]).0
    }

    fn published(inventory: &Inventory, service: &str) -> Vec<u16> {
        let ports = &inventory.model().services[service].ports;
        ports.iter().map(|port| port.published.unwrap().port.unwrap()).collect()
    }

    #[test]
    fn a_service_keeps_the_port_that_was_chosen() {
        let auto = "\"auto\"";
        let plan = |inventory: &Inventory, services: &[(&str, &str)]| {
            inventory.plan(&desired(services), Duration::ZERO)
        };
        let first = plan(&Inventory::default(), &[("a", auto)]).unwrap();
        let had = published(&first.next, "a");
        assert!(had[0] == had[1] && RANGE.contains(&had[0]), "{had:?}");
        let stored = first.published.iter().map(|one| (one.listening.clone(), one.port.unwrap()));
        // What was stored counts, whatever would be chosen now.
        let moved = stored.map(|(one, port)| (one, if port == 30_000 { 30_001 } else { port - 1 }));
        let again = Inventory::default().publishing(moved);
        let plan_again = plan(&again, &[("a", auto), ("b", auto)]).unwrap();
        let now = published(&plan_again.next, "a");
        assert_ne!(now, had);
        assert!(plan_again.published.iter().all(|one| one.listening.0 == "b"), "a is stored");
        let errors =
            plan(&plan_again.next, &[("a", auto), ("c", &now[0].to_string())]).unwrap_err();
        let message = errors[0].to_string();
        assert!(message.contains("service `c`") && message.contains("service `a`"), "{message}");
        let gone = plan(&plan_again.next, &[("b", auto)]).unwrap();
        let record =
            |protocol| PublishedRecord { listening: ("a".to_owned(), protocol, 53), port: None };
        assert_eq!(gone.published, [protocol::TCP, protocol::UDP].map(record));
    }

    #[test]
    fn chosen_ports_and_ranges_exclude_each_other() {
        let with_range = |range: &str| {
            let text = format!(
                "{NETWORK}[[service]]\nname = \"a\"\nnetwork = \"web\"\n\
                 ports = [{{ target = 80, published = \"127.0.0.1:auto\" }}]\n\
                 [[service]]\nname = \"b\"\nnetwork = \"web\"\n\
                 ports = [{{ target = \"{range}\", published = \"{range}\" }}]\n"
            );
            Desired::new(&Config::parse(&text, "test").unwrap(), &[]).0
        };
        let plan = Inventory::default().plan(&with_range("20000-32766"), Duration::ZERO).unwrap();
        let services = &plan.next.model().services;
        assert_eq!(services["a"].ports[0].host_ports().unwrap().to_string(), "127.0.0.1:32767");
        assert!(is_among_chosen(&services["b"].spec));
        let errors = plan.next.plan(&with_range("20000-40000"), Duration::ZERO).unwrap_err();
        let (service, owner) = ("b".to_owned(), "a".to_owned());
        assert_eq!(errors, [PlanError::Published { service, port: 32_767, owner }]);
    }

    #[test]
    fn ports_of_programs_are_not_chosen() {
        let mut wish = desired(&[("a", "\"auto\"")]);
        let all = RANGE.map(|port| (protocol::TCP, port));
        wish.leave_out(all.clone().filter(|(_, port)| *port != 31_067).collect());
        let plan = Inventory::default().plan(&wish, Duration::ZERO).unwrap();
        assert_eq!(published(&plan.next, "a")[0], 31_067);
        wish.leave_out(all.collect());
        let errors = Inventory::default().plan(&wish, Duration::ZERO).unwrap_err();
        assert_eq!(errors, [PlanError::NoPort { service: "a".to_owned() }]);
    }
}
