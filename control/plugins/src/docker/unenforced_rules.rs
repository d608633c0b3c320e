//! Reports the access rules that the engine shows for a running container or a swarm service, and
//! that never reach heddle. Docker's own drivers ignore unknown options, so nothing else would
//! notice them.

use std::collections::{BTreeMap, BTreeSet};

use client::AsyncClient;
use hyper::Method;
use serde::Serialize;
use serde_json::json;

use super::driver::object_name;
use super::engine::{Engine, EngineError};
use super::engine_objects::{ContainerDetails, ContainerEndpoint, Event, Network};
use super::services::SyncError;
use super::swarm_objects::Service;
use super::tasks::ID_LEN as SWARM_ID_LEN;
use crate::acl;

/// More findings would exceed the API's limit for a request.
const MAX_REPORTED: usize = 200;
const MAX_OPTION_CHARS: usize = 40;
const LABEL_ADVICE: &str = "move them to the driver option `acl` of each of its networks";
const SWARM_ADVICE: &str = "move the service to a new network with the driver heddle:swarm; a deployment keeps an existing network's driver";

/// An entry of `PUT /v1/unenforced-rules`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Finding {
    container: String,
    problem: String,
    fix: &'static str,
}

/// Checks all containers, and then each one whose networks change, until the engine ends the
/// stream.
pub(super) async fn follow(engine: &Engine, client: &AsyncClient) -> Result<(), SyncError> {
    let actions = ["connect", "disconnect", "rename", "die"];
    let filters = json!({ "type": ["container", "network"], "event": actions });
    let mut events = engine.events(&filters).await?;
    let mut service_events = engine.events(&json!({ "type": ["service"] })).await?;
    let mut service_findings = check_services(engine).await?;
    let containers = engine.containers(&json!({})).await?;
    let mut ids = BTreeSet::from_iter(containers.into_iter().map(|container| container.id));
    let mut findings = BTreeMap::new();
    let mut reported = None;
    loop {
        for id in std::mem::take(&mut ids) {
            match check(engine, client, &id).await? {
                found if found.is_empty() => findings.remove(&id),
                found => findings.insert(id, found),
            };
        }
        let all_findings = service_findings.iter().chain(findings.values().flatten());
        let current = Vec::from_iter(all_findings.take(MAX_REPORTED).cloned());
        if reported.as_ref() != Some(&current) {
            let body = json!({ "gaps": current });
            client.call(Method::PUT, "/v1/unenforced-rules", Some(&body)).await?;
            reported = Some(current);
        }
        let batch = tokio::select! {
            batch = events.next_batch() => batch?,
            batch = service_events.next_batch() => {
                service_findings = check_services(engine).await?;
                batch?.map(|_| Vec::new())
            }
        };
        let Some(batch) = batch else { return Ok(()) };
        let container_to_check = |Event { action, mut actor }| {
            let id = actor.attributes.remove("container").unwrap_or(actor.id);
            (action == "connect" || findings.contains_key(&id)).then_some(id)
        };
        ids = batch.into_iter().filter_map(container_to_check).collect();
    }
}

/// The services with rules in one of Docker's overlays. Only a manager knows them.
async fn check_services(engine: &Engine) -> Result<Vec<Finding>, EngineError> {
    let filters = json!({ "driver": ["overlay"] });
    let overlays: Vec<Network> = engine.list("/networks", &filters).await?;
    let services: Vec<Service> = match engine.list("/services", &json!({})).await {
        Err(EngineError::Rejected(_)) => Vec::new(),
        services => services?,
    };
    let mut findings = Vec::new();
    for service in &services {
        let container = format!("service {}", service.spec.name.as_deref().unwrap_or_default());
        for problem in service.spec.labels.iter().flat_map(label_problems) {
            findings.push(Finding { container: container.clone(), problem, fix: LABEL_ADVICE });
        }
        for network in overlays.iter().filter(|network| service.has_rules_in(&network.id)) {
            findings.push(Finding {
                container: container.clone(),
                problem: foreign_network_problem(&network.name),
                fix: SWARM_ADVICE,
            });
        }
    }
    Ok(findings)
}

fn foreign_network_problem(network: &str) -> String {
    format!("nothing enforces its rules in network {network}, which is not heddle's")
}

async fn check(engine: &Engine, client: &AsyncClient, id: &str) -> Result<Vec<Finding>, SyncError> {
    let findings = find(engine, client, id).await?;
    // A container that stops loses its endpoint in heddle first, and then its inspection waits.
    if findings.is_empty() { Ok(findings) } else { find(engine, client, id).await }
}

async fn find(engine: &Engine, client: &AsyncClient, id: &str) -> Result<Vec<Finding>, SyncError> {
    let container: ContainerDetails = match engine.get_json(&format!("/containers/{id}/json")).await
    {
        // The container was removed after its event.
        Err(EngineError::Rejected(_)) => return Ok(Vec::new()),
        container => container?,
    };
    let mut findings = Vec::new();
    let mut add = |problem, fix| {
        let container = container.name.trim_start_matches('/').to_owned();
        findings.push(Finding { container, problem, fix });
    };
    for problem in label_problems(container.config.labels()) {
        add(problem, LABEL_ADVICE);
    }
    let networks = container.network_settings.networks.iter();
    for (network, endpoint) in networks.filter(|(_, endpoint)| !endpoint.id.is_empty()) {
        let options = endpoint.driver_opts.iter().flat_map(keys_with_rules);
        for option in options.filter(|option| *option != "acl") {
            let option = printable(option);
            let problem =
                format!("its rules in network {network} are in the unknown option `{option}`");
            add(problem, "name the option `acl`");
        }
        if client.endpoint(&object_name(&endpoint.id)).await?.is_none()
            && has_rules(engine, endpoint).await?
        {
            add(foreign_network_problem(network), driver_advice(endpoint));
        }
    }
    Ok(findings)
}

/// The keys whose values are rules.
fn keys_with_rules(entries: &BTreeMap<String, String>) -> impl Iterator<Item = &String> {
    entries.iter().filter(|(_, value)| acl::is_rule_list(value)).map(|(key, _)| key)
}

fn printable(key: &str) -> String {
    String::from_iter(key.chars().take(MAX_OPTION_CHARS)).escape_debug().to_string()
}

/// The problem of each label that has rules. A driver never sees labels, so it cannot refuse them.
fn label_problems(labels: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    let with_rules = labels.iter().filter(|(label, value)| acl::is_label_with_rules(label, value));
    with_rules
        .map(|(label, _)| format!("nothing enforces the rules in its label `{}`", printable(label)))
}

/// Whether an endpoint or its network has the option `acl`.
async fn has_rules(engine: &Engine, endpoint: &ContainerEndpoint) -> Result<bool, EngineError> {
    if endpoint.driver_opts.iter().any(|options| options.contains_key("acl")) {
        return Ok(true);
    }
    let filters = json!({ "id": [endpoint.network] });
    let networks: Vec<Network> = engine.list("/networks", &filters).await?;
    Ok(networks.iter().flat_map(|network| &network.options).any(|options| options.acl.is_some()))
}

fn driver_advice(endpoint: &ContainerEndpoint) -> &'static str {
    if endpoint.network.len() == SWARM_ID_LEN {
        SWARM_ADVICE
    } else {
        "create that network again with `driver: heddle`"
    }
}
