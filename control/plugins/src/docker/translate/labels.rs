//! The `heddle.*` labels of a swarm service, which are the flags of `heddle service create`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use client::objects::Keys;
use client::service_flags::{FlagError, parse_flags};
use config::service::Listener;
use serde_json::{Value, json};
use thiserror::Error;

use crate::docker::problems::Problems;
use crate::docker::swarm_objects::Service;

const LABEL_PREFIX: &str = "heddle.";
/// The `[[service]]` settings that are taken from the swarm service's definition, and that labels
/// cannot set.
pub(in crate::docker) const SWARM_KEYS: [&str; 4] = ["network", "mode", "vip", "backends"];
/// The `[[service]]` settings that `heddle.*` labels can set.
pub(in crate::docker) const LABEL_KEYS: [&str; 8] =
    ["ports", "drain", "health", "balance", "affinity", "idle", "masquerade", "floating"];

#[derive(Debug, Error)]
pub(super) enum LabelError {
    #[error(transparent)]
    Flag(#[from] FlagError),
    #[error("`{0}` comes from the swarm and cannot be set by a label")]
    SwarmKey(&'static str),
    #[error("the tasks are the backends: `heddle.backend` adds only one with `,backup=true`")]
    Backend,
    #[error("the label `heddle.port` is invalid: {0}")]
    Ports(String),
}

/// What a service's labels set.
pub(super) struct Labels {
    /// The only ports to serve, from `heddle.port`, which separates them by spaces.
    pub(super) ports: Option<Vec<Listener>>,
    /// The valid addresses of `heddle.floating`.
    pub(super) floating: Vec<IpAddr>,
    /// The backends of `heddle.backend`, which serve while no task can.
    pub(super) backups: Vec<Value>,
    /// The other keys of `[[service]]`.
    pub(super) keys: Keys,
}

impl Labels {
    pub(super) fn of(service: &Service) -> Result<Self, LabelError> {
        let mut flags = Vec::new();
        let mut has_ports = false;
        let mut floating = Vec::new();
        for (label, value) in service.spec.labels.iter().flatten() {
            match label.strip_prefix(LABEL_PREFIX) {
                Some("port") => {
                    has_ports = true;
                    flags.extend(value.split_whitespace().map(|port| ("port", port)));
                }
                Some("floating") => {
                    let addresses = value.split([' ', ',', '\n']).filter(|text| !text.is_empty());
                    for text in addresses {
                        // keepalived's addresses have a prefix length.
                        let address = text.split_once('/').map_or(text, |(address, _)| address);
                        floating.extend(address.parse::<IpAddr>());
                        flags.push(("floating", address));
                    }
                }
                Some(flag) => flags.push((flag, value)),
                None => {}
            }
        }
        let mut keys = parse_flags(flags.into_iter())?;
        let backups = match keys.remove("backends") {
            None => Vec::new(),
            Some(Value::Array(list)) if list.iter().all(|backend| backend["backup"] == true) => {
                list
            }
            Some(_) => return Err(LabelError::Backend),
        };
        if let Some(key) = SWARM_KEYS.into_iter().find(|key| keys.contains_key(*key)) {
            return Err(LabelError::SwarmKey(key));
        }
        if !has_ports {
            return Ok(Self { ports: None, floating, backups, keys });
        }
        let ports = keys.remove("ports").unwrap_or_else(|| json!([]));
        let body = json!({ "name": "any", "network": "any", "mode": "dnsrr", "ports": ports });
        let service = config::ServiceConfig::from_json(body)
            .map_err(|problems| LabelError::Ports(base::join_errors(&problems)))?;
        Ok(Self { ports: Some(service.ports), floating, backups, keys })
    }
}

/// Reports the labels that have no effect: those of a service without a network of heddle's, and
/// those that only its containers have.
pub(super) fn report_ignored(
    service: &Service,
    name: &str,
    has_network: bool,
    problems: &mut Problems,
) {
    let own = flag_labels(service.spec.labels.as_ref());
    for label in own.iter().filter(|_| !has_network) {
        let cause = format!("`{label}` has no effect, because it is in no network of heddle's");
        let fix = format!(
            "create one with `docker network create -d heddle:swarm NETWORK`, and add it with \
             `docker service update --network-add NETWORK {name}`"
        );
        problems.add_service(name, &cause, &fix);
    }
    for label in flag_labels(service.spec.task_template.container_labels()).difference(&own) {
        let cause = format!("`{label}` is a label of its containers, where it has no effect");
        problems.add_service(name, &cause, "in a stack file, move it under `deploy`");
    }
}

/// The labels that are flags of a service.
fn flag_labels(labels: Option<&BTreeMap<String, String>>) -> BTreeSet<&str> {
    let is_flag = |flag| matches!(flag, "port" | "backend") || LABEL_KEYS.contains(&flag);
    let names = labels.into_iter().flat_map(BTreeMap::keys).map(String::as_str);
    names.filter(|name| name.strip_prefix(LABEL_PREFIX).is_some_and(is_flag)).collect()
}
