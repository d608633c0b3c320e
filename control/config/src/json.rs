//! Reads single objects from JSON: API bodies, stored objects and records of other hosts.
//! A reader returns all errors in the object itself, and does not check conflicts with other
//! objects.

use std::sync::Arc;

use crate::document::fields::{Fields, unknown_key};
use crate::document::{Node, Path};
use crate::policy::Policy;
use crate::port::keys::POLICY_KEYS;
use crate::port::selectors::ApiKeys;
use crate::{
    Container, ENDPOINT, NETWORK, NetworkConfig, PEER, PeerConfig, PortConfig, Problem, REMOTE,
    Remote, SERVICE, Schema, ServiceConfig,
};

impl NetworkConfig {
    /// Reads a network from an API body: JSON with the keys of `[[network]]`.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        read_object(json, &NETWORK, Self::read)
    }
}

impl PortConfig {
    /// Reads an endpoint from an API body: JSON with the keys of [`ENDPOINT`].
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        read_object(json, &ENDPOINT, Self::read_endpoint)
    }
}

impl Policy {
    /// Reads only the policy from some keys of an endpoint. Invalid values are left out.
    pub fn of_endpoint(json: serde_json::Value) -> Self {
        read_part(json, &ENDPOINT, |fields| Self::read(fields, POLICY_KEYS)).unwrap_or_default()
    }
}

impl Container {
    /// Reads only the container from some keys of an endpoint. Invalid values are left out.
    pub fn of_endpoint(json: serde_json::Value) -> Option<Arc<Self>> {
        let read = |fields: &mut Fields<'_>| fields.table(ApiKeys::container, Self::read);
        read_part(json, &ENDPOINT, read)?.map(Arc::new)
    }
}

impl PeerConfig {
    /// Reads a peer from an API body: JSON with the keys of `[[peer]]`.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        read_object(json, &PEER, Self::read)
    }
}

impl Remote {
    /// Reads a remote from an API body: JSON with the keys of `[[remote]]`. `name` is required.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        read_object(json, &REMOTE, Self::read_named)
    }
}

impl ServiceConfig {
    /// Reads a service from an API body: JSON with the keys of `[[service]]`.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        read_object(json, &SERVICE, Self::read)
    }

    /// Reads a service from the store, where another host's service also has the key `host`.
    pub fn from_stored(mut json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        let host = json.as_object_mut().and_then(|keys| keys.remove("host"));
        let host = host.and_then(|host| host.as_str().map(str::to_owned));
        let mut config = Self::from_json(json)?;
        config.host = host;
        Ok(config)
    }

    /// Reads a service received from another host, ignoring keys that only a newer version knows.
    pub fn from_other(mut json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        SERVICE.remove_unknown_keys(&mut json);
        Self::from_json(json)
    }
}

impl Schema {
    /// Returns an error for each key of a JSON object that is not in this schema. `from_json` of
    /// peers, remotes and services skips such keys, which stored objects may have.
    pub fn unknown_keys(&'static self, json: &serde_json::Value) -> Vec<Problem> {
        let keys = json.as_object().into_iter().flat_map(serde_json::Map::keys);
        let to_problem = |key: &String| unknown_key(self, Path::default().key(key), key);
        keys.filter(|key| !self.has(key)).map(to_problem).collect()
    }
}

fn read_object<T>(
    json: serde_json::Value,
    schema: &'static Schema,
    read: fn(&mut Fields<'_>) -> Option<T>,
) -> Result<T, Vec<Problem>> {
    let mut problems = Vec::new();
    let object = Fields::read(&Node::from_json(json), Path::default(), schema, &mut problems, read);
    object.flatten().ok_or(problems)
}

/// Reads keys of an object and ignores all errors. `None` if `json` is not an object.
pub(crate) fn read_part<T>(
    json: serde_json::Value,
    schema: &'static Schema,
    read: fn(&mut Fields<'_>) -> T,
) -> Option<T> {
    Fields::read(&Node::from_json(json), Path::default(), schema, &mut Vec::new(), read)
}
