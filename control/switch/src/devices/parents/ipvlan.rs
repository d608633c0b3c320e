//! Keeps the MAC address translation on the parents of ipvlan networks up to date.

use std::collections::BTreeMap;
use std::net::IpAddr;

use config::ParentKind;
use dataplane::wire::ipv6::link_local;
use ipnet::IpNet;
use model::objects::{Model, Network};
use netdev::ipvlan::{self, IpvlanEndpoint};
use netdev::netlink::{self, Link, Netlink};
use pipelines::tables::trunk::Tagging;

use super::filters::Filters;

/// The settings of one ipvlan filter: the parent device (only its ifindex and MAC address are set),
/// and its endpoints' addresses.
pub(super) type Translation = (Link, Vec<IpvlanEndpoint>);

pub(super) fn update(filters: &mut Filters<Translation>, model: &Model) {
    const FAILURE_EFFECT: &str = "ipvlan endpoints send with their own MAC addresses";
    match desired_filters(model) {
        Ok(desired) => {
            filters.apply(desired, FAILURE_EFFECT, |netlink, handle, (parent, endpoints)| {
                ipvlan::attach(netlink, parent, handle, endpoints)
            })
        }
        Err(error) => tracing::error!(%error, "{FAILURE_EFFECT}"),
    }
}

fn desired_filters(model: &Model) -> Result<BTreeMap<String, Translation>, netlink::Error> {
    let mut desired = BTreeMap::<_, Translation>::new();
    for network in model.networks.values() {
        let parent =
            network.spec.parent.as_ref().filter(|parent| parent.kind == ParentKind::Ipvlan);
        if let Some(uplink) = parent.and_then(|parent| model.uplinks.get(&parent.device))
            && let Some(Link { index, mac, .. }) = Netlink::open()?.link(&uplink.device)?
        {
            let (link, parent_stations) = desired.entry(uplink.device.clone()).or_default();
            link.index = index;
            link.mac = mac;
            parent_stations.extend(mac_bindings(model, network, uplink.trunk.tagging(network.id)));
        }
    }
    Ok(desired)
}

/// The MAC and IP addresses of a network's gateway and endpoints, for the ipvlan translation.
fn mac_bindings(model: &Model, network: &Network, tagging: Option<Tagging>) -> Vec<IpvlanEndpoint> {
    let vlan = network.vlan.filter(|vid| tagging == Some(Tagging::Tagged(*vid)));
    let to_entry = |mac, mut addresses: Vec<IpAddr>| {
        addresses.push(link_local(mac).into());
        IpvlanEndpoint { vlan, mac, addresses }
    };
    let probe_source = model.awaits_answers_on_ipvlan(network).then_some(IpAddr::from([0; 4]));
    let gateways = model.held_gateways(network).chain(probe_source);
    let endpoints = model.endpoints_of(&network.spec.name);
    let endpoints = endpoints.map(|endpoint| {
        to_entry(endpoint.mac, endpoint.addresses.iter().map(IpNet::addr).collect())
    });
    endpoints.chain([to_entry(network.gateway_mac, gateways.collect())]).collect()
}
