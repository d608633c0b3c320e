//! Connects the host's macvlan devices with the endpoints on the same parent, while there are such devices.

use std::collections::BTreeMap;
use std::path::Path;

use base::hash::fnv1a;
use config::ParentKind;
use dataplane::device::macvlan;
use dataplane::device::netlink::{self, Netlink};
use dataplane::ids::MacAddr;
use model::{Model, Network};

use super::filters::{Error, Filters};
use crate::plane::{Port, Ports};

/// The parents on which one instance bridges to macvlan devices.
#[derive(Debug)]
pub(super) struct Macvlans {
    filters: Filters,
    /// By parent; `None` until the filters of an earlier process have been looked for.
    applied: Option<BTreeMap<String, Members>>,
}

/// What shares one parent.
#[derive(Debug, PartialEq, Eq)]
struct Members {
    /// The parent's index.
    parent: u32,
    /// Whether AF_XDP drives the parent. What it transmits does not pass tc.
    is_raw: bool,
    stations: Vec<MacAddr>,
    /// The index and the address of each macvlan device.
    devices: Vec<(u32, MacAddr)>,
}

impl Macvlans {
    pub(super) fn new(instance: &str, state: &Path) -> Self {
        let handle = (u32::try_from(fnv1a(instance.bytes()) >> 34).unwrap_or_default() | 1) << 2;
        Self { filters: Filters { handle, records: state.join("macvlan") }, applied: None }
    }

    pub(super) fn follow(&mut self, model: &Model, ports: &Ports) {
        let wanted = match wanted(model, ports) {
            Ok(wanted) => wanted,
            Err(error) => return tracing::warn!(%error, "cannot list the host's macvlan devices"),
        };
        if self.applied.as_ref() == Some(&wanted) {
            return;
        }
        self.filters.retain(|parent| wanted.get(parent).is_some_and(|members| !members.is_raw));
        let before = self.applied.take().unwrap_or_default();
        for (parent, members) in &wanted {
            let before = before.get(parent);
            if members.is_raw && !before.is_some_and(|before| before.is_raw) {
                tracing::warn!(
                    parent,
                    "the host's macvlan devices do not reach endpoints while the parent uses AF_XDP; \
                     set io = \"af_packet\" in its networks"
                );
            } else if !members.is_raw
                && before != Some(members)
                && let Err(error) = self.attach(parent, members)
            {
                tracing::error!(parent, %error, "the host's macvlan devices do not reach endpoints");
            }
        }
        self.applied = Some(wanted);
    }

    fn attach(&self, name: &str, members: &Members) -> Result<(), Error> {
        let Members { parent, stations, devices, .. } = members;
        self.filters.record(name)?;
        Ok(macvlan::attach(&mut Netlink::open()?, *parent, self.filters.handle, stations, devices)?)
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
