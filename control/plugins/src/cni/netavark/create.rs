//! `podman network create`.

use std::fs;
use std::net::Ipv6Addr;
use std::os::unix::process::parent_id;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use client::objects::Keys;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::{Value, json};

use super::super::attachments::Attachments;
use super::super::error::{Code, Result};
use super::networks;
use super::options::{DISABLE_DNS_OPTION, Network, Subnet};
use crate::acl;
use crate::network::list;

/// Creates or looks up a network, and returns Podman's description of it. heddle provides IPAM and
/// DNS.
pub(super) fn create(api: &Path, mut description: Value) -> Result<Value> {
    let spec = with_dns_options(&mut description)?;
    for (label, value) in description["labels"].as_object().into_iter().flatten() {
        if acl::is_label_with_rules(label, value.as_str().unwrap_or_default()) {
            let message = format!("the label `{label}` sets no rules; write `-o acl=RULES`");
            return Err(Code::UnsupportedField.error(message));
        }
    }
    let settings = spec.settings(api)?;
    let client = Attachments::connect(&settings.api)?;
    let _lock = client.lock();
    networks::prune_conflicts(&client, &spec.name, &spec.subnet_prefixes())?;
    let mut keys = networks::keys_for_creation(&spec, &settings);
    let is_new = client.call(async |api| api.network(settings.name()).await)?.is_none();
    let subnets: Vec<IpNet> = list(&keys, "subnets");
    if is_new && settings.is_host_local() {
        networks::warn_of_overlaps(&client, &subnets)?;
        let lacks_ipv4 = spec.ipv6_enabled && subnets.iter().all(|subnet| subnet.addr().is_ipv6());
        if spec.wants_addresses() && (lacks_ipv4 || !keys.contains_key("subnets")) {
            keys = with_subnet(&keys, networks::free_subnet(&client)?);
        }
    }
    let find_or_create =
        |keys: &Keys| networks::find_or_create(&client, &spec.name, keys, &settings.keys);
    let mut dual_stack_network = None;
    if spec.ipv6_enabled && settings.is_host_local() && !has_ipv6(&subnets) {
        let extended = with_subnet(&keys, unique_local_subnet(&spec));
        // Other settings may rule out IPv6, such as an MTU below 1280.
        dual_stack_network = find_or_create(&extended).inspect(|_| keys = extended.clone()).ok();
    }
    let network = dual_stack_network.map_or_else(|| find_or_create(&keys), Ok)?;
    let is_shared = network.name != settings.name();
    let prefixes = if is_shared { list(&keys, "subnets") } else { network.subnets.clone() };
    if let Some(message) = unmet_flag(&spec, &network, &prefixes) {
        if is_new && !is_shared {
            client.call(async |api| api.delete_network(&network.name).await)?;
        }
        return Err(Code::UnsupportedField.error(message));
    }
    if spec.wants_addresses() && prefixes.is_empty() {
        tracing::warn!(
            network = settings.name(),
            "containers get no addresses: this network needs a --subnet when it is first created"
        );
    }
    let to_subnet = |ip: super::Ip| {
        let lease_range = spec.subnet(ip.address).and_then(|subnet| subnet.lease_range);
        json!(Subnet { subnet: ip.address, gateway: ip.gateway, lease_range })
    };
    description["subnets"] = super::with_gateways(&prefixes, &spec, &settings, &network)
        .into_iter()
        .map(to_subnet)
        .collect();
    description["ipv6_enabled"] = has_ipv6(&prefixes).into();
    description["ipam_options"] = json!({ "driver": "none" });
    description["dns_enabled"] = false.into();
    Ok(description)
}

/// Rewrites `--dns` and `--disable-dns` as options, which Podman stores, and parses the
/// description.
fn with_dns_options(description: &mut Value) -> Result<Network> {
    let parse = |description: &Value| {
        Network::deserialize(description).map_err(|error| Code::Decode.error(error))
    };
    if !description.is_object() {
        return Err(Code::Decode.error("standard input: expected an object"));
    }
    if let Some(servers) =
        parse(description)?.network_dns_servers.filter(|servers| !servers.is_empty())
    {
        description["options"]["dns"] = json!({ "upstreams": servers }).to_string().into();
        description["network_dns_servers"] = Value::Null;
    }
    if description["dns_enabled"] == false {
        // Podman's Docker API sends false for every driver but `bridge`, although its clients need
        // DNS.
        let command = fs::read(format!("/proc/{}/cmdline", parent_id())).unwrap_or_default();
        if command.split(|byte| *byte == 0).any(|argument| argument.starts_with(b"--disable-dns")) {
            description["options"][DISABLE_DNS_OPTION] = "true".into();
        } else {
            tracing::warn!(
                "DNS stays on; through Podman's API, only `-o {DISABLE_DNS_OPTION}=true` turns it off"
            );
        }
    }
    parse(description)
}

/// Why the network lacks what a flag of `podman network create` asks for.
fn unmet_flag(
    spec: &Network,
    actual: &client::objects::Network,
    subnets: &[IpNet],
) -> Option<&'static str> {
    if spec.ipv6_enabled && !has_ipv6(subnets) {
        Some(
            "--ipv6: this network needs an IPv6 --subnet when it is first created, and an MTU of 1280",
        )
    } else if spec.network_interface.is_some() && !actual.keys.contains_key("bridge") {
        Some(
            "--interface-name names a new bridge of a new local network; for an existing device, use `-o parent`",
        )
    } else if spec.routes.iter().flatten().any(|route| route.gateway.is_none()) {
        Some("--route needs a gateway")
    } else {
        None
    }
}

fn with_subnet(keys: &Keys, subnet: IpNet) -> Keys {
    let mut subnets: Vec<Value> = list(keys, "subnets");
    subnets.push(json!(subnet));
    let mut keys = keys.clone();
    keys.insert("subnets".to_owned(), subnets.into());
    keys
}

/// Derives a unique local IPv6 /64 whose global ID (RFC 4193, 3.2) is a hash of the network's name
/// and random ID.
fn unique_local_subnet(network: &Network) -> IpNet {
    let hash = digest(&SHA256, format!("{}/{}", network.name, network.id).as_bytes());
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..6].copy_from_slice(&hash.as_ref()[..5]);
    IpNet::new_assert(Ipv6Addr::from(octets).into(), 64)
}

fn has_ipv6(subnets: &[IpNet]) -> bool {
    subnets.iter().any(|subnet| subnet.addr().is_ipv6())
}
