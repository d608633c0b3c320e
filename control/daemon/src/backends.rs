//! Patches to individual backends of a service, applied before the rest of a merge patch.
//!
//! An endpoint that a service selects by an alias or a label gets an entry of its own while its
//! state differs from that of its selector.

use config::ServiceConfig;
use config::service::{Backend, BackendTarget, State};
use model::objects::Service;
use serde_json::{Map, Value, json};

use crate::merge_patch::merge;
use crate::{Daemon, Kind};

impl Daemon {
    /// Replaces the names of containers by those of their endpoints, in a patch that only sets the
    /// states of backends. `endpoint_of` finds the endpoint of a container.
    pub fn resolve_backend_names(
        &self,
        name: &str,
        patch: &mut Value,
        endpoint_of: impl Fn(&str) -> Option<String>,
    ) {
        let model = self.local.model();
        let Some((states, service)) = states_of(patch).zip(model.services.get(name)) else {
            return;
        };
        let listed = self.listed_backends(name);
        let is_listed = |target: &BackendTarget| listed.iter().any(|it| it.target == *target);
        let resolve = |given: &BackendTarget| {
            let endpoint = BackendTarget::Endpoint(endpoint_of(&given.to_string())?);
            // An entry with the container's name also holds for the container's next endpoint.
            let has_entry_by_name = is_listed(given)
                && !is_listed(&endpoint)
                && model.with_alias(service.segment, given).len() <= 1;
            let is_backend = service.targets().any(|target| *target == endpoint);
            (is_backend && !has_entry_by_name).then_some(endpoint)
        };
        let to_change = |(given, state): (BackendTarget, State)| {
            let target = resolve(&given).unwrap_or(given);
            let drains_already =
                state == State::Draining && service.removed.iter().any(|(it, _)| *it == target);
            (!drains_already).then(|| (target.to_string(), json!({ "state": state.name() })))
        };
        patch["backends"] = Map::from_iter(states.into_iter().filter_map(to_change)).into();
    }

    /// Turns a patch that only sets states into the changes of the service's entries.
    pub(crate) fn with_own_entries(&self, name: &str, patch: Value) -> Value {
        let model = self.local.model();
        let Some((states, service)) = states_of(&patch).zip(model.services.get(name)) else {
            return patch;
        };
        let listed = self.listed_backends(name);
        let selectors = model.selectors_in(service.segment, &listed);
        let mut retired = self.retired_backends(service);
        retired.retain(|target| listed.iter().any(|entry| entry.target == *target));
        let mut changes = Map::from_iter(retired.iter().map(|it| (it.to_string(), Value::Null)));
        for (target, state) in states {
            let entry = listed.iter().find(|entry| entry.target == target);
            let selected =
                selectors.get(&target).map(|it| Backend { target: target.clone(), ..**it });
            if let Some(change) = entry_change(entry, selected, state) {
                changes.insert(target.to_string(), change);
            }
        }
        json!({ "backends": changes })
    }

    /// The containers that were taken out of service, and that no host has any longer.
    pub(crate) fn retired_backends(&self, service: &Service) -> Vec<BackendTarget> {
        let is_retired = |backend: &&Backend| {
            self.local.model().is_retired(service.segment, backend)
                && !self.cluster.has_endpoint_record(&backend.target.to_string())
        };
        service.spec.backends.iter().filter(is_retired).map(|it| it.target.clone()).collect()
    }

    /// The entries of a service's `backends`, without the endpoints that they select.
    fn listed_backends(&self, name: &str) -> Vec<Backend> {
        if let Some(spec) = self.local.config().services.iter().find(|spec| spec.name == name) {
            return spec.backends.clone();
        }
        let own = self.local.object(Kind::Service, name).map(|object| object.body().clone());
        let body = self.cluster.shared().defined_body(self.local.model(), name).or(own);
        let spec = body.and_then(|body| ServiceConfig::from_stored(body).ok());
        spec.map(|spec| spec.backends).unwrap_or_default()
    }
}

/// The patch that gives a backend a state; `None` if it needs none. `selected` is the backend as
/// its selector defines it.
fn entry_change(entry: Option<&Backend>, selected: Option<Backend>, state: State) -> Option<Value> {
    match (entry, selected) {
        (None, Some(selected)) => {
            (selected.state != state).then(|| json!(Backend { state, ..selected }))
        }
        (Some(entry), Some(selected))
            if state == State::Active
                && entry.state != state
                && selected == (Backend { state, ..entry.clone() }) =>
        {
            Some(Value::Null)
        }
        _ => Some(json!({ "state": state.name() })),
    }
}

/// Applies a patch whose `backends` key is a table keyed by endpoint or address. Each value is a
/// merge patch for that backend, or null to remove it. An unknown backend is added, but removing it
/// or setting only its `state` fails, with its name as the error. If `backends` is a list instead,
/// it stays in `patch` and later replaces all backends.
pub(crate) fn apply_patch(body: &mut Value, patch: &mut Value) -> Result<(), String> {
    let Some(changes @ Value::Object(_)) = patch.get_mut("backends") else { return Ok(()) };
    let Value::Object(changes) = changes.take() else { return Ok(()) };
    let mut backends = body["backends"].as_array().cloned().unwrap_or_default();
    for short_form in backends.iter_mut().filter(|backend| backend.is_string()) {
        *short_form = json!({ "address": short_form });
    }
    for (name, change) in changes {
        let target = BackendTarget::named(&name);
        let position =
            backends.iter().position(|backend| backend_target(backend).as_ref() == Some(&target));
        match (position, change) {
            (Some(index), Value::Null) => _ = backends.remove(index),
            (None, Value::Null) => return Err(name),
            (None, change) if only_sets_state(&change) => return Err(name),
            (Some(index), change) => merge(&mut backends[index], change),
            (None, change) => {
                let mut backend = match &target {
                    BackendTarget::Endpoint(name) => json!({ "endpoint": name }),
                    BackendTarget::Address(..) => json!({ "address": name }),
                };
                merge(&mut backend, change);
                backends.push(backend);
            }
        }
    }
    patch["backends"] = backends.into();
    Ok(())
}

/// The new states of backends, if a patch changes nothing else.
pub(crate) fn states_of(patch: &Value) -> Option<Vec<(BackendTarget, State)>> {
    let changes = patch.as_object().filter(|keys| keys.len() == 1)?.get("backends")?.as_object()?;
    let to_state = |(name, change): (&String, &Value)| {
        let state = state_named(change["state"].as_str().filter(|_| only_sets_state(change))?)?;
        Some((BackendTarget::named(name), state))
    };
    changes.iter().map(to_state).collect()
}

pub(crate) fn state_named(name: &str) -> Option<State> {
    [State::Active, State::Draining, State::Down].into_iter().find(|state| state.name() == name)
}

fn only_sets_state(change: &Value) -> bool {
    change.as_object().is_some_and(|keys| keys.len() == 1 && keys.contains_key("state"))
}

/// The endpoint or address that a backend's JSON refers to.
fn backend_target(backend: &Value) -> Option<BackendTarget> {
    let string_field = |key: &str| backend.get(key)?.as_str();
    let endpoint = string_field("endpoint").map(|name| BackendTarget::Endpoint(name.to_owned()));
    endpoint.or_else(|| string_field("address")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_patches_add_change_and_remove_single_backends() {
        let service =
            json!({ "backends": [{ "endpoint": "a", "weight": 2 }, { "address": "::1" }] });
        let patched_with = |changes: Value| {
            let (mut body, mut changes) = (service.clone(), json!({ "backends": changes }));
            apply_patch(&mut body, &mut changes).map(|()| changes["backends"].clone())
        };
        let backend_b = json!({ "endpoint": "b" });
        let cases = [
            (json!({}), service["backends"].clone()),
            (json!({ "a": null, "b": {} }), json!([{ "address": "::1" }, backend_b])),
            (json!({ "a": { "weight": null }, "0::1": null }), json!([{ "endpoint": "a" }])),
            (
                json!({ "::1": { "weight": 3 }, "a": null }),
                json!([{ "address": "::1", "weight": 3 }]),
            ),
            (json!([backend_b]), json!([backend_b])),
        ];
        for (changes, expected) in cases {
            assert_eq!(patched_with(changes).unwrap(), expected);
        }
        let mut changes = json!({ "backends": { "10.0.9.6:80": { "state": "draining" } } });
        apply_patch(&mut json!({ "backends": ["10.0.9.6:80"] }), &mut changes).unwrap();
        assert_eq!(changes["backends"], json!([{ "address": "10.0.9.6:80", "state": "draining" }]));
        for change in [json!(null), json!({ "state": "draining" })] {
            assert_eq!(patched_with(json!({ "c": change })).unwrap_err(), "c");
        }
    }
}
