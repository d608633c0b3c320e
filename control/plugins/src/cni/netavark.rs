//! Podman's containers: what netavark asks of its plug-ins (netavark, `plugin-API.md`, 1.0.0).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use config::is_name;
use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::attachments::{self, Attachments, Endpoint};
use super::input;
use super::ipam::{Given, Ip};
use super::refusal::Refusal;
use super::result::{self, Made};
use crate::objects::protections;

/// What netavark has done.
#[derive(Debug, Subcommand)]
pub enum Netavark {
    /// Make the network that standard input describes.
    Create,
    /// Put the container that standard input describes on a network.
    Setup {
        /// The path of its network namespace.
        netns: String,
    },
    /// Take it off again.
    Teardown {
        /// The path of its network namespace.
        netns: String,
    },
    /// Say which version this is.
    Info,
}

impl Netavark {
    /// What they are called.
    pub const NAMES: [&str; 4] = ["create", "setup", "teardown", "info"];
}

#[derive(Debug, Deserialize)]
struct Container {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<PortMapping>>,
    network: Network,
    network_options: Wishes,
}

#[derive(Debug, Deserialize)]
struct Network {
    name: String,
    internal: bool,
    subnets: Option<Vec<Subnet>>,
    /// What people have said with `-o`.
    options: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct Subnet {
    subnet: IpNet,
    gateway: Option<IpAddr>,
    lease_range: Option<Value>,
}

#[derive(Debug, Deserialize)]
struct PortMapping {
    container_port: u16,
    host_port: u16,
    host_ip: String,
    /// Perhaps several, with commas.
    protocol: String,
    /// How many there are, one after the other.
    range: u16,
}

#[derive(Debug, Deserialize)]
struct Wishes {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<String>,
}

/// Each is a service.
const MOST_PORTS: usize = 4_096;
/// Begins the names of Podman's endpoints.
const OWN: &str = "podman";

/// Does what netavark asks for by the heddle whose API is at `api`, unless the network has another one for an option.
pub fn run(api: &Path, command: &Netavark) -> super::Reply {
    let answer = match command {
        Netavark::Create => input().and_then(|text| create(api, read(&text)?)),
        Netavark::Setup { netns } => input().and_then(|text| setup(api, netns, &read(&text)?)),
        Netavark::Teardown { .. } => input().and_then(|text| teardown(api, &read(&text)?)),
        Netavark::Info => {
            Ok(json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0" }))
        }
    };
    answer.map_err(|refusal| json!({ "error": refusal.message() }))
}

fn read<T: DeserializeOwned>(text: &str) -> Result<T, Refusal> {
    let wrong = |error| Refusal::new(Refusal::DECODE, format!("standard input: {error}"));
    serde_json::from_str(text).map_err(wrong)
}

/// Does with a container what needs no heddle.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn rehearse(text: &str) -> Result<(), String> {
    let done = read(text).and_then(|container: Container| {
        container.network.said(Path::new("/"))?;
        container.ports()
    });
    done.map(drop).map_err(|refusal| refusal.message().to_owned())
}

/// Makes a network, or finds out what the one of this name is. heddle gives out its addresses, and knows its names.
fn create(api: &Path, mut network: Value) -> Result<Value, Refusal> {
    let decode = |error: serde_json::Error| Refusal::new(Refusal::DECODE, error.to_string());
    let wanted: Network = serde_json::from_value(network.clone()).map_err(decode)?;
    let (api, said) = wanted.said(api)?;
    let made = Attachments::at(&api)?.network(&body(said.clone()), &said)?;
    let subnets = result::ips(&made["subnets"], &made).into_iter();
    let subnets = subnets.map(|ip| json!({ "subnet": ip.address, "gateway": ip.gateway }));
    network["subnets"] = subnets.collect();
    network["ipam_options"] = json!({ "driver": "none" });
    network["dns_enabled"] = false.into();
    Ok(network)
}

fn setup(api: &Path, netns: &str, container: &Container) -> Result<Value, Refusal> {
    let wishes = &container.network_options;
    let (api, said) = container.network.said(api)?;
    let heddle = Attachments::at(&api)?;
    let network = heddle.network(&body(said.clone()), &protections(said))?;
    heddle.sweep(&format!("{OWN}-"))?;
    let own = Some(&container.container_name).filter(|name| is_name(name));
    let aliases = wishes.aliases.iter().flatten().chain(own);
    let aliases: BTreeSet<&str> = aliases.map(String::as_str).collect();
    let wanted = Endpoint {
        name: container.endpoint(),
        network: network["name"].as_str().unwrap_or(&container.network.name),
        netns,
        device: &wishes.interface_name,
        address: wishes.static_ips.iter().flatten().map(ToString::to_string).collect(),
        mac: wishes.static_mac.as_deref(),
        aliases: aliases.into_iter().collect(),
        limits: None,
    };
    let endpoint = heddle.attach(&wanted, &container.ports()?)?;
    let made = Made::new(&endpoint, &network, &Given::default());
    let subnets = made.ips.iter().map(|ip| json!({ "ipnet": ip.address, "gateway": ip.gateway }));
    let device = json!({ "mac_address": made.mac, "subnets": subnets.collect::<Vec<_>>() });
    Ok(json!({
        "dns_server_ips": made.gateways,
        "dns_search_domains": [],
        "interfaces": { &wishes.interface_name: device },
    }))
}

fn teardown(api: &Path, container: &Container) -> Result<Value, Refusal> {
    let (api, _) = container.network.said(api)?;
    Attachments::at(&api)?.detach(&container.endpoint())?;
    Ok(Value::Null)
}

impl Container {
    fn endpoint(&self) -> String {
        attachments::name(OWN, &self.container_id, &self.network_options.interface_name)
    }

    fn ports(&self) -> Result<Vec<Value>, Refusal> {
        let mappings = self.port_mappings.iter().flatten();
        let each = mappings.flat_map(|mapping| {
            let protocols = mapping.protocol.split(',');
            protocols.flat_map(move |protocol| {
                (0..mapping.range.max(1)).map(move |step| (mapping, protocol, step))
            })
        });
        let published = each.map(|(mapping, protocol, step)| {
            let host = mapping.host_port.saturating_add(step);
            let container = mapping.container_port.saturating_add(step);
            attachments::published(host, container, protocol, &mapping.host_ip)
        });
        let published = published.take(MOST_PORTS + 1).collect::<Result<Vec<_>, _>>()?;
        if published.len() > MOST_PORTS {
            let why = format!("heddle publishes at most {MOST_PORTS} ports of a container");
            return Err(Refusal::new(Refusal::FIELD, why));
        }
        Ok(published)
    }
}

impl Network {
    /// Where heddle's API is, and what people have said of the network, by keys of `[[network]]`.
    fn said(&self, api: &Path) -> Result<(PathBuf, Map<String, Value>), Refusal> {
        let subnets = || self.subnets.iter().flatten();
        if subnets().any(|subnet| subnet.lease_range.is_some()) {
            let why = "heddle takes a range of addresses as `-o ip_range=10.66.0.64/26`";
            return Err(Refusal::new(Refusal::FIELD, why));
        }
        let mut body = Map::new();
        body.insert("name".to_owned(), self.name.as_str().into());
        if self.internal {
            body.insert("internal".to_owned(), true.into());
        }
        // Numbers and truths are texts there.
        let value = |text: &String| serde_json::from_str(text).unwrap_or_else(|_| json!(text));
        let options = self.options.iter().flatten();
        body.extend(options.map(|(key, text)| (key.clone(), value(text))));
        let ip = |subnet: &Subnet| Ip { address: subnet.subnet, gateway: subnet.gateway };
        attachments::set_subnets(&mut body, &subnets().map(ip).collect::<Vec<_>>());
        let own = body.remove("api");
        let api =
            own.as_ref().and_then(Value::as_str).map_or_else(|| api.to_owned(), PathBuf::from);
        Ok((api, body))
    }
}

/// What heddle is to make of that, if it has no network of the name.
fn body(mut said: Map<String, Value>) -> Value {
    said.entry("driver").or_insert_with(|| "bridge".into());
    said.into()
}
