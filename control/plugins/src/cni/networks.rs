//! The heddle network of a CNI configuration. CNI has no command that creates or removes a network,
//! so ADD creates it, brings an empty one up to date, and removes what earlier configurations have
//! left in its way.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base::hash::fnv1a;
use client::AsyncClient;
use client::objects::{Keys, Network};
use config::NETWORK;
use ipnet::IpNet;
use netdev::netlink::{Link, Netlink};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::attachments::{self, Attachments};
use super::error::{Code, Result};
use super::ipam::IpamResult;
use super::reference_keys::unsupported;
use super::request::Request;
use crate::network::{check_matches, check_rules, list, security_keys};
use crate::segment;

/// The table of the daemon's records for this plugin. An endpoint in a shared network has the name
/// of its own network there.
pub(super) const RECORD_TABLE: &str = "heddle.cni";
/// The record of a local network that this plugin has created. Its value is a [`Definition`].
const DEFINITION_RECORD: (&str, &str) = (RECORD_TABLE, "network");
/// The bridge of the reference plugin, if its configuration names none.
const DEFAULT_BRIDGE: &str = "cni0";

/// Identifies the keys from which a network was created.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Definition {
    hash: u64,
    keys: Vec<String>,
}

impl Definition {
    fn of(keys: &Keys) -> Self {
        Self { hash: fnv1a(json!(keys).to_string().bytes()), keys: keys.keys().cloned().collect() }
    }

    fn load(client: &Attachments, network: &str) -> Result<Option<Self>> {
        let text = client.call(async |api| api.record(network, DEFINITION_RECORD).await)?;
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()))
    }

    fn store(&self, client: &Attachments, network: &str) {
        let text = json!(self).to_string();
        if let Err(error) =
            client.call(async |api| api.put_record(network, DEFINITION_RECORD, &text).await)
        {
            tracing::warn!(%error, "network `{network}` will not follow changes of its configuration");
        }
    }
}

/// The network that has the configuration's containers, if it exists.
pub(super) fn find(request: &Request, client: &Attachments) -> Result<Option<Network>> {
    match link_keys(request) {
        Ok(keys) => client.find_network(&keys),
        Err(_) => client.call(async |api| api.network(&request.network_name()).await),
    }
}

/// Returns the network for a container with these addresses, after creating or changing it. Hold
/// the [lock](Attachments::lock).
pub(super) fn prepare(
    request: &Request,
    client: &Attachments,
    allocation: &IpamResult,
) -> Result<Network> {
    let keys = requested_keys(request, allocation)?;
    let Some(mut network) = client.call(async |api| api.network(&request.network_name()).await)?
    else {
        remove_leftovers(client, &keys)?;
        return match client.find_network(&keys)? {
            Some(other) => client.share(other, &keys),
            None => create(request, client, &keys),
        };
    };
    let definition = Definition::load(client, &network.name)?;
    // The rules of a network that has followed its file differ only by the administrator's change.
    let has_followed_file = definition == Some(Definition::of(&keys));
    match definition {
        _ if has_followed_file => {}
        Some(old) if network.endpoints.is_empty() => {
            network = redefine(client, network, &old, &keys)?
        }
        _ => {
            let mut settings = segment::without_addresses(&keys);
            settings.remove("manage_devices");
            settings.retain(|key, _| !crate::acl::OPTIONS.contains(&key.as_str()));
            if let Err(difference) = check_matches(&network, &settings) {
                tracing::warn!("{difference}");
            }
        }
    }
    if !has_followed_file {
        check_rules(&network, &keys).map_err(|error| Code::InvalidConfig.error(error))?;
    }
    let required = security_keys(keys.clone());
    check_matches(&network, &required).map_err(|error| Code::InvalidConfig.error(error))?;
    if allocation
        .ips
        .iter()
        .all(|ip| network.subnets.iter().any(|subnet| subnet.contains(&ip.address)))
    {
        return Ok(network);
    }
    client.call(async |api| segment::add_subnets(api, network, &keys).await)
}

/// Warns if the host cannot reach the network's containers.
pub(super) fn warn_of_missing_routes(client: &Attachments, name: &str) -> Result<()> {
    let networks = client.call(AsyncClient::networks)?;
    let network = networks.iter().filter(|network| network.name == name);
    for (subnet, reason) in network.flat_map(|network| network.missing_routes()) {
        tracing::warn!(
            "the host has no route to {subnet}, so the plugin `portmap` cannot work: {reason}"
        );
    }
    Ok(())
}

/// The keys from which the network is created. Its subnets and gateways default to those of the
/// IPAM result.
pub(super) fn requested_keys(request: &Request, allocation: &IpamResult) -> Result<Keys> {
    let reference = &request.reference;
    let mut keys = link_keys(request)?;
    if keys["driver"] == "overlay" {
        if reference.disables_nat() && keys.get("masquerade") != Some(&Value::Bool(false)) {
            return Err(unsupported(
                "ipMasq",
                "an overlay without NAT needs `\"masquerade\": false`",
            ));
        }
        attachments::set_subnets(&mut keys, &allocation.ips);
        return Ok(keys);
    }
    let is_on_lan = keys.contains_key("parent") || keys["driver"] == "vlan";
    let names_addresses =
        ["subnets", "gateway", "gateway6"].iter().any(|key| keys.contains_key(*key));
    if !is_on_lan && !names_addresses {
        let ips = allocation.ips.iter().filter(|ip| {
            !reference.has_gateway().unwrap_or_else(|| allocation.implies_gateway(ip))
        });
        let subnets: Vec<_> = ips.map(|ip| ip.address.trunc()).collect();
        if !subnets.is_empty() {
            keys.insert("no_gateway".to_owned(), json!(subnets));
        }
    }
    attachments::set_subnets(&mut keys, &allocation.ips);
    if !is_on_lan && keys.get("internal") != Some(&Value::Bool(true)) {
        reference.add_routing_keys(&mut keys);
    }
    let has_no_addresses = request.ipam_plugin().is_none() && !keys.contains_key("subnets");
    if has_no_addresses && reference.checks_only_mac() {
        return Err(unsupported(
            "macspoofchk",
            "without `ipam`, anti-spoofing would drop every IP address",
        ));
    }
    // `ipvlan` and AF_XDP need anti-spoofing.
    if has_no_addresses && !keys.contains_key("ipvlan") && !keys.contains_key("io") {
        keys.entry("anti_spoof").or_insert(false.into());
    }
    if has_no_addresses || request.ipam_plugin().is_some() {
        keys.entry("manage_devices").or_insert(false.into());
    }
    Ok(keys)
}

/// The keys that do not depend on addresses.
fn link_keys(request: &Request) -> Result<Keys> {
    let reference = &request.reference;
    let mut keys = request.network_keys();
    keys.retain(|key, _| NETWORK.has(key));
    reference.add_link_keys(&mut keys)?;
    if reference.needs_default_parent() && !keys.contains_key("parent") {
        keys.insert("parent".to_owned(), default_route_device()?.into());
    }
    if let Some(bridge) = keys.get("bridge").and_then(Value::as_str).map(str::to_owned) {
        place_on_bridge(request, &mut keys, &bridge)?;
    }
    if let Some(parent) =
        keys.get("parent").and_then(Value::as_str).filter(|_| reference.are_present)
        && let Some(link) = Netlink::open()?.link(parent)?
    {
        keys.entry("mtu").or_insert(link.mtu.into());
    }
    let has_vlans = keys.contains_key("vlan") || keys.contains_key("trunk");
    keys.entry("driver").or_insert(if has_vlans { "vlan" } else { "bridge" }.into());
    Ok(keys)
}

/// Reads the key `bridge` as the reference plugin does, for which it may name the administrator's
/// bridge, and may have VLANs.
fn place_on_bridge(request: &Request, keys: &mut Keys, bridge: &str) -> Result<()> {
    // The default bridge is a leftover of the reference plugin.
    let is_gateway = request.reference.has_gateway().unwrap_or(bridge == DEFAULT_BRIDGE);
    let is_administrators = !is_gateway && foreign_bridge(bridge)?.is_some();
    if keys.contains_key("trunk") || keys.contains_key("vlan") && is_administrators {
        return Err(unsupported(
            "bridge",
            "for VLANs of a LAN, and for a trunk, name the card as `parent` instead",
        ));
    }
    if let Some(vlan) = keys.remove("vlan") {
        keys.insert("bridge".to_owned(), format!("{bridge}.{vlan}").into());
    } else if is_administrators {
        keys.remove("bridge");
        keys.insert("parent".to_owned(), bridge.into());
    }
    Ok(())
}

/// The Linux bridge of this name, unless heddle has created it.
fn foreign_bridge(name: &str) -> Result<Option<Link>> {
    let link = if config::is_device(name) { Netlink::open()?.link(name)? } else { None };
    let is_heddles =
        |link: &Link| link.alias.as_ref().is_some_and(|alias| alias.starts_with("heddle:"));
    Ok(link.filter(|link| link.kind.as_deref() == Some("bridge") && !is_heddles(link)))
}

fn default_route_device() -> Result<String> {
    // These are reserved for documentation, so only a default route has them.
    let far_addresses: [IpAddr; 2] =
        [Ipv4Addr::new(203, 0, 113, 1).into(), Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1).into()];
    let mut netlink = Netlink::open()?;
    for address in far_addresses {
        if let Some(hop) = netlink.route(address, None)?.unwrap_or_default().hops.first()
            && let Some(link) = netlink.link_at(hop.device)?
        {
            return Ok(link.name);
        }
    }
    Err(Code::InvalidConfig.error("the host has no default route, so `master` must name a device"))
}

fn create(request: &Request, client: &Attachments, keys: &Keys) -> Result<Network> {
    let network = client.network(&request.network_name(), keys, &security_keys(keys.clone()))?;
    if network.driver != "overlay" {
        Definition::of(keys).store(client, &network.name);
    }
    Ok(network)
}

/// Replaces the keys of the old configuration. Others, which the administrator has added, stay.
fn redefine(
    client: &Attachments,
    network: Network,
    old: &Definition,
    keys: &Keys,
) -> Result<Network> {
    remove_leftovers(client, keys)?;
    let old_keys =
        old.keys.iter().map(String::as_str).chain(["subnets", "gateway", "gateway6", "no_gateway"]);
    let mut patch: Keys = old_keys.map(|key| (key.to_owned(), Value::Null)).collect();
    patch.extend(keys.clone());
    if let Value::Object(reserved) = patch.entry("reserved").or_insert(json!({})) {
        reserved.entry("router").or_insert(Value::Null);
        reserved.entry("router6").or_insert(Value::Null);
    }
    if !keys.contains_key("parent") {
        patch.insert("prefer_offload".to_owned(), Value::Null);
    }
    match client.call(async |api| api.update_network(&network.name, &patch).await) {
        Ok(updated) => {
            Definition::of(keys).store(client, &network.name);
            Ok(updated)
        }
        Err(error) => {
            tracing::warn!(%error, "network `{}` keeps its earlier configuration", network.name);
            Ok(network)
        }
    }
}

/// Removes the empty networks and bridges of earlier configurations that overlap the new subnets,
/// and would keep the host's route.
fn remove_leftovers(client: &Attachments, keys: &Keys) -> Result<()> {
    let subnets: Vec<IpNet> = list(keys, "subnets");
    for other in client.call(AsyncClient::networks)? {
        if other.name == keys["name"] || !subnets.iter().any(|subnet| other.overlaps(subnet)) {
            continue;
        }
        let Some(definition) = Definition::load(client, &other.name)? else { continue };
        let network = client.call(async |api| api.network(&other.name).await)?.unwrap_or_default();
        // It would return without those rules.
        let has_added_rules =
            network.keys.contains_key("acl") && !definition.keys.iter().any(|key| key == "acl");
        if network.endpoints.is_empty()
            && !has_added_rules
            && let Err(error) = client.call(async |api| api.delete_network(&other.name).await)
        {
            tracing::warn!(%error, "cannot remove the unused network `{}`", other.name);
        }
    }
    if keys.contains_key("parent") {
        return Ok(());
    }
    remove_empty_bridge(keys.get("bridge").and_then(Value::as_str), &subnets)
}

fn remove_empty_bridge(named: Option<&str>, subnets: &[IpNet]) -> Result<()> {
    let Some(bridge) = foreign_bridge(named.unwrap_or(DEFAULT_BRIDGE))? else { return Ok(()) };
    let mut netlink = Netlink::open()?;
    let addresses = netlink.addresses(bridge.index)?;
    let has_subnet =
        addresses.iter().any(|(address, _)| subnets.iter().any(|subnet| subnet.contains(address)));
    let port = netlink.links()?.into_iter().find(|link| link.master == Some(bridge.index));
    match (port, named) {
        (None, _) if has_subnet || named.is_some() => Ok(netlink.delete(bridge.index)?),
        (Some(port), Some(name)) => Err(Code::InvalidConfig.error(format!(
            "heddle cannot replace the bridge `{name}` while it has ports, such as `{}`: stop its containers first", port.name
        ))),
        _ => Ok(()),
    }
}
