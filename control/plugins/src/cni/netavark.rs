//! The netavark plug-in, for Podman (netavark, `plugin-API.md`, 1.0.0).

mod networks;
mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use clap::Subcommand;
use client::objects::{EndpointSpec, HostPort, Keys};
use config::container::PODMAN_PREFIX;
use config::is_name;
use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::attachments::{self, Attachments};
use super::error::{Code, Result};
use super::ipam::{Ip, IpamResult};
use super::read_stdin;
use super::result::{self, ContainerSettings};
use super::sandbox::Sandbox;
use super::static_routes::{self, StaticRoute};
use crate::network::security_keys;

pub use networks::{NETWORK_DIRECTORY, watch_removals};

/// A netavark plug-in command.
#[derive(Debug, Subcommand)]
pub enum Netavark {
    /// Create the network described on standard input.
    Create,
    /// Attach the container described on standard input to a network.
    Setup {
        /// The path of its network namespace.
        netns: String,
    },
    /// Detach the container described on standard input from a network.
    Teardown {
        /// The path of its network namespace.
        netns: String,
    },
    /// Print the plug-in's version and API version.
    Info,
}

impl Netavark {
    /// The names of the commands.
    pub const NAMES: [&str; 4] = ["create", "setup", "teardown", "info"];
}

#[derive(Debug, Deserialize)]
struct Container {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<PortMapping>>,
    network: Network,
    network_options: NetworkOptions,
}

#[derive(Debug, Deserialize)]
struct Network {
    #[serde(default)]
    id: String,
    name: String,
    internal: bool,
    #[serde(default)]
    ipv6_enabled: bool,
    subnets: Option<Vec<Subnet>>,
    routes: Option<Vec<StaticRoute>>,
    ipam_options: Option<BTreeMap<String, String>>,
    /// The options of `podman network create -o`.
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
    /// One or more protocols, separated by commas.
    protocol: String,
    /// The number of consecutive ports.
    range: u16,
}

#[derive(Debug, Deserialize)]
struct NetworkOptions {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<String>,
}

/// The maximum number of published ports or ranges per container; each is a service.
const MAX_PORTS: usize = 4_096;
/// The DNS search domain that Podman uses for container names in its built-in networks.
const SEARCH_DOMAIN: &str = "dns.podman";

/// Runs a netavark command against the daemon at `api`, unless the network's option `api` names
/// another socket.
pub fn run(api: &Path, command: &Netavark) -> super::Reply {
    let result = match command {
        Netavark::Create => read_stdin().and_then(|text| create(api, read(&text)?)),
        Netavark::Setup { netns } => read_stdin().and_then(|text| setup(api, netns, &read(&text)?)),
        Netavark::Teardown { .. } => read_stdin().and_then(|text| teardown(api, &read(&text)?)),
        Netavark::Info => {
            Ok(json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0" }))
        }
    };
    result.map_err(|error| json!({ "error": error.to_string() }))
}

fn read<T: DeserializeOwned>(text: &str) -> Result<T> {
    let decode_error = |error| Code::Decode.error(format!("standard input: {error}"));
    serde_json::from_str(text).map_err(decode_error)
}

/// For fuzzing: parses and validates netavark's description of a container, without contacting a daemon.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn dry_run(text: &str) -> Result<(), Box<dyn std::error::Error>> {
    let container: Container = read(text)?;
    container.network.requested_config(Path::new("/"))?;
    container.host_ports()?;
    Ok(())
}

/// For fuzzing: runs `setup` if `is_setup`, and otherwise `teardown`. The input cannot select another API socket.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn fuzz(is_setup: bool, [api, netns]: [&Path; 2], text: &str) -> crate::fuzz::Outcome {
    use crate::fuzz::Effect;

    let mut container: Container = read(text)?;
    container.network.options.iter_mut().for_each(|options| _ = options.remove("api"));
    if is_setup {
        setup(api, &netns.to_string_lossy(), &container)?;
        return Ok(Effect::Attached(container.endpoint_name()));
    }
    teardown(api, &container)?;
    Ok(Effect::Detached(container.endpoint_name()))
}

/// Creates or looks up a network, and returns Podman's description of it. heddle provides IPAM and
/// DNS.
fn create(api: &Path, mut network: Value) -> Result<Value> {
    let spec = Network::deserialize(&network).map_err(|error| Code::Decode.error(error))?;
    let (api, requested_keys) = spec.requested_config(api)?;
    let client = Attachments::connect(&api)?;
    networks::prune_conflicts(&client, &spec.name, &spec.subnet_prefixes())?;
    let mut keys = with_default_driver(requested_keys.clone());
    let exists = client.call(async |api| api.network(network_name(&keys)).await)?.is_some();
    if !exists && spec.wants_addresses() && is_host_local(&keys) && !keys.contains_key("subnets") {
        keys.insert("subnets".to_owned(), json!([networks::free_subnet(&client)?]));
    }
    let find_or_create =
        |keys: &Keys| networks::find_or_create(&client, &spec.name, keys, &requested_keys);
    let actual_network = match spec.with_ipv6_subnet(&keys) {
        // Fall back to the network without an IPv6 subnet, because other settings may rule out IPv6, such as an MTU below 1280.
        Some(extended) => find_or_create(&extended).or_else(|_| find_or_create(&keys))?,
        None => find_or_create(&keys)?,
    };
    let has_ipv6 = has_ipv6(&actual_network.subnets);
    if spec.ipv6_enabled && !has_ipv6 {
        tracing::warn!(
            network = actual_network.name,
            "ignoring --ipv6: this network needs an IPv6 --subnet when it is first created"
        );
    }
    if spec.wants_addresses() && actual_network.subnets.is_empty() {
        tracing::warn!(
            network = actual_network.name,
            "containers get no addresses: this network needs a --subnet when it is first created"
        );
    }
    network["ipv6_enabled"] = has_ipv6.into();
    let subnets = result::with_gateways(&actual_network.subnets, &actual_network).into_iter();
    let subnets = subnets.map(|ip| json!({ "subnet": ip.address, "gateway": ip.gateway }));
    network["subnets"] = subnets.collect();
    network["ipam_options"] = json!({ "driver": "none" });
    network["dns_enabled"] = false.into();
    Ok(network)
}

fn setup(api: &Path, netns: &str, container: &Container) -> Result<Value> {
    let options = &container.network_options;
    let (api, requested_keys) = container.network.requested_config(api)?;
    let client = Attachments::connect(&api)?;
    let keys = with_default_driver(requested_keys.clone());
    let required = security_keys(requested_keys.clone());
    let network = networks::find_or_create(&client, &container.network.name, &keys, &required)?;
    client.remove_stale(PODMAN_PREFIX)?;
    let host_ports = container.host_ports()?;
    // Remove duplicates: `podman network reload` lists the addresses of `--ip` twice.
    let addresses = BTreeSet::from_iter(options.static_ips.iter().flatten());
    let name = container.endpoint_name();
    let spec = EndpointSpec {
        name: &name,
        network: &network.name,
        kind: network.endpoint_kind(),
        netns: Some(netns),
        device: Some(&options.interface_name),
        address: Some(addresses.into_iter().map(ToString::to_string).collect()),
        mac: options.static_mac.as_deref(),
        aliases: Some(container.aliases()),
        reuse: true,
        ..EndpointSpec::default()
    };
    let endpoint = client.attach(&spec)?;
    if !host_ports.is_empty() {
        let netns = ports::netns_of(&client, &name)?.unwrap_or_default();
        ports::publish(&client, &netns, host_ports)
            .inspect_err(|_| _ = teardown(&api, container))?;
    }
    let sandbox = Sandbox::new(netns.to_owned(), options.interface_name.clone());
    static_routes::install(&sandbox, container.network.routes.as_deref().unwrap_or_default());
    let settings = ContainerSettings::new(&endpoint, &network, &IpamResult::default());
    let subnets =
        settings.ips.iter().map(|ip| json!({ "ipnet": ip.address, "gateway": ip.gateway }));
    let interface = json!({ "mac_address": settings.mac, "subnets": subnets.collect::<Vec<_>>() });
    Ok(json!({
        "dns_server_ips": settings.gateways,
        "dns_search_domains": if settings.gateways.is_empty() { Vec::new() } else { search_domains() },
        "interfaces": { &options.interface_name: interface },
    }))
}

fn teardown(api: &Path, container: &Container) -> Result<Value> {
    let (api, _) = container.network.requested_config(api)?;
    let (client, name) = (Attachments::connect(&api)?, container.endpoint_name());
    let host_ports = container.host_ports().unwrap_or_default();
    let netns = if host_ports.is_empty() { None } else { ports::netns_of(&client, &name)? };
    client.detach(&name)?;
    if let Some(Err(error)) = netns.map(|netns| ports::publish(&client, &netns, host_ports)) {
        tracing::warn!(%error, "cannot publish the container's ports in its other networks");
    }
    Ok(Value::Null)
}

/// The container's DNS search domains: `dns.podman` and the host's. Podman omits the host's domains once a network supplies any.
fn search_domains() -> Vec<String> {
    let text = fs::read("/etc/resolv.conf").unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let host_domains = text.lines().rev().find_map(|line| line.strip_prefix("search"));
    let host_domains = host_domains.unwrap_or_default().split_whitespace();
    // Omit the domain `.`, which Podman would interpret as a request for no search domains at all.
    let domains = [SEARCH_DOMAIN].into_iter().chain(host_domains.filter(|domain| *domain != "."));
    domains.map(str::to_owned).collect()
}

impl Container {
    /// The container's DNS names, starting with the name of the container or pod.
    fn aliases(&self) -> Vec<&str> {
        let mut other_aliases = BTreeSet::from_iter(self.network_options.aliases.iter().flatten());
        other_aliases.remove(&self.container_name);
        let name = Some(&self.container_name).filter(|name| is_name(name));
        name.into_iter().chain(other_aliases).map(String::as_str).collect()
    }

    fn endpoint_name(&self) -> String {
        let prefix = PODMAN_PREFIX.trim_end_matches('-');
        attachments::endpoint_name(prefix, &self.container_id, &self.network_options.interface_name)
    }

    fn host_ports(&self) -> Result<Vec<HostPort>> {
        let mappings = self.port_mappings.iter().flatten();
        let host_ports = attachments::ports_to_publish(mappings.flat_map(|mapping| {
            let ports = (mapping.host_port, mapping.container_port);
            let protocols = mapping.protocol.split(',');
            protocols.map(move |protocol| (protocol, &*mapping.host_ip, ports, mapping.range))
        }))?;
        if host_ports.len() > MAX_PORTS {
            let message =
                format!("heddle publishes at most {MAX_PORTS} ports or ranges of a container");
            return Err(Code::UnsupportedField.error(message));
        }
        Ok(host_ports)
    }
}

impl Network {
    fn subnet_prefixes(&self) -> Vec<IpNet> {
        self.subnets.iter().flatten().map(|subnet| subnet.subnet).collect()
    }

    /// Whether heddle assigns the containers' IP addresses. False with `--ipam-driver none` or `dhcp`.
    fn wants_addresses(&self) -> bool {
        let driver = self.ipam_options.as_ref().and_then(|options| options.get("driver"));
        driver.is_none_or(|driver| ["", "host-local"].contains(&driver.as_str()))
    }

    /// Adds a generated IPv6 subnet to `keys` if `--ipv6` was given without one and the network is host-local; otherwise `None`.
    fn with_ipv6_subnet(&self, keys: &Keys) -> Option<Keys> {
        let subnets = keys.get("subnets").map(Vec::<IpNet>::deserialize);
        let mut subnets = subnets.transpose().ok()?.unwrap_or_default();
        if !self.ipv6_enabled || !is_host_local(keys) || has_ipv6(&subnets) {
            return None;
        }
        subnets.push(self.unique_local_subnet());
        let mut keys = keys.clone();
        keys.insert("subnets".to_owned(), json!(subnets));
        Some(keys)
    }

    /// Derives a unique local IPv6 /64 whose global ID (RFC 4193, 3.2) is a hash of the network's name and random ID.
    fn unique_local_subnet(&self) -> IpNet {
        let hash = digest(&SHA256, format!("{}/{}", self.name, self.id).as_bytes());
        let mut octets = [0; 16];
        octets[0] = 0xfd;
        octets[1..6].copy_from_slice(&hash.as_ref()[..5]);
        IpNet::new_assert(Ipv6Addr::from(octets).into(), 64)
    }

    /// Returns the API socket's path, and the `[[network]]` settings that Podman's network options request.
    fn requested_config(&self, api: &Path) -> Result<(PathBuf, Keys)> {
        let subnets = || self.subnets.iter().flatten();
        if subnets().any(|subnet| subnet.lease_range.is_some()) {
            let message = "lease ranges are not supported; use `-o ip_range=10.66.0.64/26`";
            return Err(Code::UnsupportedField.error(message));
        }
        let mut keys = Keys::from_iter([("name".to_owned(), json!(self.name))]);
        if self.internal {
            keys.insert("internal".to_owned(), true.into());
        }
        // Podman passes numbers and booleans as strings.
        let parse_value =
            |text: &String| serde_json::from_str(text).unwrap_or_else(|_| json!(text));
        let options = self.options.iter().flatten();
        keys.extend(options.map(|(key, text)| (key.clone(), parse_value(text))));
        let to_ipam_ip = |subnet: &Subnet| Ip { address: subnet.subnet, gateway: subnet.gateway };
        attachments::set_subnets(&mut keys, &subnets().map(to_ipam_ip).collect::<Vec<_>>());
        let api_option = keys.remove("api");
        let api = api_option.as_ref().and_then(Value::as_str).map_or(api, Path::new).to_owned();
        Ok((api, keys))
    }
}

/// Whether a network is a bridge without a parent device. Only then can heddle choose its subnets without regard to a LAN or other hosts.
fn is_host_local(keys: &Keys) -> bool {
    keys["driver"] == "bridge" && !keys.contains_key("parent")
}

fn has_ipv6(subnets: &[IpNet]) -> bool {
    subnets.iter().any(|subnet| subnet.addr().is_ipv6())
}

fn with_default_driver(mut requested: Keys) -> Keys {
    requested.entry("driver").or_insert_with(|| "bridge".into());
    requested
}

/// The name of heddle's network, which `-o name=` may override.
fn network_name(keys: &Keys) -> &str {
    keys.get("name").and_then(Value::as_str).unwrap_or_default()
}
