//! Reads single objects from JSON: API bodies, stored objects and records of other hosts.

use crate::document::report::Problem;
use crate::document::{Node, Path};
use crate::network::Network;
use crate::port::Port;
use crate::port::remote::Remote;
use crate::schema;
use crate::service::Service;
use crate::underlay::peer::Peer;

impl Network {
    /// Reads a network from an API body: JSON with the keys of `[[network]]`.
    ///
    /// # Errors
    ///
    /// All errors in the object itself. Conflicts with other objects are not checked.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read)
    }
}

impl Port {
    /// Reads an endpoint from an API body: JSON with the keys of `[[port]]`.
    ///
    /// # Errors
    ///
    /// All errors in the object itself. Conflicts with other objects are not checked.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read)
    }
}

impl Peer {
    /// Reads a peer from an API body: JSON with the keys of `[[peer]]`.
    ///
    /// # Errors
    ///
    /// All errors in the object itself. Conflicts with other objects are not checked.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read)
    }
}

impl Remote {
    /// Reads a remote from an API body: JSON with the keys of `[[remote]]`, of which `name` is
    /// needed.
    ///
    /// # Errors
    ///
    /// All errors in the object itself. Conflicts with other objects are not checked.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read_named)
    }
}

impl Service {
    /// Reads a service from an API body: JSON with the keys of `[[service]]`.
    ///
    /// # Errors
    ///
    /// All errors in the object itself. Conflicts with other objects are not checked.
    pub fn from_json(json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        object(json, Self::read)
    }

    /// Reads a service from the store, where another host's service also has the key `host`.
    ///
    /// # Errors
    ///
    /// As [`Service::from_json`].
    pub fn from_stored(mut json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        let host = json.as_object_mut().and_then(|keys| keys.remove("host"));
        let host = host.and_then(|host| host.as_str().map(str::to_owned));
        Ok(Self { host, ..Self::from_json(json)? })
    }

    /// Reads a service received from another host, ignoring keys that only a newer version knows.
    ///
    /// # Errors
    ///
    /// As [`Service::from_json`].
    pub fn from_other(mut json: serde_json::Value) -> Result<Self, Vec<Problem>> {
        schema::SERVICE.leave_known(&mut json);
        for (key, schema) in schema::IN_SERVICE {
            json.get_mut(key).into_iter().for_each(|inner| schema.leave_known(inner));
        }
        Self::from_json(json)
    }
}

fn object<T>(
    json: serde_json::Value,
    read: impl Fn(&Node, Path, &mut Vec<Problem>) -> Option<T>,
) -> Result<T, Vec<Problem>> {
    let mut problems = Vec::new();
    let object = read(&Node::from_json(json), Path::default(), &mut problems);
    object.ok_or(problems)
}
