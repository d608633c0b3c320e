//! Connects the host's macvlan devices with the endpoints on the same parent, while there are such devices.

use std::collections::{BTreeMap, BTreeSet};

use config::ParentKind;
use dataplane::device::macvlan;
use dataplane::device::netlink::{self, Netlink};
use dataplane::ids::MacAddr;
use model::{Model, Network};

use super::filters::Filters;
use crate::plane::{Port, Ports};

/// The parents on which one instance bridges to macvlan devices.
#[derive(Debug)]
pub(super) struct Macvlans {
    pub(super) filters: Filters<Members>,
    /// Those that use AF_XDP, and have been reported.
    pub(super) bypassed: BTreeSet<String>,
}

/// What shares one parent.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Members {
    /// The parent's index.
    parent: u32,
    /// Whether AF_XDP drives the parent. What it transmits does not pass tc.
    is_raw: bool,
    stations: Vec<MacAddr>,
    /// The index and the address of each macvlan device.
    devices: Vec<(u32, MacAddr)>,
}

impl Macvlans {
    pub(super) fn follow(&mut self, model: &Model, ports: &Ports) {
        let mut wanted = match wanted(model, ports) {
            Ok(wanted) => wanted,
            Err(error) => return tracing::warn!(%error, "cannot list the host's macvlan devices"),
        };
        let bypassed = wanted.extract_if(.., |_, members| members.is_raw).map(|(parent, _)| parent);
        let before = std::mem::replace(&mut self.bypassed, bypassed.collect());
        for parent in self.bypassed.difference(&before) {
            tracing::warn!(
                parent,
                "the host's macvlan devices do not reach endpoints while the parent uses AF_XDP; \
                 set io = \"af_packet\" in its networks"
            );
        }
        let consequence = "the host's macvlan devices do not reach endpoints";
        self.filters.apply(wanted, consequence, |netlink, handle, own| {
            macvlan::attach(netlink, own.parent, handle, &own.stations, &own.devices)
        });
    }
}

/// The parents that have both stations and macvlan devices.
fn wanted(model: &Model, ports: &Ports) -> Result<BTreeMap<String, Members>, netlink::Error> {
    let mut wanted = BTreeMap::new();
    if model.uplinks.is_empty() {
        return Ok(wanted);
    }
    let mut netlink = Netlink::open()?;
    let all = netlink.bridged_macvlans()?;
    for uplink in model.uplinks.values().filter(|_| !all.is_empty()) {
        let Some(parent) = netlink.link(&uplink.device)?.map(|link| link.index) else { continue };
        let devices = all.iter().filter(|link| link.up && link.lower == Some(parent));
        let devices: Vec<_> = devices.map(|link| (link.index, link.mac)).collect();
        let stations = stations(model, &uplink.device);
        if !devices.is_empty() && !stations.is_empty() {
            let is_raw = ports.port(uplink.id).is_some_and(Port::is_raw);
            wanted.insert(uplink.device.clone(), Members { parent, is_raw, stations, devices });
        }
    }
    Ok(wanted)
}

/// The gateways and endpoints on a parent. An isolated network stays apart, as macvlan's private mode does.
fn stations(model: &Model, device: &str) -> Vec<MacAddr> {
    let is_bridged = |network: &Network| {
        let parent = network.spec.parent.as_ref().filter(|_| !network.spec.isolated);
        parent.is_some_and(|own| own.kind == ParentKind::Macvlan && own.device == device)
    };
    let mut stations = Vec::new();
    for network in model.networks.values().filter(|network| is_bridged(network)) {
        stations.push(network.gateway_mac);
        stations.extend(model.endpoints_of(&network.spec.name).map(|endpoint| endpoint.mac));
    }
    stations
}
