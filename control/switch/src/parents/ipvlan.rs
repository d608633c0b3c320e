//! Keeps the MAC address translation on the parents of ipvlan networks up to date.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

use base::hash::fnv1a;
use config::ParentKind;
use dataplane::device::ipvlan::{self, Station};
use dataplane::device::netlink::Netlink;
use dataplane::ids::MacAddr;
use dataplane::wire::ipv6::link_local;
use ipnet::IpNet;
use model::{Model, Network};
use pipelines::tables::trunk::Tagging;

use super::filters::{Error, Filters};

/// The translations of one instance.
#[derive(Debug)]
pub(super) struct Translations {
    filters: Filters,
    /// By parent; `None` until those of an earlier process have been looked for.
    applied: Option<BTreeMap<String, Translation>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Translation {
    /// The index and the MAC address of the parent, if it exists.
    device: Option<(u32, MacAddr)>,
    stations: Vec<Station>,
}

impl Translations {
    pub(super) fn new(instance: &str, state: &Path) -> Self {
        let handle = u32::try_from(fnv1a(instance.bytes()) >> 34).unwrap_or_default() << 2 | 2;
        Self { filters: Filters { handle, records: state.join("ipvlan") }, applied: None }
    }

    pub(super) fn follow(&mut self, model: &Model) {
        let mut wanted = wanted(model);
        let before = self.applied.take();
        if before.as_ref().is_none_or(|before| !before.keys().eq(wanted.keys())) {
            self.filters.retain(|parent| wanted.contains_key(parent));
        }
        for (parent, translation) in &mut wanted {
            let before = before.as_ref().and_then(|before| before.get(parent));
            if let Err(error) = self.apply(parent, translation, before) {
                tracing::error!(parent, %error, "ipvlan endpoints send with their own MAC addresses");
            }
        }
        self.applied = Some(wanted);
    }

    fn apply(
        &self,
        parent: &str,
        translation: &mut Translation,
        before: Option<&Translation>,
    ) -> Result<(), Error> {
        let mut netlink = Netlink::open()?;
        let Some(link) = netlink.link(parent)? else { return Ok(()) };
        translation.device = Some((link.index, link.mac));
        if before != Some(translation) {
            self.filters.record(parent)?;
            ipvlan::attach(&mut netlink, &link, self.filters.handle, &translation.stations)?;
        }
        Ok(())
    }
}

fn wanted(model: &Model) -> BTreeMap<String, Translation> {
    let mut wanted = BTreeMap::<_, Translation>::new();
    for network in model.networks.values() {
        let parent = network.spec.parent.as_ref().filter(|own| own.kind == ParentKind::Ipvlan);
        if let Some(uplink) = parent.and_then(|parent| model.uplinks.get(&parent.device)) {
            let all = stations(model, network, uplink.trunk.tagging(network.id));
            wanted.entry(uplink.device.clone()).or_default().stations.extend(all);
        }
    }
    wanted
}

/// A network's gateway and endpoints.
fn stations(model: &Model, network: &Network, tagging: Option<Tagging>) -> Vec<Station> {
    let vlan = network.vlan.filter(|vid| tagging == Some(Tagging::Tagged(*vid)));
    let station = |mac, mut addresses: Vec<IpAddr>| {
        addresses.push(link_local(mac).into());
        Station { vlan, mac, addresses }
    };
    let gateways = network.spec.subnets.iter().filter_map(|subnet| subnet.gateway);
    let endpoints = model.endpoints_of(&network.spec.name);
    let endpoints =
        endpoints.map(|own| station(own.mac, own.addresses.iter().map(IpNet::addr).collect()));
    endpoints.chain([station(network.gateway_mac, gateways.collect())]).collect()
}
