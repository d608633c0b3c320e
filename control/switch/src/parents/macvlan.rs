//! Installs tc filters that let the host's macvlan devices reach heddle's endpoints on the same parent device.

use std::collections::{BTreeMap, BTreeSet};

use config::ParentKind;
use dataplane::ids::MacAddr;
use model::{Model, Network};
use netdev::macvlan;
use netdev::netlink::{self, Netlink};

use super::filters::Filters;
use crate::plane::{Port, Ports};

#[derive(Debug)]
pub(super) struct Macvlans {
    pub(super) filters: Filters<MacvlanParent>,
    /// The parent devices for which the warning that AF_XDP bypasses these filters has been logged.
    pub(super) warned_parents: BTreeSet<String>,
}

/// The endpoints and macvlan devices that share one parent.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MacvlanParent {
    ifindex: u32,
    /// Whether the parent uses AF_XDP, whose transmitted frames bypass tc.
    uses_xdp: bool,
    macs: Vec<MacAddr>,
    /// The index and the address of each macvlan device.
    devices: Vec<(u32, MacAddr)>,
}

impl Macvlans {
    pub(super) fn update(&mut self, model: &Model, ports: &Ports) {
        let mut desired = match desired_filters(model, ports) {
            Ok(desired) => desired,
            Err(error) => return tracing::warn!(%error, "cannot list the host's macvlan devices"),
        };
        let xdp_parents =
            desired.extract_if(.., |_, members| members.uses_xdp).map(|(parent, _)| parent);
        let old_warned = std::mem::replace(&mut self.warned_parents, xdp_parents.collect());
        for parent in self.warned_parents.difference(&old_warned) {
            tracing::warn!(
                parent,
                "the host's macvlan devices do not reach endpoints while the parent uses AF_XDP; \
                 set io = \"af_packet\" in its networks"
            );
        }
        let failure_effect = "the host's macvlan devices do not reach endpoints";
        self.filters.apply(desired, failure_effect, |netlink, handle, members| {
            macvlan::attach(netlink, members.ifindex, handle, &members.macs, &members.devices)
        });
    }
}

/// The parents that have both endpoints and macvlan devices.
fn desired_filters(
    model: &Model,
    ports: &Ports,
) -> Result<BTreeMap<String, MacvlanParent>, netlink::Error> {
    let mut desired = BTreeMap::new();
    if model.uplinks.is_empty() {
        return Ok(desired);
    }
    let mut netlink = Netlink::open()?;
    let macvlans = netlink.bridged_macvlans()?;
    for uplink in model.uplinks.values().filter(|_| !macvlans.is_empty()) {
        let Some(ifindex) = netlink.link(&uplink.device)?.map(|link| link.index) else { continue };
        let devices = macvlans.iter().filter(|link| link.up && link.lower == Some(ifindex));
        let devices: Vec<_> = devices.map(|link| (link.index, link.mac)).collect();
        let macs = endpoint_macs(model, &uplink.device);
        if !devices.is_empty() && !macs.is_empty() {
            let uses_xdp = ports.port(uplink.id).is_some_and(Port::is_raw);
            desired
                .insert(uplink.device.clone(), MacvlanParent { ifindex, uses_xdp, macs, devices });
        }
    }
    Ok(desired)
}

/// The MAC addresses of the gateways and endpoints on a parent. Isolated networks are left out, as
/// in macvlan's private mode.
fn endpoint_macs(model: &Model, device: &str) -> Vec<MacAddr> {
    let is_bridged = |network: &Network| {
        let parent = network.spec.parent.as_ref().filter(|_| !network.spec.isolated);
        parent.is_some_and(|parent| parent.kind == ParentKind::Macvlan && parent.device == device)
    };
    let mut macs = Vec::new();
    for network in model.networks.values().filter(|network| is_bridged(network)) {
        macs.push(network.gateway_mac);
        macs.extend(model.endpoints_of(&network.spec.name).map(|endpoint| endpoint.mac));
    }
    macs
}
