//! The CNI result: a container's interface, addresses, routes and DNS settings.

use std::net::IpAddr;

use client::objects::{Endpoint, Network};
use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::ipam::{Ip, IpamResult, Route, gateway_for};
use super::request::{NETWORK_DNS_KEYS, Request, Resolver};
use crate::network::is_managed;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Interface {
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) sandbox: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mac: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) mtu: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct IpConfig {
    pub(super) address: IpNet,
    /// The index into `interfaces`.
    pub(super) interface: usize,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    gateway: Option<IpAddr>,
    /// The IP version; only before CNI 1.0.0.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    version: Option<char>,
}

/// Parses the array `key` of a previous plugin's CNI result. Malformed entries become `None`, so
/// that indices are preserved.
pub(super) fn parse_entries<T: DeserializeOwned>(
    result: &Map<String, Value>,
    key: &str,
) -> Vec<Option<T>> {
    let entries = result.get(key).and_then(Value::as_array).into_iter().flatten();
    entries.map(|entry| T::deserialize(entry).ok()).collect()
}

/// The metric of a default route that the configuration has not asked for, so that one which
/// another plugin adds comes first.
const IMPLIED_ROUTE_METRIC: u32 = 1025;

#[derive(Debug)]
pub(super) struct ContainerSettings {
    mac: Option<String>,
    ips: Vec<Ip>,
    routes: Vec<Route>,
    /// The routes that the daemon has not added.
    pub(super) routes_to_add: Vec<Route>,
    /// heddle's gateway addresses in the network.
    gateways: Vec<IpAddr>,
    dns: Map<String, Value>,
}

impl ContainerSettings {
    pub(super) fn new(
        request: &Request,
        endpoint: &Endpoint,
        network: &Network,
        ipam: &IpamResult,
    ) -> Self {
        let adds_defaults = !is_managed(network) || network.name != request.network_name();
        let mut ips = with_gateways(&endpoint.address, network);
        for ip in ips.iter_mut().filter(|_| adds_defaults) {
            let allocated = ipam.ips.iter().find(|allocated| allocated.address == ip.address);
            ip.gateway = ip.gateway.or(allocated.and_then(|allocated| allocated.gateway));
        }
        let with_gateway = |route: &Route| {
            let is_on_link = route.scope.is_some_and(|scope| scope > 0);
            Route {
                gw: route.gw.or(gateway_for(&ips, route.dst).filter(|_| !is_on_link)),
                ..*route
            }
        };
        let mut routes: Vec<_> = ipam.routes.iter().map(with_gateway).collect();
        let mut implied = if network.internal { Vec::new() } else { Route::defaults(&ips) };
        if !adds_defaults || network.internal {
            for route in routes
                .extract_if(.., |route| route.is_default())
                .filter(|route| !implied.contains(route))
            {
                tracing::warn!(
                    "ignoring the route to {}: network `{}` decides the default route",
                    route.dst,
                    network.name
                );
            }
        }
        let mut routes_to_add = routes.clone();
        if adds_defaults {
            let reference = &request.reference;
            let is_listed = |default: &Route| {
                routes.iter().any(|route| route.is_default() && route.dst == default.dst)
            };
            implied.retain(|default| {
                !is_listed(default) && (reference.is_default_gateway || !reference.are_present)
            });
            let priority = (!reference.is_default_gateway).then_some(IMPLIED_ROUTE_METRIC);
            routes_to_add.extend(implied.iter().map(|route| Route { priority, ..*route }));
        }
        Self {
            mac: endpoint.mac.clone(),
            ips,
            routes: [implied, routes].concat(),
            routes_to_add,
            gateways: network.gateways(),
            dns: ipam.dns.clone(),
        }
    }

    /// Builds the CNI result: the previous plugin's result plus these interfaces, and the
    /// addresses, routes and DNS settings. The plugin `firewall` takes the first interface for the
    /// bridge.
    pub(super) fn into_result(
        self,
        request: &Request,
        host_devices: Vec<String>,
        device: Interface,
    ) -> Value {
        let version = &request.config.cni_version;
        let mut result = Value::Object(request.config.prev_result.clone().unwrap_or_default());
        let host_devices =
            host_devices.into_iter().map(|name| json!(Interface { name, ..Interface::default() }));
        append_all(&mut result["interfaces"], host_devices.collect());
        let if_index = result["interfaces"].as_array().map_or(0, Vec::len);
        let ips = self.ips.iter().map(|ip| {
            let family = if ip.address.addr().is_ipv4() { '4' } else { '6' };
            let version = version.starts_with("0.").then_some(family);
            json!(IpConfig {
                address: ip.address,
                interface: if_index,
                gateway: ip.gateway,
                version
            })
        });
        let ips = ips.collect();
        let device = Interface { mac: self.mac.clone(), ..device };
        append_all(&mut result["interfaces"], vec![json!(device)]);
        append_all(&mut result["ips"], ips);
        append_all(&mut result["routes"], self.routes.iter().map(|route| json!(route)).collect());
        result["dns"] = self.dns_settings(request).into();
        result["cniVersion"] = version.as_str().into();
        result
    }

    /// The result's DNS settings. The container's settings override the network's, and the servers
    /// default to heddle's gateways.
    fn dns_settings(&self, request: &Request) -> Map<String, Value> {
        let mut dns = self.dns.clone();
        dns.extend(request.config.dns.clone());
        dns.retain(|key, _| !NETWORK_DNS_KEYS.contains(&key.as_str()));
        if let Some(Resolver { servers, searches, options }) = &request.config.runtime_config.dns {
            dns.extend(servers.as_ref().map(|list| ("nameservers".to_owned(), json!(list))));
            dns.extend(searches.as_ref().map(|list| ("search".to_owned(), json!(list))));
            dns.extend(options.as_ref().map(|list| ("options".to_owned(), json!(list))));
        }
        if !request.reference.are_present {
            dns.entry("nameservers").or_insert_with(|| json!(self.gateways));
        }
        dns
    }
}

/// Pairs each address or prefix with its default gateway.
pub(super) fn with_gateways(addresses: &[IpNet], network: &Network) -> Vec<Ip> {
    let next_hops = network.next_hops();
    let with_gateway = |address: IpNet| {
        let gateway = next_hops.iter().find(|next_hop| address.contains(*next_hop)).copied();
        Ip { address, gateway }
    };
    addresses.iter().copied().map(with_gateway).collect()
}

fn append_all(list: &mut Value, entries: Vec<Value>) {
    match list {
        Value::Array(list) => list.extend(entries),
        other => *other = entries.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn cni_result_appends_to_the_previous_plugins_result() {
        let network = json!({
            "name": "pods",
            "gateway": ["10.66.0.1"],
            "gateway6": [],
            "reserved": { "router": "10.66.0.9", "printer": "10.66.0.8" },
            "internal": false,
        });
        let endpoint = json!({ "mac": "02:42:0a:42:00:02", "address": ["10.66.0.2/24"] });
        let prev_result = json!({
            "interfaces": [{ "name": "lo", "sandbox": "/ns" }],
            "ips": [{ "address": "127.0.0.1/8", "interface": 0 }],
            "dns": {},
        });
        let config = json!({
            "cniVersion": "0.4.0",
            "name": "pods",
            "dns": { "domain": "example.org" },
            "prevResult": prev_result,
        });
        let request = Request::read(Path::new("/"), &config.to_string()).unwrap();
        let network = Network::deserialize(network).unwrap();
        let endpoint = Endpoint::deserialize(endpoint).unwrap();
        let device =
            Interface { name: "eth0".into(), sandbox: "/ns".into(), ..Interface::default() };
        let settings =
            ContainerSettings::new(&request, &endpoint, &network, &IpamResult::default());
        let eth0 = json!({ "name": "eth0", "mac": "02:42:0a:42:00:02", "sandbox": "/ns" });
        let ip = json!({
            "version": "4", "address": "10.66.0.2/24", "gateway": "10.66.0.9", "interface": 1,
        });
        let expected = json!({
            "cniVersion": "0.4.0",
            "interfaces": [prev_result["interfaces"][0], eth0],
            "ips": [prev_result["ips"][0], ip],
            "routes": [{ "dst": "0.0.0.0/0", "gw": "10.66.0.9" }],
            "dns": { "domain": "example.org", "nameservers": ["10.66.0.1"] },
        });
        assert_eq!(settings.into_result(&request, Vec::new(), device), expected);
    }
}
