//! A worker's rights, as each host enforces them. The managers check what enters their state
//! ([`cluster::state::permissions`]). They never see the services in a host's own records, so every
//! receiver checks those.

use std::collections::BTreeSet;

use cluster::ipam::allocator::AllocRequest;
use cluster::state::members::Member;
use cluster::state::permissions::Denial;
use cluster::{HostId, Role};
use config::NetworkConfig;
use model::Origin;
use model::objects::Network;

use super::state::SharedState;
use crate::reconcile::LocalState;

impl SharedState {
    /// Checks a request of this host as the managers will. Outside a cluster there is nothing to
    /// check.
    pub(crate) fn authorize(
        &self,
        local: &LocalState,
        request: &AllocRequest,
    ) -> Result<(), Denial> {
        self.local_id(local).map_or(Ok(()), |host| self.view.authorize(host, request))
    }

    /// Checks that this host may remove the network `name`, if that is the cluster's.
    pub(crate) fn authorize_network_removal(
        &self,
        local: &LocalState,
        name: &str,
    ) -> Result<(), Denial> {
        if self.cluster_network(local.model(), name).is_none() {
            return Ok(());
        }
        self.authorize(local, &AllocRequest::RemoveNetwork { name: name.to_owned() })
    }

    /// The part of a service in `owner`'s records that this host may apply, or why it may apply
    /// none.
    ///
    /// A worker's port with `mode = "swarm"` becomes an ordinary one, which a local program keeps.
    pub(super) fn permitted_service(
        &self,
        owner: &Member,
        mut service: config::ServiceConfig,
    ) -> Result<config::ServiceConfig, String> {
        if owner.role == Role::Manager {
            return Ok(service);
        }
        if self.catalog.settings.managers_only && !has_only_host_ports(&service) {
            return Err("its host is a worker, and the cluster has `managers_only`".to_owned());
        }
        for published in service.ports.iter_mut().filter_map(|port| port.published.as_mut()) {
            published.is_swarm = false;
        }
        Ok(service)
    }

    /// On a manager, the keys in which a network of its file differs from the cluster's, if a worker
    /// has created that first.
    pub(super) fn keys_set_by_worker(
        &self,
        local: &LocalState,
        network: &Network,
    ) -> Option<String> {
        let name = &network.spec.name;
        if network.origin != Origin::File
            || !self.catalog.workers_networks.contains(name)
            || self.view.members[&self.local_id(local)?].role != Role::Manager
        {
            return None;
        }
        let definition = self.cluster_network(local.model(), name)?;
        let workers = NetworkConfig::from_json(definition.body()).ok()?.to_json();
        let own = network.spec.to_json();
        let keys = own.as_object()?.keys().chain(workers.as_object()?.keys());
        let differs = |key: &&String| {
            !["vni", "host_member"].contains(&key.as_str()) && own[key] != workers[key]
        };
        let keys: BTreeSet<_> = keys.filter(differs).map(|key| format!("`{key}`")).collect();
        keys.into_iter().reduce(|list, key| format!("{list}, {key}"))
    }

    pub(crate) fn local_id(&self, local: &LocalState) -> Option<HostId> {
        let fingerprint = local.fingerprint();
        let entry = self.view.members.iter().find(|(_, member)| member.fingerprint == fingerprint);
        entry.map(|(host, _)| *host)
    }
}

/// Whether a service has ports, all with `mode = "host"`, as that of a container's published ports
/// has.
pub(super) fn has_only_host_ports(service: &config::ServiceConfig) -> bool {
    let mut published = service.ports.iter().map(|port| port.published);
    !service.ports.is_empty() && published.all(|port| port.is_some_and(|port| port.is_local))
}

#[cfg(test)]
mod tests {
    use cluster::records::{self, Item};
    use cluster::state::catalog::{CatalogEntry, ClusterSettings, SwarmObject};
    use serde_json::{Value, json};

    use super::*;
    use crate::Kind;
    use crate::cluster::defined_services::{parse_service, to_definition};
    use crate::cluster::testing::{OVERLAY_TOML, network_definition};
    use crate::testing::TestDaemon;

    fn start_member() -> TestDaemon {
        let mut node = TestDaemon::member_of(&[1, 2], OVERLAY_TOML);
        node.set_networks(&[("far", 5000, "10.9.0.0/24")]);
        node
    }

    fn service_body(name: &str, number: u8, mode: &str) -> Value {
        let ports =
            json!([{ "target": 80, "published": 47_600 + u16::from(number), "mode": mode }]);
        json!({ "name": name, "network": "far", "vip": format!("10.9.0.{number}"), "ports": ports })
    }

    fn advertise(node: &mut TestDaemon, bodies: impl IntoIterator<Item = Value>) {
        let to_record = |body| Item::Service(records::Service { vni: 5000, body });
        node.set_records(2, bodies.into_iter().map(to_record));
    }

    fn set_role(node: &mut TestDaemon, role: Role) {
        node.edit_view(|view| view.members.get_mut(&HostId(2)).unwrap().role = role);
    }

    fn service_names(node: &TestDaemon) -> Vec<String> {
        node.model().services.values().map(|service| service.spec.name.clone()).collect()
    }

    #[test]
    fn only_a_managers_records_publish_a_port_in_swarm_mode() {
        let mut node = start_member();
        let mode = |node: &TestDaemon| {
            node.model().services["ssh"].spec.ports[0].published.unwrap().mode()
        };
        advertise(&mut node, [service_body("ssh", 22, "swarm")]);
        assert_eq!(mode(&node), "ingress");
        set_role(&mut node, Role::Manager);
        assert_eq!(mode(&node), "swarm");
        set_role(&mut node, Role::Worker);
        assert_eq!(mode(&node), "ingress");
    }

    #[test]
    fn with_managers_only_a_worker_advertises_only_its_containers_ports() {
        let mut node = start_member();
        let settings = ClusterSettings { managers_only: true };
        node.edit_view(|view| {
            view.networks.push(CatalogEntry::Settings(settings).to_pseudo_network())
        });
        advertise(&mut node, [service_body("a", 21, "host"), service_body("b", 22, "ingress")]);
        assert_eq!(service_names(&node), ["a"]);
        set_role(&mut node, Role::Manager);
        assert_eq!(service_names(&node), ["a", "b"]);
    }

    #[test]
    fn swarm_service_keeps_its_address_and_port_against_other_definitions() {
        let mut node = start_member();
        let define = |name, swarm| {
            let body = service_body(name, 22, "ingress");
            let mut service = to_definition(&parse_service(&body).unwrap(), &body);
            service.swarm = swarm;
            CatalogEntry::Service(service).to_pseudo_network()
        };
        let swarm = Some(SwarmObject::new("swarm".to_owned(), "s1".to_owned()));
        node.edit_view(|view| view.networks.extend([define("a", None), define("z", swarm)]));
        assert_eq!(service_names(&node), ["z"]);
    }

    #[test]
    fn a_managers_service_keeps_its_address_and_port_against_a_workers() {
        let mut node = TestDaemon::member_of(&[1, 2, 3], OVERLAY_TOML);
        node.set_networks(&[("far", 5000, "10.9.0.0/24")]);
        let body = service_body("a", 22, "ingress");
        let mut defined = to_definition(&parse_service(&body).unwrap(), &body);
        defined.creator = Some(HostId(2));
        node.edit_view(|view| {
            view.members.get_mut(&HostId(3)).unwrap().role = Role::Manager;
            view.networks.push(CatalogEntry::Service(defined).to_pseudo_network());
        });
        advertise(&mut node, [service_body("b", 22, "ingress")]);
        assert_eq!(service_names(&node), ["a"]);
        let body = service_body("z", 22, "ingress");
        node.set_records(3, [Item::Service(records::Service { vni: 5000, body })]);
        assert_eq!(service_names(&node), ["z"]);
    }

    #[test]
    fn a_managers_file_keeps_its_network_settings_and_a_workers_others_are_named() {
        let mut node = start_member();
        let differing_keys = |node: &TestDaemon| {
            let shared = &node.daemon.cluster.state.shared;
            shared.keys_set_by_worker(&node.daemon.local, &node.model().networks["far"])
        };
        node.edit_view(|view| view.members.get_mut(&HostId(1)).unwrap().role = Role::Manager);
        assert_eq!(differing_keys(&node), None, "a manager has created it");
        let name = || "far".to_owned();
        let entries = [CatalogEntry::Creator(name(), HostId(2)), CatalogEntry::Network(name(), 7)];
        node.edit_view(|view| {
            view.networks.extend(entries.iter().map(CatalogEntry::to_pseudo_network))
        });
        assert_eq!(differing_keys(&node).as_deref(), Some("`internal`"));
        assert!(!node.model().networks["far"].spec.internal);
        let settings = node.model().networks["far"].spec.to_json().to_string();
        node.edit_view(|view| view.networks[0].settings = settings);
        assert_eq!(differing_keys(&node), None);
    }

    #[test]
    fn host_applies_no_network_update_that_changes_a_fixed_key() {
        let mut node = start_member();
        let update = |node: &mut TestDaemon, settings: Value| {
            let mut network = network_definition(&("web", 5001, "10.8.0.0/24"));
            network.settings = settings.to_string();
            let revision = CatalogEntry::Network("web".to_owned(), 7).to_pseudo_network();
            node.edit_view(|view| view.networks = vec![network, revision]);
        };
        let keys = |node: &TestDaemon| {
            let spec = &node.model().networks["web"].spec;
            (spec.overlay.unwrap().encrypted, spec.isolated)
        };
        update(&mut node, json!({ "encrypted": true }));
        node.add(
            Kind::Endpoint,
            json!({ "name": "a", "network": "web", "kind": "memory", "address": "10.8.0.9/24" }),
        );
        update(&mut node, json!({ "encrypted": false, "isolated": true }));
        assert_eq!(keys(&node), (true, false));
        update(&mut node, json!({ "encrypted": true, "isolated": true }));
        assert_eq!(keys(&node), (true, true));
    }
}
