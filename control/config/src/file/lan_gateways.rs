//! A network with a LAN port takes only the gateway addresses that its table names. The default,
//! a subnet's first address, usually belongs to the LAN's router.

use std::collections::HashSet;
use std::net::IpAddr;

use super::{Configuration, table_list};
use crate::document::{Node, Value};

/// A default gateway address that a network does not take.
#[derive(Debug, Clone)]
pub(crate) struct UnnamedGateway {
    pub(crate) network: String,
    pub(crate) address: IpAddr,
}

impl UnnamedGateway {
    /// The key that would name it.
    pub(crate) fn key(&self) -> &'static str {
        if self.address.is_ipv4() { "gateway" } else { "gateway6" }
    }
}

/// `config` is what `root` was read into without an error.
pub(super) fn remove_unnamed(config: &mut Configuration, root: &Node) -> Vec<UnnamedGateway> {
    let lan_ports = config.ports.iter().filter(|port| port.lan);
    let with_lan = HashSet::<_>::from_iter(lan_ports.map(|port| &port.network));
    let networks = config.networks.iter_mut().zip(table_list(root, "network", &mut Vec::new()));
    let mut removed = Vec::new();
    for (network, table) in networks.filter(|(network, _)| with_lan.contains(&network.name)) {
        for subnet in &mut network.subnets {
            let unnamed = subnet.gateway.take_if(|address| !names(table, *address));
            let network = network.name.clone();
            removed.extend(unnamed.map(|address| UnnamedGateway { network, address }));
        }
    }
    removed
}

fn names(table: &Node, address: IpAddr) -> bool {
    let values = ["gateway", "gateway6"].into_iter().filter_map(|key| table.get(key));
    let mut items = values.flat_map(|node| match &node.value {
        Value::List(items) => &items[..],
        _ => std::slice::from_ref(node),
    });
    items.any(|item| item.as_str().is_some_and(|text| text.parse() == Ok(address)))
}
