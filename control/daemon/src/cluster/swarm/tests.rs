//! Tests of the published ports of a swarm's services. The test applies catalog changes in place of
//! the managers.

use cluster::state::catalog::CatalogEntry;
use serde_json::{from_value, json};

use super::*;
use crate::cluster::testing::{OVERLAY_TOML, network_definition};
use crate::testing::TestDaemon;

const NETWORKS: [(&str, u32, &str); 2] =
    [("far", 5000, "10.9.0.0/24"), ("near", 5001, "10.9.1.0/24")];

struct Manager {
    node: TestDaemon,
    catalog: BTreeMap<String, ServiceDefinition>,
}

impl Manager {
    fn start() -> Self {
        let mut manager = Self { node: TestDaemon::new(OVERLAY_TOML), catalog: BTreeMap::new() };
        manager.apply_catalog();
        manager
    }

    fn apply_catalog(&mut self) {
        let mut view = self.node.view(&[1, 2]);
        let services = self.catalog.values().cloned().map(CatalogEntry::Service);
        view.networks = services.map(|entry| entry.to_pseudo_network()).collect();
        view.networks.extend(NETWORKS.iter().map(network_definition));
        self.node.set_view(view);
    }

    /// Submits the swarm service `s1` with port 8080 in each network, given by its index, and with
    /// that many backends there.
    fn submit(&mut self, networks: &[(usize, u8)]) -> SwarmChanges {
        let service = |&(index, backends): &(usize, u8)| {
            let name = NETWORKS[index].0;
            let backend = |host| json!({ "address": format!("10.9.{index}.{}", 20 + host) });
            let spec = json!({
                "name": name, "network": name, "vip": format!("10.9.{index}.2"),
                "ports": [{ "target": 80, "published": 8080, "mode": "swarm" }],
                "backends": Value::from_iter((0..backends).map(backend)),
            });
            (name, json!({ "id": "s1", "spec": spec }))
        };
        let services = Value::from_iter(networks.iter().map(service));
        let submission = json!({ "swarm": "swarm", "revision": 0, "services": services });
        let result = self.node.daemon.swarm_changes(&from_value(submission).unwrap());
        for (name, change) in &result.changes {
            match change {
                CatalogChange::PutService { service, .. } => {
                    self.catalog.insert(name.clone(), service.clone())
                }
                _ => self.catalog.remove(name),
            };
        }
        self.apply_catalog();
        result
    }

    /// The services that hold a port at the managers.
    fn holders(&self) -> Vec<&str> {
        let holders = self.catalog.values().filter(|service| !service.ports.is_empty());
        holders.map(|service| &*service.name).collect()
    }

    /// The networks of the published port in the forwarding tables, in their order.
    fn networks_of_port(&self) -> Vec<&str> {
        let tables = self.node.daemon.switch().plane.tables();
        let entries = tables.published.iter().flat_map(|published| &published.entrances);
        let segments = entries.filter(|(frontend, _)| frontend.is_v4).map(|(_, segment)| *segment);
        let networks = &self.node.model().networks;
        let name_of = |segment| networks.values().find(|network| network.id == segment).unwrap();
        segments.map(|segment| &*name_of(segment).spec.name).collect()
    }
}

#[test]
fn shared_port_prefers_the_network_with_more_backends_and_has_one_holder() {
    let mut manager = Manager::start();
    manager.submit(&[(0, 2)]);
    assert_eq!((manager.holders(), manager.networks_of_port()), (vec!["far"], vec!["far"]));
    manager.submit(&[(0, 2), (1, 1)]);
    assert_eq!((manager.holders(), manager.networks_of_port()), (vec!["far"], vec!["far", "near"]));
    manager.submit(&[(0, 1), (1, 2)]);
    assert_eq!((manager.holders(), manager.networks_of_port()), (vec!["far"], vec!["near", "far"]));
    manager.submit(&[(1, 2)]);
    assert_eq!((manager.holders(), manager.networks_of_port()), (vec!["near"], vec!["near"]));
    assert!(manager.submit(&[(1, 2)]).changes.is_empty());

    let port = json!([{ "target": 80, "published": 8080 }]);
    let other = json!({ "name": "other", "network": "far", "vip": "10.9.0.3", "ports": port });
    assert!(manager.node.daemon.create(Kind::Service, other).is_err(), "the port is still claimed");
}

#[test]
fn swarm_service_keeps_its_vip_if_its_published_port_is_taken() {
    let mut manager = Manager::start();
    let port = json!([{ "target": 80, "published": 8080 }]);
    let other = json!({ "name": "other", "network": "far", "vip": "10.9.0.3", "ports": port });
    manager.node.add(Kind::Service, other);
    let result = manager.submit(&[(0, 1)]);
    assert!(result.port_conflicts["far"].contains("8080/tcp"), "{result:?}");
    assert!(!manager.node.model().services["far"].spec.is_published());

    manager.node.daemon.remove(Kind::Service, "other").unwrap();
    assert!(manager.submit(&[(0, 1)]).port_conflicts.is_empty());
    assert!(manager.node.model().services["far"].spec.is_published());
}
