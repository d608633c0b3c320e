//! The netavark plugin, for Podman (netavark, `plugin-API.md`, 1.0.0).

mod create;
pub mod drop_in;
mod networks;
mod options;
mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use clap::Subcommand;
use client::objects::{self, EndpointSpec, HostPort};
use config::container::PODMAN_PREFIX;
use config::is_name;
use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::attachments::{self, Attachments};
use super::error::{Code, Result};
use super::ipam::{Ip, Route};
use super::sandbox::Sandbox;
use super::{pools, read_stdin, result};
use crate::acl;
use crate::network::{check_rules, is_managed, security_keys};
use create::create;
use options::{Network, Settings};

pub use networks::{NETWORK_DIRECTORY, watch_removals};

/// A netavark plugin command.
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
    /// Print the plugin's version and API version.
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
    options: Option<BTreeMap<String, String>>,
}

/// The metric of netavark's routes.
const DEFAULT_METRIC: u32 = 100;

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

/// For fuzzing: parses and validates netavark's description of a container, without contacting a
/// daemon.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn dry_run(text: &str) -> Result<(), Box<dyn std::error::Error>> {
    let container: Container = read(text)?;
    container.network.settings(Path::new("/"))?;
    container.network_options.rule_keys()?;
    container.host_ports()?;
    Ok(())
}

/// For fuzzing: runs `setup` if `is_setup`, and otherwise `teardown`. The input cannot select
/// another API socket.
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

fn setup(api: &Path, netns: &str, container: &Container) -> Result<Value> {
    let options = &container.network_options;
    let rules = options.rule_keys()?;
    let settings = container.network.settings(api)?;
    let client = Attachments::connect(&settings.api)?;
    let lock = client.lock();
    let keys = networks::keys_for_creation(&container.network, &settings);
    let required = security_keys(settings.keys.clone());
    let network = networks::find_or_create(&client, &container.network.name, &keys, &required)?;
    // Podman's options never change, so other rules are the administrator's update.
    if settings.keys.contains_key("acl") && !network.keys.contains_key("acl") {
        check_rules(&network, &settings.keys).map_err(|error| Code::InvalidConfig.error(error))?;
    }
    client.remove_stale(PODMAN_PREFIX)?;
    let host_ports = container.host_ports()?;
    let addresses = choose_addresses(&client, container, &settings, &network)?;
    let name = container.endpoint_name();
    let spec = EndpointSpec {
        name: &name,
        network: &network.name,
        kind: network.endpoint_kind(),
        netns: Some(netns),
        device: Some(&options.interface_name),
        address: Some(addresses.iter().map(ToString::to_string).collect()),
        allocate: may_have_other_subnets(container, &settings, &network).then_some(false),
        mac: options.static_mac.as_deref(),
        aliases: Some(container.aliases()),
        reuse: true,
        ..EndpointSpec::default()
    };
    let endpoint = client.attach(&spec, &rules)?;
    drop(lock);
    if !host_ports.is_empty() {
        let netns = ports::netns_of(&client, &name)?.unwrap_or_default();
        ports::publish(&client, &netns, host_ports)
            .inspect_err(|_| _ = teardown(api, container))?;
    }
    let sandbox = Sandbox::new(netns.to_owned(), options.interface_name.clone());
    let ips = with_gateways(&endpoint.address, &container.network, &settings, &network);
    let adds_defaults = !is_managed(&network) || network.name != settings.name();
    if adds_defaults && settings.has_default_route && !network.internal {
        let priority = settings.metric.or(Some(DEFAULT_METRIC));
        let routes = Vec::from_iter(
            Route::defaults(&ips).into_iter().map(|route| Route { priority, ..route }),
        );
        sandbox.add_routes(&routes).inspect_err(|_| _ = teardown(api, container))?;
    }
    add_static_routes(&sandbox, &container.network, adds_defaults)
        .inspect_err(|_| _ = teardown(api, container))?;
    let subnets = ips.iter().map(|ip| json!({ "ipnet": ip.address, "gateway": ip.gateway }));
    let interface = json!({ "mac_address": endpoint.mac, "subnets": subnets.collect::<Vec<_>>() });
    let servers = if settings.has_dns { network.gateways() } else { Vec::new() };
    Ok(json!({
        "dns_server_ips": servers,
        "dns_search_domains": if servers.is_empty() { Vec::new() } else { search_domains() },
        "interfaces": { &options.interface_name: interface },
    }))
}

/// Whether `network` has or may get the subnets of other networks on its device, from which the
/// container must get no address.
fn may_have_other_subnets(
    container: &Container,
    settings: &Settings,
    network: &objects::Network,
) -> bool {
    let has_subnets = container.network.subnets.as_ref().is_some_and(|subnets| !subnets.is_empty());
    network.name != settings.name()
        || has_subnets && network.parent.is_some() && !is_managed(network)
}

/// The addresses that are not left to the daemon.
fn choose_addresses(
    client: &Attachments,
    container: &Container,
    settings: &Settings,
    network: &objects::Network,
) -> Result<Vec<IpAddr>> {
    // Remove duplicates: `podman network reload` lists the addresses of `--ip` twice.
    let fixed = BTreeSet::from_iter(container.network_options.static_ips.iter().flatten().copied());
    let fixed = Vec::from_iter(fixed);
    let subnets = container.network.subnets.as_deref().unwrap_or_default();
    let versions = BTreeSet::from_iter(subnets.iter().map(|subnet| subnet.subnet.addr().is_ipv4()));
    let has_ranges = subnets.iter().any(|subnet| subnet.lease_range.is_some());
    let needs_several = subnets.len() > versions.len() && !is_managed(network);
    if has_ranges || needs_several || may_have_other_subnets(container, settings, network) {
        return pools::choose(client, network, &container.network.pools(&settings.keys), &fixed);
    }
    Ok(fixed)
}

/// Pairs each address or subnet with its gateway. A shared network does not have the routers of all
/// its subnets.
fn with_gateways(
    addresses: &[IpNet],
    spec: &Network,
    settings: &Settings,
    network: &objects::Network,
) -> Vec<Ip> {
    let mut ips = result::with_gateways(addresses, network);
    for ip in ips.iter_mut().filter(|_| network.name != settings.name()) {
        ip.gateway =
            spec.subnet(ip.address.trunc()).and_then(|subnet| subnet.gateway).or(ip.gateway);
    }
    ips
}

/// Adds the routes of `--route`.
fn add_static_routes(
    sandbox: &Sandbox,
    network: &Network,
    has_netavark_metrics: bool,
) -> Result<()> {
    for route in network.routes.iter().flatten() {
        let priority = route.metric.or(Some(DEFAULT_METRIC));
        let added =
            Route { dst: route.destination, gw: route.gateway, priority, ..Route::default() };
        let result = if route.gateway.is_none() {
            Err("it has no gateway".to_owned())
        } else if added.is_default() && route.metric.is_some() && !has_netavark_metrics {
            Err("it would override the default route of a network with `manage_devices`".to_owned())
        } else {
            sandbox.add_routes(&[added]).map_err(|error| error.to_string())
        };
        result.map_err(|reason| {
            Code::InvalidConfig
                .error(format!("cannot add the route to {}: {reason}", route.destination))
        })?;
    }
    Ok(())
}

fn teardown(api: &Path, container: &Container) -> Result<Value> {
    let api = container.network.settings(api)?.api;
    let client = Attachments::connect(&api)?;
    let name = container.endpoint_name();
    let host_ports = container.host_ports().unwrap_or_default();
    let netns = if host_ports.is_empty() { None } else { ports::netns_of(&client, &name)? };
    client.detach(&name)?;
    if let Some(Err(error)) = netns.map(|netns| ports::publish(&client, &netns, host_ports)) {
        tracing::warn!(%error, "cannot publish the container's ports in its other networks");
    }
    Ok(Value::Null)
}

/// The container's DNS search domains: `dns.podman` and the host's. Podman omits the host's domains
/// once a network supplies any.
fn search_domains() -> Vec<String> {
    let text = fs::read("/etc/resolv.conf").unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let host_domains = text.lines().rev().find_map(|line| line.strip_prefix("search"));
    let host_domains = host_domains.unwrap_or_default().split_whitespace();
    // Omit the domain `.`, which Podman would interpret as a request for no search domains at all.
    let domains = [SEARCH_DOMAIN].into_iter().chain(host_domains.filter(|domain| *domain != "."));
    domains.map(str::to_owned).collect()
}

impl NetworkOptions {
    /// The endpoint's keys for the access rules among a container's options.
    fn rule_keys(&self) -> Result<objects::Keys> {
        let options = self.options.iter().flatten().map(|(key, text)| (key.as_str(), json!(text)));
        let keys = acl::endpoint_keys(options.clone(), config::policy::Scope::Container);
        for (option, value) in options.filter(|(option, _)| !acl::OPTIONS.contains(option)) {
            acl::check_spelling(option, &value)?;
            if keys.contains_key("acl") && (value == "" || option.contains([' ', ':'])) {
                return Err(Code::UnsupportedField.error(format!(
                    "heddle has no option `{option}`; a comma ends `acl`, so write a list with spaces, and `;` between rules"
                )));
            }
            if config::PORT.has(option) || option.starts_with("heddle.") {
                let known = acl::OPTIONS.join("`, `");
                return Err(Code::UnsupportedField.error(format!(
                    "heddle has no option `{option}` for a container; there are `{known}`"
                )));
            }
            tracing::warn!(option, "ignoring a container's option: it has no device on the host");
        }
        Ok(keys)
    }
}

impl Container {
    /// The container's DNS names, starting with the name of the container or pod.
    fn aliases(&self) -> Vec<&str> {
        let mut other_aliases = BTreeSet::from_iter(self.network_options.aliases.iter().flatten());
        other_aliases.remove(&self.container_name);
        for alias in other_aliases.extract_if(.., |alias| !is_name(alias)) {
            tracing::warn!(
                alias,
                "ignoring an alias that is not a DNS name of at most 63 characters"
            );
        }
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
