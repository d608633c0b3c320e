//! Translates swarm services, with their `heddle.*` labels and their tasks, into heddle services.

use std::collections::BTreeMap;
use std::net::IpAddr;

use client::objects::{BackendSpec, Keys, ServiceSpec};
use client::service_flags::{FlagError, parse_flags};
use config::service::Listener;
use ipnet::IpNet;
use thiserror::Error;

use super::driver::object_name;
use super::engine_objects::{Network, Service, Task};
use super::listeners;
use super::swarm_api::SwarmService;

/// The prefix of swarm service labels that are interpreted as flags of `heddle service create`.
const LABEL_PREFIX: &str = "heddle.";
/// The label that lists the ports to balance, separated by spaces. Without it, all ports are balanced.
const PORT_LABEL: &str = "heddle.port";
/// The `[[service]]` settings that are taken from the swarm service's definition, and that labels cannot set.
pub(super) const SWARM_KEYS: [&str; 4] = ["network", "mode", "vip", "backends"];
/// The `[[service]]` settings that `heddle.*` labels can set.
pub(super) const LABEL_KEYS: [&str; 7] =
    ["ports", "drain", "health", "balance", "affinity", "idle", "masquerade"];

pub(super) type DesiredSpecs = BTreeMap<String, Result<SwarmService, SpecError>>;

#[derive(Debug, Error)]
pub(super) enum SpecError {
    #[error("Docker does not list the service's network")]
    UnknownNetwork,
    #[error(transparent)]
    Label(#[from] FlagError),
    #[error("`{0}` comes from the swarm and cannot be set by a label")]
    SwarmKey(&'static str),
}

/// Builds one heddle service for each pair of a swarm service and a heddle network that it is attached to. A network missing from
/// `networks` gives an error instead of being skipped, because Docker lists no swarm networks while the swarm has no leader.
pub(super) fn desired(services: &[Service], networks: &[Network], tasks: &[Task]) -> DesiredSpecs {
    let networks: BTreeMap<_, _> =
        networks.iter().map(|network| (&network.id, heddle_name(network))).collect();
    let mut tasks_by_service = BTreeMap::<_, Vec<_>>::new();
    for task in tasks {
        tasks_by_service.entry(&task.service).or_default().push(task);
    }
    let mut desired = DesiredSpecs::new();
    for service in services {
        let Some(first_name) = &service.spec.name else { continue };
        let tasks = tasks_by_service.get(&service.id).map_or(&[][..], Vec::as_slice);
        let attachments = service.spec.task_template.networks.iter().flatten();
        let network_ids = attachments.filter_map(|target| target.id.as_ref());
        let heddle_networks = network_ids.filter(|id| networks.get(id) != Some(&None));
        for (index, id) in heddle_networks.enumerate() {
            let name = match index {
                0 => first_name.clone(),
                _ => format!("{}-{}", object_name(&service.id), id.get(..12).unwrap_or(id)),
            };
            let network = networks.get(id).copied().flatten().ok_or(SpecError::UnknownNetwork);
            let spec = network.and_then(|network| {
                let vips = service.endpoint.vips.iter().flatten();
                let vip =
                    vips.filter(|vip| vip.network == *id).find_map(|vip| parse_address(&vip.addr));
                Ok(ServiceSpec {
                    name: name.clone(),
                    network: network.clone(),
                    mode: vip.is_none().then_some("dnsrr"),
                    vip: vip.into_iter().collect(),
                    ports: Vec::new(),
                    backends: tasks.iter().filter_map(|task| task_backend(task, id)).collect(),
                    options: service_keys(service, index == 0, vip.is_some())?,
                })
            });
            desired.insert(name, spec.map(|spec| SwarmService { id: service.id.clone(), spec }));
        }
    }
    desired
}

/// heddle's name for a swarm network; `None` if the network uses another driver.
pub(super) fn heddle_name(network: &Network) -> Option<&String> {
    network.options.as_ref()?.name.as_ref().filter(|_| network.driver != "overlay")
}

/// The service's settings that come from its labels, and its ports. Ports are published only in the service's first network.
fn service_keys(service: &Service, is_first: bool, has_vip: bool) -> Result<Keys, SpecError> {
    let mut keys = label_keys(service)?;
    let has_label =
        service.spec.labels.as_ref().is_some_and(|labels| labels.contains_key(PORT_LABEL));
    if !is_first {
        keys.remove("ports");
    }
    if !(is_first && has_label) {
        let published_ports = service.endpoint.ports.as_deref().filter(|_| is_first && has_vip);
        let listeners = listeners::for_all_ports(published_ports.unwrap_or_default());
        keys.insert("ports".to_owned(), listeners.into_iter().map(Listener::to_json).collect());
    }
    Ok(keys)
}

/// The service backend for a running swarm task. It is in the draining state if the task is being shut down.
fn task_backend(task: &Task, network: &str) -> Option<BackendSpec> {
    let mut attachments = task.networks_attachments.iter().flatten();
    let attachment = attachments.find(|attachment| attachment.network.id == network)?;
    let address = attachment.addresses.iter().flatten().find_map(|text| parse_address(text))?;
    let state = if task.desired_state == "running" { "active" } else { "draining" };
    (task.status.state == "running").then_some(BackendSpec::Address { address, state })
}

fn label_keys(service: &Service) -> Result<Keys, SpecError> {
    let labels = service.spec.labels.iter().flatten();
    let flags = labels
        .filter_map(|(label, value)| Some((label.strip_prefix(LABEL_PREFIX)?, value.as_str())));
    let flags = flags.flat_map(|(flag, value)| {
        let ports = value.split_whitespace().filter(move |_| flag == "port");
        ports.chain((flag != "port").then_some(value)).map(move |value| (flag, value))
    });
    let keys = parse_flags(flags)?;
    match SWARM_KEYS.into_iter().find(|key| keys.contains_key(*key)) {
        Some(key) => Err(SpecError::SwarmKey(key)),
        None => Ok(keys),
    }
}

fn parse_address(text: &str) -> Option<IpAddr> {
    Some(text.parse::<IpNet>().ok()?.addr())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::docker::engine::decode_valid;

    fn specs_from_json(services: &[Value], networks: &[Value], tasks: &[Value]) -> DesiredSpecs {
        let (services, networks) =
            (decode_valid(services.to_vec()), decode_valid(networks.to_vec()));
        desired(&services, &networks, &decode_valid(tasks.to_vec()))
    }

    fn swarm_service(labels: &Value) -> Value {
        json!({
            "ID": "s1",
            "Spec": {
                "Name": "app",
                "Labels": labels,
                "TaskTemplate": { "Networks": [{ "Target": "other" }, { "Target": "n1" }] },
            },
            "Endpoint": { "VirtualIPs": [{ "NetworkID": "n1", "Addr": "10.0.1.2/24" }] },
        })
    }

    fn task(service: &str, address: &str, desired_state: &str, state: &str) -> Value {
        json!({
            "ServiceID": service,
            "DesiredState": desired_state,
            "Status": { "State": state },
            "NetworksAttachments": [{ "Network": { "ID": "n1" }, "Addresses": [address] }],
        })
    }

    fn app_spec(service: Value) -> Result<Value, String> {
        let networks =
            [json!({ "Id": "n1", "Options": { "name": "web" } }), json!({ "Id": "other" })];
        let tasks = [
            task("s1", "10.0.1.3/24", "running", "running"),
            task("s1", "10.0.1.4/24", "shutdown", "running"),
            task("s1", "10.0.1.5/24", "running", "starting"),
            task("s1", "10.0.1.6/24", "shutdown", "failed"),
            task("s2", "10.0.1.7/24", "running", "running"),
        ];
        let spec = specs_from_json(&[service], &networks, &tasks).remove("app").unwrap();
        spec.map(|service| json!(service.spec)).map_err(|error| error.to_string())
    }

    #[test]
    fn service_spec_is_built_from_swarm_tasks_and_heddle_labels() {
        let labels =
            json!({ "heddle.port": "8080:80 53/udp", "heddle.affinity": "client_ip 3h", "x": "y" });
        let expected = json!({
            "name": "app",
            "network": "web",
            "vip": ["10.0.1.2"],
            "ports": [
                { "target": 80, "protocol": "tcp", "published": 8080 },
                { "target": 53, "protocol": "udp" },
            ],
            "affinity": "client_ip 3h",
            "backends": [
                { "address": "10.0.1.3", "state": "active" },
                { "address": "10.0.1.4", "state": "draining" },
            ],
        });
        assert_eq!(app_spec(swarm_service(&labels)), Ok(expected));
        let mut without_vip = swarm_service(&labels);
        without_vip["Endpoint"] = json!({ "Spec": {} });
        let without_vip = app_spec(without_vip).unwrap();
        assert_eq!((&without_vip["mode"], &without_vip["vip"]), (&json!("dnsrr"), &Value::Null));
    }

    #[test]
    fn dns_round_robin_service_is_valid_without_a_port_label() {
        let mut service = swarm_service(&json!({}));
        service["Endpoint"] = json!({});
        let spec = config::Service::from_json(app_spec(service).unwrap()).unwrap();
        assert_eq!((spec.mode, spec.is_published()), (config::service::Mode::Dnsrr, false));
    }

    #[test]
    fn errors_name_the_invalid_label() {
        for (label, value, named) in [
            ("heddle.port", "many", "8080:80"),
            ("heddle.colour", "red", "--colour"),
            ("heddle.vip", "10.0.1.9", "vip"),
        ] {
            let error = app_spec(swarm_service(&json!({ (label): value }))).unwrap_err();
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn service_on_unlisted_network_is_an_error_and_on_non_heddle_network_is_omitted() {
        let services = [swarm_service(&json!({ "heddle.port": "80" }))];
        assert!(specs_from_json(&services, &[], &[])["app"].is_err());
        let foreign_networks = [json!({ "Id": "n1" }), json!({ "Id": "other" })];
        assert!(
            specs_from_json(&services, &foreign_networks, &[]).is_empty(),
            "no network is heddle's"
        );
    }

    #[test]
    fn malformed_swarm_services_networks_and_tasks_are_skipped() {
        let malformed = [json!({}), json!([]), json!({ "Spec": { "Name": 7 } }), Value::Null];
        assert!(specs_from_json(&malformed, &malformed, &malformed).is_empty());
    }
}
