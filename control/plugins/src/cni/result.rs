//! What a container has got, as a runtime is told.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde_json::{Map, Value, json};

use super::call::{Call, Resolver};
use super::ipam::{Given, Ip, Route};
use crate::objects::{gateways, hops, list};

/// What a container has got.
#[derive(Debug)]
pub(super) struct Made {
    pub(super) mac: Value,
    pub(super) ips: Vec<Ip>,
    pub(super) routes: Vec<Route>,
    /// heddle's own addresses.
    pub(super) gateways: Vec<IpAddr>,
    dns: Map<String, Value>,
}

impl Made {
    /// What follows from an endpoint and its network as heddle shows them, and from what another plug-in has given.
    pub(super) fn new(endpoint: &Value, network: &Value, given: &Given) -> Self {
        let hops = hops(network);
        let hop =
            |dst: IpNet| hops.iter().find(|hop| hop.is_ipv4() == dst.addr().is_ipv4()).copied();
        let everywhere = [Ipv4Net::default().into(), Ipv6Net::default().into()].into_iter();
        let outside = everywhere.filter(|_| network["internal"] != true);
        let outside = outside.filter_map(|dst| Some(Route { dst, gw: Some(hop(dst)?) }));
        let others = given.routes.iter().filter(|route| route.dst.prefix_len() > 0);
        let others =
            others.map(|route| Route { gw: route.gw.or_else(|| hop(route.dst)), ..*route });
        Self {
            mac: endpoint["mac"].clone(),
            ips: ips(&endpoint["address"], network),
            routes: outside.chain(others).collect(),
            gateways: gateways(network),
            dns: given.dns.clone(),
        }
    }

    /// As the runtime's version has it for a device, beside what plug-ins before this one have done.
    pub(super) fn result(self, call: &Call, mut device: Value) -> Value {
        let version = &call.config.cni_version;
        let mut result = Value::Object(call.config.prev_result.clone().unwrap_or_default());
        let interface = result["interfaces"].as_array().map_or(0, Vec::len);
        let ips = self.ips.iter().map(|ip| {
            let mut json = json!({ "address": ip.address, "interface": interface });
            if let Some(gateway) = ip.gateway {
                json["gateway"] = json!(gateway);
            }
            if version == "0.4.0" {
                json["version"] = if ip.address.addr().is_ipv4() { "4" } else { "6" }.into();
            }
            json
        });
        let ips = ips.collect();
        device["mac"] = self.mac.clone();
        extend(&mut result["interfaces"], vec![device]);
        extend(&mut result["ips"], ips);
        extend(&mut result["routes"], self.routes.iter().map(|route| json!(route)).collect());
        result["dns"] = self.dns(call).into();
        result["cniVersion"] = version.as_str().into();
        result
    }

    /// What is wanted for the container, or else for the network; otherwise heddle answers itself.
    fn dns(&self, call: &Call) -> Map<String, Value> {
        let mut dns = self.dns.clone();
        dns.extend(call.config.dns.clone());
        if let Some(Resolver { servers, searches, options }) = &call.config.runtime_config.dns {
            dns.extend(servers.as_ref().map(|all| ("nameservers".to_owned(), json!(all))));
            dns.extend(searches.as_ref().map(|all| ("search".to_owned(), json!(all))));
            dns.extend(options.as_ref().map(|all| ("options".to_owned(), json!(all))));
        }
        dns.entry("nameservers").or_insert_with(|| json!(self.gateways));
        dns
    }
}

/// A network's addresses or prefixes, each with where its default route goes.
pub(super) fn ips(addresses: &Value, network: &Value) -> Vec<Ip> {
    let hops = hops(network);
    let ip = |address: IpNet| {
        let gateway = hops.iter().find(|hop| address.contains(*hop)).copied();
        Ip { address, gateway }
    };
    list(addresses).into_iter().map(ip).collect()
}

fn extend(list: &mut Value, more: Vec<Value>) {
    match list {
        Value::Array(list) => list.extend(more),
        other => *other = more.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn what_others_have_done_stays() {
        let network = json!({
            "gateway": ["10.66.0.1"],
            "gateway6": [],
            "reserved": { "router": "10.66.0.9", "printer": "10.66.0.8" },
            "internal": false,
        });
        let endpoint = json!({ "mac": "02:42:0a:42:00:02", "address": ["10.66.0.2/24"] });
        let before = json!({
            "interfaces": [{ "name": "lo", "sandbox": "/ns" }],
            "ips": [{ "address": "127.0.0.1/8", "interface": 0 }],
            "dns": {},
        });
        let config = json!({
            "cniVersion": "0.4.0",
            "name": "pods",
            "dns": { "domain": "example.org" },
            "prevResult": before,
        });
        let call = Call::read(Path::new("/"), &config.to_string()).unwrap();
        let made = Made::new(&endpoint, &network, &Given::default());
        let eth0 = json!({ "name": "eth0", "mac": "02:42:0a:42:00:02", "sandbox": "/ns" });
        let ip = json!({
            "version": "4", "address": "10.66.0.2/24", "gateway": "10.66.0.9", "interface": 1,
        });
        let expected = json!({
            "cniVersion": "0.4.0",
            "interfaces": [before["interfaces"][0], eth0],
            "ips": [before["ips"][0], ip],
            "routes": [{ "dst": "0.0.0.0/0", "gw": "10.66.0.9" }],
            "dns": { "domain": "example.org", "nameservers": ["10.66.0.1"] },
        });
        assert_eq!(made.result(&call, json!({ "name": "eth0", "sandbox": "/ns" })), expected);
    }
}
