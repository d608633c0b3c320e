//! `docker-rules.json`: the access rules that each container has had in each network.
//!
//! Compose reconnects containers without their options when it recreates a network. Driver calls do
//! not name the container, so an endpoint that may be such a container's denies all traffic until
//! the engine has described it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use base::files::write_private;
use client::objects::Keys;
use config::policy::{Scope, Subject};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::driver::{Driver, object_name};
use super::engine::with_timeout;
use super::engine_objects::ContainerEndpoint;
use super::error::Result;
use crate::{Error, acl};

const FILE_NAME: &str = "docker-rules.json";
const FORMAT: u32 = 1;
/// The rules of an endpoint that waits. `host.reject_outgoing` would apply to a plain `deny any`.
const WAITING_RULES: [&str; 2] = ["deny any to any", "deny any from any"];
/// The engine does not answer while it restarts containers at its own start.
const NAME_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct RememberedRules {
    directory: PathBuf,
    containers: RefCell<Containers>,
}

/// By container ID, and by the engine's name for the network.
type Containers = BTreeMap<String, BTreeMap<String, Attachment>>;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Attachment {
    network_id: String,
    /// The container's driver options that are about rules.
    options: BTreeMap<String, String>,
    /// The endpoint that it is known to have now.
    #[serde(skip)]
    endpoint: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct File<C> {
    format: u32,
    containers: C,
}

impl RememberedRules {
    pub(super) fn open(directory: &Path) -> Result<Self, Error> {
        let path = directory.join(FILE_NAME);
        let load = || -> io::Result<_> {
            let file: File<Containers> = match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Ok(Containers::new());
                }
                bytes => serde_json::from_slice(&bytes?)?,
            };
            if file.format != FORMAT {
                return Err(io::Error::other(format!("it has the unknown format {}", file.format)));
            }
            Ok(file.containers)
        };
        let containers = load()
            .map_err(|error| Error::State { path: path.clone(), reason: error.to_string() })?;
        Ok(Self { directory: directory.to_owned(), containers: RefCell::new(containers) })
    }

    /// Notes a container's options and endpoint in a network.
    pub(super) fn update(&self, container: &str, network: &str, endpoint: &ContainerEndpoint) {
        let old = self.find(container, network);
        let mut options = rule_options(endpoint);
        if options.is_empty() {
            let Some(old) = &old else { return };
            options.clone_from(&old.options);
        }
        let has_changed =
            old.is_none_or(|old| old.options != options || old.network_id != endpoint.network);
        let attachment = Attachment {
            network_id: endpoint.network.clone(),
            options,
            endpoint: (!endpoint.id.is_empty()).then(|| object_name(&endpoint.id)),
        };
        let mut containers = self.containers.borrow_mut();
        containers.entry(container.to_owned()).or_default().insert(network.to_owned(), attachment);
        drop(containers);
        if has_changed {
            self.save();
        }
    }

    /// The change that gives an endpoint its container's rules, in place of those with which it has
    /// waited. `current` is its JSON. Rules that were set through the API stay.
    pub(super) fn patch(
        &self,
        container: &str,
        network: &str,
        endpoint: &ContainerEndpoint,
        current: &Value,
    ) -> Keys {
        let remembered = self.find(container, network).map(|found| found.keys());
        let is_waiting = current["acl"] == json!(WAITING_RULES);
        let is_open = current["container"].is_null() && current["acl"].is_null();
        let needs_patch = is_waiting || is_open && remembered.is_some();
        if !needs_patch || !rule_options(endpoint).is_empty() {
            return Keys::new();
        }
        let removals = acl::OPTIONS.iter().chain(&["acl_scope"]);
        let mut patch = Keys::from_iter(removals.map(|key| ((*key).to_owned(), Value::Null)));
        patch.extend(remembered.unwrap_or_default());
        patch
    }

    pub(super) fn forget_endpoint(&self, name: &str) {
        let mut containers = self.containers.borrow_mut();
        for attachment in containers.values_mut().flat_map(BTreeMap::values_mut) {
            attachment.endpoint.take_if(|endpoint| endpoint == name);
        }
    }

    /// Forgets the containers whose IDs `exists` does not accept.
    pub(super) fn retain(&self, exists: impl Fn(&str) -> bool) {
        let removed = self.containers.borrow_mut().extract_if(.., |id, _| !exists(id)).count();
        if removed > 0 {
            self.save();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.containers.borrow().is_empty()
    }

    fn find(&self, container: &str, network: &str) -> Option<Attachment> {
        self.containers.borrow().get(container)?.get(network).cloned()
    }

    /// The attachments that `select` accepts, each with its network's name.
    fn attachments(&self, select: impl Fn(&Attachment) -> bool) -> Vec<(String, Attachment)> {
        let containers = self.containers.borrow();
        let selected = containers.values().flatten().filter(|(_, attachment)| select(attachment));
        selected.map(|(network, attachment)| (network.clone(), attachment.clone())).collect()
    }

    fn save(&self) {
        let file = File { format: FORMAT, containers: &*self.containers.borrow() };
        let text = serde_json::to_string(&file).map_err(io::Error::from);
        if let Err(error) = text.and_then(|text| write_private(&self.directory, FILE_NAME, &text)) {
            tracing::warn!(%error, "cannot write {FILE_NAME}; a restart of heddle forgets its changes");
        }
    }
}

impl Attachment {
    fn keys(&self) -> Keys {
        let options = self.options.iter().map(|(key, value)| (key.as_str(), json!(value)));
        acl::endpoint_keys(options, Scope::Container)
    }

    fn restricts_names(&self) -> bool {
        let policy = config::Access::from_json(&self.keys().into()).policy.unwrap_or_default();
        policy.filters_dns == Some(true)
            || policy.subjects().any(|subject| matches!(subject, Subject::Domain(..)))
    }
}

fn rule_options(endpoint: &ContainerEndpoint) -> BTreeMap<String, String> {
    let mut options = endpoint.driver_opts.clone().unwrap_or_default();
    options.retain(|key, _| acl::OPTIONS.contains(&key.as_str()));
    options
}

impl Driver {
    /// The keys for a new endpoint without rules, in the engine's network `id` and heddle's network
    /// `name`. There are none unless it may belong to a container that has had rules there.
    pub(super) async fn waiting_keys(&self, id: &str, name: &str) -> Result<Keys> {
        let Some(engine) = self.engine.get() else { return Ok(Keys::new()) };
        let mut candidates = self.remembered_rules.attachments(|attachment| {
            attachment.network_id == id || self.state.find(&attachment.network_id).is_none()
        });
        if candidates.iter().any(|(_, attachment)| attachment.network_id != id)
            && let Ok(Some(network)) = with_timeout(NAME_TIMEOUT, engine.network(id)).await
        {
            candidates.retain(|(name, _)| *name == network.name);
        }
        if candidates.iter().any(|(_, attachment)| attachment.endpoint.is_some()) {
            let endpoints = self.api().await.network(name).await?.unwrap_or_default().endpoints;
            candidates.retain(|(_, attachment)| {
                attachment.endpoint.as_ref().is_none_or(|name| !endpoints.contains(name))
            });
        }
        if candidates.is_empty() {
            return Ok(Keys::new());
        }
        let mut options = vec![("acl", json!(WAITING_RULES)), ("acl_audit", false.into())];
        if candidates.iter().any(|(_, attachment)| attachment.restricts_names()) {
            options.push(("dns_filter", true.into()));
        }
        Ok(acl::endpoint_keys(options, Scope::Container))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(options: &Value) -> ContainerEndpoint {
        let endpoint = json!({ "EndpointID": "e", "NetworkID": "n", "DriverOpts": options });
        serde_json::from_value(endpoint).unwrap()
    }

    #[test]
    fn rules_outlast_a_restart_and_replace_only_those_of_a_new_endpoint() {
        let directory = tempfile::tempdir().unwrap();
        let open = || RememberedRules::open(directory.path());
        let ruled = endpoint(&json!({ "acl": "allow tcp to db", "other": "x" }));
        let plain = endpoint(&Value::Null);
        open().unwrap().update("api", "shop", &ruled);
        let rules = open().unwrap();
        rules.update("api", "shop", &plain);
        let patch = |container, endpoint, current: Value| {
            Value::from(rules.patch(container, "shop", endpoint, &current))
        };
        let waiting = || json!({ "acl": WAITING_RULES });
        let expected = json!({
            "acl": "allow tcp to db", "acl_scope": "container", "acl_audit": null, "dns_filter": null,
        });
        assert_eq!(patch("api", &plain, waiting()), expected);
        assert_eq!(patch("api", &plain, json!({})), expected);
        assert_eq!(patch("api", &plain, json!({ "acl": ["allow any"] })), json!({}));
        assert_eq!(patch("api", &plain, json!({ "container": {} })), json!({}));
        assert_eq!(patch("api", &ruled, waiting()), json!({}));
        assert_eq!(patch("db", &plain, waiting()).get("acl"), Some(&Value::Null));
        assert_eq!(patch("db", &plain, json!({})), json!({}));

        rules.retain(|id| id != "api");
        assert!(open().unwrap().is_empty());
        fs::write(directory.path().join(FILE_NAME), r#"{"format":2,"containers":{}}"#).unwrap();
        assert!(open().unwrap_err().to_string().contains("unknown format 2"));
    }
}
