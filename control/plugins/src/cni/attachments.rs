//! A container's endpoint, with its network and its published ports, by heddle's API.

use std::os::unix::net::UnixStream;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use client::Client;
use hyper::Method;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::ipam::Ip;
use super::refusal::Refusal;
use crate::objects;

/// Those of one heddle.
#[derive(Debug)]
pub(super) struct Attachments {
    heddle: Client,
}

/// What a container's endpoint is to be, as the API takes it.
#[derive(Debug, Serialize)]
pub(super) struct Endpoint<'a> {
    pub(super) name: String,
    pub(super) network: &'a str,
    pub(super) netns: &'a str,
    pub(super) device: &'a str,
    /// Those that somebody else has given; none are for heddle to choose.
    pub(super) address: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mac: Option<&'a str>,
    pub(super) aliases: Vec<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) limits: Option<Value>,
}

/// Of a container's identifier, as many letters as tell people which one it is: some begin with the name of a group.
const SHOWN: usize = 20;

/// What the endpoint of a container's device is called, whoever asks: the beginning is for people, and the
/// end is no other's.
pub(super) fn name(prefix: &str, container: &str, device: &str) -> String {
    let digest = digest(&SHA256, format!("{container}/{device}").as_bytes());
    let unique: String = digest.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    let is_shown = |letter: &char| letter.is_ascii_alphanumeric() || "_.-".contains(*letter);
    let shown: String = container.chars().filter(is_shown).take(SHOWN).collect();
    format!("{prefix}-{shown}-{unique}")
}

impl Attachments {
    /// Those of the heddle whose API is at `api`. One that is not there may be about to come.
    pub(super) fn at(api: &Path) -> Result<Self, Refusal> {
        let absent = |error| {
            let why = format!("no heddle at {}: {error}; is it running?", api.display());
            Refusal::new(Refusal::TRY_AGAIN, why)
        };
        UnixStream::connect(api).map_err(absent)?;
        Ok(Self { heddle: Client::new(api)? })
    }

    /// The network that `body` describes: as it is, unless that is not what is `demanded`, or else as it says.
    pub(super) fn network(
        &self,
        body: &Value,
        demanded: &Map<String, Value>,
    ) -> Result<Value, Refusal> {
        let name = body["name"].as_str().unwrap_or_default();
        let find = || self.heddle.fetch(&format!("/v1/networks/{name}"));
        let found = match find() {
            Err(failure) if failure.is_not_found() => {
                let made = self.heddle.call(Method::POST, "/v1/networks", Some(body));
                // Another container may have been quicker.
                made.or_else(|why| find().map_err(|_| why))
            }
            found => found,
        };
        let found = found.map_err(|failure| Refusal::from(failure).with(Refusal::CONFIG))?;
        objects::hold_to(&found, demanded).map_err(|why| Refusal::new(Refusal::CONFIG, why))?;
        Ok(found)
    }

    /// The names of the endpoints in a network.
    pub(super) fn names(&self, network: &str) -> Result<Vec<String>, Refusal> {
        match self.heddle.fetch(&format!("/v1/networks/{network}")) {
            Err(failure) if failure.is_not_found() => Ok(Vec::new()),
            found => {
                let endpoints = found?["endpoints"].take();
                let names = endpoints.as_array().into_iter().flatten().filter_map(Value::as_str);
                Ok(names.map(str::to_owned).collect())
            }
        }
    }

    /// Makes an endpoint, and lets clients outside reach it by `ports`, those of a service. Whatever
    /// fails, nothing of it is left.
    pub(super) fn attach(&self, wanted: &Endpoint<'_>, ports: &[Value]) -> Result<Value, Refusal> {
        // Of a container of this name that nobody has taken leave of, for example before the host's last start.
        self.detach(&wanted.name)?;
        self.make(wanted, ports).inspect_err(|_| _ = self.detach(&wanted.name))
    }

    fn make(&self, wanted: &Endpoint<'_>, ports: &[Value]) -> Result<Value, Refusal> {
        let name = &wanted.name;
        let mut body = json!(wanted);
        body["kind"] = "tap".into();
        body["reuse"] = true.into();
        let endpoint = self.heddle.call(Method::POST, "/v1/endpoints", Some(&body))?;
        self.check(name)?;
        for (number, port) in ports.iter().enumerate() {
            let service = objects::service(wanted.network, name, number, port);
            self.heddle.call(Method::POST, "/v1/services", Some(&service))?;
        }
        Ok(endpoint)
    }

    /// Removes an endpoint and its services, if they are there.
    pub(super) fn detach(&self, name: &str) -> Result<(), Refusal> {
        let services = objects::services_of(name, &self.heddle.fetch("/v1/services")?);
        let paths = services.iter().map(|service| format!("/v1/services/{service}"));
        for path in paths.chain([format!("/v1/endpoints/{name}")]) {
            match self.heddle.call(Method::DELETE, &path, None) {
                Err(failure) if !failure.is_not_found() => return Err(failure.into()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Removes endpoints whose names begin so, and whose containers' namespaces are gone: of those that ran before the
    /// host's last start, nobody may take leave any more.
    pub(super) fn sweep(&self, prefix: &str) -> Result<(), Refusal> {
        let shown = self.heddle.fetch("/v1/ports")?;
        let is_gone = |netns: &str| netns.starts_with('/') && !Path::new(netns).exists();
        let ports = shown["ports"].as_array().into_iter().flatten();
        let gone = ports.filter(|port| port["netns"].as_str().is_some_and(is_gone));
        let names = gone.filter_map(|port| port["name"].as_str());
        names.filter(|name| name.starts_with(prefix)).try_for_each(|name| self.detach(name))
    }

    /// Refuses an endpoint that heddle does not serve, with the reason.
    pub(super) fn check(&self, name: &str) -> Result<(), Refusal> {
        let shown = self.heddle.fetch("/v1/ports")?;
        let mut ports = shown["ports"].as_array().into_iter().flatten();
        let why = match ports.find(|port| port["name"] == name) {
            Some(port) if port["state"] == "serving" => return Ok(()),
            Some(port) => port["reason"].as_str().unwrap_or("its device is not served").to_owned(),
            None => format!("heddle has no endpoint `{name}`"),
        };
        Err(Refusal::new(Refusal::HEDDLE, why))
    }
}

/// Gives a network the subnets that these addresses are in, with their gateways, unless it says which. Without any, a
/// cluster's managers choose.
pub(super) fn set_subnets(network: &mut Map<String, Value>, ips: &[Ip]) {
    if ips.is_empty() {
        return;
    }
    let subnets = ips.iter().map(|ip| json!(ip.address.trunc())).collect();
    network.entry("subnets").or_insert(subnets);
    objects::set_gateways(network, &ips.iter().filter_map(|ip| ip.gateway).collect::<Vec<_>>());
}

/// A port of a service that leads from one of the host's to one of the container's.
pub(super) fn published(
    host: u16,
    container: u16,
    protocol: &str,
    address: &str,
) -> Result<Value, Refusal> {
    let protocol = if protocol.is_empty() { "tcp" } else { protocol };
    let port = objects::port(host, container, &protocol.to_lowercase(), address);
    port.map_err(|why| Refusal::new(Refusal::FIELD, format!("port {host}: {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_without_subnets_says_nothing_of_them() {
        let ip = |address: &str, gateway: &str| Ip {
            address: address.parse().unwrap(),
            gateway: gateway.parse().ok(),
        };
        let mut network = Map::new();
        set_subnets(&mut network, &[]);
        assert_eq!(json!(network), json!({}));
        set_subnets(&mut network, &[ip("10.66.0.7/24", "10.66.0.254"), ip("fd00:66::7/64", "")]);
        let expected = json!({
            "subnets": ["10.66.0.0/24", "fd00:66::/64"],
            "gateway": ["10.66.0.254"],
        });
        assert_eq!(json!(network), expected);
        // Beside a parent, the gateway is the LAN's router.
        let mut network = Map::from_iter([("parent".to_owned(), json!("eth1"))]);
        set_subnets(&mut network, &[ip("10.66.0.7/24", "10.66.0.254")]);
        let expected = json!({
            "parent": "eth1", "subnets": ["10.66.0.0/24"], "reserved": { "router": "10.66.0.254" },
        });
        assert_eq!(json!(network), expected);
    }

    #[test]
    fn names_are_short_and_nobody_elses() {
        let id = "c0ffee0123456789".repeat(4);
        let name_of = |device| name("cni", &id, device);
        assert!(name_of("eth0").starts_with("cni-c0ffee0123456789c0ff-"));
        assert_eq!(name_of("eth0").len(), 41);
        assert_ne!(name_of("eth0"), name_of("eth1"));
        assert_ne!(name_of("eth0"), name("cni", &format!("{id}0"), "eth0"));
    }
}
