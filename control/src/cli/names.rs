//! Lets commands take and print the names that users have given to containers and networks.

use std::cell::LazyCell;

use client::Client;
use diagnostics::containers::Labels;
use hyper::Method;
use serde_json::Value;

use super::{Failure, refusal};

/// There are none if the daemon does not respond.
pub(super) fn fetch(client: &Client) -> Labels {
    let body = client.fetch("/v1/names").unwrap_or_default();
    serde_json::from_value(body).unwrap_or_default()
}

/// Replaces `CONTAINER.NETWORK` by the container's name, which is unique in a service's network,
/// and by which the service also finds the container after it is created again.
pub(super) fn resolve_backends<'b>(
    client: &Client,
    backends: impl Iterator<Item = &'b mut String>,
) {
    let names = LazyCell::new(|| fetch(client));
    let container_of = |label: &str| {
        let endpoint = client.fetch(&format!("/v1/endpoints/{}", names.find_endpoint(label)?));
        let container = endpoint.ok()?["aliases"][0].as_str()?.to_owned();
        label.starts_with(&format!("{container}.")).then_some(container)
    };
    for backend in backends.filter(|backend| backend.contains('.')) {
        if let Some(container) = container_of(backend) {
            *backend = container;
        }
    }
}

/// A request for one of the daemon's objects.
#[derive(Clone, PartialEq)]
pub(super) struct Request<'a> {
    pub(super) method: Method,
    /// Such as `endpoints`.
    pub(super) collection: &'a str,
    /// `None` creates an object.
    pub(super) name: Option<String>,
    pub(super) body: Option<Value>,
}

impl Request<'_> {
    /// Sends it as it is. If that is refused and it has a user's name, sends it again with the
    /// generated one.
    pub(super) fn send(&self, client: &Client) -> Result<Value, Failure> {
        // Such a character would end the name in the path, and so select another object.
        let is_invalid = |letter: char| !letter.is_ascii_graphic() || "?#\"<>`".contains(letter);
        if let Some(name) = self.name.as_ref().filter(|name| name.contains(is_invalid)) {
            return Err(Failure::wrong(format!("no {} can have the name `{name}`", self.kind())));
        }
        let result = self.call(client);
        if !matches!(result, Err(client::Error::Rejected { .. })) {
            return Ok(result?);
        }
        let names = fetch(client);
        let resolved = self.resolve(client, &names)?;
        let result = if resolved == *self { result } else { resolved.call(client) };
        result.map_err(|error| {
            let mut message = refusal::describe(self, &names.replace(&error.to_string()));
            let attachments =
                self.name.iter().flat_map(|name| names.attachments_of(name)).collect::<Vec<_>>();
            if error.is_not_found() && self.collection == "endpoints" && !attachments.is_empty() {
                message +=
                    &format!("; name the container with its network: {}", attachments.join(", "));
            }
            if error.is_invalid() { Failure::wrong(message) } else { Failure::failed(message) }
        })
    }

    /// Such as `endpoint`.
    pub(super) fn kind(&self) -> &str {
        self.collection.trim_end_matches('s')
    }

    fn resolve(&self, client: &Client, names: &Labels) -> Result<Self, Failure> {
        let mut request = self.clone();
        let generated = self.name.as_deref().and_then(|name| match self.collection {
            "networks" => names.find_network(name).cloned(),
            "endpoints" => names.find_endpoint(name).cloned(),
            "services" => {
                let (container, index) = name.rsplit_once('-')?;
                let is_unknown =
                    client.fetch(&self.path()).is_err_and(|error| error.is_not_found());
                is_unknown.then_some(format!("{}-{index}", names.find_endpoint(container)?))
            }
            _ => None,
        });
        request.name = generated.or(request.name);
        let path = request.path();
        let Some(body) = &mut request.body else { return Ok(request) };
        if let Some(network) = body["network"].as_str().and_then(|name| names.find_network(name)) {
            body["network"] = network.as_str().into();
        }
        // Rules for a container or a Docker network mean what they would in its options.
        if request.name != self.name
            && !body["acl"].is_null()
            && client.fetch(&path)?["acl_scope"].is_null()
        {
            body["acl_scope"] = config::policy::Scope::Container.to_string().into();
        }
        Ok(request)
    }

    fn call(&self, client: &Client) -> Result<Value, client::Error> {
        client.call(self.method.clone(), &self.path(), self.body.as_ref())
    }

    fn path(&self) -> String {
        match &self.name {
            Some(name) => format!("/v1/{}/{name}", self.collection),
            None => format!("/v1/{}", self.collection),
        }
    }
}
